//! The steps of one commit: write its batches, sync them, make them visible and wake the waiters.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Waker;

use kseg_log::reader_parts::Share;
use kseg_log::{Log, LogDir, Offset};

use super::batches::Batch;
use super::{Lost, Next, Queue, RunningSize, SHARED_BYTES_MAX, State};
use crate::error::Error;
use crate::sync::MutexGuard;
use crate::write::ack::{Commit, Outcome};

/// The number of bytes between checks of the free disk space.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// The smallest segment that is rolled because the disk is filling up.
const LOW_SPACE_SEGMENT_BYTES: u64 = 4 << 20;

/// A commit that has been taken from its queue. No other commit of the queue starts until it is finished.
pub(super) struct Run {
    queue: Arc<Queue>,
    current: Next,
    batches: Vec<Batch>,
    sync: bool,
    check_space: bool,
    /// The offset after the batches that were written, and the number of those.
    end: Offset,
    written: usize,
    /// Whether the commit failed only because another part of a transaction did.
    is_aborted: bool,
    outcome: Outcome,
}

/// A commit whose waiters have not been woken yet.
#[must_use]
pub(super) struct Finished {
    commit: Option<Arc<Commit>>,
    /// The commit that was queued after a failed one.
    cancelled: Option<Box<Next>>,
    outcome: Outcome,
}

impl Run {
    pub(super) fn take(queue: &Arc<Queue>, mut state: MutexGuard<'_, State>) -> Run {
        state.running = state.next.commit.clone();
        state.unchecked_bytes += state.batches.size;
        let check_space = state.unchecked_bytes >= SPACE_CHECK_BYTES;
        state.unchecked_bytes %= SPACE_CHECK_BYTES;
        let (current, batches) = state.take_next();
        let (sync, first_offset) = (state.durable || current.flush, queue.log_end());
        let stored_before = state.cap.map_or(u64::MAX, |_| queue.log.sizes().readable);
        state.running_size = RunningSize {
            start: first_offset,
            end: first_offset + current.records,
            bytes: current.bytes,
            stored_before,
        };
        let outcome = Outcome { first_offset, ..Outcome::default() };
        let end = Offset::new(first_offset.cast_signed());
        Run {
            queue: Arc::clone(queue),
            current,
            batches,
            sync,
            check_space,
            end,
            written: 0,
            is_aborted: false,
            outcome,
        }
    }

    pub(super) fn log(&self) -> &Log {
        &self.queue.log
    }

    /// Writes the batches to the segment, and syncs it if the commit requires it.
    pub(super) fn write_and_sync(&mut self) {
        contain_panic(std::slice::from_mut(self), |runs| {
            let run = &mut runs[0];
            run.begin();
            run.write(run.batches.len());
            match if run.sync { run.log().ensure_durable() } else { Ok(()) } {
                Ok(()) => run.publish(),
                Err(error) => drop(run.outcome.error.get_or_insert_with(|| shared(error))),
            }
        });
    }

    /// Makes the batches of all `runs` durable and visible with one sync, those of transactions all or none.
    pub(super) fn commit_group(runs: &mut [Run], dir: &LogDir) {
        let mut refused = None;
        for run in runs.iter_mut() {
            run.begin();
            // Large batches before a transaction would be written twice, and could overflow the entry.
            if let Some(atomic) = run.current.atomic.as_ref().filter(|_| run.outcome.error.is_none())
                && atomic.plain_bytes >= SHARED_BYTES_MAX
            {
                run.write(atomic.first_batch);
                match run.log().ensure_durable() {
                    Ok(()) => run.publish(),
                    Err(error) => drop(run.outcome.error.get_or_insert_with(|| shared(error))),
                }
            }
            if run.current.atomic.is_some() && refused.is_none() {
                refused.clone_from(&run.outcome.error);
            }
        }
        let mut shares = Vec::with_capacity(runs.len());
        for Run { queue, current, batches, end, written, .. } in
            runs.iter_mut().filter(|run| run.outcome.error.is_none())
        {
            let first_atomic = current.atomic.as_ref().map_or(batches.len(), |atomic| atomic.first_batch);
            let (plain, atomic) = batches.split_at_mut(first_atomic);
            let atomic = (current.atomic.is_some() && refused.is_none()).then_some(atomic);
            shares.push(Share::new(&queue.log, *end, &mut plain[*written..], atomic));
        }
        let committed = dir.commit_shares(&mut shares);
        let results: Vec<_> = shares.into_iter().map(|share| (share.end, share.error)).collect();
        for (run, (end, error)) in runs.iter_mut().filter(|run| run.outcome.error.is_none()).zip(results) {
            (run.end, run.outcome.error) = (end, error.map(|error| shared(*error)));
            run.acknowledge();
        }
        if let Some(error) = refused.or(committed.err().map(shared)) {
            let mut atomic: Vec<_> = runs.iter_mut().filter(|run| run.current.atomic.is_some()).collect();
            let error = atomic.iter().find_map(|run| run.outcome.error.clone()).unwrap_or(error);
            for run in atomic.iter_mut().filter(|run| run.outcome.error.is_none()) {
                run.outcome.error = Some(error.clone());
                run.is_aborted = true;
            }
        }
    }

