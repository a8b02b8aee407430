//! Threads for the blocking parts of async calls that take a store-wide lock.
//!
//! A job of the blocking pool never waits for a queued one. Work that takes a store-wide lock runs on the store's `worker`
//! thread, and closing a queue needs no pool thread.

use std::any::Any;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use kseg_log::Task;

use crate::sync::{Mutex, may_block, panics, spawn};

/// The waiting tasks of a lane, or `None` while it runs nothing.
type Tasks = Mutex<Option<VecDeque<Task>>>;

/// Queues of tasks. Each runs in order on one thread, which exists only while there are tasks. A blocking call runs its own task
/// if the queue is idle.
///
/// On the shared pool, these tasks would occupy every thread while the lock's holder waits for a pool job.
#[derive(Default)]
pub(crate) struct Worker {
    /// Indexed by [`Lane`].
    lanes: [Arc<Tasks>; 4],
    /// The topics and positions of the calls whose futures were dropped, and that have not finished.
    cancelled: Arc<Mutex<Vec<String>>>,
}

/// A queue of the worker. Long calls have their own, so that they do not delay short ones.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    Short,
    Topics,
    Maintenance,
    Close,
}

/// The state that a call shares with its task.
struct Slot<T> {
    result: Option<Result<T, Box<dyn Any + Send>>>,
    waker: Waker,
    state: CallState,
    /// The name of the topic, or the key of the position, that the call changes. It is empty for other calls.
    subject: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallState {
    Awaited,
    Cancelled,
    Finished,
}

/// A guard that counts its call as cancelled if it is dropped before the task has finished.
struct Call<'w, T> {
    slot: Arc<Mutex<Slot<T>>>,
    cancelled: &'w Mutex<Vec<String>>,
}

impl<T> Drop for Call<'_, T> {
    fn drop(&mut self) {
        let mut slot = self.slot.lock();
        if slot.state == CallState::Awaited {
            slot.state = CallState::Cancelled;
            self.cancelled.lock().push(slot.subject.clone());
        }
    }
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
        self.change(lane, String::new(), work).await
    }

    /// Works like [`call_in`](Self::call_in) for a change of the topic or position `subject`.
    pub(crate) async fn change<T: Send + 'static>(
        &self,
        lane: Lane,
        subject: String,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let tasks = &self.lanes[lane as usize];
        if poll_fn(|context| Poll::Ready(may_block(context))).await && try_occupy(tasks) {
            let result = catch_unwind(AssertUnwindSafe(work));
            if let Some(task) = next(tasks) {
                tasks.lock().as_mut().expect("the lane is occupied").push_front(task);
                start_thread(Arc::clone(tasks));
            }
            return result.unwrap_or_else(|panic| resume_unwind(panic));
        }

        let slot = Arc::new(Mutex::new(Slot {
            subject,
            result: None,
            waker: Waker::noop().clone(),
            state: CallState::Awaited,
        }));
        let call = Call { slot: Arc::clone(&slot), cancelled: &self.cancelled };
        let cancelled = Arc::clone(&self.cancelled);

        let task = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let mut slot = slot.lock();
            slot.result = Some(result);
            if std::mem::replace(&mut slot.state, CallState::Finished) == CallState::Cancelled {
                cancelled.lock().extract_if(.., |subject| *subject == slot.subject).next();
            }

            let waker = std::mem::replace(&mut slot.waker, Waker::noop().clone());
            drop(slot);
            waker.wake();
        };
        self.run(lane, Box::new(task));

        poll_fn(|context| {
            let mut slot = call.slot.lock();
            slot.waker.clone_from(context.waker());
            slot.result.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
        .unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Waits for the cancelled changes of `subject`. A call that does not use the lane could otherwise overtake them.
    pub(crate) async fn after_cancelled(&self, lane: Lane, subject: &str) {
        if self.has_cancelled(subject) {
            Box::pin(self.call_in(lane, || ())).await;
        }
    }

    /// Works like [`after_cancelled`](Self::after_cancelled), and blocks. A task of that lane must not call it.
    pub(crate) fn wait_for_cancelled(&self, lane: Lane, subject: &str) {
        if self.has_cancelled(subject) {
            crate::sync::block_on(self.call_in(lane, || ()));
        }
    }

    fn has_cancelled(&self, subject: &str) -> bool {
        self.cancelled.lock().iter().any(|cancelled| cancelled == subject)
    }

    /// Queues `task`. Runs it on the calling thread if no thread can be started.
    fn run(&self, lane: Lane, task: Task) {
        let tasks = self.lanes[lane as usize].clone();
        match &mut *tasks.lock() {
            Some(tasks) => return tasks.push_back(task),
            idle => *idle = Some([task].into()),
        }
        start_thread(tasks);
    }
}

/// Marks an idle lane as running. Returns `false` if it is not idle.
fn try_occupy(tasks: &Tasks) -> bool {
    let mut tasks = tasks.lock();
    let is_idle = tasks.is_none();
    tasks.get_or_insert_default();
    is_idle
}

fn start_thread(tasks: Arc<Tasks>) {
    let work = move || {
        while let Some(task) = next(&tasks) {
            // A panic in a waker must not strand the later tasks.
            panics(task);
        }
    };
    if spawn("kseg-worker", work.clone()).is_err() {
        work();
    }
}

fn next(tasks: &Tasks) -> Option<Task> {
    let mut tasks = tasks.lock();
    let task = tasks.as_mut().and_then(VecDeque::pop_front);
    if task.is_none() {
        *tasks = None;
    }
    task
}
