//! Bounded thread pools for blocking I/O. A pool has a separate queue and separate threads for each disk.
//!
//! Idle threads outlive every store, so a program can fork while they wait. They use the locks of `std`, because
//! parking_lot links its waiters into one table for the process, and a child reuses the memory of those entries.
//!
//! An idle thread sleeps and never polls. Next to busy threads, a poller that yields loses its core for a whole time slice,
//! and the job waits for it. A job wakes the thread that has been idle for the shortest time, so surplus threads time out.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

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

impl Pool {
    const fn new(name: &'static str, max_threads: usize) -> Pool {
        Pool { name, max_threads, queues: PerProcess::new(Mutex::default) }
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
        if state.waking >= state.jobs.len() {
            return Ok(());
        }

        if let Some(thread) = state.idle.pop() {
            state.waking += 1;
            drop(state);
            thread.notify_one();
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

    fn work(&self) {
        let signal = Arc::new(Condvar::new());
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

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::{Barrier, mpsc};
    use std::thread;

    use super::*;

    #[test]
    fn a_light_load_after_a_burst_uses_one_thread() {
        const THREADS: usize = 4;
        static POOL: Pool = Pool::new("test", THREADS);

        let all_running = Arc::new(Barrier::new(THREADS));
        for _ in 0..THREADS {
            let all_running = Arc::clone(&all_running);
            let job = move || {
                all_running.wait();
            };
            POOL.run(DiskId::UNKNOWN, Box::new(once(job)));
        }

        let queue = POOL.queue(DiskId::UNKNOWN);
        let is_working = |state: &State| state.idle.len() < state.threads;
        let mut used = HashSet::new();
        for _ in 0..20 {
            while is_working(&queue.lock()) {
                thread::yield_now();
            }

            let (sender, receiver) = mpsc::channel();
            POOL.run(DiskId::UNKNOWN, Box::new(once(move || sender.send(thread::current().id()).unwrap())));
            used.insert(receiver.recv().unwrap());
        }
        assert_eq!(used.len(), 1);
    }
}
