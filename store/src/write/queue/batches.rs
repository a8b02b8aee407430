//! Encoding queued records into batches, and reusing their buffers.

use std::mem;
use std::sync::Arc;

use kseg_format::{BATCH_OVERHEAD, Codec, Timestamp};
use kseg_log::append::WriterOptions;
use kseg_log::internal::store::{Buffered, StoreLog, options_for_topic};
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{BatchWriter, LogConfig};

use super::Limits;
use crate::error::{Error, Result};
use crate::write::record::Record;

/// The smallest buffer that a batch allocates.
const MIN_ALLOCATION: usize = 4096;
/// The number of ordinary writes that one write of a large durable commit replaces.
const BULK_WRITES: usize = 4;

/// The records of one write, in one batch or a series. Unlike a bare `BatchWriter`, it discards its records when dropped.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) writer: BatchWriter,
    /// The size up to which records are combined.
    size_max: usize,
    /// The size that was asked for, and the version of the topic's settings that lowered it.
    made_for: (usize, u64),
}

impl Batch {
    #[cold]
    fn new(log: &StoreLog, batch_size: usize) -> Batch {
        let made_for = (batch_size, log.config_version());
        let options = WriterOptions { is_tracked: false, ..options_for_topic(&log.config(), batch_size) };
        Batch { writer: BatchWriter::new(Arc::clone(log), options), size_max: options.batch_size, made_for }
    }

    /// Empties the batch, and returns whether it is as [`new`](Self::new) would make it.
    #[inline]
    pub(super) fn reuse(&mut self, log: &StoreLog, batch_size: usize) -> bool {
        self.writer.clear();
        self.writer.set_splitting(false);
        self.made_for == (batch_size, log.config_version())
    }
}

impl Buffered for Batch {
    #[inline]
    fn writer(&mut self) -> &mut BatchWriter {
        &mut self.writer
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.writer.clear();
    }
}

/// Returns the size of the largest batch that a topic stores.
pub(super) fn batch_limit(config: &LogConfig) -> usize {
    usize::try_from(config.max_message_bytes.min(config.segment_size_max())).unwrap_or(0)
}

/// The records of an atomic append. They share one batch, which recovery keeps or removes as a whole.
pub(super) struct WholeBatch {
    pub(super) batch: Batch,
    pub(super) size: usize,
}

impl WholeBatch {
    /// Encodes `records` into `batch`, which must be empty.
    pub(super) fn new<'a>(
        mut batch: Batch,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<WholeBatch> {
        let (now_ms, mut size) = (SystemClock.now_ms(), BATCH_OVERHEAD);
        for record in records {
            size += record.size();
            if !record.add_to(&mut batch.writer, record.timestamp_or(|| now_ms))? {
                let limit = batch.size_max;
                return Err(Error::RecordTooLarge {
                    path: batch.writer.log().dir().into(),
                    size: size.max(limit + 1),
                    limit,
                });
            }
        }
        Ok(WholeBatch { batch, size })
    }
}

/// The batches of the next commit.
#[derive(Debug, Default)]
pub(super) struct Batches {
    queued: Vec<Batch>,
    last: Last,
    spare: Vec<Batch>,
    /// Whether the previous commit was durable, uncompressed and larger than a write. Nothing overlaps the writes of such a commit.
    is_bulk: bool,
    /// The memory used by the queued records, in bytes.
    pub(super) size: usize,
}

/// The state of the last queued batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Last {
    /// It takes no more records, or there is none.
    #[default]
    Sealed,
    Open,
    /// It is the only one, and still holds the records of the previous commit.
    Used,
}

impl Batches {
    /// Adds a record of `size` bytes. Returns that size, with the header if it starts another batch of a series.
    #[inline]
    pub(super) fn push(
        &mut self,
        log: &StoreLog,
        limits: &Limits,
        (record, size): (&Record<'_>, usize),
        time: Timestamp,
    ) -> Result<usize> {
        let batch_size = self.write_size(limits);
        if self.last == Last::Used && self.queued[0].reuse(log, batch_size) {
            self.open(limits);
        }

        loop {
            if self.last == Last::Open
                && let Some(open) = self.queued.last_mut()
                && let header = open.writer.split_overhead()
                && record.add_to(&mut open.writer, time)?
            {
                self.size += size;
                return Ok(header + size);
            }

            self.seal();
            let batch = self.empty_batch(log, batch_size);
            self.queued.push(batch);
            self.open(limits);
        }
    }

    #[inline]
    fn write_size(&self, limits: &Limits) -> usize {
        if self.is_bulk { BULK_WRITES * limits.batch_bytes } else { limits.batch_bytes }
    }

    /// Lets the last batch, which is empty, take records.
    #[inline]
    fn open(&mut self, limits: &Limits) {
        let open = self.queued.last_mut().expect("a batch has been queued");
        open.writer.set_splitting(limits.splits_batches);
        self.size += MIN_ALLOCATION.saturating_sub(open.size_max);
        self.last = Last::Open;
    }

    /// Ends the open batch, and returns the number of batches.
    pub(super) fn seal(&mut self) -> usize {
        if self.last == Last::Used {
            self.spare.append(&mut self.queued);
        }
        self.last = Last::Sealed;
        self.queued.len()
    }

    pub(super) fn empty_batch(&mut self, log: &StoreLog, batch_size: usize) -> Batch {
        if self.last == Last::Used {
            self.seal();
        }

        let reused = self.spare.pop().and_then(|mut spare| spare.reuse(log, batch_size).then_some(spare));
        reused.unwrap_or_else(|| Batch::new(log, batch_size))
    }

    pub(super) fn push_whole(&mut self, whole: WholeBatch) {
        // The open batch ends early, but keeps its whole buffer.
        let open = self.queued.last().filter(|_| self.last == Last::Open);
        self.size += whole.size.max(MIN_ALLOCATION) + open.map_or(0, |open| open.size_max);

        self.seal();
        self.queued.push(whole.batch);
    }

    #[inline]
    pub(super) fn has_full_batch(&self) -> bool {
        self.queued.len() > 1
    }

    /// Sizes the writes of the next commit by the queued one.
    #[inline]
    pub(super) fn predict(&mut self, log: &StoreLog, limits: &Limits, is_durable: bool) {
        let is_large = is_durable && limits.splits_batches && self.size > limits.batch_bytes;
        self.is_bulk = is_large && options_for_topic(&log.config(), 0).codec == Codec::None;
    }

    /// Removes the queued batches.
    #[inline]
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.seal();
        self.size = 0;
        mem::take(&mut self.queued)
    }

    /// Keeps the batches of a finished commit for reuse, as far as a full queue needs them.
    #[inline]
    pub(super) fn recycle(&mut self, mut written: Vec<Batch>, limits: &Limits) {
        // The usual small commit moves no batch.
        if written.len() == 1 && self.queued.is_empty() {
            self.queued = written;
            self.last = Last::Used;
            return;
        }

        self.spare.append(&mut written);
        self.spare.truncate(2 + limits.queue_bytes / self.write_size(limits).max(MIN_ALLOCATION));
    }

    pub(super) fn release_buffers(&mut self) {
        *self = Batches::default();
    }
}
