//! The list of appended batches, from which senders learn what to fetch.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::BytesMut;
use parking_lot::{Condvar, Mutex};

use super::frame::{BatchInfo, FETCH_BYTES, ns_at};
use crate::error::BenchError;
use crate::reference::offset_count;
use crate::workload::partition::{Boundary, Fetch, Partition};
use crate::workload::readers::Tail;
use crate::workload::source::Source;

/// The batches that a subscriber has not sent yet, without their contents.
pub(in crate::workload) struct Feed {
    partitions: Vec<Queue>,
    /// The unsent bytes of a partition at which its producers wait.
    backlog_bytes: u64,
    /// Relaxed, because it publishes no other data.
    has_lost_subscriber: AtomicBool,
    /// Counts the batches of all partitions.
    pub(super) tail: Tail,
}

#[derive(Default)]
struct Queue {
    unsent: Mutex<Unsent>,
    shrunk: Condvar,
}

#[derive(Default)]
struct Unsent {
    /// The boundary before the first entry.
    start: Boundary,
    entries: VecDeque<Entry>,
    /// The number of batches that each subscriber has sent.
    sent: Vec<usize>,
}

#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) info: BatchInfo,
    pub(super) end: Boundary,
}

impl Unsent {
    fn end(&self) -> Boundary {
        self.entries.back().map_or(self.start, |entry| entry.end)
    }

    fn bytes(&self) -> u64 {
        self.end().position - self.start.position
    }

    /// Removes the entries that all subscribers have sent.
    fn trim(&mut self) {
        let sent = self.sent.iter().copied().min().unwrap_or(usize::MAX);
        while self.start.batches < sent
            && let Some(entry) = self.entries.pop_front()
        {
            self.start = entry.end;
        }
    }
}

impl Feed {
    /// Creates a feed whose producers never wait for a subscriber.
    pub(in crate::workload) fn new(partitions: usize) -> Arc<Feed> {
        Feed::bounded(partitions, u64::MAX)
    }

    /// Creates a feed whose producers wait while their partition has `backlog_bytes` of unsent batches.
    pub(in crate::workload) fn bounded(partitions: usize, backlog_bytes: u64) -> Arc<Feed> {
        assert!(backlog_bytes > 0, "an empty partition must accept a batch");
        Arc::new(Feed {
            partitions: (0..partitions).map(|_| Queue::default()).collect(),
            backlog_bytes,
            has_lost_subscriber: AtomicBool::new(false),
            tail: Tail::default(),
        })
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
    pub(in crate::workload) fn ends(&self) -> Vec<Boundary> {
        self.partitions.iter().map(|queue| queue.unsent.lock().end()).collect()
    }

    /// Returns whether a subscriber has ended. While producers run, this means that a consumer has failed.
    pub(in crate::workload) fn has_lost_subscriber(&self) -> bool {
        self.has_lost_subscriber.load(Ordering::Relaxed)
    }

    /// Adds a subscriber at the end of every partition. No producer may run during the call.
    pub(super) fn subscribe(&self) -> Subscription<'_> {
        let index = self.partitions[0].unsent.lock().sent.len();
        for queue in &self.partitions {
            let mut unsent = queue.unsent.lock();
            let end = unsent.end();
            unsent.sent.push(end.batches);
        }
        Subscription { feed: self, index }
    }

    fn wait_for_room(&self, partition: usize) {
        let queue = &self.partitions[partition];
        queue.shrunk.wait_while(&mut queue.unsent.lock(), |unsent| unsent.bytes() >= self.backlog_bytes);
    }

    fn push(&self, partition: usize, entry: Entry) {
        let mut unsent = self.partitions[partition].unsent.lock();
        unsent.entries.push_back(entry);
        unsent.trim();
    }
}

/// A sender's place in a feed. Dropping it releases the producers that wait for it.
pub(super) struct Subscription<'a> {
    pub(super) feed: &'a Feed,
    index: usize,
}

impl Subscription<'_> {
    /// Returns the batches of the fetch that begins at `start`. The first may exceed the size limit.
    pub(super) fn next_fetch(&self, partition: usize, start: Boundary) -> Vec<Entry> {
        let unsent = self.feed.partitions[partition].unsent.lock();
        let skipped = start.batches - unsent.start.batches;

        let fitting =
            unsent.entries.partition_point(|entry| entry.end.position <= start.position + FETCH_BYTES);
        unsent.entries.range(skipped..).take((fitting - skipped).max(1)).copied().collect()
    }

    /// Records that the first `batches` of a partition have been sent.
    pub(super) fn advance(&self, partition: usize, batches: usize) {
        let queue = &self.feed.partitions[partition];
        let mut unsent = queue.unsent.lock();
        unsent.sent[self.index] = batches;
        unsent.trim();
        drop(unsent);

        queue.shrunk.notify_all();
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.feed.has_lost_subscriber.store(true, Ordering::Relaxed);
        for partition in 0..self.feed.partitions.len() {
            self.advance(partition, usize::MAX);
        }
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
        self.feed.wait_for_room(self.index);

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
        self.feed.push(self.index, Entry { info, end: *end });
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

    fn fetch(&self, start: Boundary, bytes: u64) -> Result<Fetch, BenchError> {
        self.inner.fetch(start, bytes)
    }

    fn maintain(&self) -> Result<(), BenchError> {
        self.inner.maintain()
    }

    fn close(self: Box<Self>, synced: bool) -> Result<(), BenchError> {
        self.inner.close(synced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(feed: &Feed, count: usize) {
        for _ in 0..count {
            let batches = feed.ends()[0].batches + 1;
            let end = Boundary { batches, offset: batches as u64, position: 100 * batches as u64 };
            feed.push(0, Entry { info: BatchInfo { appended_ns: 0, size: 100, crc: 0 }, end });
        }
    }

    #[test]
    fn a_feed_keeps_only_the_batches_of_its_slowest_subscriber() {
        let feed = Feed::bounded(1, 300);
        let kept = || feed.partitions[0].unsent.lock().entries.len();
        push(&feed, 5);
        assert_eq!(kept(), 0);

        let start = feed.ends()[0];
        let (fast, slow) = (feed.subscribe(), feed.subscribe());
        push(&feed, 4);
        assert_eq!(fast.next_fetch(0, start).len(), 4);
        fast.advance(0, 9);
        slow.advance(0, 6);
        assert_eq!(kept(), 3);

        // The backlog is full, so this would never end if a failed consumer kept its place.
        std::thread::scope(|scope| {
            scope.spawn(|| feed.wait_for_room(0));
            drop(slow);
        });
        assert_eq!(kept(), 0);
        assert!(feed.has_lost_subscriber());
    }
}
