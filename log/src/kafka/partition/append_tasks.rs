//! The tasks that appends leave behind. None of them keeps the folder of a dropped log locked.
//!
//! If the scheduler would run them inline, they go to the pool for deferred work, which no awaited call uses.
//! A log has at most one job there, so its tasks keep their order, and the tasks of different logs run concurrently.
//!
//! # What an append waits for
//!
//! - At a roll, it waits for the creation of the new files. In an unreplicated log, it also waits for the sync of the previous
//!   segment's batches and of the folder. If all batches were durable already, it waits for the sync of that segment's indexes.
//! - With `dirty`, it waits for writeback that has fallen behind.
//! - It waits for one task if the log has 64 waiting, and for a flush if the timer for `flush.ms` gets no thread.
//! - It writes the leader epoch file first if its epoch is below the log's latest, or more than 10,000 above it. Recovery would not trust
//!   such a change from the batch alone. Unless rolls are synced, it does not wait for that file otherwise.
//! - An `InlineScheduler` or a `ManualScheduler` runs the tasks of an append in that call.
//!
//! `Log::roll` waits for the flush of the previous segment, unless the scheduler has a thread. `Log::assign_epoch` waits for its file.

use std::collections::VecDeque;
use std::sync::Arc;

use kseg_io_backends::internal::JobClass;
use kseg_io_backends::internal::fork_depth;

use crate::runtime::scheduler::{Scheduler, Task, run_isolated};
use crate::sync::{Mutex, ThreadId, current};

/// The number of waiting tasks above which an append runs one itself.
const WAITING_MAX: usize = 64;

pub(super) struct AppendTasks {
    state: Mutex<State>,
    /// Held while a task runs.
    running: Mutex<()>,
    fork_depth: u32,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Task>,
    /// Whether a job is queued or running.
    has_job: bool,
    /// The thread that runs a task.
    runner: Option<ThreadId>,
    is_log_dropped: bool,
}

impl AppendTasks {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(AppendTasks { state: Mutex::default(), running: Mutex::default(), fork_depth: fork_depth() })
    }

    pub(super) fn submit(self: &Arc<Self>, scheduler: &Arc<dyn Scheduler>, name: &'static str, task: Task) {
        let mut state = self.state.lock();
        state.waiting.push_back(task);
        let is_full = state.waiting.len() > WAITING_MAX;
        let has_job = std::mem::replace(&mut state.has_job, true);
        drop(state);

        if !has_job {
            self.start_job(scheduler, name);
        }
        if is_full {
            self.run_next();
        }
    }

    /// Each job runs one task, so that a busy log does not keep a thread of the pool.
    fn start_job(self: &Arc<Self>, scheduler: &Arc<dyn Scheduler>, name: &'static str) {
        let this = Arc::clone(self);
        let next_scheduler = Arc::downgrade(scheduler);
        let job = move || {
            this.run_next();

            let mut state = this.state.lock();
            let scheduler = if state.waiting.is_empty() { None } else { next_scheduler.upgrade() };
            state.has_job = scheduler.is_some();
            drop(state);

            if let Some(scheduler) = scheduler {
                this.start_job(&scheduler, name);
            }
        };
        JobClass::Deferred.scope(|| scheduler.spawn_blocking(name, Box::new(job)));
    }

    /// Returns whether this process is a forked child of the one that opened the log. It has none of the threads.
    pub(super) fn is_inherited(&self) -> bool {
        self.fork_depth != fork_depth()
    }

    /// Waits for the running task, and runs the others. No task then keeps the log's folder locked.
    pub(super) fn finish(&self) {
        self.state.lock().is_log_dropped = true;
        while self.run_next() {}
    }

    /// Runs a task that the scheduler has queued itself, unless the log has been dropped.
    pub(super) fn run_scheduled(&self, task: Task) {
        self.run(|state| (!state.is_log_dropped).then_some(task));
    }

    /// Waits for the running task, and runs the next one. Returns `false` if there is none.
    fn run_next(&self) -> bool {
        self.run(|state| state.waiting.pop_front())
    }

    fn run(&self, select: impl FnOnce(&mut State) -> Option<Task>) -> bool {
        let own_id = current().id();
        // A task can wake a future that drops the log.
        if self.state.lock().runner == Some(own_id) {
            return false;
        }

        let _running = self.running.lock();
        let mut state = self.state.lock();
        let Some(task) = select(&mut state) else { return false };
        state.runner = Some(own_id);
        drop(state);

        run_isolated(task);
        self.state.lock().runner = None;
        true
    }
}
