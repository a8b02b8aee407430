//! The handle to one partition, and its append methods.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kseg_log::internal::store::{ClosedLog, StoreLog};
use kseg_log::{Isolation, TopicPartition};

use crate::error::{Error, Result};
use crate::handles::store::Shared;
use crate::sync::{block_on, note_drops};
use crate::upkeep::deletion::{delete_before, delete_before_async};
use crate::write::ack::Ack;
use crate::write::queue::{Goal, Queue};
use crate::write::record::Record;

/// An ordered sequence of records, each identified by its offset.
///
/// Clones are cheap and keep the store open. Concurrent appends are combined into batches and share syncs.
#[derive(Clone)]
pub struct Partition {
    pub(crate) queue: std::result::Result<Arc<Queue>, Arc<Unavailable>>,
    pub(crate) store: Arc<Shared>,
}

/// A partition that [`Topic::partitions`](crate::Topic::partitions) could not open.
pub(crate) struct Unavailable {
    pub(crate) partition: TopicPartition,
    pub(crate) log: ClosedLog,
    pub(crate) error: Error,
}

note_drops!(Partition);

impl Partition {
    /// Returns the name of the partition's topic.
    pub fn topic(&self) -> &str {
        &self.name().topic
    }

    /// Queues a record. Wait for the returned [`Ack`], or await it, to know that the record is stored.
    ///
    /// Records are stored in the order of the calls. This does no I/O, but blocks while the
    /// [queue](crate::StoreBuilder::queue_size) is full. Async code should use [`append_async`](Self::append_async).
    ///
    /// # Errors
    /// The record is not queued after an error, and other records are not affected.
    ///
    /// | Error | Cause |
    /// |---|---|
    /// | [`RecordTooLarge`](crate::Error::RecordTooLarge) | The record exceeds `max.message.bytes`, by default 1 MiB |
    /// | [`InvalidInput`](crate::Error::InvalidInput) | A compacted topic needs a key, or the timestamp is out of range |
    /// | [`PartitionFull`](crate::Error::PartitionFull) | The partition has reached its [size cap](crate::TopicConfig::max_bytes) |
    /// | [`RecordsLost`](crate::Error::RecordsLost) | Earlier appends failed, and their `Ack`s have not reported it |
    /// | [`Closed`](crate::Error::Closed) | The store was closed or the topic was deleted |
    #[inline]
    pub fn append(&self, record: Record<'_>) -> Result<Ack> {
        self.queue()?.append(&record)
    }

    /// Queues a record like [`append`](Self::append), but yields while the queue is full.
    ///
    /// If the future is dropped before it completes, the record is not appended.
    ///
    /// # Errors
    /// The same as [`append`](Self::append).
    pub async fn append_async(&self, record: Record<'_>) -> Result<Ack> {
        self.queue()?.append_async(&record).await
    }

    /// Queues a record like [`append`](Self::append), but waits while the partition is at its
    /// [size cap](crate::TopicConfig::max_bytes).
    ///
    /// It continues as soon as a deletion, retention or a higher cap makes room. Waiting calls continue in their order.
    /// `timeout` limits only the wait for room. With [`Duration::MAX`], there is no limit.
    ///
    /// # Errors
    /// The same as [`append`](Self::append), with [`PartitionFull`](crate::Error::PartitionFull) only after `timeout`.
    pub fn append_timeout(&self, record: Record<'_>, timeout: Duration) -> Result<Ack> {
        block_on(self.append_timeout_async(record, timeout))
    }

    /// Queues a record like [`append_timeout`](Self::append_timeout), but yields while it waits. It needs no timer of the
    /// executor.
    ///
    /// If the future is dropped before it completes, the record is not appended.
    ///
    /// # Errors
    /// The same as [`append_timeout`](Self::append_timeout).
    pub async fn append_timeout_async(&self, record: Record<'_>, timeout: Duration) -> Result<Ack> {
        self.queue()?.append_timeout(&record, timeout).await
    }

