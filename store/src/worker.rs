//! A thread for the blocking parts of async calls that take a store-wide lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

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
    /// Runs blocking I/O on the thread, and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let slot = Arc::new(Mutex::new((None, Waker::noop().clone())));
        let task_slot = slot.clone();
        let task = move || {
            let result = work();
            let (_, waker) = std::mem::replace(&mut *task_slot.lock(), (Some(result), Waker::noop().clone()));
            waker.wake();
        };
        self.run(Box::new(task));
        poll_fn(|context| {
            let (result, waker) = &mut *slot.lock();
            waker.clone_from(context.waker());
            result.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Queues `task`. Runs it on the calling thread if no thread can be started.
    fn run(&self, task: Task) {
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
