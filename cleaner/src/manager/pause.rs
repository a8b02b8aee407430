//! Pauses cleaning for truncation, removal, retention and configuration changes.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_log::{Log, TopicPartition};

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
    pub(super) fn abort_and_pause(&self, partition: &TopicPartition) {
        let mut shared = self.shared.lock();
        if shared.states.pause(partition) {
            return;
        }
        while !matches!(shared.states.get(partition), Some(PartitionState::Paused(_))) {
            self.changed.wait(&mut shared);
        }
    }

    /// Releases one [pause](kseg_log::cleanup::Compaction::pause). Cleaning can continue once all pauses are released.
    ///
    /// # Errors
    /// [`Error::State`] if the partition is not paused.
    pub fn resume(&self, partition: &TopicPartition) -> Result<()> {
        let resumed = self.shared.lock().states.resume(partition);
        self.changed.notify_all();
        resumed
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

    /// Lowers a compacted log's checkpoint to `offset`. Does nothing if it is already lower.
    ///
    /// # Errors
    /// [`Error::Io`] if the checkpoint file cannot be read or written.
    pub(super) fn lower_checkpoint(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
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
    pub(super) fn moved(
        &self,
        partition: &TopicPartition,
        dir: &std::path::Path,
        log: Arc<Log>,
    ) -> Result<()> {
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
