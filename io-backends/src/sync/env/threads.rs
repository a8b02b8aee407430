//! Threads that follow a simulation.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::system;
use super::world::{self, Event, Process, is_simulated};

/// A value that belongs to a real or to a simulated thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Either<R, S> {
    Real(R),
    Simulated(S),
}

/// A handle to a thread, like [`std::thread::Thread`].
#[derive(Clone, Debug)]
pub struct Thread(Either<std::thread::Thread, usize>);

/// The identity of a thread, like [`std::thread::ThreadId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadId(Either<std::thread::ThreadId, usize>);

/// The permission to wait for a thread, like [`std::thread::JoinHandle`].
#[derive(Debug)]
pub struct JoinHandle<T> {
    thread: Thread,
    result: Either<std::thread::JoinHandle<T>, Arc<Outcome<T>>>,
}

/// The result of a simulated thread, once it has ended.
#[derive(Debug)]
struct Outcome<T>(parking_lot::Mutex<Option<std::thread::Result<T>>>);

impl Thread {
    /// Returns the thread's identity.
    pub fn id(&self) -> ThreadId {
        match &self.0 {
            Either::Real(thread) => ThreadId(Either::Real(thread.id())),
            Either::Simulated(number) => ThreadId(Either::Simulated(*number)),
        }
    }

    /// Ends the thread's current or next call of [`park`].
    pub fn unpark(&self) {
        match self.0 {
            Either::Real(ref thread) => thread.unpark(),
            Either::Simulated(_) if is_unwinding_outside() => {}
            Either::Simulated(number) => {
                world::with(|world| world.thread(number).is_unparked = true);
                world::notify(Event::Unparked(number));
            }
        }
    }
}

impl<T> JoinHandle<T> {
    /// Returns the thread.
    pub(crate) fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Returns whether the thread has ended.
    pub fn is_finished(&self) -> bool {
        match &self.result {
            Either::Real(handle) => handle.is_finished(),
            Either::Simulated(outcome) => outcome.0.lock().is_some(),
        }
    }

    /// Waits for the thread, and returns its result or its panic.
    pub fn join(self) -> std::thread::Result<T> {
        match self.result {
            Either::Real(handle) => handle.join(),
            Either::Simulated(_) if is_unwinding_outside() => Err(Box::new("the thread is simulated")),
            Either::Simulated(outcome) => outcome.wait(),
        }
    }
}

impl<T> Outcome<T> {
    fn wait(&self) -> std::thread::Result<T> {
        loop {
            if let Some(result) = self.0.lock().take() {
                return result;
            }
            world::wait(Event::changed(self), None);
        }
    }
}

/// Returns whether a real thread is dropping simulated objects after a panic. A second one would abort the process.
fn is_unwinding_outside() -> bool {
    !is_simulated() && std::thread::panicking()
}

/// Returns the calling thread.
pub fn current() -> Thread {
    if is_simulated() {
        return Thread(Either::Simulated(world::with(|world| world.current)));
    }
    Thread(Either::Real(std::thread::current()))
}

/// Blocks until the calling thread is unparked.
pub fn park() {
    if is_simulated() { park_simulated(None) } else { std::thread::park() }
}

/// Blocks until the calling thread is unparked, or for at most `timeout`.
pub fn park_timeout(timeout: Duration) {
    if is_simulated() { park_simulated(Some(timeout)) } else { std::thread::park_timeout(timeout) }
}

fn park_simulated(timeout: Option<Duration>) {
    world::preempt();

    let (number, is_unparked) = world::with(|world| (world.current, world.this_thread().is_unparked));
    if !is_unparked {
        world::wait(Event::Unparked(number), timeout);
    }
    world::with(|world| world.this_thread().is_unparked = false);
}

/// Blocks for `time`.
pub fn sleep(time: Duration) {
    if is_simulated() { world::wait(Event::Timeout, Some(time)) } else { std::thread::sleep(time) }
}

/// Lets other threads run.
pub fn yield_now() {
    if is_simulated() { shuttle::thread::yield_now() } else { std::thread::yield_now() }
}

/// Starts a named thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // The box keeps each caller from compiling both kinds of threads again.
    spawn_boxed(name, Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(
    name: &str,
    work: Box<dyn FnOnce() -> T + Send>,
) -> io::Result<JoinHandle<T>> {
    if !is_simulated() {
        let handle = system::spawn(name, work)?;
        let thread = Thread(Either::Real(handle.thread().clone()));
        return Ok(JoinHandle { thread, result: Either::Real(handle) });
    }

    let (body, outcome) = thread_body(name, work);
    let number = shuttle::thread::spawn(body).thread().id().into();
    Ok(JoinHandle { thread: Thread(Either::Simulated(number)), result: Either::Simulated(outcome) })
}

/// Runs `work` on the calling thread and on up to `threads - 1` others. Returns the results, the caller's first.
pub fn on_threads<T: Send>(threads: usize, work: &(dyn Fn() -> T + Sync)) -> Vec<T> {
    if !is_simulated() {
        return system::on_threads(threads, work);
    }

    let results = shuttle::thread::scope(|scope| {
        let mut outcomes = Vec::new();
        for _ in 1..threads {
            let (body, outcome) = thread_body("helper", work);
            scope.spawn(body);
            outcomes.push(outcome);
        }

        let mut results = vec![catch_unwind(AssertUnwindSafe(work))];
        results.extend(outcomes.iter().map(|outcome| outcome.wait()));
        results
    });
    results.into_iter().map(|result| result.unwrap_or_else(|panic| resume_unwind(panic))).collect()
}

/// Returns the body of a new thread in the caller's process, and the place of its result.
fn thread_body<'a, T: Send + 'a>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'a,
) -> (Box<dyn FnOnce() + Send + 'a>, Arc<Outcome<T>>) {
    let name = name.to_owned();
    let process = world::with(|world| Arc::clone(world.process()));
    let outcome = Arc::new(Outcome(parking_lot::Mutex::new(None)));

    let shared = Arc::clone(&outcome);
    let body = move || {
        enter(name, process);
        let result = catch_unwind(AssertUnwindSafe(work));
        *shared.0.lock() = Some(result);
        world::notify(Event::changed(&*shared));

        // This drops the result of a detached thread, which can block.
        drop(shared);
        leave();
    };
    (Box::new(body), outcome)
}

/// Registers the calling thread, which shuttle has just started.
pub(super) fn enter(name: String, process: Arc<Process>) {
    world::with(|world| {
        let thread = world.this_thread();
        thread.name = name;
        thread.process = Some(process);
    });
    world::preempt();
}

fn leave() {
    let ended = world::with(|world| std::mem::take(world.this_thread()));
    let process = ended.process.expect("a running thread has a process");
    world::notify(Event::changed(&*process));
}
