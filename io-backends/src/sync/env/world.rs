//! The state of a running simulation.
//!
//! shuttle runs all simulated threads as coroutines of one real thread, and picks the next one. It has no clock, so this
//! module tracks which threads wait and until when. It hides those from shuttle, and moves the time when all of them wait.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use shuttle::scheduler::{RandomScheduler, Schedule, Scheduler, Task, TaskId};

/// The time that each switch takes, so that a loop which yields until a deadline ends.
const SWITCH_TIME: Duration = Duration::from_micros(1);
/// The longest time for which a preempted thread stays off its processor.
const PREEMPTION_MAX_MICROS: u64 = 3000;
/// The simulated time after which a wait of the main thread counts as a hang.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// The limit for all of its waits together, which ends a loop that polls for ever. Sleeps do not count.
const TOTAL_WAIT_MAX: Duration = Duration::from_secs(12 * 3600);
/// The number of switches without an idle moment after which a simulation counts as a livelock.
const BUSY_SWITCHES_MAX: u64 = 5_000_000;
/// The wall-clock time at the start: 2027-01-15.
const START: Duration = Duration::from_secs(1_800_000_000);
/// The number of the thread that runs the simulation's closure.
pub(super) const MAIN: usize = 0;

thread_local! {
    /// Whether `WORLD` is set. It has no destructor, so every lock can check it cheaply and at any time.
    static IS_ACTIVE: Cell<bool> = const { Cell::new(false) };
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

pub(super) struct World {
    /// The monotonic time since the start.
    pub(super) elapsed: Duration,
    pub(super) wall_clock: SystemTime,
    pub(super) rng: fastrand::Rng,
    /// The thread and the message of each panic, including those that were caught.
    pub(super) panics: Vec<(usize, String)>,
    /// The reason why the simulation could not continue.
    pub(super) hang: Option<String>,
    pub(super) current: usize,
    /// Indexed by shuttle's task numbers.
    threads: Vec<ThreadState>,
    waits: Vec<Wait>,
    /// Picks among the threads that can run.
    picker: RandomScheduler,
    /// A thread is preempted at one of this many locks.
    preemption_odds: u32,
    busy_switches: u64,
    /// The waits of the main thread, each counted up to [`WAIT_MAX`].
    total_wait: Duration,
}

#[derive(Default)]
pub(super) struct ThreadState {
    pub(super) name: String,
    pub(super) is_unparked: bool,
    pub(super) process: Option<Arc<Process>>,
    /// Thread-local values, by their type.
    pub(super) locals: BTreeMap<std::any::TypeId, Rc<dyn Any>>,
    is_waiting: bool,
}

/// A simulated process. Each of its threads holds one reference.
pub(super) struct Process {
    pub(super) descriptor_limit: u64,
    /// The values of statics with their addresses, in the order of first use.
    pub(super) statics: parking_lot::Mutex<Vec<(usize, Arc<dyn Any + Send + Sync>)>>,
}

/// An event that ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The lock, condition variable or process at this address has changed.
    Changed(usize),
    /// The thread with this number was unparked.
    Unparked(usize),
    /// Nothing but the deadline.
    Timeout,
}

struct Wait {
    thread: usize,
    event: Event,
    deadline: Option<Duration>,
    /// The time that has passed while all threads waited. A jump of the clock does not count.
    idle: Duration,
}

impl Event {
    pub(super) fn changed<T>(object: &T) -> Event {
        Event::Changed(std::ptr::from_ref(object).addr())
    }
}

/// Returns whether the calling thread belongs to a simulation.
#[inline]
pub fn is_simulated() -> bool {
    IS_ACTIVE.get()
}

/// Starts a simulation on the calling thread.
pub(super) fn create(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let world = World {
        elapsed: Duration::ZERO,
        wall_clock: SystemTime::UNIX_EPOCH + START,
        panics: Vec::new(),
        hang: None,
        current: MAIN,
        threads: Vec::new(),
        waits: Vec::new(),
        picker: RandomScheduler::new_from_seed(seed, 1),
        preemption_odds: 4 << rng.u32(..7),
        busy_switches: 0,
        total_wait: Duration::ZERO,
        rng,
    };

    WORLD.set(Some(world));
    IS_ACTIVE.set(true);
}

/// Ends the simulation of the calling thread.
pub(super) fn destroy() -> World {
    IS_ACTIVE.set(false);
    WORLD.take().expect("a simulation is running")
}

/// Calls `work`, which must neither switch threads nor drop a value of the simulated program.
pub(super) fn with<T>(work: impl FnOnce(&mut World) -> T) -> T {
    assert!(is_simulated(), "an object of a simulation was used on a thread outside that simulation");
    WORLD.with_borrow_mut(|world| work(world.as_mut().expect("a simulation is running")))
}

/// Records a panic of the calling thread, unless it has interrupted [`with`].
pub(super) fn note_panic(message: String) {
    WORLD.with(|world| {
        if let Ok(Some(world)) = world.try_borrow_mut().as_deref_mut() {
            world.panics.push((world.current, message));
        }
    });
}

