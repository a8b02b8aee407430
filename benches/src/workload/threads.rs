//! The threads of a workload.

use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Instant;

use crate::error::BenchError;

/// The threads of one timed run. They share its start, and can see whether one of them has failed.
#[derive(Default)]
pub(super) struct Team {
    /// `None` cancels the threads that wait for the start.
    start: OnceLock<Option<Instant>>,
    /// Relaxed, because it publishes no other data.
    has_failed: AtomicBool,
}

impl Team {
    /// Creates a thread that waits for the [start](Self::start), and passes its time to `run`. An error cancels the run.
    pub(super) fn spawn<'scope, T: Send + 'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        run: impl FnOnce(Instant) -> Result<T, BenchError> + Send + 'scope,
    ) -> Result<ScopedJoinHandle<'scope, Result<T, BenchError>>, BenchError> {
        let member = move || {
            let start = self.start.wait().ok_or(BenchError::Stopped)?;
            self.note(run(start))
        };

        let spawned = spawn(scope, member);
        if spawned.is_err() {
            self.start.get_or_init(|| None);
        }
        self.note(spawned)
    }

    /// Releases the threads, and returns the time of the start.
    pub(super) fn start(&self) -> Instant {
        self.start.get_or_init(|| Some(Instant::now())).expect("a cancelled run does not start")
    }

    /// Records whether `result` is a failure, and returns it.
    pub(super) fn note<T>(&self, result: Result<T, BenchError>) -> Result<T, BenchError> {
        result.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }
}

pub(super) fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    run: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>, BenchError> {
    thread::Builder::new().spawn_scoped(scope, run).map_err(BenchError::Thread)
}

/// Runs a step for `0..count` on up to 64 threads, so that the syncs of many partitions overlap.
pub(super) fn in_parallel<T: Send>(
    count: usize,
    step: impl Fn(usize) -> Result<T, BenchError> + Sync,
) -> Result<Vec<T>, BenchError> {
    let size = count.div_ceil(64);
    let chunk = |first: usize| (first..count.min(first + size)).map(&step).collect::<Result<Vec<T>, _>>();
    thread::scope(|scope| {
        let start = |first| spawn(scope, move || chunk(first)).map_err(|_| first);
        let others: Vec<_> = (size..count).step_by(size).map(start).collect();
        let mut results = chunk(0)?;
        for other in others {
            // A chunk that did not get a thread runs on this one.
            results.extend(other.map_or_else(chunk, join)?);
        }
        Ok(results)
    })
}

pub(super) fn join<T>(handle: ScopedJoinHandle<'_, T>) -> T {
    handle.join().unwrap_or_else(|panic| resume_unwind(panic))
}
