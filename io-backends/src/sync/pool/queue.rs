//! The jobs and threads of one pool on one disk. `tests/loom/pool.rs` has its model.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use super::{Condvar, Mutex, MutexGuard};

const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A job, which returns `true` to run again.
pub(super) type Job = Box<dyn FnMut() -> bool + Send>;

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// The sleeping threads, in the order in which they became idle.
    idle: Vec<Arc<Condvar>>,
    /// The number of threads that were taken from `idle` and have not run yet.
    waking: usize,
    threads: usize,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No job runs under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues `job`, or returns it if the queue has no thread and cannot get one.
    ///
    /// `start_thread` gets the number of threads, and returns whether it has started another that calls [`work`](Self::work).
    pub(super) fn push(&self, job: Job, start_thread: impl FnOnce(usize) -> bool) -> Result<(), Job> {
        let mut state = self.lock();
        state.jobs.push_back(job);
        if state.waking >= state.jobs.len() {
            return Ok(());
        }

        if let Some(thread) = state.idle.pop() {
            state.waking += 1;
            drop(state);
            thread.notify_one();
        } else if start_thread(state.threads) {
            state.threads += 1;
        } else if state.threads == 0 {
            return Err(state.jobs.pop_back().expect("the job was just added"));
        }
        Ok(())
    }

    #[cfg(all(test, not(loom)))]
    pub(super) fn is_working(&self) -> bool {
        let state = self.lock();
        state.idle.len() < state.threads
    }

    /// Runs jobs until none has arrived for [`KEEP_ALIVE`].
    pub(super) fn work(&self) {
        let signal = Arc::new(Condvar::default());
        let mut state = self.lock();
        loop {
            if let Some(mut job) = state.jobs.pop_front() {
                // A finished job is dropped outside the lock, because its destructor may submit another.
                drop(state);
                let again = catch_unwind(AssertUnwindSafe(move || job().then_some(job))).ok().flatten();
                state = self.lock();
                state.jobs.extend(again);
                continue;
            }

            state.idle.push(Arc::clone(&signal));
            let is_own = |other: &Arc<Condvar>| Arc::ptr_eq(other, &signal);
            let is_idle = |state: &mut State| state.idle.iter().rev().any(is_own);
            let (guard, wait) =
                signal.wait_timeout_while(state, KEEP_ALIVE, is_idle).unwrap_or_else(PoisonError::into_inner);
            state = guard;

            if wait.timed_out() {
                state.idle.retain(|other| !is_own(other));
                state.threads -= 1;
                return;
            }
            state.waking -= 1;
        }
    }
}
