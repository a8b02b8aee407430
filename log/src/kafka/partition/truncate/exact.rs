//! Truncating a log inside a batch.
//!
//! The records to keep are first saved as a shorter batch in the log's pending file. If the truncation is interrupted, the next
//! open appends that batch, unless the log still has its records.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use kseg_format::{
    Batch, BatchOptions, LeaderEpoch, Offset, Producer, RecordBatchBuilder, TimestampType, Uuid,
};

use super::Truncation;
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::partition_metadata::read_topic_id;
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;
use crate::own_files;
use crate::sync::current;

/// A guard that keeps other threads from moving the ends of a log, or replacing its batches, between the steps.
struct Exclusive<'l>(&'l Log);

impl<'l> Exclusive<'l> {
    fn enter(log: &'l Log) -> Result<Self> {
        log.inner.locked_with_sealed(|writer| {
            log.inner.check_changeable(writer)?;
            writer.exclusive = Some(current().id());
            Ok(())
        })?;
        Ok(Exclusive(log))
    }
}

impl Drop for Exclusive<'_> {
    fn drop(&mut self) {
        self.0.inner.writer.lock().exclusive = None;
    }
}

/// # Truncating at an exact offset
impl Log {
    /// Removes the records from `offset` on, and keeps all earlier ones. Returns `false` if `offset` is at or above the log end.
    ///
    /// Unlike a replica's [`truncate_to`](Self::truncate_to), it replaces a batch that contains `offset` with a shorter one, at the cost of
    /// four more syncs. No crash loses a record below `offset`. During the call, appends and deletions by other threads fail with
    /// [`Error::Busy`], and a concurrent reader can briefly miss the records of that batch.
    ///
    /// # Errors
    /// Those of `truncate_to`. [`Error::InvalidArgument`] if the batch is damaged, has a legacy format or needs a disabled
    /// codec, in which case nothing is changed.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::Offset;
    ///
    /// assert!(log.truncate_exactly_to(Offset::new(2))?);
    /// assert_eq!(log.log_end_offset(), Offset::new(2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn truncate_exactly_to(&self, offset: Offset) -> Result<bool> {
        let restart = |start| self.truncate_fully_and_start_at(start, None);
        self.truncate_exactly_with(offset, |end| self.truncate_batches(end), restart)
    }

    /// Truncates exactly, with the given forms of `truncate_batches` and `truncate_fully_and_start_at`.
    pub(crate) fn truncate_exactly_with(
        &self,
        offset: Offset,
        truncate: impl FnOnce(Offset) -> Result<Truncation>,
        restart: impl FnOnce(Offset) -> Result<()>,
    ) -> Result<bool> {
        hooks::write_tail(&self.inner)?;
        let _exclusive = Exclusive::enter(self)?;

        // The log start can be inside a batch too. A log that ends below it would look damaged.
        let truncate = |end| {
            let is_emptied =
                end > Offset::ZERO && end <= self.log_start_offset() && end < self.log_end_offset();
            if is_emptied {
                return restart(end).map(|()| true);
            }
            match truncate(end)? {
                Truncation::Done(has_truncated) => Ok(has_truncated),
                Truncation::InsideBatch => unreachable!("an exact truncation may remove any batch"),
            }
        };

        let Some((base, batch)) = self.shortened_batch(offset)? else { return truncate(offset) };
        let log = &self.inner;
        log.check_usable()?;
        // After a crash, the log ends with its last batch. The pending file covers a gap, which would look like a loss.
        let covered_from =
            if self.may_have_gap_before(base)? { self.log_start_offset().min(base) } else { base };

        // The pending file is applied before the journal, and needs all earlier records.
        self.flush(false)?;
        drop(hooks::before_truncation(log)?);

        let replaced =
            log.fence.guarding(|| self.replace_last_batch(covered_from, base..offset, batch, truncate));
        if let Err(error) = &replaced {
            // Only an open resolves the pending file.
            log.fence.set(error);
        }
        replaced.map(|()| true)
    }

    /// Returns whether no batch ends directly before `base`, or compaction can still remove that batch.
    fn may_have_gap_before(&self, base: Offset) -> Result<bool> {
        if base <= self.log_start_offset() {
            return Ok(false);
        }
        if self.config().cleanup_policy.compact {
            return Ok(true);
        }

        let bytes = self.batch_at(Offset::new(base.get() - 1))?;
        Ok(Batch::parse(&bytes).is_ok_and(|batch| batch.header().last_offset() >= base))
    }

    /// Returns the first batch that ends at or after `offset`, or no bytes.
    fn batch_at(&self, offset: Offset) -> Result<Bytes> {
        let fetch = self.read(offset, 1, Isolation::LogEnd, true)?;
        Ok(fetch.region.map(|region| region.to_bytes()).transpose()?.unwrap_or_default())
    }

    fn replace_last_batch(
        &self,
        covered_from: Offset,
        offsets: Range<Offset>,
        batch: Bytes,
        truncate: impl FnOnce(Offset) -> Result<bool>,
    ) -> Result<()> {
        let log = &self.inner;
        let names = log.backend.names();
        let path = log.dir.join(own_files::PENDING);
        let high_watermark = self.high_watermark().min(offsets.end);

        let key = (read_topic_id(&*log.backend, &log.dir)?.unwrap_or(Uuid::ZERO), log.partition.partition);
        names.replace(&path, &hooks::pending_file(key, &(covered_from..offsets.end), &batch))?;

        truncate(offsets.start)?;
        self.append_copy(batch, LeaderEpoch::new(i32::MAX))?;
        self.flush(false)?;
        self.advance_high_watermark(high_watermark);

        names.remove(&path)?;
        Ok(names.sync_dir(&log.dir)?)
    }

    /// Returns the readable records below `offset` in the batch that contains it, as a new batch with its base offset.
    fn shortened_batch(&self, offset: Offset) -> Result<Option<(Offset, Bytes)>> {
        let start = self.log_start_offset();
        if offset <= start || offset >= self.log_end_offset() {
            return Ok(None);
        }

        let bytes = self.batch_at(offset)?;
        if bytes.is_empty() {
            return Ok(None);
        }

        shorten(&bytes, start..offset).map_err(|cause| Error::InvalidArgument {
            what: format!(
                "{}: cannot truncate inside the batch at offset {offset}: {cause}",
                self.dir().display()
            ),
        })
    }
}

