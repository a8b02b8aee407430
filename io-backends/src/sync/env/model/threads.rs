//! Threads and waits inside a model.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::clock::deadline_after;
use super::task::{Task, WaitList};
use super::{activity, coroutine, search, spare, worker, world};

/// The longest time by which a sleep is extended.
const OVERSLEEP_MAX: Duration = Duration::from_secs(3600);

/// A handle to a thread, like [`std::thread::Thread`].
#[derive(Clone, Debug)]
pub struct Thread(Arc<Task>);

/// The identity of a thread, like [`std::thread::ThreadId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadId(usize);

/// The permission to wait for a thread, like [`std::thread::JoinHandle`].
#[derive(Debug)]
pub struct JoinHandle<T> {
    thread: Thread,
    outcome: Arc<Outcome<T>>,
}

#[derive(Debug)]
struct Outcome<T> {
    result: parking_lot::Mutex<Option<T>>,
    /// Passes the thread's writes to a later join. One that waits gets them with its wake-up, which adds no interleaving.
    signal: loom::sync::Mutex<()>,
    ended: WaitList,
}

impl Thread {
    /// Returns the thread's identity.
    pub fn id(&self) -> ThreadId {
        ThreadId(self.0.identity.load(Relaxed))
    }

    /// Ends the thread's current or next call of [`park`].
    pub fn unpark(&self) {
        self.0.wake(&self.0.is_unparked);
    }
}

impl<T> JoinHandle<T> {
    /// Returns the thread.
    pub fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Returns whether the thread has ended.
    pub fn is_finished(&self) -> bool {
        activity::synchronize(&self.outcome.signal);
        self.outcome.result.lock().is_some()
    }

    /// Waits for the thread, and returns its result. Its panic fails the model instead.
    pub fn join(self) -> std::thread::Result<T> {
        let has_ended = self.outcome.result.lock().is_some();
        if has_ended {
            activity::synchronize(&self.outcome.signal);
        } else {
            self.outcome.ended.wait(None, || ());
        }
        Ok(self.outcome.result.lock().take().expect("the thread has ended"))
    }
}

/// Starts a background thread, which does not count towards loom's limit.
pub fn spawn<T: Send + 'static>(
    _name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    Ok(start(worker::spawn, work))
}

/// Works like [`spawn`] for work that can call the application's code. It gets a loom thread of its own if one is left.
pub fn spawn_job<T: Send + 'static>(
    _name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let work = move || {
        Task::current().is_job.store(true, Relaxed);
        work()
    };
    let on_worker = |work: Box<dyn FnOnce()>| {
        search::count_shared_job(1);
        worker::spawn(Box::new(move || {
            work();
            search::count_shared_job(-1);
        }))
    };
    Ok(start(|work| spare::start(work).unwrap_or_else(on_worker), work))
}

/// Runs one task of a background thread as a [job](spawn_job) that has the same [`ThreadId`], and waits for it.
pub fn run_as_job(work: impl FnOnce() + Send + 'static) {
    let ThreadId(identity) = current().id();
    let job = spawn_job("", move || {
        Task::current().identity.store(identity, Relaxed);
        work();
    });
    job.expect("a job always starts").join().expect("a panic fails the model");
}

/// Makes the drop of a handle a step that conflicts with every other one. The handles' own `Arc`s are invisible to loom.
pub fn note_drop() {
    // After a failure, loom can have no running thread.
    if !std::thread::panicking()
        && let Some(drops) = world::with(|world| world.drops.clone())
    {
        activity::step(|| drops.fetch_add(1, Relaxed));
    }
}

fn start<T: Send + 'static>(
    place: impl FnOnce(Box<dyn FnOnce()>) -> Arc<Task>,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let outcome =
        Arc::new(Outcome { result: None.into(), signal: Default::default(), ended: WaitList::default() });

    let shared = Arc::clone(&outcome);
    let task = place(Box::new(move || {
        let result = work();
        activity::note_effect();
        if Arc::strong_count(&shared) > 1 && shared.ended.is_empty() {
            activity::synchronize(&shared.signal);
        }
        *shared.result.lock() = Some(result);
        shared.ended.wake_all();
    }));
    JoinHandle { thread: Thread(task), outcome }
}

/// Runs `work` on the calling thread alone.
pub fn on_threads<T: Send>(_threads: usize, work: &(dyn Fn() -> T + Sync)) -> Vec<T> {
    vec![work()]
}

/// Returns the calling thread.
pub fn current() -> Thread {
    Thread(Task::current())
}

/// Blocks until the calling thread is unparked.
pub fn park() {
    park_timeout(Duration::MAX);
}

/// Blocks until the calling thread is unparked, or for at most `timeout`.
pub fn park_timeout(timeout: Duration) {
    let task = Task::current();
    if task.is_unparked.load(Relaxed) || !expires_early(timeout) {
        task.wait(&task.is_unparked, deadline_after(timeout));
    }
}

/// Returns whether the search lets this time limit pass without a wait. If so, the calling thread's clock has passed it.
pub fn expires_early(timeout: Duration) -> bool {
    let task = Task::current();
    let Some(deadline) = deadline_after(timeout) else { return false };
    // The time limits of kseg's own threads are timers.
    let is_timer = task.is_background() && !task.is_job.load(Relaxed);
    if is_timer || timeout.is_zero() || !search::next_limit_expires() {
        return false;
    }

    task.own.lock().time = deadline;
    true
}

/// Blocks for at least `time`. Each sleep of a thread is as long as all earlier ones, so that polling takes few steps.
pub fn sleep(time: Duration) {
    let task = Task::current();
    let mut own = task.own.lock();
    let time = time.max(own.slept);
    own.slept = own.slept.saturating_add(time).min(OVERSLEEP_MAX);
    drop(own);

    task.wait(&AtomicBool::new(false), deadline_after(time));
}

/// Sleeps for the application. Only a repetition of the same `time` gets longer, because that is how a loop polls.
pub fn pass_time(time: Duration) {
    let task = Task::current();
    let mut own = task.own.lock();
    if std::mem::replace(&mut own.passed, time) != time {
        own.slept = Duration::ZERO;
    }
    drop(own);

    sleep(time);
}

/// Lets other threads run.
pub fn yield_now() {
    activity::note_effect();
    loom::thread::yield_now();

    let task = Task::current();
    if task.is_on_worker() {
        world::with(|world| world.ready.push_back(task));
        coroutine::suspend();
    }
}

/// Calls `work`. Its panic is not caught, because loom reports a failed model that way.
pub fn unless_panics<T>(work: impl FnOnce() -> T) -> Option<T> {
    activity::note_effect();
    Some(work())
}
