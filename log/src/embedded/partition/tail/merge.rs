//! Combining the batches of many commits into those of a segment.
//!
//! The batch of a commit is never divided, so the records of an atomic append still share one batch.
//!
//! Batches are combined up to the spacing of the index, or compressed in groups of 8 KiB.

use std::sync::Arc;

use crate::files::chunk::bare::seal;
use bytes::BytesMut;
use kseg_format::{
    BATCH_OVERHEAD, Batch, BatchOptions, Codec, LeaderEpoch, RecordBatchBuilder, Timestamp, TimestampType,
};

use super::{Block, Budget, Combine, batches};
use crate::error::Result;
use crate::inspect::read_only::recut::options_like;
use crate::kafka::config::LogConfig;
use crate::kafka::partition::Inner;
use crate::kafka::partition::batch_writer::{WriterOptions, indexed_batch_size, options_for_topic};
use crate::sync::Ordering;

/// The size above which an uncompressed batch is complete, even if the entries of the index are further apart.
const PLAIN_BYTES: usize = 16 << 10;
/// That size for a batch that will be compressed. A read of one record decompresses all of it.
const COMPRESSED_BYTES: usize = 8 << 10;
/// The most bytes in one write.
const RUN_BYTES: usize = 256 << 10;

/// The limits that a topic's settings put on batches and writes.
struct Limits {
    batch: WriterOptions,
    /// The size above which a batch is complete.
    target: usize,
    /// The size of the largest batch that is sure to fit in the topic once it is compressed.
    size_max: usize,
    run_bytes: usize,
    /// The longest time that a write may span. A segment rolls only between writes.
    span_ms: i64,
}

impl Limits {
    fn new(config: &LogConfig, batch_bytes: usize) -> Limits {
        let batch = options_for_topic(config, batch_bytes);
        let size = |bytes: i32| usize::try_from(bytes).unwrap_or(0);
        let plain = indexed_batch_size(config).min(PLAIN_BYTES);
        Limits {
            batch,
            size_max: options_for_topic(config, usize::MAX).batch_size,
            target: if batch.codec == Codec::None { plain } else { COMPRESSED_BYTES },
            run_bytes: RUN_BYTES.min(size(config.segment_size_max()) / 8),
            span_ms: config.segment_ms,
        }
    }

    fn spans(&self, first: Option<Timestamp>, last: Option<Timestamp>) -> bool {
        Timestamp::to_raw(last).saturating_sub(Timestamp::to_raw(first)) <= self.span_ms
    }

    /// Returns whether combining `batch` with others saves enough to be worth encoding it again.
    fn is_small(&self, batch: &Batch<'_>) -> bool {
        !batch.attributes().is_compressed() && batch.size() < self.target / 2
    }

    /// Returns whether `next` may join the batches that start with `first` and have `size` bytes together.
    fn joins(&self, first: &Batch<'_>, size: usize, next: &Batch<'_>) -> bool {
        // The deltas of a record's offset and timestamp can grow, and with them its length field.
        let growth = 12 * next.records_count().unwrap_or(0).unsigned_abs() as usize;
        let has_same_time = first.max_timestamp() == next.max_timestamp();
        size <= self.target
            && self.is_small(first)
            && self.is_small(next)
            && size + size / 2 + next.size() + growth <= self.batch.batch_size
            && (first.leader_epoch(), first.timestamp_type()) == (next.leader_epoch(), next.timestamp_type())
            && (has_same_time || first.timestamp_type() == Some(TimestampType::CreateTime))
            && self.spans(first.max_timestamp(), next.max_timestamp())
    }
}

/// The state of one call of [`Inner::append_combined`].
struct Merger<'a> {
    log: &'a Arc<Inner>,
    limits: Limits,
    /// The batches that become the next one, and about its size before compression.
    group: Vec<Batch<'a>>,
    size: usize,
    builder: RecordBatchBuilder,
    /// The batches of the next write, and the timestamp of the first.
    run: BytesMut,
    run_time: Option<Timestamp>,
}

