//! Whether a committed reader sees a partition's records.

use super::Lane;
use crate::watch::Watch;

impl Lane {
    /// Returns the first offset of the source that a committed reader is not known to see.
    pub(crate) fn visible_next(&self) -> u64 {
        self.committed.undo.as_ref().map_or(self.committed.next, |undo| undo.before.next)
    }

    pub(super) fn is_known_visible(&self) -> bool {
        self.committed.undo.is_none() && !self.committed.is_unsure
    }

    /// Returns whether the lane may not send, because a transaction may be open in its partition.
    pub(super) fn is_waiting(&self) -> bool {
        self.watch.is_some()
    }

    /// Returns whether committed records may be invisible.
    pub(crate) fn has_hidden_records(&self) -> bool {
        let stable = self.watch.as_ref().and_then(|watch| watch.stable);
        !self.is_known_visible() || stable.is_some_and(|stable| stable < self.sent_end())
    }

    /// Returns whether this source may have left a transaction open in the partition.
    pub(super) fn is_unsettled(&self) -> bool {
        self.has_hidden_records() || self.watch.as_ref().is_some_and(Watch::may_be_own)
    }

    /// Returns whether the transaction of the last committed records has ended in the partition.
    pub(super) fn has_last_ended(&self) -> bool {
        let Some(watch) = &self.watch else { return true };
        match self.committed.undo {
            Some(_) => watch.has_passed(self.sent_end()),
            None => watch.stable >= Some(self.sent_end()),
        }
    }

    /// Returns whether the last stable offset has passed the records, but may only be the log start offset.
    pub(crate) fn needs_log_start(&self) -> bool {
        let Some(watch) = &self.watch else { return false };
        watch.log_start.is_none() && watch.stable >= Some(self.sent_end()) && !self.has_last_ended()
    }

    /// Returns whether the lane cannot continue or end before its partition has been checked.
    pub(crate) fn needs_check(&self) -> bool {
        let is_blocked = self.is_active() && self.has_records();
        self.watch.is_some() && !self.is_in_doubt() && (is_blocked || self.is_unsettled())
    }

    /// Returns the offset in the cluster after the last committed record that the cluster must still have.
    pub(super) fn sent_end(&self) -> u64 {
        self.floor.unwrap_or(0)
    }

    /// Notes that a producer has started. With `has_other_runs`, a transaction of another run may have used the partition.
    pub(crate) fn fence(&mut self, has_other_runs: bool) {
        if has_other_runs || !self.is_known_visible() || self.watch.is_some() {
            self.watch.get_or_insert_default().restart(true);
        }
    }

    /// Applies the offsets that the watch has. Returns the number of records that have become visible.
    pub(crate) fn update_visibility(&mut self) -> u64 {
        let Some(watch) = &self.watch else { return 0 };
        if self.committed.is_unsure || !self.has_last_ended() {
            return 0;
        }

        if watch.has_ended() {
            self.watch = None;
        }
        self.reveal()
    }

    /// Treats all committed records as visible. Returns the number of those that were not.
    pub(crate) fn reveal(&mut self) -> u64 {
        for progress in [&mut self.committed, &mut self.pending] {
            progress.undo = None;
            progress.is_unsure = false;
        }
        std::mem::take(&mut self.hidden)
    }
}
