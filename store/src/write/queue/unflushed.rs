//! The queues that a flush of the store must visit, so that its cost does not depend on the idle ones.
//!
//! A queue is listed before an append returns. It stays until a flush of the store finds nothing to sync or to report in it, so
//! concurrent flushes and a cancelled one cannot hide it from each other.
//!
//! Lock order: a queue's state, this list.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use super::{Goal, Queue, State};
use crate::sync::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Unflushed(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    queues: BTreeMap<u64, Weak<Queue>>,
    next_key: u64,
}

impl Unflushed {
    /// Returns the queues that have records to flush or an error to report, and forgets the others.
    pub(crate) fn due(&self) -> Vec<Arc<Queue>> {
        let mut queues = Vec::new();
        self.0.lock().queues.retain(|_, queue| {
            let Some(queue) = queue.upgrade() else { return false };
            queues.push(queue);
            true
        });

        queues.retain(|queue| {
            let mut state = queue.state.lock();
            let is_due = state.lost.fail_flush || !queue.has_reached(&state, Goal::Durable);
            if !is_due {
                queue.unlist_unflushed(&mut state);
            }
            is_due
        });
        queues
    }

    #[cfg(all(test, not(loom)))]
    pub(super) fn len(&self) -> usize {
        self.0.lock().queues.len()
    }
}

impl Queue {
    /// Makes the flushes of the store visit this queue, which is not listed.
    #[cold]
    pub(super) fn list_unflushed(self: &Arc<Self>, state: &mut State) {
        let Some(committer) = &self.committer else { return };
        let mut entries = committer.unflushed.0.lock();
        let key = entries.next_key;

        entries.next_key += 1;
        entries.queues.insert(key, Arc::downgrade(self));
        state.unflushed_key = Some(key);
    }

    pub(super) fn unlist_unflushed(&self, state: &mut State) {
        if let Some((committer, key)) = self.committer.as_ref().zip(state.unflushed_key.take()) {
            committer.unflushed.0.lock().queues.remove(&key);
        }
    }
}
