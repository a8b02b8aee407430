//! A named reader of a topic that saves and resumes its own positions.
//!
//! A record stays in the consumer's buffer until it is done, and the consumer keeps the `Ack` of its running commit. Every
//! call first learns the result of that commit, so dropping a future loses no state.

mod batch;
mod builder;
mod commit;
mod start;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;

pub use self::batch::ConsumerBatch;
pub use self::builder::ConsumerBuilder;
use self::commit::RunningCommit;
use super::reader::cursor::Cursor;
use super::tail::TopicStream;
use crate::sync::{block_on, poll_with_timeout};
use crate::topics::positions::Lease;
use crate::{Error, Partition, Result, StoredRecord, Topic};

/// The memory at which a batch is complete. A transaction then has room for outputs of about the same size.
const BATCH_BYTES: usize = 1 << 20;

/// A named reader of a topic, which continues after the records that it has committed.
///
/// ```
/// # use kseg_store::{Record, Store};
/// # fn main() -> kseg_store::Result<()> {
/// # let store = Store::builder().backend("memory").open("data")?;
/// # store.topic("orders")?.append(Record::new("2 coffees"))?.wait()?;
/// let invoices = store.topic("invoices")?;
/// let mut billing = store.consumer("billing", "orders").open()?;
///
/// let batch = billing.next_batch(1000)?;
/// let mut transaction = store.transaction();
/// for (_partition, order) in &batch {
///     transaction.append_to(&invoices, Record::new(format!("invoice {}", order.offset())))?;
/// }
/// batch.commit_with(transaction)?; // the invoices and the positions, with one sync
/// assert_eq!(billing.lag(), 0);
/// # Ok(())
/// # }
/// ```
///
/// The records of one partition are in order, and partitions take turns. Each future can be dropped at any time. Dropping the
/// consumer commits nothing.
///
/// The consumer returns the records that it has buffered from one partition, and then moves to the next partition.
/// Records that were read ahead are delivered even if they are deleted meanwhile. If a `commit` is cancelled or fails,
/// the next commit covers its records.
///
/// While a consumer exists, it is the only owner of its name in its partitions. Another consumer, or a call that changes
/// those positions, fails with the kind [`Locked`](crate::ErrorKind::Locked).
pub struct Consumer {
    name: String,
    /// Dropped before the leases, so that the next owner finds it abandoned.
    running: Option<RunningCommit>,
    members: BTreeMap<u32, Member>,
    /// The records that have been read and are not done.
    buffer: VecDeque<(u32, StoredRecord)>,
    buffer_bytes: usize,
    /// Continues after the buffer. After an error, a new one is opened once the buffer is empty.
    stream: Option<TopicStream>,
    /// The number of seeks. Each one gives another partition the first turn.
    seeks: u64,
    failed_partition: Option<u32>,
    skips_deleted: bool,
    skipped: Vec<(u32, Range<u64>)>,
    topic: Topic,
}

/// One partition of a consumer.
struct Member {
    partition: Partition,
    lease: Lease,
    /// The offset after the records that are done.
    done: u64,
    /// The saved position, if it is known.
    saved: Option<u64>,
}

/// The size at which a consumer's buffer is full.
#[derive(Clone, Copy)]
struct Limit {
    records: usize,
    bytes: usize,
}

impl Limit {
    fn batch(records: usize) -> Limit {
        Limit { records, bytes: BATCH_BYTES }
    }
}

