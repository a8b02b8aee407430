//! Encoding queued records into batches, and reusing their buffers.

use std::mem;
use std::sync::Arc;

use kseg_format::{BATCH_OVERHEAD, Timestamp};
use kseg_log::{BatchWriter, Clock, Log, LogConfig, SystemClock, WriterOptions};

use crate::error::{Error, Result};
use crate::write::record::Record;

/// The smallest buffer that a batch allocates.
const MIN_ALLOCATION: usize = 4096;

/// An unwritten batch. Unlike a bare `BatchWriter`, it discards its records when dropped.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) writer: Box<BatchWriter>,
    /// The size up to which records are combined.
    size_max: usize,
    /// The size that was asked for, and the version of the topic's settings that lowered it.
    made_for: (usize, u64),
}

impl Batch {
    #[cold]
    fn new(log: &Arc<Log>, made_for: (usize, u64)) -> Batch {
        let options = WriterOptions::for_topic(&log.config(), made_for.0);
        Batch {
            writer: Box::new(BatchWriter::new(Arc::clone(log), options)),
            size_max: options.batch_size,
            made_for,
        }
    }
}

impl AsMut<BatchWriter> for Batch {
    fn as_mut(&mut self) -> &mut BatchWriter {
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
pub(super) struct Group {
    pub(super) batch: Batch,
    pub(super) size: usize,
}

impl Group {
    /// Encodes `records` into `batch`, which must be empty.
    pub(super) fn new<'a>(mut batch: Batch, records: impl IntoIterator<Item = Record<'a>>) -> Result<Group> {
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
        Ok(Group { batch, size })
    }

    pub(super) fn len(&self) -> u64 {
        self.batch.writer.waiting() as u64
    }
}

/// The batches of the next commit.
#[derive(Debug, Default)]
pub(super) struct Batches {
    full: Vec<Batch>,
    open: Option<Batch>,
    spare: Vec<Batch>,
    /// The memory used by the queued records, in bytes.
    pub(super) size: usize,
}

impl Batches {
    #[inline]
    pub(super) fn push(
        &mut self,
        log: &Arc<Log>,
        batch_size: usize,
        (record, size): (&Record<'_>, usize),
        time: Timestamp,
    ) -> Result<()> {
        loop {
            if let Some(open) = &mut self.open
                && record.add_to(&mut open.writer, time)?
            {
                self.size += size;
                return Ok(());
            }
            self.start_batch(log, batch_size);
        }
    }

    pub(super) fn empty_batch(&mut self, log: &Arc<Log>, batch_size: usize) -> Batch {
        let wanted = (batch_size, log.config_version());
        self.spare.pop().filter(|spare| spare.made_for == wanted).unwrap_or_else(|| Batch::new(log, wanted))
    }

    fn start_batch(&mut self, log: &Arc<Log>, batch_size: usize) {
        let batch = self.empty_batch(log, batch_size);
        self.size += MIN_ALLOCATION.saturating_sub(batch.size_max);
        self.full.extend(self.open.replace(batch));
    }

    pub(super) fn push_group(&mut self, group: Group) {
        // The open batch ends early, but keeps its whole buffer.
        self.size += group.size.max(MIN_ALLOCATION) + self.open.as_ref().map_or(0, |open| open.size_max);
        self.full.extend(self.open.take());
        self.full.push(group.batch);
    }

    /// Ends the open batch, and returns the number of batches.
    pub(super) fn seal(&mut self) -> usize {
        self.full.extend(self.open.take());
        self.full.len()
    }

    pub(super) fn has_full_batch(&self) -> bool {
        !self.full.is_empty()
    }

    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.size = 0;
        self.full.extend(self.open.take());
        mem::take(&mut self.full)
    }

    /// Keeps written batches for reuse, up to `limit` in total.
    pub(super) fn recycle(&mut self, mut written: Vec<Batch>, limit: usize) {
        self.spare.append(&mut written);
        self.spare.truncate(limit);
        if self.full.capacity() == 0 && written.capacity() <= limit {
            self.full = written;
        }
    }

    pub(super) fn release_buffers(&mut self) {
        self.spare = Vec::new();
    }
}