    /// Queues records atomically. They get consecutive offsets, and readers see all of them or none, even after a crash.
    ///
    /// # Errors
    /// The same as [`append`](Self::append). The size limit applies to the records together, before compression.
    pub fn append_all<'a>(&self, records: impl IntoIterator<Item = Record<'a>>) -> Result<Ack> {
        block_on(self.append_all_async(records))
    }

    /// Queues records like [`append_all`](Self::append_all), but yields while the queue is full.
    ///
    /// # Errors
    /// The same as [`append_all`](Self::append_all).
    pub async fn append_all_async<'a>(&self, records: impl IntoIterator<Item = Record<'a>>) -> Result<Ack> {
        self.queue()?.append_all(None, records).await
    }

    /// Queues records like [`append_all`](Self::append_all), but only if the first one gets `expected_offset`.
    ///
    /// Of several callers that expect the same offset, exactly one succeeds. Use this to append a decision that depends on
    /// all earlier records, or to repeat an append whose outcome is unknown.
    ///
    /// # Errors
    /// The same as [`append_all`](Self::append_all). If the offset differs, nothing is appended and the `Ack` fails with
    /// [`UnexpectedOffset`](crate::Error::UnexpectedOffset), once the records that came first are readable.
    pub fn append_at<'a>(
        &self,
        expected_offset: u64,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<Ack> {
        block_on(self.append_at_async(expected_offset, records))
    }

    /// Queues records like [`append_at`](Self::append_at), but yields while the queue is full.
    ///
    /// # Errors
    /// The same as [`append_at`](Self::append_at).
    pub async fn append_at_async<'a>(
        &self,
        expected_offset: u64,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<Ack> {
        self.queue()?.append_all(Some(expected_offset), records).await
    }

    /// Blocks until all records appended so far are durable and visible, whatever the topic's durability.
    ///
    /// It takes no sync if they are durable already. Small appends to other durable partitions share its sync.
    ///
    /// # Errors
    /// Fails if a write or sync fails, or if an append has failed since the last flush and its `Ack` has not reported it.
    pub fn flush(&self) -> Result<()> {
        self.queue()?.end_flush(self.queue()?.begin_flush(Goal::Durable)?.wait())
    }

    /// Flushes like [`flush`](Self::flush), without blocking the executor.
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush).
    pub async fn flush_async(&self) -> Result<()> {
        self.queue()?.end_flush(self.queue()?.begin_flush(Goal::Durable)?.await)
    }

    /// Flushes like [`flush`](Self::flush), and also moves the records from the journal to the partition's segment files.
    ///
    /// Call it before you copy those files or read them with Kafka's tools. kseg's own readers and backups do not need it.
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush). It also fails if a segment cannot be written. The records stay durable then.
    pub fn flush_to_segments(&self) -> Result<()> {
        self.queue()?.end_flush(self.queue()?.begin_flush(Goal::InSegment)?.wait())?;

        // The commit succeeds if the records stay durable in the journal.
        Ok(self.log()?.flush(false)?)
    }

    /// Durably deletes the records below `offset`. New reads do not return them, and their offsets are not reused.
    ///
    /// The deletion shares a sync of the journal with appends and other deletions, and can be part of a
    /// [transaction](crate::Transaction::delete_before). It works on a full disk.
    ///
    /// Once the deleted records take 1 MiB, or half as much as the free space of a nearly full disk, the call also removes the
    /// segments that hold no others, the active one included. [Maintenance](crate::Store::run_maintenance) frees the rest:
    /// after it, a partition keeps no deleted records if it is empty, and otherwise at most 1 MiB or its own size.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) if `offset` is above [`end_offset`](Self::end_offset).
    /// [`Error::InvalidInput`](crate::Error::InvalidInput) if the topic is compacted and has no retention limit. After an
    /// I/O error or a crash, the start offset can be anywhere between its old value and `offset`.
    pub fn delete_before(&self, offset: u64) -> Result<()> {
        delete_before(&self.store.catalog, self.queue()?, offset)
    }

    /// Deletes records like [`delete_before`](Self::delete_before) without blocking the thread.
    ///
    /// If the future is dropped, the records may still be deleted.
    ///
    /// # Errors
    /// The same as [`delete_before`](Self::delete_before).
    pub async fn delete_before_async(&self, offset: u64) -> Result<()> {
        delete_before_async(&self.store.catalog, self.queue()?, offset).await
    }

    /// Returns the index of this partition in its topic.
    pub fn index(&self) -> u32 {
        self.name().partition.unsigned_abs()
    }

    /// Returns the first offset that has not been deleted. Its record may be only in the archive.
    pub fn start_offset(&self) -> u64 {
        let start = self.queue.as_ref().map_or_else(|closed| closed.log.start, |queue| queue.start_offset());
        start.get().unsigned_abs()
    }

    /// Returns the offset after the last visible record.
    pub fn end_offset(&self) -> u64 {
        let end = match &self.queue {
            Ok(queue) => queue.log().readable_end(Isolation::HighWatermark),
            Err(closed) => closed.log.end,
        };
        end.get().unsigned_abs()
    }

    pub(crate) fn name(&self) -> &TopicPartition {
        self.queue.as_ref().map_or_else(|closed| &closed.partition, |queue| queue.log().partition())
    }

    /// Returns the partition's folder, for messages.
    pub(crate) fn path(&self) -> PathBuf {
        self.store.catalog.dir.path().join(self.name().to_string())
    }

    #[inline]
    pub(crate) fn queue(&self) -> Result<&Arc<Queue>> {
        self.queue.as_ref().map_err(|closed| closed.error.clone())
    }

    pub(crate) fn log(&self) -> Result<&StoreLog> {
        self.queue().map(|queue| queue.log())
    }

    /// Returns the queue of a partition for which a cursor has been created.
    pub(crate) fn queue_of_cursor(&self) -> &Arc<Queue> {
        self.queue().expect("only an open partition has a cursor")
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Partition")
            .field("path", &self.path())
            .field("offsets", &(self.start_offset()..self.end_offset()))
            .finish()
    }
}
