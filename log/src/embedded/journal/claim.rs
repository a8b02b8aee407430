//! Recording the journal's progress in a store's manifest, which reveals a lost journal and the offsets that it had.
//!
//! The claim is synced before the first commit, and stays until the files are removed. A claim that came and went with the entries
//! would need a sync after each checkpoint.
//!
//! A later write takes a few microseconds, a tenth of a commit on a fast disk. A commit therefore does it only until the
//! limit for the current second is reached. A timer records the later ones together, and all of them while that rate lasts.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_journal::{Journal, Mark};

use super::SharedJournal;
use crate::error::Result;
use crate::files::manifest::Change;

/// The most commits in one period of the checkpoint timer that write to the manifest themselves.
const IMMEDIATE_MAX: u32 = 1000;
/// The time after which the other commits are recorded.
const DELAY_MS: u64 = 10;

/// The state of the manifest's claim about the journal.
#[derive(Clone, Copy)]
pub(super) enum Claim {
    /// The last mark that was appended. The progress frame may have a later one.
    Recorded(Mark),
    Withdrawn,
}

/// The event after which the journal's progress is recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum After {
    Commit,
    /// A checkpoint of the directory, which syncs the manifest.
    Checkpoint,
}

/// The time at which a commit is recorded.
#[derive(Clone, Copy)]
pub(super) enum Timing {
    Immediately,
    WithNewTimer,
    WithArmedTimer,
}

/// The rate limit for the writes that commits do themselves.
#[derive(Default)]
pub(super) struct Pace {
    /// The number of commits in the current period.
    commits: u32,
    /// Whether the previous period has exceeded the limit.
    was_busy: bool,
    timer_armed: bool,
}

impl Pace {
    /// Counts a commit, and returns when to record it.
    pub(super) fn admit(&mut self) -> Timing {
        self.commits = self.commits.saturating_add(1);
        if self.commits <= IMMEDIATE_MAX && !self.was_busy {
            return Timing::Immediately;
        }

        let was_armed = std::mem::replace(&mut self.timer_armed, true);
        if was_armed { Timing::WithArmedTimer } else { Timing::WithNewTimer }
    }

    pub(super) fn start_period(&mut self) {
        self.was_busy = std::mem::take(&mut self.commits) > IMMEDIATE_MAX;
    }
}

impl SharedJournal {
    /// Durably claims a new `journal` in a store's manifest. On a full disk, a later checkpoint stores the claim.
    pub(super) fn claim_files(&self, journal: &Journal) -> Result<()> {
        let manifest = &self.shared.store.manifest;
        if !manifest.is_store() {
            return Ok(());
        }

        let mark = journal.mark();
        *self.claim.lock() = Claim::Recorded(mark);
        manifest.record([Change::Journal(Some(mark))]);
        manifest.sync_if_space()?;
        manifest.sync_reopening()
    }

    /// Durably withdraws the claim, before the files are removed.
    pub(super) fn withdraw_claim(&self) -> Result<()> {
        *self.claim.lock() = Claim::Withdrawn;
        self.shared.store.manifest.withdraw(Change::Journal(None))
    }

    /// Records a commit in a store's manifest, or arms the timer that does so.
    pub(super) fn claim_commit(self: &Arc<Self>, timing: Timing) {
        if !self.shared.store.manifest.is_store() {
            return;
        }

        match timing {
            Timing::Immediately => self.claim_progress(After::Commit),
            Timing::WithNewTimer => self.claim_later(),
            Timing::WithArmedTimer => {}
        }
    }

    fn claim_later(self: &Arc<Self>) {
        let record = |this: &Arc<Self>| {
            this.spawn("journal-progress", |this| {
                // The mark is read afterwards, so it covers every commit that found the timer armed.
                this.schedule.lock().pace.timer_armed = false;
                this.claim_progress(After::Commit);
            });
        };
        self.after("journal-progress", DELAY_MS, record);
    }

    /// Records the journal's progress in a store's manifest.
    ///
    /// A power loss can tear the progress frame, so a checkpoint and a change of files append a frame that stays.
    pub(crate) fn claim_progress(&self, after: After) {
        let manifest = &self.shared.store.manifest;
        if !manifest.is_store() {
            return;
        }
        let Some(journal) = self.created() else { return };

        let mut claim = self.claim.lock();
        if after == After::Checkpoint && journal.used_bytes() == 0 {
            // A truncation may have removed the journalled offsets.
            manifest.record([Change::Journalled(BTreeMap::new())]);
        }

        let mark = journal.mark();
        match *claim {
            Claim::Withdrawn => {}
            Claim::Recorded(last) if last == mark => {}
            Claim::Recorded(last) if after == After::Commit && mark.bytes_since(last).is_some() => {
                manifest.record_progress(mark);
            }
            Claim::Recorded(_) => {
                manifest.record([Change::Journal(Some(mark))]);
                *claim = Claim::Recorded(mark);
            }
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;

    #[test]
    fn commits_beyond_the_limit_share_one_timer() {
        let mut pace = Pace::default();

        assert!((0..IMMEDIATE_MAX).all(|_| matches!(pace.admit(), Timing::Immediately)));
        assert!(matches!([pace.admit(), pace.admit()], [Timing::WithNewTimer, Timing::WithArmedTimer]));

        pace.start_period();
        assert!(matches!(pace.admit(), Timing::WithArmedTimer));
        pace.start_period();
        assert!(matches!(pace.admit(), Timing::Immediately));
    }
}
