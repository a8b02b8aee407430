//! Flushing and closing a queue.

use std::mem;
use std::sync::Arc;

use kseg_log::Isolation;
use kseg_log::store_api::StoreLog;

use super::{Demand, Goal, Queue, State};
use crate::error::Result;
use crate::write::ack::Ack;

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
    fn has_reached(&self, state: &State, goal: Goal) -> bool {
        if state.demand != Demand::Empty || state.running.is_some() {
            return false;
        }

        let log = &self.log;
        let durable_end = if goal == Goal::InSegment { log.recovery_point() } else { log.durable_offset() };
        let end = durable_end.min(log.readable_end(Isolation::HighWatermark));
        end.get().unsigned_abs() >= state.next.offsets.end && log.check_usable().is_ok()
    }

    /// Starts the next commit on the pool if it needs a sync of its own, so that those of several queues overlap.
    pub(crate) fn start_unshared(self: &Arc<Self>) {
        let state = self.state.lock();
        if !self.shares_next(&state) {
            self.request(state);
        }
    }

    pub(crate) fn end_flush(&self, result: Result<u64>) -> Result<()> {
        let mut state = self.state.lock();
        if mem::take(&mut state.lost.fail_flush) || state.closed {
            self.check_lost(&state.lost)?;
        }
        result.map(drop)
    }

    /// Waits for the records that are queued now. Their `Ack`s, the next flush and `close` report a failure.
    pub(crate) fn commit_queued(self: &Arc<Self>) {
        let state = self.state.lock();
        let running = state.running.as_ref().map(|running| running.commit.number);
        let next = (state.demand != Demand::Empty).then_some(state.next.number);
        let ledger = Arc::clone(&state.ledger);
        drop(state);

        for number in running.into_iter().chain(next) {
            self.wait_for(number, &ledger);
        }
    }

    /// Rejects further appends and makes the queued records durable. Later calls do nothing.
    ///
    /// Needs no free thread in the pool, because the caller may be a pool job or hold a lock that pool jobs wait for.
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        let mut state = self.state.lock();
        if mem::replace(&mut state.closed, true) {
            return Ok(());
        }
        state.goal = Goal::InSegment;
        let ack = self.join(&mut state, 0, 0);
        let running = state.running.as_ref().map(|running| running.commit.number);
        drop(state);

        if let Some(number) = running {
            self.sleep_until(number);
        }
        self.end_flush(ack.wait())
    }
}
