//! The threads and tasks that wait for a commit.

use std::mem;
use std::sync::Arc;
use std::task::Waker;

use crate::sync::{OnceLock, wake_all};

/// An event that threads block on, so that one system call wakes them all.
pub(super) type Signal = Arc<OnceLock<()>>;

/// The waiters of one commit. Most commits have none, because their threads wait for the committer's whole group.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    pub(super) threads: Option<Signal>,
    pub(super) tasks: Vec<Waker>,
    /// Appends that wait for space in the queue. They continue as soon as the commit is taken.
    pub(super) blocked: Vec<Waker>,
}

/// The waiters of finished commits.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Wakeups {
    pub(super) threads: Vec<Signal>,
    pub(super) tasks: Vec<Waker>,
}

impl Wakeups {
    #[inline]
    pub(super) fn add(&mut self, waiters: Option<Box<Waiters>>) {
        if let Some(waiters) = waiters {
            self.threads.extend(waiters.threads);
            self.tasks.extend(waiters.tasks);
            self.tasks.extend(waiters.blocked);
        }
    }

    #[inline]
    pub(super) fn wake(self) {
        for signal in &self.threads {
            let was_unset = signal.set(()).is_ok();
            debug_assert!(was_unset, "a commit finishes once");
        }
        if !self.tasks.is_empty() {
            wake_all(self.tasks);
        }
    }
}

/// Returns the signal in `slot`, which the first waiter creates.
pub(super) fn signal(slot: &mut Option<Signal>) -> Signal {
    Arc::clone(slot.get_or_insert_with(|| Arc::new(OnceLock::new())))
}

/// Stores a future's waker, reusing its `slot` from an earlier poll. Returns the old waker, to drop after unlocking.
pub(super) fn register(wakers: &mut Vec<Waker>, slot: &mut Option<usize>, waker: &Waker) -> Option<Waker> {
    let slot = *slot.get_or_insert(wakers.len());
    if let Some(old) = wakers.get_mut(slot) {
        return Some(mem::replace(old, waker.clone()));
    }
    wakers.push(waker.clone());
    None
}