/// Blocks the calling thread until `event` or the end of `timeout`.
pub(super) fn wait(event: Event, timeout: Option<Duration>) {
    with(|world| {
        let deadline = timeout.and_then(|timeout| world.elapsed.checked_add(timeout));
        world.waits.push(Wait { thread: world.current, event, deadline, idle: Duration::ZERO });
        world.this_thread().is_waiting = true;
    });
    shuttle::thread::yield_now();
}

/// Wakes the threads that wait for `event`. The caller keeps running.
pub(super) fn notify(event: Event) {
    with(|world| world.end_waits(|wait| wait.event == event));
}

/// Lets other threads run now and then, sometimes for long enough to finish their I/O.
pub(super) fn preempt() {
    if with(|world| world.rng.u32(..world.preemption_odds)) > 0 {
        return;
    }

    match with(|world| (world.rng.u8(..16) == 0).then(|| world.rng.u64(..PREEMPTION_MAX_MICROS))) {
        Some(micros) => wait(Event::Timeout, Some(Duration::from_micros(micros))),
        None => shuttle::thread::yield_now(),
    }
}

impl World {
    pub(super) fn thread(&mut self, number: usize) -> &mut ThreadState {
        if self.threads.len() <= number {
            self.threads.resize_with(number + 1, ThreadState::default);
        }
        &mut self.threads[number]
    }

    pub(super) fn this_thread(&mut self) -> &mut ThreadState {
        self.thread(self.current)
    }

    pub(super) fn process(&mut self) -> &Arc<Process> {
        self.this_thread().process.as_ref().expect("a running thread has a process")
    }

    pub(super) fn reseed(&mut self, seed: u64) {
        self.rng.seed(seed);
        self.picker = RandomScheduler::new_from_seed(seed, 1);
    }

    /// Moves both clocks, and wakes the threads whose deadlines have passed.
    pub(super) fn advance(&mut self, time: Duration) {
        self.elapsed += time;
        self.wall_clock += time;

        let now = self.elapsed;
        self.end_waits(|wait| wait.deadline.is_some_and(|deadline| deadline <= now));
    }

    fn end_waits(&mut self, is_over: impl Fn(&Wait) -> bool) {
        for wait in self.waits.extract_if(.., |wait| is_over(wait)) {
            self.threads[wait.thread].is_waiting = false;
        }
    }

    /// Returns the next thread to run, or `None` to end the simulation.
    fn pick(&mut self, tasks: &[&Task]) -> Option<TaskId> {
        self.advance(SWITCH_TIME);
        self.busy_switches += 1;
        if self.busy_switches > BUSY_SWITCHES_MAX {
            self.hang = Some(format!("livelock: thread {:?} never waits", self.this_thread().name));
            return None;
        }

        loop {
            let can_run = |task: &&Task| !self.thread(task.id().into()).is_waiting;
            let ready: Vec<&Task> = tasks.iter().copied().filter(can_run).collect();
            if !ready.is_empty() {
                let next = self.picker.next_task(&ready, None, false)?;
                self.current = next.into();
                return Some(next);
            }
            self.skip_idle_time()?;
        }
    }

    /// Moves the time to the next deadline. Returns `None` if the main thread has ended or will never continue.
    fn skip_idle_time(&mut self) -> Option<()> {
        let deadline = self.waits.iter().filter_map(|wait| wait.deadline).min();
        let main = self.waits.iter_mut().find(|wait| wait.thread == MAIN)?;

        let Some(deadline) = deadline.filter(|_| main.deadline.is_some() || main.idle < WAIT_MAX) else {
            let blocked = self.waits.iter().filter(|wait| wait.deadline.is_none());
            let names: Vec<&str> = blocked.map(|wait| self.threads[wait.thread].name.as_str()).collect();
            self.hang = Some(format!("deadlock: these threads wait for ever: {}", names.join(", ")));
            return None;
        };

        let time = deadline - self.elapsed;
        if main.event != Event::Timeout {
            self.total_wait += time.min(WAIT_MAX.saturating_sub(main.idle));
        }
        if self.total_wait > TOTAL_WAIT_MAX {
            self.hang = Some("the main thread has waited for more than 12 simulated hours".to_owned());
            return None;
        }

        main.idle += time;
        self.busy_switches = 0;
        self.advance(time);
        Some(())
    }
}

/// The adapter that gives shuttle one execution of the calling thread's world.
pub(super) struct TimedScheduler {
    pub(super) execution: Option<Schedule>,
    /// Read by the real thread that waits for the simulation. Relaxed: it publishes no data.
    pub(super) switches: Arc<AtomicU64>,
}

impl Scheduler for TimedScheduler {
    fn new_execution(&mut self) -> Option<Schedule> {
        self.execution.take()
    }

    fn next_task(&mut self, tasks: &[&Task], _current: Option<TaskId>, _is_yielding: bool) -> Option<TaskId> {
        self.switches.fetch_add(1, Ordering::Relaxed);
        with(|world| world.pick(tasks))
    }

    fn next_u64(&mut self) -> u64 {
        with(|world| world.rng.u64(..))
    }
}
