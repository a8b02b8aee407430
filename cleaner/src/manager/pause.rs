//! Pauses cleaning for truncation, removal, retention and configuration changes.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_log::{Log, LogConfig, TopicPartition};

use super::Manager;
use crate::error::{Error, Result};
use crate::states::PartitionState;

/// A guard that resumes a paused partition when dropped, even after a panic.
struct PauseGuard<'m> {
    manager: &'m Manager,
    partition: &'m TopicPartition,
    resumed: bool,
}

impl PauseGuard<'_> {
    fn resume(mut self) -> Result<()> {
        self.resumed = true;
        self.manager.resume(self.partition)
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        if !self.resumed
            && let Err(error) = self.manager.resume(self.partition)
        {
            self.manager.mark(&mut self.manager.shared.lock(), self.partition, &error);
        }
    }
}

impl Manager {
    /// Pauses cleaning of a partition. Aborts a running round at its next read and waits for it to stop.
    ///
    /// Pauses nest: each call needs a matching [`resume`](Self::resume).
    #[doc(hidden)]
    pub fn abort_and_pause(&self, partition: &TopicPartition) {
        let mut shared = self.shared.lock();
        if shared.states.pause(partition) {
            return;
        }
        while !matches!(shared.states.get(partition), Some(PartitionState::Paused(_))) {
            self.changed.wait(&mut shared);
        }
    }

    /// Releases one pause. Cleaning can continue once all pauses are released.
    ///
    /// # Errors
    /// [`Error::State`] if the partition is not paused.
    pub fn resume(&self, partition: &TopicPartition) -> Result<()> {
        let resumed = self.shared.lock().states.resume(partition);
        self.changed.notify_all();
        resumed
    }

    /// Aborts the partition's running round, if any, without preventing later rounds.
    ///
    /// # Errors
    /// [`Error::State`] if a concurrent call to [`resume`](Self::resume) released this call's pause.
    #[doc(hidden)]
    pub fn abort(&self, partition: &TopicPartition) -> Result<()> {
        self.abort_and_pause(partition);
        self.resume(partition)
    }

    /// Runs `f` with cleaning of the partition paused.
    ///
    /// # Errors
    /// Any error returned by `f`.
    pub fn while_paused<T>(&self, partition: &TopicPartition, f: impl FnOnce() -> Result<T>) -> Result<T> {
        self.abort_and_pause(partition);
        let held = PauseGuard { manager: self, partition, resumed: false };
        let done = f();
        held.resume()?;
        done
    }

    /// Truncates a registered log to `offset`.
    ///
    /// If `offset` is below the active segment, this pauses cleaning and lowers the checkpoint to the base
    /// offset of the new active segment. For a log in a data directory, use the directory's `truncate_to`,
    /// which also updates its other checkpoints.
    ///
    /// # Errors
    /// The errors of [`Log::truncate_to`], or [`Error::Io`] if the checkpoint cannot be written.
    #[doc(hidden)]
    pub fn truncate_to(&self, partition: &TopicPartition, offset: Offset) -> Result<bool> {
        let Some(log) = self.log(partition) else { return Ok(false) };
        // The log decides under its own mutex, because a roll between a check and the truncation would seal
        // the segment.
        if let Some(truncated) = log.truncate_active_to(offset)? {
            return Ok(truncated);
        }
        self.while_paused(partition, || {
            let truncated = log.truncate_to(offset)?;
            self.lower_checkpoint(partition, log.active_base_offset()?)?;
            Ok(truncated)
        })
    }

    /// Calls [`Log::truncate_fully_and_start_at`] with cleaning paused, then lowers the checkpoint.
    ///
    /// # Errors
    /// The errors of the truncation, or [`Error::Io`] if the checkpoint cannot be written.
    #[doc(hidden)]
    pub fn truncate_fully_and_start_at(
        &self,
        partition: &TopicPartition,
        offset: Offset,
        log_start: Option<Offset>,
    ) -> Result<()> {
        let Some(log) = self.log(partition) else { return Ok(()) };
        self.while_paused(partition, || {
            log.truncate_fully_and_start_at(offset, log_start)?;
            self.lower_checkpoint(partition, log.active_base_offset()?)
        })
    }

