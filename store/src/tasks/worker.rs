//! Threads for the blocking parts of async calls that take a store-wide lock.
//!
//! A job of the blocking pool never waits for a queued one. Work that takes a store-wide lock runs on the store's `worker`
//! thread, and closing a queue needs no pool thread.

use std::any::Any;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use kseg_log::runtime::Task;

use crate::sync::{Mutex, may_block, panics, spawn};

/// The waiting tasks of a lane, or `None` while it runs nothing.
type Tasks = Mutex<Option<VecDeque<Task>>>;

/// The topics and positions of the calls whose futures were dropped, and that have not finished.
type Cancelled = Arc<Mutex<Vec<String>>>;

/// The most lanes that subjects have to themselves. Further subjects share them.
const SUBJECT_LANES_MAX: usize = 32;

/// Queues of tasks. Each runs in order on one thread, which exists only while there are tasks. A blocking call runs its own task
/// if the queue is idle.
///
/// On the shared pool, these tasks would occupy every thread while the lock's holder waits for a pool job.
#[derive(Default)]
pub(crate) struct Worker {
    /// The lanes without a subject.
    lanes: [Arc<Tasks>; 4],
    /// The lanes that subjects are using.
    subject_lanes: Mutex<Vec<(u64, Arc<Tasks>)>>,
    cancelled: Cancelled,
}

/// A queue of the worker. Long calls have their own, so that they do not delay short ones.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    Short,
    Topics,
    Maintenance,
    Close,
    /// Work whose duration depends on the size of one topic or partition, whose hash this is. It has no order.
    Subject(u64),
}

impl Lane {
    /// Returns the lane of `subject`.
    pub(crate) fn of(subject: impl Hash) -> Lane {
        let mut hasher = DefaultHasher::new();
        subject.hash(&mut hasher);
        Lane::Subject(hasher.finish())
    }
}

/// The state that a call shares with its task.
#[derive(Debug)]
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

/// The result of a task. It counts as cancelled if it is dropped before the task has finished.
#[derive(Debug)]
pub(crate) struct Call<T> {
    slot: Arc<Mutex<Slot<T>>>,
    /// The worker's list of cancelled changes, if the call belongs there.
    cancelled: Option<Cancelled>,
}

impl<T: Send + 'static> Call<T> {
    /// Returns a call, and the task that completes it on any thread. A panic of `work` continues in the caller.
    pub(crate) fn new(work: impl FnOnce() -> T + Send + 'static) -> (Call<T>, Task) {
        Call::of_change(String::new(), None, work)
    }

    fn of_change(
        subject: String,
        cancelled: Option<Cancelled>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> (Call<T>, Task) {
        let slot = Arc::new(Mutex::new(Slot {
            subject,
            result: None,
            waker: Waker::noop().clone(),
            state: CallState::Awaited,
        }));
        let call = Call { slot: Arc::clone(&slot), cancelled: cancelled.clone() };

        let task = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let mut slot = slot.lock();
            slot.result = Some(result);
            if std::mem::replace(&mut slot.state, CallState::Finished) == CallState::Cancelled
                && let Some(cancelled) = cancelled
            {
                cancelled.lock().extract_if(.., |subject| *subject == slot.subject).next();
            }

            let waker = std::mem::replace(&mut slot.waker, Waker::noop().clone());
            drop(slot);
            waker.wake();
        };
        (call, Box::new(task))
    }
}

impl<T> Future for Call<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let mut slot = self.slot.lock();
        slot.waker.clone_from(context.waker());
        let Some(result) = slot.result.take() else { return Poll::Pending };
        drop(slot);

        Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        let Some(cancelled) = &self.cancelled else { return };
        let mut slot = self.slot.lock();
        if slot.state == CallState::Awaited {
            slot.state = CallState::Cancelled;
            cancelled.lock().push(slot.subject.clone());
        }
    }
}

impl Worker {
    /// Runs blocking I/O in the lane for short calls, and waits for its result.
    pub(crate) async fn call<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.call_in(Lane::Short, work).await
    }

    /// Runs blocking I/O in `lane`, without waiting for it.
    pub(crate) fn spawn(&self, lane: Lane, work: impl FnOnce() + Send + 'static) {
        run(self.tasks_of(lane), Box::new(work));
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
        let tasks = &self.tasks_of(lane);
        if poll_fn(|context| Poll::Ready(may_block(context))).await && try_occupy(tasks) {
            let result = catch_unwind(AssertUnwindSafe(work));
            if let Some(task) = next(tasks) {
                tasks.lock().as_mut().expect("the lane is occupied").push_front(task);
                start_thread(Arc::clone(tasks));
            }
            return result.unwrap_or_else(|panic| resume_unwind(panic));
        }

        let (call, task) = Call::of_change(subject, Some(Arc::clone(&self.cancelled)), work);
        run(Arc::clone(tasks), task);
        call.await
    }

    /// Queues blocking I/O in `lane` at once. It runs even if the result is never awaited.
    pub(crate) fn start<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Call<T> {
        let (call, task) = Call::new(work);
        run(self.tasks_of(lane), task);
        call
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

    fn tasks_of(&self, lane: Lane) -> Arc<Tasks> {
        let index = match lane {
            Lane::Short => 0,
            Lane::Topics => 1,
            Lane::Maintenance => 2,
            Lane::Close => 3,
            Lane::Subject(subject) => return self.tasks_of_subject(subject),
        };
        Arc::clone(&self.lanes[index])
    }

    fn tasks_of_subject(&self, subject: u64) -> Arc<Tasks> {
        let mut lanes = self.subject_lanes.lock();
        // The thread of a lane and its callers each have a reference.
        lanes.retain(|(_, tasks)| Arc::strong_count(tasks) > 1);

        let index = match lanes.iter().position(|(own, _)| *own == subject) {
            Some(index) => index,
            None if lanes.len() == SUBJECT_LANES_MAX => (subject % SUBJECT_LANES_MAX as u64) as usize,
            None => {
                lanes.push((subject, Arc::default()));
                lanes.len() - 1
            }
        };
        Arc::clone(&lanes[index].1)
    }
}

/// Queues `task`. Runs it on the calling thread if no thread can be started.
fn run(tasks: Arc<Tasks>, task: Task) {
    match &mut *tasks.lock() {
        Some(tasks) => return tasks.push_back(task),
        idle => *idle = Some([task].into()),
    }
    start_thread(tasks);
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
