//! Truncation coordinated with the cleaner and the checkpoints.

use kseg_format::{Offset, TopicPartition};

use super::paused;
use super::{DirInner, LogDir};
use crate::error::Result;
use crate::kafka::partition::Log;
use crate::kafka::partition::truncate::Truncation;

impl LogDir {
    /// Truncates a partition with [`Log::truncate_to`], after rewriting the checkpoints that are beyond its new end.
    ///
    /// That is needed because a recovery point above the log end would make recovery skip later writes. Compaction is
    /// paused if the truncation reaches a sealed segment. The number of syncs does not depend on the other partitions.
    ///
    /// # Errors
    /// Those of [`Log::truncate_to`] and [`checkpoint`](Self::checkpoint).
    pub fn truncate_to(&self, partition: &TopicPartition, offset: Offset) -> Result<bool> {
        let _call = self.inner.serve()?;
        let Some(log) = self.get(partition)? else { return Ok(false) };
        match self.inner.truncate(&log, offset)? {
            Truncation::Done(has_truncated) => Ok(has_truncated),
            Truncation::InsideBatch => self.truncate_exactly_to(partition, offset),
        }
    }

    /// Works like [`truncate_to`](Self::truncate_to) with [`Log::truncate_exactly_to`], which keeps every record below `offset`.
    ///
    /// # Errors
    /// Those of [`Log::truncate_exactly_to`] and [`checkpoint`](Self::checkpoint).
    pub fn truncate_exactly_to(&self, partition: &TopicPartition, offset: Offset) -> Result<bool> {
        let _call = self.inner.serve()?;
        let Some(log) = self.get(partition)? else { return Ok(false) };
        let restart = |start| self.truncate_fully_and_start_at(partition, start, None);
        log.truncate_exactly_with(offset, |end| self.inner.truncate(&log, end), restart)
    }

    /// Empties a partition and restarts it at `offset` with compaction paused, then writes the checkpoints.
    ///
    /// If the call is interrupted, the partition reopens either unchanged or empty at `offset`. Does nothing if the
    /// partition does not exist.
    ///
    /// # Errors
    /// Those of [`Log::truncate_fully_and_start_at`] and [`checkpoint`](Self::checkpoint).
    pub fn truncate_fully_and_start_at(
        &self,
        partition: &TopicPartition,
        offset: Offset,
        log_start: Option<Offset>,
    ) -> Result<()> {
        let _call = self.inner.serve()?;
        let Some(log) = self.get(partition)? else { return Ok(()) };
        self.inner.cut(&log, || log.truncate_fully_and_start_at(offset, log_start))?;
        self.checkpoint()
    }

    /// Durably deletes the records of a partition below `offset`, and the segments that have no others.
    ///
    /// This is the purge of a replicated log after a snapshot. The records count as committed, so the high watermark rises
    /// to `offset`. If `offset` is beyond the log end, the partition restarts there. Does nothing if it does not exist.
    ///
    /// # Errors
    /// Those of [`Log::delete_records_before_durable`] and [`truncate_fully_and_start_at`](Self::truncate_fully_and_start_at).
    pub fn purge_before(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let _call = self.inner.serve()?;
        let Some(log) = self.get(partition)? else { return Ok(()) };
        log.inner.check_deletable()?;
        if offset > log.inner.appended_end() {
            return self.truncate_fully_and_start_at(partition, offset, None);
        }

        log.advance_high_watermark(offset);
        log.delete_records_before_durable(offset)?;

        self.inner.without_compaction(&log, || log.apply_retention(false).map(drop))
    }
}

impl DirInner {
    fn truncate(&self, log: &Log, offset: Offset) -> Result<Truncation> {
        match log.truncate_active_batches(offset)? {
            Some(truncated) => Ok(truncated),
            None => self.cut(log, || log.truncate_batches(offset)),
        }
    }

    /// Runs `truncate` with compaction paused, then reports the new active base offset to the cleaner.
    fn cut<T>(&self, log: &Log, truncate: impl FnOnce() -> Result<T>) -> Result<T> {
        self.without_compaction(log, || {
            let done = truncate()?;
            if let Some(compaction) = self.compaction() {
                compaction.cut(log.partition(), log.active_base_offset()?)?;
            }
            Ok(done)
        })
    }

    fn without_compaction<T>(&self, log: &Log, work: impl FnOnce() -> Result<T>) -> Result<T> {
        match self.compaction() {
            Some(compaction) => paused(&*compaction, log.partition(), work),
            None => work(),
        }
    }
}
