//! The scheduler of a store's directory. It lets the store remove deleted files without Kafka's delay.

use std::fmt;
use std::sync::Arc;

use kseg_log::{Scheduler, Task};

use crate::space::reserve::Permit;
use crate::sync::Mutex;

/// The names under which `kseg-log` schedules the removal of segments, snapshots and partitions.
const REMOVAL_TASKS: [&str; 3] = ["delete-file", "delete-producer-snapshot", "kafka-delete-logs"];

/// A scheduler that holds removals until [`run`](Self::run), and lets the other tasks use the reserve.
pub(crate) struct Removals {
    inner: Arc<dyn Scheduler>,
    pending: Mutex<Vec<Task>>,
    /// Held while removals run, so that a second caller waits for them.
    running: Mutex<()>,
}

impl Removals {
    pub(crate) fn new(inner: Arc<dyn Scheduler>) -> Arc<Self> {
        Arc::new(Removals { inner, pending: Mutex::new(Vec::new()), running: Mutex::new(()) })
    }

    /// Removes the files that have been renamed for deletion. Returns whether any removal has ended.
    pub(crate) fn run(&self) -> bool {
        let (_running, _permit) = (self.running.lock(), Permit::new());
        let tasks = std::mem::take(&mut *self.pending.lock());
        let count = tasks.len();
        tasks.into_iter().for_each(|task| task());

        // A removal that finds no descriptor schedules itself again.
        self.pending.lock().len() < count
    }
}

impl Scheduler for Removals {
    fn schedule(&self, name: &'static str, delay_ms: u64, task: Task) {
        if REMOVAL_TASKS.contains(&name) {
            return self.pending.lock().push(task);
        }
        let task = move || {
            let _permit = Permit::new();
            task();
        };
        self.inner.schedule(name, delay_ms, Box::new(task));
    }

    fn spawn_blocking(&self, name: &'static str, task: Task) {
        self.inner.spawn_blocking(name, task);
    }
}

impl fmt::Debug for Removals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Removals").field("inner", &self.inner).finish_non_exhaustive()
    }
}