    /// Lowers a compacted log's checkpoint to `offset`. Does nothing if it is already lower.
    ///
    /// # Errors
    /// [`Error::Io`] if the checkpoint file cannot be read or written.
    #[doc(hidden)]
    pub fn lower_checkpoint(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let mut shared = self.shared.lock();
        let Some(managed) = shared.logs.get(partition).cloned() else { return Ok(()) };
        if !managed.log.config().cleanup_policy.compact {
            return Ok(());
        }
        let known = shared.checkpoints.get(&managed.dir, partition)?;
        if known.is_some_and(|known| known > offset) {
            shared.write_checkpoint(partition, &managed.dir, Some(offset), None)?;
        }
        Ok(())
    }

    /// Applies a new configuration to a log. Aborts a running round if the change disables compaction.
    ///
    /// # Errors
    /// The errors of [`Log::update_config`].
    #[doc(hidden)]
    pub fn update_config(&self, partition: &TopicPartition, config: LogConfig) -> Result<()> {
        let Some(log) = self.log(partition) else { return Ok(()) };
        let ends = log.config().cleanup_policy.compact && !config.cleanup_policy.compact;
        log.update_config(config)?;
        if ends { self.abort(partition) } else { Ok(()) }
    }

    /// Unregisters a log and returns it. Aborts a running round and drops the log's checkpoint entry and
    /// uncleanable mark.
    ///
    /// # Errors
    /// [`Error::Io`] if the checkpoint cannot be written. The log is still unregistered.
    pub fn remove(&self, partition: &TopicPartition) -> Result<Option<Arc<Log>>> {
        let Some(managed) = self.shared.lock().logs.remove(partition) else { return Ok(None) };
        self.while_paused(partition, || {
            let mut shared = self.shared.lock();
            shared.attached.remove(partition);
            shared.marks.remove(partition);
            shared.rounds.remove(partition);
            shared.write_checkpoint(partition, &managed.dir, None, Some(partition))
        })?;
        Ok(Some(managed.log))
    }

    /// Calls [`remove`](Self::remove), and drops the checkpoint entry in `dir` even if the partition is not
    /// registered.
    pub(super) fn leave(&self, partition: &TopicPartition, dir: &std::path::Path) -> Result<()> {
        self.remove(partition)?;
        self.shared.lock().checkpoints.remove(dir, partition)
    }

    /// Records that a partition has moved to the data directory `dir`, where it is open as `log`. Moves its
    /// checkpoint entry too.
    ///
    /// # Errors
    /// [`Error::State`] if the partition is not paused, or [`Error::Io`] if a checkpoint cannot be updated.
    #[doc(hidden)]
    pub fn moved(&self, partition: &TopicPartition, dir: &std::path::Path, log: Arc<Log>) -> Result<()> {
        let mut shared = self.shared.lock();
        match shared.states.get(partition) {
            Some(PartitionState::Paused(_)) => {}
            other => {
                let found = other.map_or_else(|| "idle".to_owned(), |s| s.to_string());
                return Err(Error::State { partition: partition.clone(), expected: "paused", found });
            }
        }
        shared.checkpoints.anchor(dir, log.dir_anchor());
        shared.checkpoints.add(dir, true)?;
        let from = shared.logs.get(partition).map(|managed| managed.dir.clone());
        let offset = match &from {
            Some(from) => shared.checkpoints.get(from, partition)?,
            None => None,
        };
        shared.logs.insert(partition.clone(), super::ManagedLog { log, dir: dir.to_path_buf() });
        shared.write_checkpoint(partition, dir, offset, None)?;
        match from.filter(|from| from != dir) {
            Some(from) => shared.write_checkpoint(partition, &from, None, Some(partition)),
            None => Ok(()),
        }
    }

    pub(super) fn log(&self, partition: &TopicPartition) -> Option<Arc<Log>> {
        self.shared.lock().logs.get(partition).map(|managed| managed.log.clone())
    }
}
