//! Truncation coordinated with the cleaner and the checkpoints.

use kseg_format::{Offset, TopicPartition};

use super::paused;
use super::{DirInner, LogDir};
use crate::error::Result;
use crate::partition::Log;

impl LogDir {
    /// Truncates a partition with [`Log::truncate_to`] and writes the checkpoints.
    ///
    /// The checkpoint is needed because a recovery point above the log end would make recovery skip later
    /// writes. Compaction is paused if the truncation reaches a sealed segment.
    ///
    /// # Errors
    /// Those of [`Log::truncate_to`] and [`checkpoint`](Self::checkpoint).
    pub fn truncate_to(&self, partition: &TopicPartition, offset: Offset) -> Result<bool> {
        let _call = self.inner.serve()?;
        let Some(log) = self.get(partition)? else { return Ok(false) };
        let truncated = match log.truncate_active_to(offset)? {
            Some(truncated) => truncated,
            None => self.inner.cut(partition, &log, || log.truncate_to(offset))?,
        };
        self.checkpoint()?;
        Ok(truncated)
    }

    /// Empties a partition and restarts it at `offset` with compaction paused, then writes the checkpoints.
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
        self.inner.cut(partition, &log, || log.truncate_fully_and_start_at(offset, log_start))?;
        self.checkpoint()
    }
}

impl DirInner {
    /// Runs `truncate` with compaction paused, then reports the new active base offset to the cleaner.
    fn cut<T>(
        &self,
        partition: &TopicPartition,
        log: &Log,
        truncate: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let Some(compaction) = self.compaction() else { return truncate() };
        paused(&*compaction, partition, || {
            let done = truncate()?;
            compaction.cut(partition, log.active_base_offset()?)?;
            Ok(done)
        })
    }
}
