//! The list of appended batches, from which senders learn what to fetch.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use parking_lot::Mutex;

use super::frame::{BatchInfo, FETCH_BYTES, ns_at};
use crate::error::BenchError;
use crate::reference::offset_count;
use crate::workload::partition::{Boundary, Partition};
use crate::workload::readers::Tail;
use crate::workload::source::Source;

/// The batches of all partitions, without their contents.
pub(in crate::workload) struct Feed {
    partitions: Vec<Mutex<Vec<Entry>>>,
    /// Counts the batches of all partitions.
    pub(super) tail: Tail,
}

#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) info: BatchInfo,
    pub(super) end: Boundary,
}

impl Feed {
    pub(in crate::workload) fn new(partitions: usize) -> Arc<Feed> {
        let partitions = (0..partitions).map(|_| Mutex::default()).collect();
        Arc::new(Feed { partitions, tail: Tail::default() })
    }

    /// Wraps empty partitions, so that they publish their appends.
    pub(in crate::workload) fn attach(
        self: &Arc<Feed>,
        partitions: Vec<Box<dyn Partition>>,
    ) -> Vec<Box<dyn Partition>> {
        let wrap = |(index, inner)| -> Box<dyn Partition> {
            Box::new(Publisher { inner, feed: Arc::clone(self), index, end: Mutex::default() })
        };
        partitions.into_iter().enumerate().map(wrap).collect()
    }

    /// Returns the end of each partition.
    pub(super) fn ends(&self) -> Vec<Boundary> {
        let end =
            |entries: &Mutex<Vec<Entry>>| entries.lock().last().map(|entry| entry.end).unwrap_or_default();
        self.partitions.iter().map(end).collect()
    }

    /// Returns the batches of the fetch that begins at `start`. The first may exceed the size limit.
    pub(super) fn next_fetch(&self, partition: usize, start: Boundary) -> Vec<Entry> {
        let entries = self.partitions[partition].lock();
        let unsent = &entries[start.batches..];

        let fitting = unsent.partition_point(|entry| entry.end.position - start.position <= FETCH_BYTES);
        unsent.iter().take(fitting.max(1)).copied().collect()
    }
}

/// A partition that adds its appends to a feed.
struct Publisher {
    inner: Box<dyn Partition>,
    feed: Arc<Feed>,
    index: usize,
    /// Locked during an append, so that the feed has the order of the log. Senders do not take this lock.
    end: Mutex<Boundary>,
}

impl Partition for Publisher {
    fn append(&self, batch: BytesMut) -> Result<(), BenchError> {
        self.append_planned(batch, None)
    }

    fn append_planned(&self, batch: BytesMut, due: Option<Instant>) -> Result<(), BenchError> {
        let mut info = BatchInfo::of(&batch);
        if let Some(due) = due {
            info.appended_ns = ns_at(due);
        }
        let offsets = offset_count(&batch);

        let mut end = self.end.lock();
        self.inner.append(batch)?;
        end.batches += 1;
        end.offset += offsets;
        end.position += u64::from(info.size);
        self.feed.partitions[self.index].lock().push(Entry { info, end: *end });
        drop(end);

        self.feed.tail.publish_next();
        Ok(())
    }

    fn sync(&self) -> Result<(), BenchError> {
        self.inner.sync()
    }

    fn drain(&self) -> Result<(), BenchError> {
        self.inner.drain()
    }

    fn read(&self, source: &Source, index: usize, into: &mut Vec<u8>) -> Result<(), BenchError> {
        self.inner.read(source, index, into)
    }

    fn send(&self, start: Boundary, bytes: u64, socket: &TcpStream) -> Result<u64, BenchError> {
        self.inner.send(start, bytes, socket)
    }

    fn close(self: Box<Self>, synced: bool) -> Result<(), BenchError> {
        self.inner.close(synced)
    }
}
