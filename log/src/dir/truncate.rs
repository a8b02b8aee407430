//! Truncation coordinated with the cleaner and the checkpoints.

use kseg_format::{Offset, TopicPartition};

use super::paused;
use super::{DirInner, LogDir};
use crate::error::Result;
use crate::partition::Log;

impl LogDir {
    /// Truncates a partition's log and writes the recovery points at once: one above the log end would let recovery pass
    /// over what is written later. Where a sealed segment is reached, compaction of the log is held off meanwhile.
    ///
    /// # Errors
    /// As [`Log::truncate_to`] and [`checkpoint`](Self::checkpoint).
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

    /// As [`Log::truncate_fully_and_start_at`], with compaction held off, and writes the recovery points at once.
    ///
    /// # Errors
    /// As there, and as [`checkpoint`](Self::checkpoint).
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
    /// Runs `truncate` while the log is not compacted, and tells where its active segment begins then.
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
