//! The broker's end of a consumer's socket.

use std::io::Write;
use std::net::TcpStream;

use super::feed::{Entry, Subscription};
use super::frame::Header;
use crate::error::BenchError;
use crate::workload::partition::{Boundary, Partition};

/// Sends the batches after `cursors`, with one fetch for each partition in turn. Closes the socket once the feed has ended.
pub(super) fn serve(
    subscription: &Subscription<'_>,
    partitions: &[Box<dyn Partition>],
    mut cursors: Vec<Boundary>,
    mut socket: TcpStream,
) -> Result<(), BenchError> {
    let mut next_batch = cursors.iter().map(|cursor| cursor.batches).sum();

    while subscription.feed.tail.wait_for(next_batch) {
        for (partition, cursor) in cursors.iter_mut().enumerate() {
            let entries = subscription.next_fetch(partition, *cursor);
            if entries.is_empty() {
                continue;
            }

            let header = Header { partition, batches: entries.iter().map(|entry| entry.info).collect() };
            socket.write_all(&header.encode()).map_err(BenchError::socket("write to"))?;
            send_batches(&*partitions[partition], cursor, &entries, &socket)?;
            subscription.advance(partition, cursor.batches);
            next_batch += entries.len();
        }
    }
    Ok(())
}

/// Sends `entries` and moves `cursor` past them. This takes one read for each segment that stores them.
fn send_batches(
    partition: &dyn Partition,
    cursor: &mut Boundary,
    mut entries: &[Entry],
    socket: &TcpStream,
) -> Result<(), BenchError> {
    while let Some(last) = entries.last() {
        let bytes = last.end.position - cursor.position;
        let sent = partition.send(*cursor, bytes, socket)?;

        let Ok(index) = entries.binary_search_by_key(&(cursor.position + sent), |entry| entry.end.position)
        else {
            let what = format!("the size of the fetch at offset {}", cursor.offset);
            return Err(BenchError::Wrong { what, expected: bytes, found: sent });
        };
        *cursor = entries[index].end;
        entries = &entries[index + 1..];
    }
    Ok(())
}
