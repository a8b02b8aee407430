//! The steps of one commit: write its batches, sync them, make them visible and wake the waiters.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Waker;

use kseg_log::{Log, LogDir, Offset};

use super::batches::Batch;
use super::{Lost, Next, Queue, State};
use crate::ack::Outcome;
use crate::error::{Error, Result};
use crate::sync::MutexGuard;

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
    /// The offset after the batches that were written.
    end: Offset,
    outcome: Outcome,
}

/// A commit whose waiters have not been woken yet.
#[must_use]
pub(super) struct Finished {
    current: Next,
    /// The commit that was queued after a failed one.
    cancelled: Next,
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
        state.running_end = (first_offset + current.records, current.bytes);
        let outcome = Outcome { first_offset, ..Outcome::default() };
        Run { queue: Arc::clone(queue), current, batches, sync, check_space, end: Offset::ZERO, outcome }
    }

    pub(super) fn log(&self) -> &Log {
        &self.queue.log
    }

    /// Writes the batches, and syncs the segment if the commit requires it.
    pub(super) fn write_and_sync(&mut self) {
        contain_panic(std::slice::from_mut(self), |runs| {
            let run = &mut runs[0];
            run.write();
            run.synced(if run.sync { run.log().flush(false) } else { Ok(()) });
        });
    }

    /// Returns the number of leading batches that belong to no transaction.
    fn plain_batches(&self) -> usize {
        self.current.atomic.as_ref().map_or(self.batches.len(), |atomic| atomic.first_batch)
    }

    /// Appends the batches up to the first failure or transaction.
    pub(super) fn write(&mut self) {
        self.current.blocked.drain(..).for_each(Waker::wake);
        if self.check_space {
            // If the failure matters, the write reports it too.
            let _ = self.log().roll_if_space_is_low(LOW_SPACE_SEGMENT_BYTES);
            self.queue.pause_if_needed();
        }
        self.end = Offset::new(self.outcome.first_offset.cast_signed());
        self.outcome.error = self.current.atomic.as_mut().and_then(|atomic| atomic.cancelled.take());
        if self.outcome.error.is_some() {
            return;
        }
        let plain = self.plain_batches();
        let written = self.batches[..plain].iter_mut().try_for_each(|batch| {
            let last = batch.writer.flush()?.and_then(|info| info.last_offset);
            self.end = last.map_or(self.end, |last| last.next());
            Ok::<_, kseg_log::Error>(())
        });
        self.outcome.error = written.err().map(Error::from);
    }

    /// Appends the remaining batches of all `runs`, and makes everything that they have written durable.
    pub(super) fn commit_atomically(runs: &mut [Run], dir: &LogDir) -> Result<()> {
        let mut atomic = runs.iter().filter(|run| run.current.atomic.is_some());
        if let Some(error) = atomic.find_map(|run| run.outcome.error.clone()) {
            return Err(error);
        }
        let queues: Vec<_> = runs.iter().map(|run| Arc::clone(&run.queue)).collect();
        let batches = runs.iter_mut().flat_map(|run| {
            let plain = run.plain_batches();
            &mut run.batches[plain..]
        });
        let mut writers: Vec<_> = batches.map(|batch| &mut *batch.writer).collect();
        dir.commit_atomically(&queues.iter().map(|queue| &*queue.log).collect::<Vec<_>>(), &mut writers)?;
        for run in runs.iter_mut().filter(|run| run.current.atomic.is_some()) {
            run.end = Offset::new((run.outcome.first_offset + run.current.records).cast_signed());
        }
        Ok(())
    }

    /// Fails the records from the first transaction on, if there is one.
    pub(super) fn fail_atomic(&mut self, error: &Error) {
        if self.current.atomic.is_some() {
            self.outcome.error.get_or_insert_with(|| error.clone());
        }
    }

    /// Makes the written batches visible, unless their sync failed.
    pub(super) fn synced(&mut self, result: kseg_log::Result<()>) {
        match result {
            // The log is empty, or the write panicked.
            Ok(()) if self.end == Offset::ZERO => {}
            Ok(()) => {
                self.log().advance_high_watermark(self.end);
                self.outcome.committed = self.end.get().unsigned_abs() - self.outcome.first_offset;
                let saves = self.current.saves.drain(..);
                saves.filter(|(index, _)| *index < self.outcome.committed).for_each(|(_, save)| save.apply());
            }
            Err(error) => drop(self.outcome.error.get_or_insert_with(|| error.into())),
        }
    }

    /// Lets the queue's next commit start.
    pub(super) fn finish(self) -> Finished {
        let Run { queue, current, batches, outcome, .. } = self;
        let mut state = queue.state.lock();
        state.running = None;
        let mut cancelled = Next::default();
        if let Some(error) = &outcome.error {
            // Fail the later records too. Otherwise a producer that waits only for its last record would miss a gap.
            match &mut state.next.atomic {
                Some(atomic) => atomic.cancelled = Some(error.clone()),
                None => (cancelled, _) = state.take_next(),
            }
            let records = state.lost.records + current.records - outcome.committed + cancelled.records;
            state.lost =
                Lost { records, cause: Some(Arc::new(error.clone())), fail_append: true, fail_flush: true };
        } else {
            state.batches.recycle(batches, 2 + queue.limits.queue_bytes / queue.limits.batch_bytes.max(4096));
        }
        queue.schedule(state);
        Finished { current, cancelled, outcome }
    }
}

impl Finished {
    pub(super) fn wake(self) {
        self.cancelled.blocked.into_iter().for_each(Waker::wake);
        if let Some(commit) = self.cancelled.commit {
            commit.finish(Outcome { committed: 0, ..self.outcome.clone() });
        }
        if let Some(commit) = self.current.commit {
            commit.finish(self.outcome);
        }
    }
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
            run.end = Offset::ZERO;
            run.outcome = Outcome { error: Some(error), ..Outcome::default() };
            run.current.blocked.drain(..).for_each(Waker::wake);
        }
    }
}