impl Consumer {
    /// Waits for a record, and returns up to `max` records or about 1 MiB, as far as they are available.
    ///
    /// A batch that is dropped without a commit is delivered again. The batch is empty if the consumer has only passed offsets
    /// without records, such as lost ones. Its commit then saves that progress.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] if the store was closed or the topic was deleted. [`Error::OffsetOutOfRange`] if the next records were
    /// deleted, unless the consumer [skips them](ConsumerBuilder::skip_deleted). Also the errors of a read, and that of a
    /// commit whose future was dropped. No error skips a record, so the call can be repeated.
    /// [`Error::InvalidInput`] if `max` is 0.
    pub fn next_batch(&mut self, max: usize) -> Result<ConsumerBatch<'_>> {
        self.next_batch_timeout(max, Duration::MAX)
    }

    /// Works like [`next_batch`](Self::next_batch), but returns an empty batch if no record is appended within `timeout`.
    ///
    /// # Errors
    ///
    /// The same as [`next_batch`](Self::next_batch).
    pub fn next_batch_timeout(&mut self, max: usize, timeout: Duration) -> Result<ConsumerBatch<'_>> {
        poll_with_timeout(timeout, |context, has_expired| {
            self.poll_fill(context, Limit::batch(max), has_expired)
        })?;
        Ok(ConsumerBatch::new(self, max))
    }

    /// Works like [`next_batch`](Self::next_batch) without blocking the thread.
    ///
    /// # Errors
    ///
    /// The same as [`next_batch`](Self::next_batch).
    pub async fn next_batch_async(&mut self, max: usize) -> Result<ConsumerBatch<'_>> {
        poll_fn(|context| self.poll_fill(context, Limit::batch(max), false)).await?;
        Ok(ConsumerBatch::new(self, max))
    }

    /// Waits for the next record, and returns it with the index of its partition. The next commit covers it.
    ///
    /// # Errors
    ///
    /// The same as [`next_batch`](Self::next_batch).
    #[inline]
    pub fn recv(&mut self) -> Result<(u32, StoredRecord)> {
        match self.recv_buffered() {
            Some(delivery) => Ok(delivery),
            None => block_on(self.fill_and_recv()),
        }
    }

    /// Works like [`recv`](Self::recv) without blocking the thread.
    ///
    /// # Errors
    ///
    /// The same as [`next_batch`](Self::next_batch).
    pub async fn recv_async(&mut self) -> Result<(u32, StoredRecord)> {
        match self.recv_buffered() {
            Some(delivery) => Ok(delivery),
            None => self.fill_and_recv().await,
        }
    }

    /// Delivers the next record without a poll, if the stream has already read the one after it.
    #[inline(always)]
    fn recv_buffered(&mut self) -> Option<(u32, StoredRecord)> {
        let stream = self.stream.as_mut().filter(|_| self.running.is_none())?;
        self.failed_partition = None;
        if !self.buffer.is_empty() {
            return stream.has_buffered().then(|| self.finish_record());
        }

        let (index, record) = stream.next_buffered()?;
        if !stream.has_buffered() {
            self.push_record((index, record));
            return None;
        }

        self.member(index).done = record.offset() + 1;
        Some((index, record))
    }

    async fn fill_and_recv(&mut self) -> Result<(u32, StoredRecord)> {
        // The search for a second record passes a lost tail, which would otherwise count as lag.
        let limit = Limit { records: 2, bytes: usize::MAX };
        loop {
            poll_fn(|context| self.poll_fill(context, limit, false)).await?;
            if !self.buffer.is_empty() {
                return Ok(self.finish_record());
            }
        }
    }

    /// Counts the lag of a starting consumer as done if it has no record. Keeps nothing that it reads.
    async fn pass_lost_tails(&mut self) {
        // A start must not wait for an archive.
        let is_local = |member: &Member| {
            member.partition.log().is_ok_and(|log| member.done >= log.log_start_offset().get().unsigned_abs())
        };
        if self.lag() == 0 || !self.members.values().all(is_local) {
            return;
        }

        // The first read meets an error again.
        let _ = poll_fn(|context| self.poll_fill(context, Limit::batch(1), true)).await;
        self.failed_partition = None;
        self.discard_buffer();
    }

    /// Returns the number of offsets in all of the consumer's partitions that it has not received or committed. Does no I/O.
    pub fn lag(&self) -> u64 {
        let lag = |Member { partition, done, .. }: &Member| {
            let start = if self.skips_deleted { partition.start_offset() } else { 0 };
            partition.end_offset().saturating_sub(start.max(*done))
        };
        self.members.values().map(lag).sum()
    }

    /// Returns the partition in which the last read has failed, if any.
    ///
    /// Such an error stops all partitions. To continue, [`seek`](Self::seek) to its [resume offset](Error::resume_offset).
    pub fn failed_partition(&self) -> Option<u32> {
        self.failed_partition
    }

    /// Returns the offset at which each partition continues.
    pub fn next_offsets(&self) -> BTreeMap<u32, u64> {
        self.members.iter().map(|(&index, member)| (index, member.done)).collect()
    }

    /// Continues a partition at `offset`, which the next commit saves. First waits for a commit whose future was dropped.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if the consumer does not have the partition. [`Error::OffsetOutOfRange`] if `offset` is beyond
    /// its end.
    pub fn seek(&mut self, partition: u32, offset: u64) -> Result<()> {
        self.wait_for_commit()?;
        let foreign =
            || Error::invalid(format!("consumer {:?} does not have partition {partition}", self.name));
        let member = self.members.get_mut(&partition).ok_or_else(foreign)?;
        member.partition.checked_key(&self.name, offset)?;

        member.done = offset;
        self.seeks += 1;
        self.discard_buffer();
        Ok(())
    }

    fn discard_buffer(&mut self) {
        self.stream = None;
        self.buffer.clear();
        self.buffer_bytes = 0;
    }

    /// Removes and returns the partitions and offsets that were [skipped](ConsumerBuilder::skip_deleted).
    ///
    /// They include the records of an added partition that were deleted before this consumer first opened it.
    ///
    /// At most 1,000 ranges are kept. After that, the last one of a partition grows to cover its later ones.
    pub fn take_skipped(&mut self) -> Vec<(u32, Range<u64>)> {
        std::mem::take(&mut self.skipped)
    }

    /// Fills the buffer up to `limit`. Unless it `allows_none`, waits until it has a record or has passed a gap.
    fn poll_fill(&mut self, context: &mut Context<'_>, limit: Limit, allows_none: bool) -> Poll<Result<()>> {
        if limit.records == 0 {
            return Poll::Ready(Err(Error::invalid(format!(
                "consumer {:?}: the limit of a batch must be at least 1",
                self.name
            ))));
        }

        self.failed_partition = None;
        ready!(self.poll_commit(context))?;

        let polled = self.poll_stream(context, limit, allows_none);
        if polled.is_pending() && self.stream.as_ref().is_some_and(|stream| !stream.is_idle()) {
            return Poll::Pending;
        }

        let has_moved = self.pass_gaps();
        if has_moved && polled.is_pending() { Poll::Ready(Ok(())) } else { polled }
    }

    fn poll_stream(
        &mut self,
        context: &mut Context<'_>,
        limit: Limit,
        allows_none: bool,
    ) -> Poll<Result<()>> {
        while self.buffer.len() < limit.records && self.buffer_bytes < limit.bytes {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None if self.buffer.is_empty() => {
                    self.stream = Some(self.open_stream()?);
                    continue;
                }
                None => break,
            };

            let error = match Pin::new(&mut *stream).poll_next(context) {
                Poll::Ready(Some(Ok(delivery))) => {
                    self.push_record(delivery);
                    continue;
                }
                Poll::Ready(Some(Err(error))) => error,
                Poll::Ready(None) => self.topic.store.catalog.closed_error(),
                Poll::Pending if (allows_none || !self.buffer.is_empty()) && stream.is_idle() => break,
                Poll::Pending => return Poll::Pending,
            };

            // Earlier records come first. The next stream then meets the error again.
            let failed = self.stream.take().and_then(|stream| stream.failed);
            let is_skipped = self.skips_deleted
                && matches!(error, Error::OffsetOutOfRange { .. })
                && self.members.values().any(Member::is_passed);
            if self.buffer.is_empty() && !is_skipped {
                self.failed_partition = failed;
                return Poll::Ready(Err(error));
            }
        }
        Poll::Ready(Ok(()))
    }

    fn open_stream(&mut self) -> Result<TopicStream> {
        let mut cursors = Vec::new();
        for (&index, member) in &mut self.members {
            let cursor = loop {
                match Cursor::of(&member.partition, member.done, None) {
                    Err(Error::OffsetOutOfRange { offset, resume_from, .. })
                        if self.skips_deleted && offset < resume_from =>
                    {
                        let topic = self.topic.name();
                        tracing::warn!(
                            consumer = self.name,
                            topic,
                            index,
                            offset,
                            resume_from,
                            "skipped deleted records"
                        );
                        note_skipped(&mut self.skipped, index, offset..resume_from);
                        member.done = resume_from;
                    }
                    cursor => break cursor.inspect_err(|_| self.failed_partition = Some(index))?,
                }
            };
            cursors.push((member.partition.clone(), Box::new(cursor)));
        }

        cursors.rotate_left(self.first_turn());
        Ok(TopicStream::new(cursors))
    }

    /// Returns the member with which a new stream starts.
    ///
    /// It varies with the progress, so that a consumer that often restarts or seeks does not starve the later partitions.
    fn first_turn(&self) -> usize {
        let progress = self.members.values().map(|member| member.done).fold(0, u64::wrapping_add);
        let count = self.members.len().max(1) as u64;

        // Fibonacci hashing, so that batches of a constant size do not select the same member each time.
        let fraction = progress.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        let member = (fraction * count) >> 32;
        ((member + self.seeks) % count) as usize
    }

    fn push_record(&mut self, delivery: (u32, StoredRecord)) {
        self.buffer_bytes += delivery.1.memory_size();
        self.buffer.push_back(delivery);
    }

    /// Removes the first record of the buffer, and counts it as done.
    fn finish_record(&mut self) -> (u32, StoredRecord) {
        let (index, record) = self.buffer.pop_front().expect("only a buffered record is delivered");
        self.buffer_bytes -= record.memory_size();
        self.member(index).done = record.offset() + 1;
        self.pass_gaps();
        (index, record)
    }

    /// Counts the gaps at the ends of partitions as done, once all records before them are. Returns whether there was one.
    fn pass_gaps(&mut self) -> bool {
        let mut has_moved = false;
        while self.buffer.is_empty()
            && let Some((index, offset)) =
                self.stream.as_mut().and_then(|stream| stream.passed_gaps.pop_first())
        {
            let member = self.member(index);
            has_moved |= offset > member.done;
            member.done = member.done.max(offset);
        }
        has_moved
    }

    #[inline]
    fn member(&mut self, index: u32) -> &mut Member {
        self.members.get_mut(&index).expect("the consumer has the partition")
    }
}

impl Member {
    fn is_passed(&self) -> bool {
        self.done < self.partition.start_offset()
    }
}

fn note_skipped(skipped: &mut Vec<(u32, Range<u64>)>, index: u32, offsets: Range<u64>) {
    let is_full = skipped.len() >= 1000;
    match skipped.iter_mut().rfind(|(other, _)| *other == index) {
        Some((_, last)) if is_full || last.end == offsets.start => last.end = offsets.end,
        _ => skipped.push((index, offsets)),
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("name", &self.name)
            .field("topic", &self.topic.name())
            .field("next_offsets", &self.next_offsets())
            .finish_non_exhaustive()
    }
}