    fn begin(&mut self) {
        self.current.blocked.drain(..).for_each(Waker::wake);
        if self.check_space {
            // If the failure matters, the write reports it too.
            let _ = self.log().roll_if_space_is_low(LOW_SPACE_SEGMENT_BYTES);
            self.queue.pause_if_needed();
        }
        if let Some(atomic) = &mut self.current.atomic {
            self.outcome.error = atomic.cancelled.take();
            self.is_aborted = self.outcome.error.is_some();
        }
    }

    /// Appends the first `count` batches to the segment, up to the first failure.
    fn write(&mut self, count: usize) {
        let written = self.batches[..count].iter_mut().try_for_each(|batch| {
            let last = batch.writer.flush()?.and_then(|info| info.last_offset);
            self.end = last.map_or(self.end, |last| last.next());
            Ok::<_, kseg_log::Error>(())
        });
        self.written = count;
        self.outcome.error = written.err().map(shared);
    }

    /// Makes the batches visible that were written to the segment.
    fn publish(&mut self) {
        self.log().advance_high_watermark(self.end);
        self.acknowledge();
    }

    /// Notes that the records below `end` have succeeded.
    fn acknowledge(&mut self) {
        let committed = self.end.get().unsigned_abs() - self.outcome.first_offset;
        self.outcome.committed = committed;
        let count = self.current.saves.partition_point(|(index, _)| *index < committed);
        self.current.saves.drain(..count).for_each(|(_, save)| save.apply());
    }

    /// Lets the queue's next commit start.
    pub(super) fn finish(self) -> Finished {
        let Run { queue, current, batches, is_aborted, outcome, .. } = self;
        let mut state = queue.state.lock();
        state.running = None;
        if !is_aborted {
            state.failures.note_commit(&outcome);
        }
        let mut cancelled = None;
        if let Some(error) = &outcome.error {
            // Fail the later records too. Otherwise a producer that waits only for its last record would miss a gap.
            match &mut state.next.atomic {
                Some(atomic) => atomic.cancelled = Some(error.clone()),
                None => cancelled = Some(Box::new(state.take_next().0)),
            }
            let records = state.lost.records + current.records - outcome.committed
                + cancelled.as_ref().map_or(0, |next| next.records);
            state.lost =
                Lost { records, cause: Some(Arc::clone(error)), fail_append: true, fail_flush: true };
        } else {
            state.batches.recycle(batches, 2 + queue.limits.queue_bytes / queue.limits.batch_bytes.max(4096));
        }
        queue.schedule(state);
        Finished { commit: current.commit, cancelled, outcome }
    }
}

impl Finished {
    pub(super) fn wake(self) {
        if let Some(cancelled) = self.cancelled {
            cancelled.blocked.into_iter().for_each(Waker::wake);
            cancelled
                .commit
                .inspect(|commit| commit.finish(Outcome { committed: 0, ..self.outcome.clone() }));
        }
        if let Some(commit) = self.commit {
            commit.finish(self.outcome);
        }
    }
}

#[cold]
fn shared(error: kseg_log::Error) -> Arc<Error> {
    Arc::new(error.into())
}

/// Calls `work`. After a panic in a backend or a waker, closes the logs, because their state is unknown.
pub(super) fn contain_panic(runs: &mut [Run], work: impl FnOnce(&mut [Run])) {
    // Loom reports a failed model by panicking.
    if cfg!(loom) {
        return work(runs);
    }
    if catch_unwind(AssertUnwindSafe(|| work(runs))).is_err() {
        for run in runs {
            run.log().abandon();
            let error = Error::with_kind(
                crate::ErrorKind::ReopenRequired,
                format!("{}: a write panicked; reopen the store", run.log().dir().display()),
            );
            run.outcome = Outcome { error: Some(Arc::new(error)), ..Outcome::default() };
            run.current.blocked.drain(..).for_each(Waker::wake);
        }
    }
}
