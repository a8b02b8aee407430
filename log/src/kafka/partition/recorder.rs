//! The record of what a log holds. Only the [`Recorder`] changes it.
//!
//! | Part | Has | Exists in |
//! |---|---|---|
//! | The [state file](state_file) | The log start, the durable end and the last clean close | A log that is or was standalone |
//! | The [start file](start_file) | The offset of the last durable deletion | Any log that has had one |
//! | The [claim](hooks::Claim) in the manifest | The log start, the durable end and the segments | A directory without replicas |
//!
//! All parts follow one rule: data is recorded after its sync, and withdrawn durably before its removal.
//!
//! Lock order: the log's writer lock, one part, the marks or the manifest.

mod start_file;
mod state_file;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::internal::SlotFile;
use kseg_segment::Finished;

use self::state_file::StateFile;
use crate::embedded::hooks;
use crate::error::Result;
use crate::files::start_file::StartFile;
use crate::files::state::LogState;
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::Inner;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::marks::Marks;

/// The owner of a log's record. It has a method for each event, which takes that log.
pub(crate) struct Recorder {
    /// Boxed, because most partitions of a directory have none.
    state: Option<Box<StateFile>>,
    start: StartFile,
    claim: Option<hooks::Claim>,
    is_standalone: bool,
}

/// # Opening and closing
impl Recorder {
    /// Continues the stored `state` and `start` of a log. It `is_claimed` if the manifest of `dir` lists its segments.
    pub(super) fn new(
        state: Option<LogState>,
        state_file: Option<SlotFile>,
        start: StartFile,
        mode: RecoveryMode,
        dir: Option<&DirShared>,
        is_claimed: bool,
    ) -> Recorder {
        let state = state.map(|stored| {
            // A data directory continues the evidence of a standalone log until its manifest has a claim, but does not start it.
            let is_needed = dir.is_none() || (stored.complete_from.is_some() && !is_claimed);
            Box::new(StateFile::new(stored, state_file, mode.protect_durable && is_needed))
        });
        let is_standalone = dir.is_none() && state.as_ref().is_some_and(|state| state.is_evidence);
        Recorder { state, start, claim: dir.and_then(hooks::Claim::new), is_standalone }
    }

    /// Returns whether the log has a state file.
    pub(super) fn has_state(&self) -> bool {
        self.state.is_some()
    }

    /// Returns whether the state file shows which records must exist. Otherwise it only shortens a recovery.
    pub(super) fn has_own_evidence(&self) -> bool {
        self.evidence().is_some()
    }

    /// Returns whether the state file is the only evidence, so that no other program trusts the log's files without a check.
    pub(super) fn is_standalone(&self) -> bool {
        self.is_standalone
    }

    /// Returns whether any part shows which segments must exist.
    pub(super) fn knows_contents(&self) -> bool {
        self.has_own_evidence() || self.claim.is_some()
    }

    /// Returns the offset of the last deletion that the start file has.
    pub(crate) fn stored_start(&self) -> Option<Offset> {
        self.start.offset()
    }

    /// Returns the claim of a log in a directory without replicas.
    pub(crate) fn claim(&self) -> Option<&hooks::Claim> {
        self.claim.as_ref()
    }

    fn evidence(&self) -> Option<&StateFile> {
        self.state.as_deref().filter(|state| state.is_evidence)
    }

    /// Records a loaded log, whose segments reach each other from `complete_from` on.
    ///
    /// A standalone log that `is_as_closed` writes nothing. Its close remains a lower bound until a file is added or removed.
    pub(super) fn opened(
        &self,
        log: &Arc<Inner>,
        complete_from: Option<Offset>,
        is_as_closed: bool,
    ) -> Result<()> {
        let may_stay_closed = is_as_closed && self.is_standalone;
        self.state.as_ref().map_or(Ok(()), |state| state.opened(log, complete_from, may_stay_closed))
    }

    /// Takes back the offset of a failed deletion, which the record of the close would not vouch for.
    pub(super) fn before_close(&self, log: &Inner) -> Result<()> {
        log.tolerate_full_disk(self.start.settle(log))
    }

    /// Records a clean close. All records are durable.
    pub(super) fn closed(&self, log: &Inner) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.closed(log))
    }

    /// Closes the files of a log that is about to release its folder.
    pub(super) fn release(&self) {
        if let Some(state) = &self.state {
            state.release();
        }
    }
}

/// # New records
impl Recorder {
    /// Records the durable `end` of a flush that has `begun` with these marks.
    pub(super) fn flushed(&self, log: &Inner, end: Offset, begun: &Marks) -> Result<()> {
        // A full disk has kept an open or a roll from doing this.
        if end > begun.durable
            && self.state.as_ref().is_some_and(|state| !state.is_evidence || state.has_outdated_close(log))
        {
            self.withdraw_close(log)?;
        }

        if let Some(claim) = &self.claim {
            claim.flushed(log, end, begun);
        }
        if let Some(state) = self.evidence() {
            state.flushed(log, end, begun);
        }
        Ok(())
    }

    /// Prepares for a new segment. A full disk leaves that to the next flush.
    pub(super) fn before_roll(&self, log: &Inner) -> Result<()> {
        hooks::before_change(log)?;
        log.tolerate_full_disk(self.withdraw_close(log))
    }

    /// Returns the highest offset up to `end` at which the log is known to have had no producers.
    pub(super) fn last_without_producers(&self, end: Offset) -> Option<Offset> {
        self.state.as_ref()?.no_producers(end).map(|(_, last)| last)
    }

