//! Schedulers for background tasks.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::{DirAnchor, SerialTimers, Timers};
use tracing::warn;

use crate::runtime::clock::{Clock, ManualClock};
use crate::sync::{Mutex, unless_panics};

/// A background task that runs once.
pub type Task = Box<dyn FnOnce() + Send>;

/// An executor for background tasks, such as flushing after a roll, deleting files and writing checkpoints.
///
/// A log submits tasks after releasing its writer lock, so a scheduler may run them inline. The default scheduler runs
/// delayed tasks concurrently. The other schedulers of this crate run them one at a time, in order of due time.
/// A custom scheduler also decides where the syncs of a log's tasks run.
pub trait Scheduler: fmt::Debug + Send + Sync {
    /// Runs `task` after `delay_ms` milliseconds, or as soon as possible for 0. `name` identifies the task in
    /// log messages.
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task);

    /// Works like [`schedule`](Self::schedule), but drops the task and fails if no thread can run it. Not part of the stable API.
    #[doc(hidden)]
    fn try_schedule(&self, name: &'static str, delay_ms: u64, task: Task) -> io::Result<()> {
        self.schedule(name, delay_ms, task);
        Ok(())
    }

    /// Runs blocking I/O that a future is waiting for, or that a timer has made due. These tasks may run concurrently with any other.
    ///
    /// The default implementation calls [`schedule`](Self::schedule) with no delay. This crate's schedulers, except
    /// [`ManualScheduler`], use the bounded pool of [`kseg_io_backends::spawn_blocking`].
    fn spawn_blocking(&self, name: &'static str, task: Task) {
        self.schedule(name, 0, task);
    }

    /// Returns whether the work that an append causes should use [`spawn_blocking`](Self::spawn_blocking). Default: `false`.
    ///
    /// That work is the flush of a sealed segment, and the write of a new leader epoch. Return `true` if
    /// [`schedule`](Self::schedule) would run it inline. Each log runs such tasks in order, and finishes them when it is dropped.
    fn offloads_appends(&self) -> bool {
        false
    }

    /// Returns whether deleted files wait until a store removes them. Not part of the stable API.
    #[doc(hidden)]
    fn holds_removals(&self) -> bool {
        false
    }
}

pub(super) fn run_on_pool(task: impl FnOnce() + Send + 'static) {
    let mut task = Some(task);
    kseg_io_backends::spawn_blocking(move || {
        if let Some(task) = task.take() {
            task();
        }
        false
    });
}

/// A scheduler whose delayed and blocking tasks use the threads of one directory's disk, so that a stalled disk cannot delay them.
#[derive(Debug)]
pub(crate) struct DiskScheduler {
    inner: Arc<dyn Scheduler>,
    anchor: DirAnchor,
}

impl DiskScheduler {
    pub(crate) fn wrap(inner: Arc<dyn Scheduler>, anchor: &DirAnchor) -> Arc<dyn Scheduler> {
        Arc::new(DiskScheduler { inner, anchor: anchor.clone() })
    }
}

impl Scheduler for DiskScheduler {
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        self.anchor.on_own_disk(|| self.inner.schedule(name, delay_ms, task));
    }

    fn try_schedule(&self, name: &'static str, delay_ms: u64, task: Task) -> io::Result<()> {
        self.anchor.on_own_disk(|| self.inner.try_schedule(name, delay_ms, task))
    }

    fn spawn_blocking(&self, name: &'static str, task: Task) {
        self.anchor.on_own_disk(|| self.inner.spawn_blocking(name, task));
    }

    fn offloads_appends(&self) -> bool {
        self.inner.offloads_appends()
    }

    fn holds_removals(&self) -> bool {
        self.inner.holds_removals()
    }
}

/// A scheduler that runs tasks on a dedicated thread.
///
/// Dropping it runs the tasks that are due and discards the rest. Files awaiting deletion are then removed
/// when their log is next opened.
#[derive(Debug)]
pub struct ThreadScheduler(SerialTimers);

