//! The interface through which producers write to a log or a bare file.

use std::net::TcpStream;
use std::path::Path;
use std::time::Instant;

use bytes::BytesMut;
use futures::future::LocalBoxFuture;

use super::source::Source;
use crate::error::BenchError;

/// A point between two batches of a partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Boundary {
    /// The number of batches before it.
    pub(super) batches: usize,
    pub(super) offset: u64,
    /// The number of bytes before it, over all segments.
    pub(super) position: u64,
}

/// A function that sends the batches of a fetch to a blocking socket, and returns their size.
pub(super) type Transfer = Box<dyn FnOnce(&TcpStream) -> Result<u64, BenchError>>;

/// The result of a fetch that retention can overtake.
pub(super) enum Fetch {
    /// Whole batches of one segment, which stay readable if retention deletes it.
    Found { bytes: u64, transfer: Transfer },
    /// Retention has deleted the first batch.
    Deleted { oldest_offset: u64 },
}

/// A log or a bare file.
pub(super) trait Partition: Send + Sync {
    fn append(&self, batch: BytesMut) -> Result<(), BenchError>;

    /// Appends a batch that was planned for `due`, if there is a fixed rate. A consumer's delay counts from that time.
    fn append_planned(&self, batch: BytesMut, _due: Option<Instant>) -> Result<(), BenchError> {
        self.append(batch)
    }

    /// Makes all appended batches durable.
    fn sync(&self) -> Result<(), BenchError>;

    /// Completes the writes that cannot outlive the calling thread.
    fn drain(&self) -> Result<(), BenchError> {
        Ok(())
    }

    fn append_durable(&self, batch: BytesMut) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        Box::pin(async move { self.append(batch).and_then(|()| self.sync()) })
    }

    /// Reads batch `index` of a partition that one producer has filled from `source`.
    fn read(&self, source: &Source, index: usize, into: &mut Vec<u8>) -> Result<(), BenchError>;

    /// Sends `bytes` of whole batches to a blocking socket. Returns their size, which is less at the end of a segment.
    fn send(&self, start: Boundary, bytes: u64, socket: &TcpStream) -> Result<u64, BenchError>;

    /// Finds up to `bytes` of appended batches.
    fn fetch(&self, _start: Boundary, _bytes: u64) -> Result<Fetch, BenchError> {
        Err(BenchError::Unsuited("a lagging consumer needs segments".to_owned()))
    }

    /// Deletes the segments that are durable and exceed the retention limit.
    fn maintain(&self) -> Result<(), BenchError> {
        Ok(())
    }

    /// Waits for all I/O without syncing. If `synced` is set, everything must already be durable.
    fn close(self: Box<Self>, synced: bool) -> Result<(), BenchError>;
}

/// A function that creates a partition in an empty directory.
pub(super) type Opener = Box<dyn Fn(&Path) -> Result<Box<dyn Partition>, BenchError> + Sync>;