    /// Records that the log had no producers from `first` to `last`. Returns `false` if it needs a snapshot for that.
    pub(super) fn had_no_producers(&self, log: &Inner, first: Offset, last: Offset) -> bool {
        let Some(state) = &self.state else { return false };
        if !self.is_standalone {
            return false;
        }

        let kept_from = log.segments().first_base().unwrap_or(Offset::ZERO);
        state.note_no_producers(first, last, kept_from)
    }

    /// Schedules a write of the state after the flush of a roll, so that recovery can skip the sealed segment.
    pub(super) fn rolled(&self, log: &Arc<Inner>, deferred: &mut Deferred) {
        // Evidence has recorded that flush like any other.
        if self.has_state() && !self.has_own_evidence() {
            log.defer_file_task(deferred, "checkpoint", |log| {
                log.recorder.state.as_ref().map_or(Ok(()), |state| state.store_progress(log))
            });
        }
    }

    /// Brings the claim up to date with the log start offset and the durable end.
    pub(crate) fn catch_up(&self, log: &Inner) {
        if let Some(claim) = &self.claim {
            let marks = log.marks();
            claim.flushed(log, marks.durable, &marks);
        }
    }

    /// Durably withdraws the record of a clean close. It would make new segments count as left over.
    pub(super) fn withdraw_close(&self, log: &Inner) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.withdraw_close(log))
    }
}

/// # Deletions
impl Recorder {
    /// Durably stores the deletion of the records below `offset` in the start file.
    pub(super) fn store_deletion(&self, log: &Inner, offset: Offset) -> Result<()> {
        if Some(offset) > self.start.offset() {
            hooks::before_change(log)?;
            self.withdraw_close(log)?;
        }
        self.start.raise(log, offset)
    }

    /// Works like [`store_deletion`](Self::store_deletion) with the disk space of the obsolete file `spare`.
    pub(super) fn store_deletion_in(&self, log: &Inner, spare: &Path, offset: Offset) -> Result<()> {
        hooks::before_change(log)?;
        self.start.raise_in(log, spare, offset)
    }

    /// Takes back a stored deletion that a truncation has overtaken. It must not apply to the records that reuse its offsets.
    pub(super) fn cancel_deletion(&self, log: &Inner) -> Result<()> {
        self.start.lower(log)
    }

    /// Stores the log start offset in the state file.
    pub(super) fn start_raised(&self, log: &Inner) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.store_log_start(log))
    }

    /// Durably withdraws the segments below the log start offset, so that the next open does not take them for lost.
    pub(super) fn before_deleting_segments(&self, log: &Inner) -> Result<()> {
        if let Some(state) = self.evidence() {
            state.withdraw_deleted(log)?;
        }

        hooks::before_change(log)?;

        // The start file is evidence too, so a queue needs no further sync.
        let needs_sync = self.start.offset() < Some(log.marks().log_start);
        self.claim.as_ref().map_or(Ok(()), |claim| claim.withdraw_deleted(log, needs_sync))
    }
}

/// # Swaps and truncations
impl Recorder {
    /// Durably reduces the segments with these `bases` to the offsets that the `new` ones reach, until [`swapped`](Self::swapped).
    pub(super) fn before_swap(&self, log: &Inner, bases: Range<Offset>, new: &[Finished]) -> Result<()> {
        self.withdraw_close(log)?;
        self.claim.as_ref().map_or(Ok(()), |claim| claim.withdraw_segments(log, bases, new))
    }

    /// Records the segments that a swap has left.
    pub(super) fn swapped(&self, log: &Inner) {
        if let Some(claim) = &self.claim {
            claim.renew(log);
        }
    }

    /// Runs `truncate`, which removes the records from `offset` on, without a claim to the segments that it changes.
    pub(super) fn around_truncation<T>(
        &self,
        log: &Inner,
        offset: Offset,
        truncate: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        match &self.claim {
            Some(claim) => claim.around_truncation(log, offset, truncate),
            None => truncate(),
        }
    }

    /// Durably lowers the state to `end`, where it stays until [`truncated`](Self::truncated). The caller holds the writer lock.
    pub(super) fn before_truncation(&self, log: &Inner, end: Offset) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.before_truncation(log, end))
    }

    /// Durably withdraws the offsets below `base`, where a segment is about to start after a gap.
    pub(super) fn before_gap(&self, log: &Inner, base: Offset) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.before_gap(log, base))
    }

    /// Lowers all stored offsets that the log no longer reaches. This must succeed before the next append reuses them.
    pub(super) fn truncated(&self, log: &Inner) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.truncated(log))?;
        hooks::after_truncation(log)?;

        // Any other offset above the log start is a deletion in progress.
        if self.start.offset() > Some(log.log_end()) { self.start.lower(log) } else { Ok(()) }
    }

    /// Works like [`truncated`](Self::truncated) for a log that has lost all records, and may start at a lower offset.
    pub(super) fn restarted(&self, log: &Inner) -> Result<()> {
        self.state.as_ref().map_or(Ok(()), |state| state.truncated(log))?;
        self.start.lower(log)
    }
}

impl Inner {
    /// Turns a full disk into a background error. The caller must still be able to open the log and free space.
    pub(super) fn tolerate_full_disk(&self, written: Result<()>) -> Result<()> {
        if written.as_ref().is_err_and(|error| error.is_disk_full()) {
            self.background_errors.note("checkpoint", written);
            return Ok(());
        }
        written
    }
}
