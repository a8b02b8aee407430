//! The remedy for a transaction that stays open in a partition.
//!
//! A hanging transaction gets the marker that the progress implies: a commit if it has records that count as sent, and
//! otherwise an abort. No record is sent for that. An interrupted commit ends as an abort, so the progress is first marked
//! as unsure. After an interruption, the marker is read back.
//!
//! The forwarder adds the partition to a transaction without records, and ends that. These requests have its producer's epoch, so a
//! forwarder that has been replaced cannot make them. librdkafka lacks them, so `kafka/wire.rs` makes them on connections of its own.
//!
//! For an unsure entry, the forwarder reads the first marker of its producer after the partition's last sent record. Only an abort
//! marker returns the partition to its earlier progress. If retention or compaction has removed the marker, the partition waits for
//! the user.

use std::time::Duration;

use super::{Lane, Stage};
use crate::client::{Marker, OpenTransaction};
use crate::watch::{Finding, Watch};

/// The remedy for a transaction that no producer can end any more.
pub(crate) const ABORT_ORPHAN: &str = "this source has started it under a producer id that the cluster has forgotten, so abort it with kafka-transactions.sh";
const SAVE_FIRST: &str = "only those of its records that the source still has are then sent again, \
                          so save any others first with a read_uncommitted consumer";

/// The next step for a partition in which a transaction stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Ask the cluster whose transactions are open.
    Inspect,
    /// Store that the last records may be aborted.
    Doubt,
    End(Marker),
    /// Find out whether the last records, whose transaction has ended, were committed.
    ReadBack,
}

impl Lane {
    /// Returns the remedy that is due. The cluster gets the time `grace` to write a marker.
    pub(crate) fn remedy(&self, grace: Duration) -> Option<Remedy> {
        let watch = self.watch.as_ref()?;
        if !self.needs_check() || self.stage != Stage::Stored || watch.stable.is_none() || self.is_dirty() {
            return None;
        }
        let is_unsure = self.committed.is_unsure;
        if is_unsure && self.has_last_ended() {
            return self.is_active().then_some(Remedy::ReadBack);
        }

        match watch.finding {
            Some(Finding::Own { start, .. }) if is_unsure && start < self.sent_end() => {
                Some(Remedy::End(Marker::Commit))
            }
            Some(Finding::Own { start, log_start }) if start.max(log_start) < self.sent_end() => {
                Some(Remedy::Doubt)
            }
            // It has no records that count as sent, or the cluster has deleted all of those.
            Some(Finding::Own { .. }) => Some(Remedy::End(Marker::Abort)),
            _ if !is_unsure && self.orphan().is_some() => Some(Remedy::Doubt),
            _ => watch.is_inspection_due(grace).then_some(Remedy::Inspect),
        }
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
            Some(OpenTransaction { start, .. }) if self.committed.is_unsure => Some(format!(
                "{name}: waiting for an open transaction at offset {start}; {ABORT_ORPHAN}; {SAVE_FIRST}"
            )),
            _ => Some(wait),
        }
    }

    pub(crate) fn watch_mut(&mut self) -> &mut Watch {
        self.watch.as_mut().expect("the lane is watched")
    }
}
