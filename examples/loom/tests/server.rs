//! Run with `cargo test --test server`.
#![cfg(not(loom))]

use kseg_store::Store;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

#[tokio::test]
async fn only_the_first_client_gets_the_seat() {
    let store = Store::builder().backend("memory").open("data").unwrap();
    let seats = store.topic("seats").unwrap().partition(0).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(kseg_loom_example::server::serve(listener, seats));

    for expected in ["booked", "sold out"] {
        let mut reply = String::new();
        TcpStream::connect(address).await.unwrap().read_to_string(&mut reply).await.unwrap();
        assert_eq!(reply, expected);
    }
}