impl ThreadScheduler {
    /// Creates a scheduler. Its thread starts with the first task that is due, or after a second.
    ///
    /// # Errors
    /// Fails if the process cannot have another thread.
    pub fn start() -> io::Result<Arc<Self>> {
        Ok(Arc::new(ThreadScheduler(SerialTimers::start("kseg-scheduler")?)))
    }
}

/// Runs a task so that its panic does not stop the later tasks of other logs.
pub(crate) fn run_isolated(task: impl FnOnce()) {
    if unless_panics(task).is_none() {
        warn!("a background task panicked");
    }
}

impl Scheduler for ThreadScheduler {
    fn spawn_blocking(&self, _name: &'static str, task: Task) {
        run_on_pool(task);
    }

    fn schedule(&self, _name: &'static str, delay_ms: u64, task: Task) {
        self.0.schedule(Duration::from_millis(delay_ms), Box::new(move || run_isolated(task)));
    }
}

/// A scheduler that runs tasks without a delay on the calling thread, and delayed tasks on a lazily started
/// [`ThreadScheduler`].
///
/// An append that rolls a segment therefore also waits for its flush.
#[derive(Debug, Default)]
pub struct InlineScheduler {
    later: Mutex<Option<Arc<ThreadScheduler>>>,
}

impl Scheduler for InlineScheduler {
    fn spawn_blocking(&self, _name: &'static str, task: Task) {
        run_on_pool(task);
    }

    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        if let Err(error) = self.try_schedule(name, delay_ms, task) {
            warn!(task = name, %error, "failed to start the scheduler thread; task dropped");
        }
    }

    fn try_schedule(&self, name: &'static str, delay_ms: u64, task: Task) -> io::Result<()> {
        if delay_ms == 0 {
            task();
            return Ok(());
        }

        let later = match &mut *self.later.lock() {
            Some(later) => Arc::clone(later),
            unstarted => Arc::clone(unstarted.insert(ThreadScheduler::start()?)),
        };
        later.schedule(name, delay_ms, task);
        Ok(())
    }
}

/// The default scheduler. It has no thread of its own.
///
/// A task without a delay runs in the call that causes it, unless that is an append. Delayed tasks run concurrently, on the
/// pool of their disk. Dropping the scheduler discards those that are not due.
#[derive(Debug, Default)]
pub(crate) struct SharedScheduler(Timers);

impl Scheduler for SharedScheduler {
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        if delay_ms == 0 {
            return task();
        }

        let isolated = Box::new(move || run_isolated(task));
        if let Err(error) = self.0.schedule(Duration::from_millis(delay_ms), isolated) {
            warn!(task = name, %error, "failed to start the timer thread; the task waits until a later one starts it");
        }
    }

    fn try_schedule(&self, _name: &'static str, delay_ms: u64, task: Task) -> io::Result<()> {
        self.0.try_schedule(Duration::from_millis(delay_ms), Box::new(move || run_isolated(task)))
    }

    fn spawn_blocking(&self, _name: &'static str, task: Task) {
        run_on_pool(task);
    }

    fn offloads_appends(&self) -> bool {
        true
    }
}

/// A deterministic scheduler driven by a [`ManualClock`].
///
/// Tasks without a delay run immediately on the calling thread. Delayed tasks run during
/// [`advance`](Self::advance), in order of due time.
pub struct ManualScheduler {
    clock: Arc<ManualClock>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    submitted: u64,
    /// The pending tasks, by due time and submission number.
    tasks: BTreeMap<(i64, u64), Task>,
}

impl ManualScheduler {
    /// Creates a scheduler with no pending tasks.
    pub fn new(clock: Arc<ManualClock>) -> Arc<Self> {
        Arc::new(ManualScheduler { clock, queue: Mutex::default() })
    }

