//! Timers with a thread of their own, which runs their jobs one at a time.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use super::{State, due_after};
use crate::sync::env::{self, Instant, JoinHandle};
use crate::sync::real;

/// The longest sleep of a thread without jobs.
const IDLE: Duration = Duration::from_secs(3600);

/// A set of delayed jobs that run in order of due time. Not part of the stable API.
///
/// Dropping it runs the jobs that are due, and discards the others.
pub struct SerialTimers {
    /// No step of a simulation or a loom model happens under this lock.
    queue: Arc<real::Mutex<Queue>>,
    /// `None` only during the drop.
    thread: Option<JoinHandle<()>>,
    /// The process that has the thread.
    process: u32,
}

#[derive(Default)]
struct Queue {
    timers: State,
    is_closed: bool,
}

impl SerialTimers {
    /// Starts a thread called `name`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(name: &'static str) -> io::Result<SerialTimers> {
        let queue = Arc::<real::Mutex<Queue>>::default();
        let own = Arc::clone(&queue);
        let thread = env::spawn(name, move || serve(&own))?;

        Ok(SerialTimers { queue, thread: Some(thread), process: std::process::id() })
    }

    /// Runs `work` after `delay`. It must not panic.
    pub fn schedule(&self, delay: Duration, work: Box<dyn FnOnce() + Send>) {
        let due = due_after(delay);
        self.queue.lock().timers.insert(0, due, work);

        if let Some(handle) = &self.thread {
            handle.thread().unpark();
        }
    }
}

/// Runs the jobs as they become due, until the queue is closed.
fn serve(shared: &real::Mutex<Queue>) {
    loop {
        // This comes before the time, so that every job that was due at the close still runs.
        let is_closed = shared.lock().is_closed;
        let now = Instant::now();

        let mut queue = shared.lock();
        let (job, next_due) = (queue.timers.take_due(now), queue.timers.next_due());
        drop(queue);

        match job {
            Some(job) => env::run_as_job(job.work),
            None if is_closed => return,
            None => env::park_timeout(next_due.map_or(IDLE, |due| due.saturating_duration_since(now))),
        }
    }
}

impl Drop for SerialTimers {
    fn drop(&mut self) {
        let handle = self.thread.take().expect("the timers are dropped once");
        // A forked child can drop a store that its parent closed. The handle may name another thread by now.
        if self.process != std::process::id() {
            return std::mem::forget(handle);
        }

        self.queue.lock().is_closed = true;
        // A job may hold the last handle: the thread cannot wait for itself.
        if handle.thread().id() != env::current().id() {
            handle.thread().unpark();
            drop(handle.join());
        }
    }
}

impl fmt::Debug for SerialTimers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SerialTimers").finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn a_forked_child_does_not_wait_for_its_parents_thread() {
        let mut timers = SerialTimers::start("test").unwrap();
        let (resume, paused) = sync_channel(0);
        timers.schedule(
            Duration::ZERO,
            Box::new(move || paused.recv_timeout(Duration::from_secs(30)).unwrap()),
        );

        timers.process += 1;
        drop(timers);
        assert_eq!(resume.send(()), Ok(()));
    }
}
