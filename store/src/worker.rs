//! A thread for the blocking parts of async calls that take a store-wide lock.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use kseg_log::Task;

use crate::sync::{Mutex, spawn};

/// A queue of tasks that run in order on one thread, which exists only while there are tasks.
///
/// On the shared pool, these tasks would occupy every thread while the lock's holder waits for a pool job.
#[derive(Default)]
pub(crate) struct Worker {
    /// `None` while no thread runs.
    tasks: Arc<Mutex<Option<VecDeque<Task>>>>,
}

impl Worker {
    /// Queues `task`. Runs it on the calling thread if no thread can be started.
    pub(crate) fn run(&self, task: Task) {
        match &mut *self.tasks.lock() {
            Some(tasks) => return tasks.push_back(task),
            idle => *idle = Some([task].into()),
        }
        let tasks = self.tasks.clone();
        let work = move || {
            while let Some(task) = next(&tasks) {
                // A panic in a backend must not strand the later tasks.
                let _ = catch_unwind(AssertUnwindSafe(task));
            }
        };
        if spawn("kseg-worker", work.clone()).is_err() {
            work();
        }
    }
}

fn next(tasks: &Mutex<Option<VecDeque<Task>>>) -> Option<Task> {
    let mut tasks = tasks.lock();
    let task = tasks.as_mut().and_then(VecDeque::pop_front);
    if task.is_none() {
        *tasks = None;
    }
    task
}
