//! Starting a queue's next commit, and waiting for it.

use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

use kseg_log::internal::store::Until;

use super::group::{Group, Route};
use super::waiters::{register, signal};
use super::{Committer, Demand, Goal, LINGER_MS, Queue, State};
use crate::sync::MutexGuard;
use crate::write::ack::Ledger;

/// The time after which an idle durable queue frees its buffers.
const IDLE_MS: u64 = 500;

impl Queue {
    /// Blocks until the commit `number` of `ledger` has finished. Leads it if no other commit is running.
    #[inline]
    pub(crate) fn wait_for(self: &Arc<Self>, number: u64, ledger: &Ledger) {
        let state = self.state.lock();
        if state.next.number == number {
            self.lead_or_request(state);
        } else {
            drop(state);
        }

        if !ledger.has_finished(number) {
            self.sleep_until(number);
        }
    }

    /// Blocks until the commit `number` has finished. Does not start it.
    pub(super) fn sleep_until(&self, number: u64) {
        let mut state = self.state.lock();
        let Some(commit) = state.pending(number) else { return };
        let finished = signal(&mut commit.waiters.get_or_insert_default().threads);
        drop(state);
        finished.wait();
    }

    /// Returns whether the commit `number` has finished. Otherwise, ensures that it starts and then wakes `waker`.
    pub(crate) fn poll_commit(
        self: &Arc<Self>,
        number: u64,
        slot: &mut Option<usize>,
        waker: &Waker,
    ) -> Poll<()> {
        let mut state = self.state.lock();
        let Some(commit) = state.pending(number) else { return Poll::Ready(()) };
        let _replaced = register(&mut commit.waiters.get_or_insert_default().tasks, slot, waker);

        if state.next.number == number && state.demand != Demand::Due {
            self.request(state);
        } else {
            drop(state);
        }
        Poll::Pending
    }

    /// Ensures that the next commit starts. May run it on this thread, or wait for the committer's next group.
    #[inline(always)]
    fn lead_or_request(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        debug_assert_ne!(state.demand, Demand::Empty, "the caller has joined the commit");
        state.demand = Demand::Due;

        // A shared commit finishes before the committer takes its next group.
        let joins_next_group = state.running.as_ref().is_none_or(|running| running.is_shared);
        if joins_next_group && let Some(committer) = self.committer_for(&mut state) {
            drop(state);
            committer.lead_or_wait();
        } else if state.running.is_none() {
            self.lead(state);
        }
    }

    /// Makes the next commit, if there is one, start on the pool as soon as possible.
    pub(super) fn request(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.demand == Demand::Lingering {
            state.demand = Demand::Due;
        }
        self.schedule(state);
    }

    /// Submits a job if a commit is due. A running commit calls this when it ends.
    #[inline]
    pub(super) fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.demand != Demand::Due || state.running.is_some() {
            return;
        }

        if let Some(committer) = self.committer_for(&mut state) {
            drop(state);
            committer.request();
        } else if !mem::replace(&mut state.has_job, true) {
            drop(state);
            let queue = Arc::clone(self);
            self.log.on_own_disk(|| kseg_io_backends::spawn_blocking(move || queue.run_job()));
        }
    }

    /// Leads the next commit if it is still due and this queue's own. Returns whether the job must run again.
    fn run_job(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        let leads = state.demand == Demand::Due && state.running.is_none() && !self.shares_next(&state);
        state.has_job = leads;

        if leads {
            self.lead(state);
        } else {
            self.schedule(state);
        }
        leads
    }

    /// Runs the next commit straight to the segment.
    #[inline(always)]
    fn lead(self: &Arc<Self>, state: MutexGuard<'_, State>) {
        let must_sync = state.durable || state.goal >= Goal::Durable;
        let until = if must_sync { Until::Durable } else { Until::Written };

        let mut group = Group::new(Route::Segment(until), 1);
        group.take(self, state);
        group.run().wake();
    }

    /// Returns whether the committer runs the next commit.
    pub(super) fn shares_next(&self, state: &State) -> bool {
        self.committer.is_some() && state.can_share()
    }

    /// Returns the committer if it runs the next commit, and ensures that it has this queue in its list.
    fn committer_for(self: &Arc<Self>, state: &mut State) -> Option<&Arc<Committer>> {
        let committer = self.committer.as_ref().filter(|_| state.can_share())?;
        self.list(state);
        Some(committer)
    }

    /// Adds this queue to the committer's next group, if the store has a journal.
    #[inline]
    pub(super) fn list(self: &Arc<Self>, state: &mut State) {
        if let Some(committer) = &self.committer
            && !mem::replace(&mut state.is_listed, true)
        {
            state.shared_bytes_max = committer.list(self);
        }
    }

    /// Starts a timer that repeats until the queue is idle, and then frees its buffers.
    #[cold]
    pub(super) fn arm_timer(self: &Arc<Self>, state: &mut State) {
        // The committer has one timer for all listed queues.
        let starts_commits = !state.durable || self.committer.is_none();
        let period_ms = if starts_commits { LINGER_MS } else { IDLE_MS };
        let armed_at = state.next.number;
        state.timer_armed = true;

        let queue = Arc::downgrade(self);
        let tick = move || {
            let Some(queue) = queue.upgrade() else { return };
            let mut state = queue.state.lock();
            if state.demand == Demand::Empty && state.running.is_none() && state.next.number == armed_at {
                state.timer_armed = false;
                state.batches.release_buffers();
                return;
            }

            queue.arm_timer(&mut state);
            if starts_commits {
                queue.request(state);
            }
        };
        self.timer.schedule("store-linger", period_ms, Box::new(tick));
    }
}
