//! The remedy for a transaction that stays open in a partition.
//!
//! A hanging transaction is always aborted, because an attempt to commit it could itself be aborted. If it was meant to
//! commit, the progress from before it is stored first, and its records are then sent again. The exception is a
//! transaction with the only copy of its records.

use std::time::Duration;

use super::{Context, HaltKind, Lane, Round, Stage, Trust, Turn};
use crate::client::{Client, OpenTransaction};
use crate::error::Stop;
use crate::progress::{Progress, Undo};
use crate::sync::Instant;
use crate::watch::{Finding, USUAL_LIFE, Waiver, Watch};

/// The remedy for a transaction that no producer can end any more.
pub(crate) const ABORT_ORPHAN: &str = "this source has started it under a producer id that the cluster has forgotten; \
                                       the progress is saved, so abort it with kafka-transactions.sh";

/// The next step for a partition in which a transaction stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Ask the cluster whose transactions are open.
    Inspect,
    /// Start a new producer, after which a missing marker is certain.
    Fence,
    /// Return to the progress from before the last commit, whose marker is missing.
    Undo,
    /// Abort a transaction with the next record, so that the partition gets a marker.
    Abort,
    /// Send the next records, so that their commit ends a committed transaction which cannot be undone.
    Continue,
    /// Store that an operator may abort the last records.
    Doubt,
    /// Find out whether the last records, whose transaction has ended, were committed.
    ReadBack,
}

impl Lane {
    /// Returns the remedy that is due. The cluster gets the time `grace` to write a marker.
    pub(crate) fn remedy(&mut self, grace: Duration) -> Option<Remedy> {
        let watch = self.watch.as_ref()?;
        if !self.needs_check() || self.stage != Stage::Stored || watch.stable.is_none() {
            return None;
        }
        if self.committed.is_unsure && self.has_last_ended() {
            return self.is_active().then_some(Remedy::ReadBack);
        }

        match watch.finding {
            Some(Finding::Own { .. }) if !watch.is_fenced => Some(Remedy::Fence),
            Some(Finding::Own { start, log_start }) => self.repair(start, log_start),
            _ if self.orphan().is_some() && !self.pending.is_unsure => Some(Remedy::Doubt),
            _ => watch.is_inspection_due(grace).then_some(Remedy::Inspect),
        }
    }

    /// Returns the next step towards ending this source's hanging transaction, which starts at `start`.
    fn repair(&mut self, start: u64, log_start: u64) -> Option<Remedy> {
        let has_committed_records = start.max(log_start) < self.sent_end();
        // Only a transaction that is known to consist of committed records may be continued.
        let is_requested = self.watch_mut().waiver == Waiver::Requested;
        let may_continue = has_committed_records && (!self.committed.is_unsure || is_requested);

        if self.can_undo(start, log_start) && !(may_continue && self.has_lost_last_records()) {
            return Some(Remedy::Undo);
        }
        if !self.is_active() || !self.has_records() {
            return None;
        }
        if has_committed_records { may_continue.then_some(Remedy::Continue) } else { Some(Remedy::Abort) }
    }

    /// Returns whether the open transaction at `start` has the records of the last commit, and no earlier ones remain in it.
    fn can_undo(&self, start: u64, log_start: u64) -> bool {
        let Some(undo) = &self.committed.undo else { return false };
        start < self.sent_end() && start.max(log_start) >= undo.before.after()
    }

    /// Returns whether the source has deleted records that are not known to be visible.
    fn has_lost_last_records(&mut self) -> bool {
        let visible = self.visible_next();
        visible < self.committed.next && self.feed.bounds().is_ok_and(|(start, _)| start > visible)
    }

    /// Returns the transaction that starts with the last committed records, if another producer id has it.
    fn orphan(&self) -> Option<&OpenTransaction> {
        let Some(Finding::Others(open)) = &self.watch.as_ref()?.finding else { return None };
        let first = self.committed.undo.as_ref()?.first?;
        open.iter().find(|transaction| transaction.start == first)
    }

    /// Describes a long wait for the partition.
    pub(super) fn describe_wait(&self) -> Option<String> {
        let name = self.name();
        let wait = self.watch.as_ref()?.describe(&name)?;
        match self.orphan() {
            Some(OpenTransaction { start, .. }) if self.committed.is_unsure => {
                Some(format!("{name}: waiting for an open transaction at offset {start}; {ABORT_ORPHAN}"))
            }
            _ => Some(wait),
        }
    }

    /// Returns the start of this source's open transaction, if it has committed records that the progress cannot undo.
    pub(crate) fn lacks_undo(&self) -> Option<u64> {
        let Some(Finding::Own { start, log_start }) = self.watch.as_ref()?.finding else { return None };
        (start.max(log_start) < self.sent_end() && !self.can_undo(start, log_start)).then_some(start)
    }

    /// Makes the commits that follow `before` undoable.
    pub(crate) fn set_undo(&mut self, before: &Progress) {
        debug_assert!(before.next < self.committed.next);
        self.committed.undo = Some(Undo::new(None, before));
        self.pending.undo.clone_from(&self.committed.undo);
    }

    /// Returns to the progress from before the last commit. The next commit stores it, and only then is an abort due.
    pub(crate) fn undo(&mut self) {
        debug_assert_eq!(self.unconfirmed, 0, "a transaction is open");

        self.committed = self.committed.undone().expect("the last commit can be undone");
        self.hidden = 0;
        self.trust = Trust::Unverified;
        self.stage = Stage::Unstored;
        self.roll_back();
        self.end_halt(HaltKind::Behind);
    }

    /// Takes the next step towards sending. First, the progress must say that an abort would take the last records with it.
    pub(crate) fn continue_transaction(&mut self) {
        self.watch_mut().waiver = if self.committed.is_unsure { Waiver::Granted } else { Waiver::Requested };
        self.pending.is_unsure = true;
    }

    /// Queues the next record for a transaction that will be aborted. Returns whether there was one.
    pub(crate) fn queue_for_abort(
        &mut self,
        now: Instant,
        client: &mut dyn Client,
        context: Context<'_>,
    ) -> Result<bool, Stop> {
        let mut round = Round::new(0, true, now + USUAL_LIFE);
        // A further attempt needs another inspection.
        self.watch_mut().finding = None;

        // The record is aborted, so its age does not matter.
        let retention = std::mem::take(&mut self.retention);
        let watch = self.watch.take();
        let filled = self.fill(0, &mut round, Turn { bytes: 0, time: None }, client, context);
        self.watch = watch;
        self.retention = retention;
        self.release();

        filled?;
        Ok(!round.queued.is_empty())
    }

    pub(crate) fn watch_mut(&mut self) -> &mut Watch {
        self.watch.as_mut().expect("the lane is watched")
    }
}
