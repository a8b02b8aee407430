//! Threads for the blocking parts of async calls that take a store-wide lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use kseg_log::Task;

use crate::sync::{Mutex, spawn};

/// Queues of tasks. Each runs in order on one thread, which exists only while there are tasks.
///
/// On the shared pool, these tasks would occupy every thread while the lock's holder waits for a pool job.
#[derive(Default)]
pub(crate) struct Worker {
    /// Indexed by [`Lane`]. `None` while no thread runs.
    lanes: [Arc<Mutex<Option<VecDeque<Task>>>>; 4],
}

/// A queue of the worker. Long calls have their own, so that they do not delay short ones.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    Short,
    Topics,
    Maintenance,
    Close,
}

impl Worker {
    /// Runs blocking I/O in the lane for short calls, and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.call_in(Lane::Short, work).await
    }

    /// Runs blocking I/O in the lane for short calls, without waiting for it.
    pub(crate) fn spawn(&self, work: impl FnOnce() + Send + 'static) {
        self.run(Lane::Short, Box::new(work));
    }

    /// Runs blocking I/O in `lane`, and waits for its result. A panic continues in the caller.
    pub(crate) async fn call_in<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let slot = Arc::new(Mutex::new((None, Waker::noop().clone())));
        let task_slot = slot.clone();
        let task = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let (_, waker) = std::mem::replace(&mut *task_slot.lock(), (Some(result), Waker::noop().clone()));
            waker.wake();
        };
        self.run(lane, Box::new(task));
        poll_fn(|context| {
            let (result, waker) = &mut *slot.lock();
            waker.clone_from(context.waker());
            result.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
        .unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Queues `task`. Runs it on the calling thread if no thread can be started.
    fn run(&self, lane: Lane, task: Task) {
        let tasks = self.lanes[lane as usize].clone();
        match &mut *tasks.lock() {
            Some(tasks) => return tasks.push_back(task),
            idle => *idle = Some([task].into()),
        }
        let work = move || {
            while let Some(task) = next(&tasks) {
                // A panic in a waker must not strand the later tasks.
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
