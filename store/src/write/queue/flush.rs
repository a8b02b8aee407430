//! Flushing and closing a queue.
//!
//! A `flush` is a commit without records, and does nothing if all records are durable. A flush of a single partition goes to
//! the segment while the journal does not exist. A close also sends the queued records there, unless they are part of a
//! transaction.

use std::mem;
use std::sync::Arc;

use kseg_io_backends::internal::group_size;
use kseg_log::Isolation;
use kseg_log::internal::store::Until;

use super::group::{Group, Route};
use super::{Demand, Goal, Queue, State};
use crate::error::{Error, Result};
use crate::write::ack::Ack;
use crate::write::save::Saves;

impl Queue {
    /// Returns an `Ack` for all records appended so far to reach `goal`. Pass its result to [`Self::end_flush`].
    pub(crate) fn begin_flush(self: &Arc<Self>, goal: Goal) -> Result<Ack> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        if self.has_reached(&state, goal) {
            return Ok(Ack::empty());
        }

        // A program that only appends to one partition and flushes it would gain nothing from creating the journal.
        let is_alone = self.committer.as_ref().is_some_and(|committer| committer.is_unused(state.is_listed));
        let goal = if is_alone { Goal::InSegment } else { goal };
        state.goal = state.goal.max(goal);
        Ok(self.join(&mut state, 0, 0))
    }

    /// Returns whether all records have reached `goal` and are visible, and the log has no error to report.
    pub(super) fn has_reached(&self, state: &State, goal: Goal) -> bool {
        if state.demand != Demand::Empty || state.running.is_some() {
            return false;
        }

        let log = &self.log;
        let durable_end = if goal == Goal::InSegment { log.recovery_point() } else { log.durable_offset() };
        let end = durable_end.min(log.readable_end(Isolation::HighWatermark));
        end.get().unsigned_abs() >= state.next.offsets.end && log.check_usable().is_ok()
    }

    /// Returns whether the next commit needs a sync of its own.
    pub(crate) fn has_unshared_commit(&self) -> bool {
        let state = self.state.lock();
        state.demand != Demand::Empty && !self.shares_next(&state)
    }

    /// Makes the next commits of `queues` durable in their segments, with concurrent syncs.
    ///
    /// A commit that cannot start now, or that the committer runs, is left to its usual leader.
    pub(crate) fn lead_together(queues: &[Arc<Queue>]) {
        for queues in queues.chunks(group_size(queues.len())) {
            let mut group = Group::new(Route::Segment(Until::Durable), queues.len());
            for queue in queues {
                let state = queue.state.lock();
                let is_due = state.demand != Demand::Empty && state.goal >= Goal::Durable;
                if is_due && state.running.is_none() && !queue.shares_next(&state) {
                    group.take(queue, state);
                } else if !state.closed {
                    queue.request(state);
                }
            }
            group.run().wake();
        }
    }

    pub(crate) fn end_flush(&self, result: Result<u64>) -> Result<()> {
        let mut state = self.state.lock();
        if mem::take(&mut state.lost.fail_flush) || state.closed {
            self.check_lost(&state.lost)?;
        }
        result.map(drop)
    }

    /// Returns an `Ack` for the last unfinished commit for whose saves `select` is true.
    pub(crate) fn pending_save(&self, select: impl Fn(&Saves) -> bool) -> Option<Ack> {
        let state = self.state.lock();
        let running = state.running.as_ref().map(|running| &running.commit);
        let commit = running.into_iter().chain([&state.next]).rfind(|commit| select(&commit.saves))?;
        Some(Ack::new(Arc::clone(&state.ledger), commit.number, commit.offsets.end, 0))
    }

    /// Waits for the records that are queued now. Their `Ack`s, the next flush and `close` report a failure.
    pub(crate) fn commit_queued(self: &Arc<Self>) {
        self.settle();
    }

    /// Works like [`commit_queued`](Self::commit_queued). Returns whether a record may be stored although its commit has failed.
    pub(crate) fn settle(self: &Arc<Self>) -> bool {
        let state = self.state.lock();
        let has_failed = state.failures.has_any();
        let running = state.running.as_ref().map(|running| running.commit.number);
        let next = (state.demand != Demand::Empty).then_some(state.next.number);
        let ledger = Arc::clone(&state.ledger);
        drop(state);

        for number in running.into_iter().chain(next) {
            self.wait_for(number, &ledger);
        }
        has_failed || (running.or(next).is_some() && self.state.lock().failures.has_any())
    }

    /// Rejects further appends to `queues` and makes their records durable. Returns the errors. A closed queue is skipped.
    ///
    /// Needs no free thread in the pool, because the caller may be a pool job or hold a lock that pool jobs wait for.
    pub(crate) fn close_all<'q>(queues: impl IntoIterator<Item = &'q Arc<Queue>>) -> Vec<Error> {
        // A due commit that has no leader yet may start on the pool, where many of them could use up the descriptors.
        let queues = Vec::from_iter(queues);
        queues.chunks(group_size(queues.len())).flat_map(Queue::close_group).collect()
    }

    fn close_group(queues: &[&Arc<Queue>]) -> Vec<Error> {
        let begin = |&queue: &&Arc<Queue>| Some((Arc::clone(queue), queue.begin_close()?));
        let (queues, acks): (Vec<_>, Vec<_>) = queues.iter().filter_map(begin).unzip();

        Queue::lead_together(&queues);
        queues.iter().zip(acks).filter_map(|(queue, ack)| queue.end_flush(ack.wait()).err()).collect()
    }

    /// Rejects further appends, and waits for the running commit. Returns an `Ack` for the last one.
    fn begin_close(self: &Arc<Self>) -> Option<Ack> {
        let mut state = self.state.lock();
        if mem::replace(&mut state.closed, true) {
            return None;
        }
        state.goal = Goal::InSegment;
        let ack = self.join(&mut state, 0, 0);
        self.unlist_unflushed(&mut state);
        let running = state.running.as_ref().map(|running| running.commit.number);
        drop(state);

        self.notify_room();
        if let Some(number) = running {
            self.sleep_until(number);
        }
        Some(ack)
    }
}