impl Inner {
    /// Appends the batches of `blocks` that are not in the log yet.
    pub(crate) fn append_combined(self: &Arc<Self>, blocks: &[Block], budget: &Budget) -> Result<()> {
        let limits = Limits::new(&self.config(), budget.batch_bytes.load(Ordering::Relaxed));
        let total: usize = blocks.iter().map(|block| block.bytes.len()).sum();
        let mut merger = Merger {
            log: self,
            group: Vec::new(),
            size: 0,
            builder: RecordBatchBuilder::new(BatchOptions::default()),
            run: BytesMut::with_capacity(total.min(limits.run_bytes)),
            run_time: None,
            limits,
        };
        let log_end = self.log_end();
        for block in blocks.iter().filter(|block| block.offsets.end > log_end) {
            for batch in batches(&block.bytes).filter(|batch| batch.last_offset() >= log_end) {
                if block.combine == Combine::Never {
                    merger.finish()?;
                    let bytes = block.bytes.slice_ref(batch.as_bytes());
                    self.follow(bytes, LeaderEpoch::new(i32::MAX))?;
                } else {
                    merger.add(batch)?;
                }
            }
            if block.combine != Combine::Freely {
                merger.end_group()?;
            }
        }
        merger.finish()
    }
}

impl<'a> Merger<'a> {
    fn add(&mut self, batch: Batch<'a>) -> Result<()> {
        if self.group.first().is_some_and(|first| !self.limits.joins(first, self.size, &batch)) {
            self.end_group()?;
        }
        self.size += batch.size() - if self.group.is_empty() { 0 } else { BATCH_OVERHEAD };
        self.group.push(batch);
        Ok(())
    }

    fn end_group(&mut self) -> Result<()> {
        let Some(first) = self.group.first() else { return Ok(()) };
        let newest = self.group.iter().filter_map(|batch| batch.max_timestamp()).max();
        let stays = self.group.len() == 1
            && (first.attributes().is_compressed()
                || self.limits.batch.codec == Codec::None
                || self.size > self.limits.size_max);
        if self.run.len() + self.size > self.limits.run_bytes || !self.limits.spans(self.run_time, newest) {
            self.write_run()?;
        }
        if self.run.is_empty() {
            self.run_time = newest;
        }
        // The records are acknowledged, so a failing codec must not keep them out of the segment.
        if stays || self.encode().is_none() {
            self.builder.clear();
            let start = self.run.len();
            self.group.iter().for_each(|batch| self.run.extend_from_slice(batch.as_bytes()));
            seal(&mut self.run[start..]);
        }
        self.group.clear();
        self.size = 0;
        Ok(())
    }

    /// Adds the records of the group to the run as one batch.
    fn encode(&mut self) -> Option<usize> {
        let (WriterOptions { codec, level, .. }, mut unused) = (self.limits.batch, Vec::new());
        *self.builder.options_mut() = BatchOptions { codec, level, ..options_like(self.group.first()?)? };
        for batch in &self.group {
            for record in batch.skip_checksum().records(&mut unused, 0).ok()? {
                let record = record.ok()?;
                match record.header_count() {
                    0 => self.builder.append(record.timestamp(), record.key(), record.value(), &[]).map(drop),
                    _ => self.builder.append_record(record.offset(), &record),
                }
                .ok()?;
            }
        }
        self.builder.finish(&mut self.run).ok()?
    }

    fn write_run(&mut self) -> Result<()> {
        if self.run.is_empty() {
            return Ok(());
        }
        let run = std::mem::take(&mut self.run).freeze();
        self.log.append_assigned(run.clone())?;
        self.run = run.try_into_mut().unwrap_or_default();
        self.run.clear();
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        self.end_group()?;
        self.write_run()
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use kseg_format::testing;

    use super::*;

    #[test]
    fn a_combined_batch_leaves_room_for_its_records_to_grow() {
        let bytes = testing::batch(testing::stored(0, 0), 1, None, ["a", "b", "c"]);
        let batch = Batch::parse(&bytes).unwrap();
        let config = LogConfig::default();
        let needed = 100 + 50 + batch.size() + 3 * 12;

        let joins = |batch_bytes| Limits::new(&config, batch_bytes).joins(&batch, 100, &batch);
        assert_eq!([needed - 1, needed].map(joins), [false, true]);

        let is_small = |target| Limits { target, ..Limits::new(&config, needed) }.is_small(&batch);
        assert_eq!([2 * batch.size(), 2 * batch.size() + 2].map(is_small), [false, true]);
    }
}
