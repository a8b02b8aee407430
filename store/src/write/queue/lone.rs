//! Recognizes a partition whose commits have nothing to share, so that they can skip the journal.
//!
//! The journal lets many partitions share a sync, and combines small records into larger batches. A lone writer of larger records
//! gains neither, and would write each record twice. Its segment syncs as fast as the journal, if the backend writes zeros ahead of it.
//!
//! Such a queue runs its own commits, as it does large ones, so its rolls delay no other partition. Any other commit through the journal
//! makes it share again.

use std::ops::Range;
use std::sync::{Arc, Weak};

use kseg_io_backends::internal::env::is_simulated;

use super::Queue;

/// The first commits to a segment are slower, until it has zeros. This many lone commits make that worth the risk.
const COMMITS_MIN: u32 = 128;

/// Returns the sizes of a commit that makes its own batch, and is small enough for the zeros of `zeroed=auto`.
pub(super) fn commit_sizes() -> Range<usize> {
    // A simulation has smaller records.
    let least = if is_simulated() { 256 } else { 2 << 10 };
    least..15 << 10
}

/// The latest consecutive groups of the committer that each had one commit of the same queue, with one of the [`commit_sizes`].
#[derive(Debug, Default)]
pub(super) struct LoneWriter {
    queue: Weak<Queue>,
    commits: u32,
}

impl LoneWriter {
    /// Notes a finished group, whose commits of `queues` had `bytes`. The caller holds no lock.
    pub(super) fn note_group(&mut self, queues: &[&Arc<Queue>], bytes: usize) {
        let queue = match queues {
            [] => return,
            [queue] if commit_sizes().contains(&bytes) => *queue,
            _ => return self.restart(Weak::new()),
        };
        if self.queue.as_ptr() != Arc::as_ptr(queue) {
            self.restart(Arc::downgrade(queue));
        }

        self.commits = self.commits.saturating_add(1);
        if self.is_long() {
            queue.state.lock().is_lone = true;
        }
    }

    fn is_long(&self) -> bool {
        // A simulation would rarely get that far.
        self.commits >= if is_simulated() { 2 } else { COMMITS_MIN }
    }

    /// Makes the previous queue share its commits again, and starts to count those of `queue`.
    fn restart(&mut self, queue: Weak<Queue>) {
        if self.is_long()
            && let Some(previous) = self.queue.upgrade()
        {
            let mut state = previous.state.lock();
            state.is_lone = false;
            previous.schedule(state);
        }
        *self = LoneWriter { queue, commits: 0 };
    }
}
