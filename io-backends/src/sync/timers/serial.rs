//! Timers with a thread of their own, which runs their jobs one at a time.
//!
//! The thread starts with the first due job, or after a second, so a short run needs none. The shared [`Timers`] wait until then.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use super::{State, Timers, due_after};
use crate::sync::env::{self, Instant, JoinHandle, Mutex, Thread};
use crate::sync::fork::fork_depth;
use crate::sync::real;

/// The longest sleep of a thread without jobs.
const IDLE: Duration = Duration::from_secs(3600);
/// The time after which the thread starts without a due job, before the process can run out of threads.
const START_DELAY: Duration = Duration::from_secs(1);

/// A set of delayed jobs that run in order of due time. Not part of the stable API.
///
/// Dropping it runs the jobs that are due, and discards the others.
pub struct SerialTimers(Arc<Shared>);

struct Shared {
    name: &'static str,
    /// No step of a simulation or a loom model happens under this lock.
    queue: real::Mutex<Queue>,
    /// Held while the thread is started, and while another one runs the jobs in its place.
    handle: Mutex<Option<JoinHandle<()>>>,
    /// Each calls [`Shared::wake`].
    alarms: Timers,
}

#[derive(Default)]
struct Queue {
    timers: State,
    is_closed: bool,
    runner: Runner,
    /// The fork depth of the process that has tried to start the thread.
    process: Option<u32>,
}

/// The thread that runs the jobs.
#[derive(Clone, Default)]
enum Runner {
    #[default]
    None,
    Own(Thread),
    /// That of an alarm, because no other one could be started.
    Borrowed(Thread),
}

impl SerialTimers {
    /// Prepares a thread called `name`.
    ///
    /// # Errors
    /// Fails if no thread can wait for the jobs.
    pub fn start(name: &'static str) -> io::Result<SerialTimers> {
        let (queue, handle) = (real::Mutex::default(), Mutex::new(None));
        let shared = Arc::new(Shared { name, queue, handle, alarms: Timers::default() });

        // A model has no thread to spare for the alarms.
        if cfg!(loom) {
            shared.wake();
        } else {
            shared.alarms.try_schedule(START_DELAY, shared.alarm())?;
        }
        Ok(SerialTimers(shared))
    }

    /// Runs `work` after `delay`. It must not panic.
    pub fn schedule(&self, delay: Duration, work: Box<dyn FnOnce() + Send>) {
        let due = due_after(delay);
        let mut queue = self.0.queue.lock();
        queue.timers.insert(0, due, work);
        let runner = queue.runner.clone();
        drop(queue);

        match runner {
            Runner::Own(thread) => thread.unpark(),
            // An earlier alarm is pending for a later job.
            Runner::None | Runner::Borrowed(_) if delay < START_DELAY => self.0.set_alarm(delay),
            Runner::None | Runner::Borrowed(_) => {}
        }
    }
}

impl Shared {
    fn alarm(self: &Arc<Self>) -> Box<dyn FnOnce() + Send> {
        let weak = Arc::downgrade(self);
        Box::new(move || {
            if let Some(shared) = weak.upgrade() {
                shared.wake();
            }
        })
    }

    fn set_alarm(self: &Arc<Self>, delay: Duration) {
        // An alarm is pending until the thread has started, so this needs no new thread.
        drop(self.alarms.schedule(delay, self.alarm()));
    }

    /// Starts the thread unless it is running. If that fails, runs the jobs that are due.
    fn wake(self: &Arc<Self>) {
        self.queue.lock().process = Some(fork_depth());
        let mut handle = self.handle.lock();
        if handle.is_some() || self.queue.lock().is_closed {
            return;
        }

        let own = Arc::clone(self);
        if let Ok(started) = env::spawn(self.name, move || own.serve()) {
            let thread = handle.insert(started).thread();
            self.queue.lock().runner = Runner::Own(thread.clone());
            return thread.unpark();
        }

        self.queue.lock().runner = Runner::Borrowed(env::current());
        let next_due = self.run_due();
        self.queue.lock().runner = Runner::None;
        self.set_alarm(next_due.unwrap_or(IDLE).min(START_DELAY));
    }

    /// Runs the jobs as they become due, until the queue is closed.
    fn serve(&self) {
        loop {
            // This comes before the time, so that every job that was due at the close still runs.
            let is_closed = self.queue.lock().is_closed;
            let next_due = self.run_due();
            if is_closed {
                return;
            }

            // A job may have closed the queue, or used up the wake-up of the close.
            if !self.queue.lock().is_closed {
                env::park_timeout(next_due.unwrap_or(IDLE));
            }
        }
    }

    /// Runs the jobs that are due, and returns the time until the next one.
    fn run_due(&self) -> Option<Duration> {
        loop {
            let now = Instant::now();
            let mut queue = self.queue.lock();
            let (job, next_due) = (queue.timers.take_due(now), queue.timers.next_due());
            drop(queue);

            match job {
                Some(job) => env::run_as_job(job.work),
                None => return next_due.map(|due| due.saturating_duration_since(now)),
            }
        }
    }
}

impl Drop for SerialTimers {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.is_closed = true;
        let (runner, process) = (queue.runner.clone(), queue.process);
        drop(queue);

        // A forked child can drop a store that its parent closed. The handle may name another thread by now.
        if process.is_some_and(|process| process != fork_depth()) {
            return std::mem::forget(Arc::clone(&self.0));
        }

        // A job may hold the last handle: its thread cannot wait for itself.
        let current = env::current().id();
        if matches!(runner, Runner::Borrowed(thread) if thread.id() == current) {
            return;
        }

        let handle = self.0.handle.lock().take();
        match handle {
            Some(handle) if handle.thread().id() == current => {}
            Some(handle) => {
                handle.thread().unpark();
                drop(handle.join());
            }
            None => _ = self.0.run_due(),
        }
    }
}

impl fmt::Debug for SerialTimers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SerialTimers").finish_non_exhaustive()
    }
}
