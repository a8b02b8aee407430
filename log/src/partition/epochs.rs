//! The leader epochs of a log and their checkpoint file.

use std::sync::Arc;

use kseg_format::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{LeaderEpoch, Offset, print_epochs};

use crate::error::{Error, Result};
use crate::leader_epoch::{EpochEnd, FileWrite};
use crate::partition::background::Deferred;
use crate::partition::{Inner, Log};

impl Log {
    /// Notes that `epoch` begins at `offset`, and writes the epoch file.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a negative epoch or offset; [`Error::Closed`], [`Error::Fenced`]; [`Error::Io`].
    ///
    /// Source: Kafka `LeaderEpochFileCache.assign`.
    pub fn assign_epoch(&self, epoch: LeaderEpoch, offset: Offset) -> Result<()> {
        self.inner.locked(|_, _| {
            self.inner.check_writable()?;
            self.inner.assign_epoch(epoch, offset)
        })
    }

    /// The greatest epoch at or below `epoch`, and the offset at which it ends; `None` where nothing is known of it.
    ///
    /// Source: Kafka `UnifiedLog.endOffsetForEpoch`.
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        let log_end = self.log_end_offset();
        self.inner.epochs.read().end_offset_for(epoch, log_end)
    }

    /// The newest leader epoch.
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.inner.epochs.read().latest().map(|e| e.epoch)
    }
}

impl Inner {
    /// Writes the leader epochs to their file, atomically and durably.
    pub(crate) fn write_epochs(&self) -> Result<()> {
        let _one_at_a_time = self.epoch_file.lock();
        let text = print_epochs(self.epochs.read().entries());
        self.backend.names().replace(&self.dir.join(LEADER_EPOCHS), &text)?;
        Ok(())
    }

    pub(crate) fn assign_epoch(&self, epoch: LeaderEpoch, offset: Offset) -> Result<()> {
        let before = self.epochs.read().clone();
        let changed = self.epochs.write().assign(epoch, offset);
        let changed = changed.map_err(|e| Error::InvalidArgument { what: e.to_string() })?;
        if changed.write == FileWrite::Now
            && let Err(e) = self.write_epochs()
        {
            // Not noted: the next one to try writes it.
            *self.epochs.write() = before;
            return Err(e);
        }
        Ok(())
    }

    /// Writes the epoch file in the background: the file may name epochs that are gone, never miss one.
    pub(crate) fn write_epochs_later(self: &Arc<Self>, deferred: &mut Deferred) {
        self.defer_file_task(deferred, "leader-epoch-cache-flush", 0, |log| {
            let written = log.write_epochs();
            // A directory that has vanished meanwhile needs no file.
            let vanished = written.is_err() && matches!(log.backend.names().stat(&log.dir), Ok(None));
            if vanished { Ok(()) } else { written }
        });
    }
}
