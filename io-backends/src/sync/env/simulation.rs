//! Running code in a deterministic simulation, and controlling it from inside.
//!
//! One seed decides the random numbers and the order of all threads. Time passes at once whenever all threads wait.
//! The code must block only through this environment, and use a backend in memory.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Once};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use shuttle::scheduler::{RoundRobinScheduler, Schedule};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};

use super::threads::{self, JoinHandle, Thread, current, park, sleep};
use super::world::{self, Event, Process, TimedScheduler, is_simulated};

/// The usual value of `ulimit -n`.
pub const DESCRIPTOR_LIMIT: u64 = 1024;
/// The real time without a switch after which a simulated thread counts as blocked in the operating system.
const STALL_MAX: Duration = Duration::from_secs(60);
/// The last part of [`advance`], in which every timer runs.
const ADVANCE_RUN_TIME: Duration = Duration::from_secs(120);

/// Runs `main` in a new simulation, and returns its result. Threads that still wait at its end are leaked.
///
/// # Panics
/// Panics if `main` panics or can never finish.
pub fn run<T: Send + 'static>(seed: u64, main: impl FnOnce() -> T + Send + 'static) -> T {
    assert!(!is_simulated(), "simulations cannot be nested");
    install_panic_hook();

    // A new thread has no thread-local state from an earlier run.
    let switches = Arc::new(AtomicU64::new(0));
    let scheduler = TimedScheduler { execution: Some(Schedule::new(seed)), switches: Arc::clone(&switches) };
    let (running, ended) = channel::<()>();
    let name = std::thread::current().name().unwrap_or("simulation").to_owned();
    let thread = super::system::spawn(&name, move || {
        let _running = running;
        execute(seed, scheduler, Box::new(main))
    });
    let thread = thread.expect("the simulation needs a thread");

    while ended.recv_timeout(STALL_MAX) == Err(RecvTimeoutError::Timeout) {
        assert!(
            switches.swap(0, Ordering::Relaxed) > 0,
            "a simulated thread is blocked outside the simulation, as in another executor, a channel or a lock of std"
        );
    }
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

fn execute<T: Send + 'static>(
    seed: u64,
    scheduler: TimedScheduler,
    main: Box<dyn FnOnce() -> T + Send>,
) -> T {
    let main = parking_lot::Mutex::new(Some(main));
    let (sender, results) = channel();

    world::create(seed);
    Runner::new(scheduler, config()).run(move || {
        let main = main.lock().take().expect("there is one execution");
        threads::enter("main".to_owned(), new_process(DESCRIPTOR_LIMIT));
        drop(sender.send(catch_unwind(AssertUnwindSafe(main))));
    });
    let world = world::destroy();

    match results.try_recv() {
        Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
        Err(_) => panic!("{}", world.hang.as_deref().unwrap_or("the simulation stopped early")),
    }
}

fn config() -> Config {
    let mut config = Config::new();
    config.failure_persistence = FailurePersistence::None;
    config.max_steps = MaxSteps::None;
    config
}

/// Records the panics of simulated threads.
///
/// shuttle's first run installs a hook that adds two lines to every panic of the process. This one replaces it.
fn install_panic_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        Runner::new(RoundRobinScheduler::new(1), config()).run(|| {});

        std::panic::set_hook(Box::new(move |panic| {
            previous(panic);
            if is_simulated() {
                world::note_panic(panic.to_string());
            }
        }));
    });
}

fn new_process(descriptor_limit: u64) -> Arc<Process> {
    Arc::new(Process { descriptor_limit, statics: parking_lot::Mutex::default() })
}

/// Runs `main` as a new process with its own statics, and waits until all threads that it started have ended.
pub fn process<T>(descriptor_limit: u64, main: impl FnOnce() -> T) -> T {
    let process = new_process(descriptor_limit);
    let parent = world::with(|world| world.this_thread().process.replace(Arc::clone(&process)));

    let result = catch_unwind(AssertUnwindSafe(main));
    world::with(|world| world.this_thread().process = parent);
    let result = result.unwrap_or_else(|panic| resume_unwind(panic));

    while Arc::strong_count(&process) > 1 {
        world::wait(Event::changed(&*process), None);
    }
    result
}

/// Starts `main` as a new process, which runs next to the caller's and can outlive it.
pub fn spawn_process(name: &str, main: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let parent = world::with(|world| world.this_thread().process.replace(new_process(DESCRIPTOR_LIMIT)));
    let thread = threads::spawn(name, main);

    world::with(|world| world.this_thread().process = parent);
    thread.expect("a simulated thread always starts")
}

/// Returns the calling process's limit on descriptors.
pub(crate) fn descriptor_limit() -> u64 {
    world::with(|world| world.process().descriptor_limit)
}

/// Moves both clocks forward by `time`, and lets the timers run.
///
/// All but the last two minutes pass in one jump, so a periodic task runs once for that part.
pub fn advance(time: Duration) {
    let jump = time.saturating_sub(ADVANCE_RUN_TIME);
    world::with(|world| world.advance(jump));
    sleep(time - jump);
}

/// Sets the wall clock. The monotonic clock is not affected.
pub fn set_wall_clock(time: SystemTime) {
    world::with(|world| world.wall_clock = time);
}

/// Restarts the random numbers and the order of threads from `seed`, so that they depend less on earlier events.
pub fn reseed(seed: u64) {
    world::with(|world| world.reseed(seed));
}

/// Removes and returns the messages of the panics on any simulated thread, including those that were caught.
pub fn take_panics() -> Vec<String> {
    world::with(|world| world.panics.drain(..).map(|(_, message)| message).collect())
}

/// Returns the message of the first panic on another thread than the main one.
pub fn background_panic() -> Option<String> {
    world::with(|world| {
        world.panics.iter().find(|(thread, _)| *thread != world::MAIN).map(|(_, message)| message.clone())
    })
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks the calling thread until `future` completes.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unparker(current())));
    let mut future = pin!(future);

    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => park(),
        }
    }
}
