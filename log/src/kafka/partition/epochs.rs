//! The leader epochs of a log and their checkpoint file.

use std::sync::Arc;

use kseg_format::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{LeaderEpoch, Offset, print_epochs};

use crate::error::{Error, Result};
use crate::kafka::leader_epoch::{EpochEnd, FileWrite};
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::{Inner, Log};

/// The free disk space from which a store removes deleted records from its epoch checkpoint.
const TRIM_SPACE_MIN: usize = 1 << 20;

/// # Leader epochs
impl Log {
    /// Records that leader epoch `epoch` starts at `offset`, and writes the leader epoch checkpoint.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a negative epoch or offset, [`Error::Closed`] or [`Error::Fenced`] if
    /// the log is not writable, or [`Error::Io`] if the write fails. [`Error::Policy`] if the topic is tiered and
    /// the epoch would replace one that has records.
    ///
    /// Source: Kafka `LeaderEpochFileCache.assign`.
    pub fn assign_epoch(&self, epoch: LeaderEpoch, offset: Offset) -> Result<()> {
        self.inner.locked(|_, _| {
            self.inner.check_writable()?;
            self.inner.assign_epoch(epoch, offset)
        })
    }

    /// Returns the greatest leader epoch at or below `epoch` and its end offset, or `None` if that is
    /// unknown.
    ///
    /// Source: Kafka `UnifiedLog.endOffsetForEpoch`.
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        let log_end = self.log_end_offset();
        self.inner.epochs.read().end_offset_for(epoch, log_end)
    }

    /// Returns the latest leader epoch, if any.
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
        let log_end = self.marks().log_end.offset;
        let last_used = before.entries().iter().rfind(|entry| entry.start_offset < log_end);
        if !before.knows(epoch, offset)
            && last_used.is_some_and(|last| last.epoch >= epoch || last.start_offset >= offset)
        {
            self.check_not_tiered()?;
        }
        let changed = self.epochs.write().assign(epoch, offset);
        let changed = changed.map_err(|e| Error::InvalidArgument { what: e.to_string() })?;
        if changed.write == FileWrite::Now
            && let Err(e) = self.write_epochs()
        {
            // Roll back, so that a retry writes the file.
            *self.epochs.write() = before;
            return Err(e);
        }
        Ok(())
    }

    /// Removes the offsets below `start` from the epochs, and from their file in the background.
    ///
    /// On a full disk, a store saves its reserve and leaves the file as it is, if the start file shows the deletion. Each
    /// open trims the epochs again.
    pub(crate) fn trim_epochs(self: &Arc<Self>, start: Offset, deferred: &mut Deferred) {
        let has_changed = self.epochs.write().truncate_from_start(start).write == FileWrite::Background;
        let saves_space = || {
            self.dir_rules().spares_reserve
                && self.start_file.offset() >= Some(start)
                && self.check_space(TRIM_SPACE_MIN).is_err()
        };
        if has_changed && !saves_space() {
            self.write_epochs_later(deferred);
        }
    }

    /// Writes the epoch checkpoint in the background. Use this only for removals: the file may have stale
    /// epochs, but must never lack one.
    pub(crate) fn write_epochs_later(self: &Arc<Self>, deferred: &mut Deferred) {
        self.defer_file_task(deferred, "leader-epoch-cache-flush", 0, |log| {
            match log.write_epochs() {
                // The directory has been deleted.
                Err(Error::Io(error)) if error.verdict() == kseg_io_backends::Verdict::Absent => Ok(()),
                written => written,
            }
        });
    }
}