/// Rebuilds the first batch of `bytes` with its offsets in `kept`. Returns `None` if it has none of them.
fn shorten(bytes: &[u8], kept: Range<Offset>) -> Result<Option<(Offset, Bytes)>, Box<dyn std::error::Error>> {
    let batch = Batch::parse(bytes)?;
    let header = batch.header();
    let old_base = header.base_offset().filter(|_| !header.magic().is_legacy());
    let old_base = old_base.ok_or("it has a legacy format")?;
    let base = old_base.max(kept.start);
    if base >= kept.end {
        return Ok(None);
    }

    let last = Offset::new(kept.end.get() - 1);
    let skipped = i32::try_from(base.get() - old_base.get())?;
    let base_sequence = header.base_sequence().map(|sequence| sequence.increment(skipped));
    let producer = header.producer_id().zip(header.producer_epoch());
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        codec: header.codec()?,
        timestamp_type: header.timestamp_type().unwrap_or(TimestampType::CreateTime),
        log_append_time: header.max_timestamp(),
        base_offset: base,
        last_offset: Some(last),
        leader_epoch: header.leader_epoch(),
        producer: producer.map(|(id, epoch)| Producer { id, epoch, base_sequence }),
        transactional: header.is_transactional(),
        ..BatchOptions::default()
    });

    let mut scratch = Vec::new();
    let mut records = batch.scan_records(&mut scratch, i32::MAX as usize)?;
    while let Some(record) = records.next() {
        let record = record?;
        if kept.contains(&record.offset()) {
            builder.append_record(record.offset(), &record)?;
        }
    }

    let mut shortened = BytesMut::new();
    if builder.finish(&mut shortened)?.is_none() {
        // Compaction has removed the records.
        builder.finish_empty(&mut shortened, last, header.max_timestamp())?;
    }
    Ok(Some((base, shortened.freeze())))
}