    /// Advances the clock by `ms` and runs the tasks that become due.
    ///
    /// Each task sees the clock at its own due time. Tasks due at `i64::MAX` or later never run.
    pub fn advance(&self, ms: i64) {
        let until = self.clock.now_ms().saturating_add(ms);
        loop {
            let is_due = |at| at <= until && at < i64::MAX;
            let mut queue = self.queue.lock();
            let Some(due) = queue.tasks.first_entry().filter(|first| is_due(first.key().0)) else { break };
            let ((at, _), task) = due.remove_entry();
            drop(queue);

            if at > self.clock.now_ms() {
                self.clock.set(at);
            }
            task();
        }
        self.clock.set(until);
    }

    /// Returns the number of pending tasks.
    pub fn waiting(&self) -> usize {
        self.queue.lock().tasks.len()
    }
}

impl Scheduler for ManualScheduler {
    fn schedule(&self, _name: &'static str, delay_ms: u64, task: Task) {
        if delay_ms == 0 {
            return task();
        }
        let delay = i64::try_from(delay_ms).unwrap_or(i64::MAX);
        let at = self.clock.now_ms().saturating_add(delay);
        let mut queue = self.queue.lock();
        queue.submitted += 1;
        let number = queue.submitted;
        queue.tasks.insert((at, number), task);
    }
}

impl fmt::Debug for ManualScheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManualScheduler").field("waiting", &self.waiting()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_run_in_order_at_their_due_time() {
        let clock = Arc::new(ManualClock::new(1000));
        let scheduler = ManualScheduler::new(clock.clone());
        let seen = Arc::new(Mutex::new(Vec::new()));
        for (delay, name) in [(30, "c"), (10, "a"), (10, "b"), (0, "now"), (500, "never")] {
            let (seen, clock) = (seen.clone(), clock.clone());
            scheduler.schedule("test", delay, Box::new(move || seen.lock().push((name, clock.now_ms()))));
        }
        scheduler.advance(100);
        assert_eq!(*seen.lock(), [("now", 1000), ("a", 1010), ("b", 1010), ("c", 1030)]);
        assert_eq!((clock.now_ms(), scheduler.waiting()), (1100, 1));
    }

    #[test]
    fn a_panicking_task_does_not_stop_later_ones() {
        let scheduler = ThreadScheduler::start().expect("a thread");
        let (sender, receiver) = std::sync::mpsc::channel();

        scheduler.schedule("test", 0, Box::new(|| std::panic::resume_unwind(Box::new(()))));
        scheduler.schedule("test", 1, Box::new(move || sender.send(7).expect("the test waits")));

        assert_eq!(receiver.recv_timeout(Duration::from_secs(30)), Ok(7));
    }

    #[test]
    fn periodic_task_stops_when_the_clock_saturates() {
        fn again(scheduler: &Arc<ManualScheduler>, runs: &Arc<Mutex<u32>>) {
            let next = (scheduler.clone(), runs.clone());
            scheduler.schedule(
                "test",
                10,
                Box::new(move || {
                    *next.1.lock() += 1;
                    assert!(*next.1.lock() < 100, "for ever");
                    again(&next.0, &next.1);
                }),
            );
        }
        let clock = Arc::new(ManualClock::new(i64::MAX - 35));
        let scheduler = ManualScheduler::new(clock.clone());
        let runs = Arc::new(Mutex::new(0));
        again(&scheduler, &runs);
        scheduler.advance(i64::MAX);
        assert_eq!((*runs.lock(), clock.now_ms()), (3, i64::MAX));
    }

    #[test]
    fn thread_scheduler_runs_due_tasks_before_exit() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let scheduler = ThreadScheduler::start().expect("a thread");
        for (delay, name) in [(0, "a"), (0, "b"), (3_600_000, "never"), (u64::MAX, "never")] {
            let seen = seen.clone();
            scheduler.schedule("test", delay, Box::new(move || seen.lock().push(name)));
        }
        drop(scheduler);
        assert_eq!(*seen.lock(), ["a", "b"]);
    }
}
