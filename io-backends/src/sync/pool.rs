//! Bounded thread pools for blocking I/O. A pool has a separate queue and separate threads for each disk.
//!
//! Idle threads outlive every store, so a program can fork while they wait. They use the locks of `std`, because
//! parking_lot links its waiters into one table for the process, and a child reuses the memory of those entries.
//!
//! While jobs arrive within 100 µs of the previous one's end, one idle thread of a pool polls for 50 µs before it
//! sleeps.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};

use super::fork::PerProcess;
use super::{DiskId, env};

/// Runs this crate's own jobs.
pub(super) static INTERNAL: Pool = Pool::new("kseg-io", 4);
/// Runs callers' jobs. They may wait for internal jobs, so sharing a pool could deadlock.
pub(super) static CALLERS: Pool = Pool::new("kseg-blocking", 64);
/// Runs at most one job per backend, which waits only for the device.
pub(super) static WRITEBACK: Pool = Pool::new("kseg-writeback", 16);
/// Runs single writes and syncs, which wait only for the device.
pub(super) static DEVICE: Pool = Pool::new("kseg-device", 32);
/// Runs single reads, which must not wait for a thread while slow syncs take all of them.
pub(super) static READS: Pool = Pool::new("kseg-read", 32);
/// Passes the results of read-ahead on to tasks. Its jobs wait for single reads.
pub(super) static RELAYS: Pool = Pool::new("kseg-relay", 32);
/// Waits until delayed jobs are due, and does no I/O. They all have the same delay, so one thread serves them in order.
pub(super) static TIMER: Pool = Pool::new("kseg-timer", 1);
/// Runs delayed jobs, which wait for single writes.
pub(super) static DELAYED: Pool = Pool::new("kseg-tail", 16);

const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How long one idle thread polls a busy queue. Waking a thread on an idle core takes about as long.
const POLL_TIME: Duration = Duration::from_micros(50);
/// A queue is busy if a job has arrived within this time after another one ended.
const BUSY_GAP: Duration = Duration::from_micros(100);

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
    /// The limit for one disk.
    max_threads: usize,
    queues: PerProcess<Mutex<BTreeMap<DiskId, Arc<Queue>>>>,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    more: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    idle: usize,
    threads: usize,
    /// The time at which a thread last found no job.
    idle_since: Option<Instant>,
    is_busy: bool,
    /// Whether one of the idle threads takes the next job without a notification.
    is_polled: bool,
}

impl Pool {
    const fn new(name: &'static str, max_threads: usize) -> Pool {
        Pool { name, max_threads, queues: PerProcess::new() }
    }

    fn queue(&self, disk: DiskId) -> Arc<Queue> {
        let mut queues = self.queues.get().lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(queues.entry(disk).or_default())
    }

    /// Queues `job`, or runs it on the calling thread if no thread can be spawned.
    pub(super) fn run(&self, disk: DiskId, job: Job) {
        if let Err(mut job) = self.try_run(disk, job) {
            while job() {}
        }
    }

    /// Queues `job`, or returns it if no thread can be spawned.
    pub(super) fn try_run(&self, disk: DiskId, mut job: Job) -> Result<(), Job> {
        // The pool's threads outlive a simulation, so each simulated job gets its own.
        if env::is_simulated() {
            env::spawn(self.name, move || while job() {}).expect("a simulated thread always starts");
            return Ok(());
        }

        let queue = self.queue(disk);
        let mut state = queue.lock();
        state.jobs.push_back(job);
        if let Some(since) = state.idle_since.take() {
            state.is_busy = since.elapsed() < BUSY_GAP;
        }
        if state.is_polled && state.jobs.len() == 1 {
            return Ok(());
        }

        if state.idle >= state.jobs.len() {
            drop(state);
            queue.more.notify_one();
        } else if state.threads < self.max_threads && state.threads < threads_with_descriptors() {
            let own = Arc::clone(&queue);
            if std::thread::Builder::new().name(self.name.into()).spawn(move || own.work()).is_ok() {
                state.threads += 1;
            } else if state.threads == 0 {
                return Err(state.jobs.pop_back().expect("the job was just added"));
            }
        }
        Ok(())
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No job runs under the lock.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits briefly for a job without sleeping, if the queue is busy and no other thread does so.
    fn poll<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let start = Instant::now();
        state.idle_since = Some(start);
        if !state.is_busy || state.is_polled {
            return state;
        }

        state.is_polled = true;
        state.idle += 1;
        while state.jobs.is_empty() && start.elapsed() < POLL_TIME {
            drop(state);
            std::thread::yield_now();
            state = self.lock();
        }

        state.idle -= 1;
        state.is_polled = false;
        state
    }

    fn work(&self) {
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

            state = self.poll(state);
            if !state.jobs.is_empty() {
                continue;
            }

            state.idle += 1;
            let (guard, wait) =
                self.more.wait_timeout(state, KEEP_ALIVE).unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.idle -= 1;
            if wait.timed_out() && state.jobs.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }
}
