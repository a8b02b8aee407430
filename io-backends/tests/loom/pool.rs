//! A model of a pool's queue. The queue is private, so its source is compiled into this test, with the model's locks.

#[path = "../../src/sync/pool/queue.rs"]
mod queue;

use std::sync::{Arc, LockResult};
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::{MutexGuard, OnceLock, model};

use self::queue::Queue;
use crate::environment::outcomes;

#[derive(Default)]
struct Mutex<T>(env::Mutex<T>);

impl<T> Mutex<T> {
    fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        Ok(self.0.lock())
    }
}

#[derive(Default)]
struct Condvar(env::Condvar);
struct WaitResult(bool);

impl Condvar {
    fn notify_one(&self) {
        self.0.notify_one();
    }

    fn wait_timeout_while<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        timeout: Duration,
        condition: impl Fn(&mut T) -> bool,
    ) -> LockResult<(MutexGuard<'a, T>, WaitResult)> {
        self.0.wait_while_for(&mut guard, &condition, timeout);
        let result = WaitResult(condition(&mut guard));
        Ok((guard, result))
    }
}

impl WaitResult {
    fn timed_out(&self) -> bool {
        self.0
    }
}

/// Queues `job` on a pool of `threads_max` threads. Returns whether that has started a thread.
fn submit(queue: &Arc<Queue>, threads_max: usize, job: impl Fn() + Send + 'static) -> bool {
    let mut has_started = false;
    let start_thread = |threads| {
        has_started = threads < threads_max;
        if has_started {
            let queue = Arc::clone(queue);
            model::spawn(move || queue.work());
        }
        has_started
    };
    let once = move || {
        job();
        false
    };

    assert!(queue.push(Box::new(once), start_thread).is_ok());
    has_started
}

#[test]
fn a_job_runs_at_once_while_the_last_thread_times_out() {
    let started_threads = outcomes(|| {
        let queue = Arc::default();
        let began = env::Instant::now();
        let run_job = || {
            let done = Arc::new(OnceLock::new());
            let shared = Arc::clone(&done);
            let has_started = submit(&queue, 1, move || shared.set(()).unwrap());
            done.wait();
            has_started
        };

        let started_threads = [run_job(), run_job()];
        assert_eq!(began.elapsed(), Duration::ZERO, "a job has waited for a timeout");
        started_threads
    });
    assert_eq!(started_threads, [[true, false], [true, true]]);
}
