//! Delayed jobs with any delay. One thread waits for those of the whole process, and passes each to the pool of its disk.
//!
//! That thread does no I/O, and ends when no job is left. A forked child starts with no jobs and gets its own thread.

mod serial;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

pub use self::serial::SerialTimers;
use super::env::{self, Instant, Mutex, ProcessLocal, Thread};
use super::fork::PerProcess;
use super::{DiskId, Ordering, pool, real};

/// The time for which the thread waits for another job. A periodic job would otherwise start a thread in each period.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// The longest delay, which no clock overflows on.
const DELAY_MAX: Duration = Duration::from_secs(1 << 32);

static STATE: ProcessLocal<PerProcess<Arc<Mutex<State>>>> =
    ProcessLocal::new(|| PerProcess::new(Arc::default));

#[derive(Default)]
struct State {
    /// The jobs by their owner and their number.
    jobs: BTreeMap<(u64, u64), Job>,
    /// The due time, number and owner of each job.
    order: BTreeSet<(Instant, u64, u64)>,
    count: u64,
    thread: Option<Thread>,
}

struct Job {
    due: Instant,
    disk: DiskId,
    work: Box<dyn FnOnce() + Send>,
}

/// A set of delayed jobs. Dropping it discards those that are not due yet. Not part of the stable API.
#[derive(Debug)]
pub struct Timers {
    id: u64,
    /// Relaxed: only the drop reads it.
    was_used: real::AtomicBool,
}

impl Default for Timers {
    fn default() -> Self {
        /// Relaxed: it only hands out distinct numbers.
        static NEXT_ID: real::AtomicU64 = real::AtomicU64::new(0);

        Timers { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), was_used: real::AtomicBool::new(false) }
    }
}

impl Timers {
    /// Runs `work` after `delay`, concurrently with other jobs, on the disk of the enclosing [scope](DiskId::scope).
    ///
    /// # Errors
    /// Fails if the thread cannot be started. The job is kept, and the next call of any set tries again.
    pub fn schedule(&self, delay: Duration, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let shared = Arc::clone(STATE.get().get());
        let mut state = shared.lock();

        self.add(&mut state, delay, work);
        state.start_thread(&shared)
    }

    /// Works like [`schedule`](Self::schedule) for a caller that does the work itself after a failure.
    ///
    /// # Errors
    /// Fails if the thread cannot be started. The job is dropped.
    pub fn try_schedule(&self, delay: Duration, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let shared = Arc::clone(STATE.get().get());
        let mut state = shared.lock();

        state.start_thread(&shared)?;
        self.add(&mut state, delay, work);
        Ok(())
    }

    fn add(&self, state: &mut State, delay: Duration, work: Box<dyn FnOnce() + Send>) {
        self.was_used.store(true, Ordering::Relaxed);
        let is_first = state.insert(self.id, due_after(delay), work);

        if is_first && let Some(thread) = &state.thread {
            thread.unpark();
        }
    }
}

impl Drop for Timers {
    fn drop(&mut self) {
        if !self.was_used.load(Ordering::Relaxed) {
            return;
        }

        let shared = Arc::clone(STATE.get().get());
        let mut state = shared.lock();
        let keys = Vec::from_iter(state.jobs.range((self.id, 0)..(self.id + 1, 0)).map(|(&key, _)| key));
        let discarded = Vec::from_iter(keys.into_iter().map(|(owner, number)| state.take(owner, number)));
        if state.jobs.is_empty()
            && let Some(thread) = &state.thread
        {
            thread.unpark();
        }

        // The destructor of a job may drop another set.
        drop(state);
        drop(discarded);
    }
}

impl State {
    /// Starts the thread unless it is running. `shared` is the mutex of this state.
    fn start_thread(&mut self, shared: &Arc<Mutex<State>>) -> io::Result<()> {
        if self.thread.is_none() {
            let own = Arc::clone(shared);
            let started = env::spawn("kseg-timers", move || dispatch(&own))?;
            self.thread = Some(started.thread().clone());
        }
        Ok(())
    }

    /// Adds a job, and returns whether it is due before all others.
    fn insert(&mut self, owner: u64, due: Instant, work: Box<dyn FnOnce() + Send>) -> bool {
        self.count += 1;
        let is_first = self.next_due().is_none_or(|first| due < first);

        self.order.insert((due, self.count, owner));
        self.jobs.insert((owner, self.count), Job { due, disk: DiskId::current(), work });
        is_first
    }

    fn next_due(&self) -> Option<Instant> {
        self.order.first().map(|&(due, ..)| due)
    }

    /// Removes the first job if it is due.
    fn take_due(&mut self, now: Instant) -> Option<Job> {
        let &(due, number, owner) = self.order.first()?;
        (due <= now).then(|| self.take(owner, number))
    }

    fn take(&mut self, owner: u64, number: u64) -> Job {
        let job = self.jobs.remove(&(owner, number)).expect("the job is waiting");
        let was_ordered = self.order.remove(&(job.due, number, owner));
        debug_assert!(was_ordered, "each job has a place in the order");
        job
    }
}

fn due_after(delay: Duration) -> Instant {
    Instant::now() + delay.min(DELAY_MAX)
}

/// Passes on the jobs as they become due, until none is left.
fn dispatch(shared: &Mutex<State>) {
    // A simulation and a loom model wait for their threads to end.
    let keep_alive = if env::is_system() { KEEP_ALIVE } else { Duration::ZERO };
    let mut idle_since = None;

    loop {
        let mut state = shared.lock();
        let now = Instant::now();
        if let Some(job) = state.take_due(now) {
            drop(state);
            pool::DUE.run(job.disk, Box::new(pool::once(job.work)));
            idle_since = None;
            continue;
        }

        let wake_at = match state.next_due() {
            Some(due) => {
                idle_since = None;
                due
            }
            None => *idle_since.get_or_insert(now) + keep_alive,
        };

        if wake_at <= now {
            state.thread = None;
            return;
        }
        drop(state);
        env::park_timeout(wake_at.saturating_duration_since(now));
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::mpsc::{RecvTimeoutError, channel};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    #[test]
    fn a_drop_discards_only_its_own_jobs() {
        let (kept, dropped) = (Timers::default(), Timers::default());
        let (never, discarded) = channel();
        dropped.schedule(Duration::MAX, Box::new(move || never.send(()).unwrap())).unwrap();
        let (sender, ran) = channel();
        kept.schedule(Duration::from_millis(5), Box::new(move || sender.send(7).unwrap())).unwrap();

        drop(dropped);

        assert_eq!(discarded.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
        assert_eq!(ran.recv_timeout(PATIENCE), Ok(7));
    }
}
