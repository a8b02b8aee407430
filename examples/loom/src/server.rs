//! The only module that uses tokio. The logic that it calls needs no runtime, so a model can run it.

use std::io;

use kseg_store::Partition;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

/// Tries to book the seat for each client, and replies with the result.
pub async fn serve(listener: TcpListener, seats: Partition) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        let seats = seats.clone();
        tokio::spawn(async move {
            let reply = if crate::book_async(&seats).await { "booked" } else { "sold out" };
            client.write_all(reply.as_bytes()).await
        });
    }
}
