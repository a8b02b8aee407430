//! Running commits: take them from their queues, write them by one of the two routes, and publish their results.

use std::mem;

use std::sync::Arc;
use std::task::Waker;

use kseg_log::Offset;
use kseg_log::internal::store::{Commit, Deletions, Outcome, StoreDir, Until, commit_to_segments};
use smallvec::SmallVec;

use super::batches::Batch;
use super::waiters::Wakeups;
use super::{Lost, Queue, QueuedCommit, Running, State};
use crate::error::{Error, ErrorKind};
use crate::sync::{MutexGuard, panics, wake_all};
use crate::write::ack::{Failure, Ledger};

/// The number of bytes between checks of the free disk space.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// The smallest segment that is rolled because the disk is filling up.
const LOW_SPACE_SEGMENT_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy)]
pub(super) enum Route<'q> {
    Journal(&'q StoreDir),
    Segment(Until),
}

/// The commits that one leader runs together. No other commit of their queues starts until they are finished.
pub(super) struct Group<'q> {
    route: Route<'q>,
    commits: SmallVec<[Commit<'q, Batch>; 1]>,
    /// The queue of each commit.
    pub(super) queues: SmallVec<[&'q Arc<Queue>; 1]>,
    /// The memory that their records take.
    pub(super) bytes: usize,
    /// The appends that have waited for space in those queues.
    blocked: Vec<Waker>,
    /// The queues that are due for a check of the free disk space, each with the size of its commit.
    space_checks: Vec<(&'q Arc<Queue>, usize)>,
    /// The reason why the transaction fails, once that is known.
    abort: Option<Aborted>,
}

struct Aborted {
    /// The index of the commit whose log has failed, if one has.
    culprit: Option<usize>,
    error: Arc<Error>,
}

/// The reason why some records of a commit have failed.
enum Cause {
    Own(Arc<Error>),
    /// Another part of the transaction, which says nothing about this partition's health.
    Transaction(Arc<Error>),
}

impl<'q> Group<'q> {
    #[inline]
    pub(super) fn new(route: Route<'q>, capacity: usize) -> Self {
        Group {
            route,
            commits: SmallVec::with_capacity(capacity),
            queues: SmallVec::with_capacity(capacity),
            bytes: 0,
            blocked: Vec::new(),
            space_checks: Vec::new(),
            abort: None,
        }
    }

    /// Takes the next commit of `queue`.
    #[inline]
    pub(super) fn take(&mut self, queue: &'q Arc<Queue>, mut state: MutexGuard<'_, State>) {
        assert!(state.running.is_none(), "a queue runs one commit at a time");
        let is_shared = matches!(self.route, Route::Journal(_));

        self.bytes += state.batches.size;
        state.unchecked_bytes += state.batches.size;
        if state.unchecked_bytes >= SPACE_CHECK_BYTES || state.slowdown.is_some() {
            state.unchecked_bytes %= SPACE_CHECK_BYTES;
            self.space_checks.push((queue, state.batches.size));
        }

        let is_durable = state.durable && !is_shared;
        state.batches.predict(&queue.log, &queue.limits, is_durable);

        let end = state.next.offsets.end;
        let mut commit = state.take_next(end);
        let mut batches = state.batches.take();
        if let Some(waiters) = &mut commit.waiters {
            self.blocked.append(&mut waiters.blocked);
        }

        let mut start = commit.offsets.start;
        let mut first_atomic = None;
        let mut deletions = commit.deletions;
        if let Some(atomic) = &commit.atomic {
            assert!(is_shared, "a transaction goes through the journal");
            first_atomic = Some(atomic.first_batch);
            if let Some(error) = &atomic.cancelled {
                self.abort.get_or_insert_with(|| Aborted { culprit: None, error: Arc::clone(error) });
                batches.clear();
                start = queue.log_end();
                first_atomic = None;
                deletions = Deletions::default();
            }
        }
        debug_assert_eq!(start, queue.log_end(), "the queue is the log's only writer");

        let ignores_stall =
            first_atomic.is_some() && commit.atomic.as_ref().is_some_and(|atomic| !atomic.is_at_risk);
        let stored_before = state.cap.map_or(u64::MAX, |_| queue.log.sizes().readable);
        state.running = Some(Running { commit, is_shared, stored_before });
        drop(state);

        let start = Offset::new(start.cast_signed());
        let mut commit = Commit::new(&queue.log, start, batches, first_atomic, deletions);
        commit.ignores_stall = ignores_stall;
        self.commits.push(commit);
        self.queues.push(queue);
    }

    /// Writes the commits and publishes their results. Returns their waiters.
    pub(super) fn run(&mut self) -> Wakeups {
        if !self.blocked.is_empty() {
            wake_all(mem::take(&mut self.blocked));
        }
        let has_panicked = panics(|| self.write());

        let mut wakeups = Wakeups::default();

        for (index, (queue, commit)) in self.queues.iter().zip(&mut self.commits).enumerate() {
            let Outcome { end, error, batches } = commit.take_outcome();
            let mut end = end.get().unsigned_abs();
            let mut error = error.map(|error| Arc::new(Error::from(*error)));
            let mut aborted_by = None;

            if has_panicked {
                end = 0;
                error = Some(queue.abandon());
            } else if let Some(abort) = &self.abort {
                let slot = if abort.culprit == Some(index) { &mut error } else { &mut aborted_by };
                *slot = Some(Arc::clone(&abort.error));
            }

            let cause = error.map(Cause::Own).or(aborted_by.map(Cause::Transaction));
            queue.finish(end, cause, batches, &mut wakeups);
        }
        wakeups
    }

    #[inline(always)]
    fn write(&mut self) {
        for &(queue, bytes) in &self.space_checks {
            // If the failure matters, the write reports it too.
            let _ = queue.log.roll_if_space_is_low(LOW_SPACE_SEGMENT_BYTES);
            queue.cleanup.alarm.check(&queue.log);
            queue.pause_if_needed(bytes);
        }

        match self.route {
            Route::Segment(until) => commit_to_segments(&mut self.commits, until),
            Route::Journal(dir) => {
                if self.abort.is_some() {
                    self.commits.iter_mut().for_each(Commit::leave_transaction);
                }
                if let Err(abort) = dir.commit_through_journal(&mut self.commits) {
                    self.abort =
                        Some(Aborted { culprit: abort.culprit, error: Arc::new(abort.error.into()) });
                }
            }
        }
    }
}

impl Queue {
    /// Publishes the result of the running commit, whose records below `end` have succeeded, and lets the next one start.
    #[inline]
    fn finish(self: &Arc<Self>, end: u64, cause: Option<Cause>, batches: Vec<Batch>, wakeups: &mut Wakeups) {
        let mut state = self.state.lock();
        let Running { mut commit, .. } = state.running.take().expect("only its leader finishes a commit");
        let end = end.max(commit.offsets.start);

        commit.saves.apply_below(end);
        wakeups.add(commit.waiters.take());
        if commit.deletions != Deletions::default() || cause.is_some() {
            wakeups.tasks.extend(state.room_waiters.take());
        }

        match cause {
            Some(Cause::Own(error)) => {
                state.failures.note_failure(&error);
                self.fail(&mut state, &commit, end, error, wakeups);
            }
            Some(Cause::Transaction(error)) if commit.atomic.is_some() => {
                self.fail(&mut state, &commit, end, error, wakeups);
            }
            _ => {
                assert_eq!(end, commit.offsets.end, "a commit without an error has all of its records");
                if !commit.offsets.is_empty() {
                    state.failures.note_success();
                }
                state.batches.recycle(batches, &self.limits);
                state.ledger.finish(commit.number);
            }
        }
        self.schedule(state);
    }

    /// Fails the records of `commit` from `end` on, and all queued ones.
    ///
    /// Otherwise a producer that waits only for its last record would miss a gap.
    #[cold]
    fn fail(
        self: &Arc<Self>,
        state: &mut State,
        commit: &QueuedCommit,
        end: u64,
        error: Arc<Error>,
        wakeups: &mut Wakeups,
    ) {
        // The log may have more than that, if only the sync has failed.
        let mut lost = commit.offsets.end - end.min(commit.offsets.end) - commit.quiet_saves();
        state.ledger.fail(Failure { commit: commit.number, end, error: Arc::clone(&error) });

        if let Some(atomic) = &mut state.next.atomic {
            // The parts of a transaction fail together, when the committer takes them.
            atomic.cancelled = Some(Arc::clone(&error));
            state.ledger.finish(commit.number);
        } else {
            let cancelled = state.take_next(self.log_end());
            state.batches.take();
            lost += cancelled.offsets.end - cancelled.offsets.start - cancelled.quiet_saves();
            wakeups.add(cancelled.waiters);

            let ended = mem::replace(&mut state.ledger, Ledger::new(Arc::downgrade(self), &self.log));
            ended.finish(cancelled.number);
        }

        let records = state.lost.records + lost;
        state.lost = Lost { records, cause: Some(error), fail_append: true, fail_flush: true };
    }

    /// Closes the log after a panic in a backend or a reader's waker, because its state is unknown. Returns the error to report.
    #[cold]
    fn abandon(&self) -> Arc<Error> {
        self.log.abandon();
        let message = format!("{}: a write panicked; reopen the store", self.log.dir().display());
        Arc::new(Error::with_kind(ErrorKind::ReopenRequired, message))
    }
}
