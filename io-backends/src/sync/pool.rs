//! Bounded thread pools for blocking I/O.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{Resource, getrlimit};

/// Runs this crate's own jobs.
pub(super) static INTERNAL: Pool = Pool::new("kseg-io", 4);
/// Runs callers' jobs. They may wait for internal jobs, so sharing a pool could deadlock.
pub(super) static CALLERS: Pool = Pool::new("kseg-blocking", 64);
/// Runs at most one job per backend, which waits only for the device.
pub(super) static WRITEBACK: Pool = Pool::new("kseg-writeback", 16);
/// Runs single reads, writes and syncs, which wait only for the device.
pub(super) static DEVICE: Pool = Pool::new("kseg-device", 32);

const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Returns the number of threads that `ulimit -n` leaves room for. A job can hold two descriptors that no cache can close.
fn threads_with_descriptors() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit / 16).unwrap_or(usize::MAX).max(4)
}

/// A job, which returns `true` to run again.
type Job = Box<dyn FnMut() -> bool + Send>;

/// Returns a job that runs `work` and does not repeat.
pub(super) fn once(work: impl FnOnce()) -> impl FnMut() -> bool {
    let mut work = Some(work);
    move || {
        if let Some(work) = work.take() {
            work();
        }
        false
    }
}

pub(super) struct Pool {
    name: &'static str,
    max_threads: usize,
    state: Mutex<State>,
    more: Condvar,
}

struct State {
    jobs: VecDeque<Job>,
    idle: usize,
    threads: usize,
}

impl Pool {
    const fn new(name: &'static str, max_threads: usize) -> Pool {
        let state = Mutex::new(State { jobs: VecDeque::new(), idle: 0, threads: 0 });
        Pool { name, max_threads, state, more: Condvar::new() }
    }

    pub(super) fn run(&'static self, job: Job) {
        let mut state = self.state.lock();
        state.jobs.push_back(job);
        if state.idle >= state.jobs.len() {
            self.more.notify_one();
        } else if state.threads < self.max_threads && state.threads < threads_with_descriptors() {
            if std::thread::Builder::new().name(self.name.into()).spawn(|| self.work()).is_ok() {
                state.threads += 1;
            } else if state.threads == 0 {
                let job = state.jobs.pop_back();
                drop(state);
                job.into_iter().for_each(|mut job| while job() {});
            }
        }
    }

    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(mut job) = state.jobs.pop_front() {
                // A finished job is dropped outside the lock, because its destructor may submit another.
                let run = AssertUnwindSafe(move || job().then_some(job));
                let again = MutexGuard::unlocked(&mut state, || catch_unwind(run).ok().flatten());
                state.jobs.extend(again);
                continue;
            }
            state.idle += 1;
            let timed_out = self.more.wait_for(&mut state, KEEP_ALIVE).timed_out();
            state.idle -= 1;
            if timed_out && state.jobs.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }
}
