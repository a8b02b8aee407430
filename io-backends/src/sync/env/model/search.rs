//! Runs a model: one search of loom for each choice of the time limits that expire early.
//!
//! Jobs take the threads that the model has not spawned. If it spawns one later, all searches start again with fewer for the jobs.

use std::cell::RefCell;
use std::io::Write;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Once};
use std::time::{Instant, SystemTime};

use loom::model::Builder;
use loom::thread::JoinHandle;

use super::{activity, clock, coroutine, worker, world};

const PREEMPTIONS: usize = 2;
const STEPS: usize = 100_000;
/// Loom's other two threads are the model's first one and the worker.
const SPAWNS_MAX: usize = loom::MAX_THREADS - 2;
/// At most this many time limits expire early, among the first [`CHOICES_MAX`] of an interleaving.
const EARLY_MAX: usize = 2;
const CHOICES_MAX: usize = 8;

const SHARED_THREAD: &str = "the search is incomplete: some background jobs shared one loom thread, so they did not preempt \
    each other; spawn fewer threads, or start fewer jobs at once";
const SHARED_LOCK: &str = "a background job had no loom thread of its own; if it waited for one of your locks, a deadlock \
    can be false, so spawn fewer threads";
const UNTRIED_LIMIT: &str = "the search is incomplete: only two of the first eight time limits were also tried with an \
    immediate timeout";

#[derive(Default)]
struct Search {
    /// Whether each time limit expires early, in the order in which an interleaving reaches them.
    choices: Vec<bool>,
    /// The number of them that this interleaving has reached.
    reached: usize,
    interleavings: usize,
    /// The threads that are reserved for the model. Loom needs the same number throughout a search.
    spawns: usize,
    /// The unfinished jobs of this interleaving that have no thread of their own.
    shared_jobs: isize,
    /// Whether there were ever several of them, and whether a time limit was not tried both ways.
    has_shared_thread: bool,
    has_untried_limit: bool,
    has_warned_of_lock: bool,
}

/// The payload with which the worker ends a search.
pub(super) struct TooFewThreads;

thread_local! {
    static SEARCH: RefCell<Search> = RefCell::default();
}

impl Search {
    /// Selects the next choices in depth-first order. Returns `false` after the last.
    fn advance(&mut self) -> bool {
        let Some(last) = self.choices.iter().rposition(|&expires| expires) else { return false };
        self.choices.truncate(last);
        self.choices.push(false);
        true
    }
}

pub(super) fn next_limit_expires() -> bool {
    if !world::with(|world| world.is_checked) {
        return false;
    }

    SEARCH.with_borrow_mut(|search| {
        if search.reached == search.choices.len() {
            let early = search.choices.iter().filter(|&&expires| expires).count();
            let is_tried = early < EARLY_MAX && search.reached < CHOICES_MAX;
            search.choices.push(is_tried);
            search.has_untried_limit |= !is_tried;
        }
        search.reached += 1;
        search.choices[search.reached - 1]
    })
}

/// Returns the number of threads that jobs may take, after the model has `spawned` some.
pub(super) fn unused_threads(spawned: usize) -> usize {
    SPAWNS_MAX - SEARCH.with_borrow(|search| search.spawns).max(spawned)
}

pub(super) fn count_shared_job(change: isize) {
    SEARCH.with_borrow_mut(|search| {
        search.shared_jobs += change;
        search.has_shared_thread |= search.shared_jobs > 1;
    });
}

/// Returns the default limits, unless loom's environment variables override them.
pub fn builder() -> Builder {
    static WARNING: Once = Once::new();

    let mut builder = Builder::new();
    if *builder.preemption_bound.get_or_insert(PREEMPTIONS) < PREEMPTIONS {
        WARNING.call_once(|| {
            warn("LOOM_MAX_PREEMPTIONS is below 2, so a race inside a spawned thread can pass")
        });
    }
    if std::env::var_os("LOOM_MAX_BRANCHES").is_none() {
        builder.max_branches = STEPS;
    }
    builder
}

/// Runs `body` in every interleaving within the limits of [`builder`].
pub fn check(body: impl Fn() + Send + Sync + 'static) {
    check_with(&builder(), body);
}

/// Runs `body` in every interleaving within `limits`. Returns `false`, and prints a warning, if a search has stopped early.
///
/// It also prints a warning if jobs had to share a thread, or if there were too many time limits to try all their outcomes.
pub fn check_with(limits: &Builder, body: impl Fn() + Send + Sync + 'static) -> bool {
    let body: Arc<dyn Fn() + Send + Sync> = Arc::new(body);
    SEARCH.set(Search::default());
    warn_at_panics();

    let is_complete = loop {
        match catch_unwind(AssertUnwindSafe(|| search_all(limits, Arc::clone(&body)))) {
            Ok(is_complete) => break is_complete,
            Err(payload) if payload.is::<TooFewThreads>() => {
                SEARCH.set(Search { spawns: SEARCH.take().spawns, ..Search::default() });
            }
            Err(payload) => {
                SEARCH.take();
                resume_unwind(payload);
            }
        }
    };

    let search = SEARCH.take();
    let omissions = [(search.has_shared_thread, SHARED_THREAD), (search.has_untried_limit, UNTRIED_LIMIT)];
    omissions.into_iter().filter(|(applies, _)| *applies).for_each(|(_, text)| warn(text));
    is_complete
}

/// Prints [`SHARED_LOCK`] at the first panic of a model to which it applies. It cannot wait for the unwinding, in which one of the
/// application's destructors may abort the process.
fn warn_at_panics() {
    static HOOK: Once = Once::new();

    let is_due = |search: &RefCell<Search>| {
        search.try_borrow_mut().is_ok_and(|mut search| {
            search.shared_jobs > 0 && !std::mem::replace(&mut search.has_warned_of_lock, true)
        })
    };
    HOOK.call_once(|| {
        let earlier = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if SEARCH.try_with(is_due) == Ok(true) {
                warn(SHARED_LOCK);
            }
            earlier(panic);
        }));
    });
}

fn search_all(limits: &Builder, body: Arc<dyn Fn() + Send + Sync>) -> bool {
    let mut builder = copy(limits);
    let started = Instant::now();
    let mut stop = None;
    loop {
        stop = stop.or(search(&builder, Arc::clone(&body)));
        if !SEARCH.with_borrow_mut(Search::advance) {
            break;
        }

        // The searches share the limits. Each still runs its first interleaving.
        let count = SEARCH.with_borrow(|search| search.interleavings);
        builder.max_permutations = limits.max_permutations.map(|limit| limit.saturating_sub(count));
        builder.max_duration = limits.max_duration.map(|limit| limit.saturating_sub(started.elapsed()));
        // The file describes the first search.
        builder.checkpoint_file = None;
    }

    if let Some(limit) = stop {
        let count = SEARCH.with_borrow(|search| search.interleavings);
        warn(&format!(
            "the search is incomplete: it stopped at the limit {limit} after {count} interleavings"
        ));
    }
    stop.is_none()
}

/// Runs one search of loom. Returns the name of the limit that has stopped it.
fn search(builder: &Builder, body: Arc<dyn Fn() + Send + Sync>) -> Option<&'static str> {
    let started = Instant::now();
    let earlier = SEARCH.with_borrow(|search| search.interleavings);
    let wall_time = clock::start_time();
    builder.check(move || coroutine::on_large_stack(|| run(&*body, wall_time)));

    let next = SEARCH.with_borrow(|search| search.interleavings) - earlier + 1;
    if builder.max_permutations.is_some_and(|limit| next >= limit) {
        Some("LOOM_MAX_PERMUTATIONS")
    } else if builder.max_duration.is_some_and(|limit| started.elapsed() >= limit) {
        Some("LOOM_MAX_DURATION")
    } else {
        None
    }
}

fn copy(limits: &Builder) -> Builder {
    let mut builder = Builder::new();
    builder.max_threads = limits.max_threads;
    builder.max_branches = limits.max_branches + worker::FIRST_YIELDS;
    builder.max_permutations = limits.max_permutations;
    builder.max_duration = limits.max_duration;
    builder.preemption_bound = limits.preemption_bound;
    builder.checkpoint_file.clone_from(&limits.checkpoint_file);
    builder.expect_explicit_explore = limits.expect_explicit_explore;
    builder.location = limits.location;
    builder.log = limits.log;

    // Loom checks its limits only at this interval. With 1, it could stop before the first interleaving.
    builder.checkpoint_interval =
        if limits.checkpoint_file.is_some() { limits.checkpoint_interval } else { 2 };
    builder
}

/// Runs one interleaving.
fn run(body: &dyn Fn(), wall_time: SystemTime) {
    SEARCH.with_borrow_mut(|search| {
        search.reached = 0;
        search.shared_jobs = 0;
        search.interleavings += 1;
    });
    world::with(|world| {
        world.is_checked = true;
        world.running = 1;
        world.clock.wall = Some(wall_time);
        world.drops = Some(Arc::default());
        world.spare_turns = Vec::from_iter((0..SPAWNS_MAX).map(|_| Arc::default()));
    });
    activity::reset();
    worker::start();

    body();
    end_thread();
}

/// Starts a thread of the model.
#[track_caller]
pub fn spawn<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let has_room = world::with(|world| !world.is_checked || world.spawned < SPAWNS_MAX);
    assert!(
        has_room,
        "a kseg model can spawn {SPAWNS_MAX} threads in all: run one of the calls on the model's own thread"
    );
    let (spawned, spares) = world::with(|world| {
        world.spawned += 1;
        world.running += 1;
        (world.spawned, world.spares.len())
    });
    if spares > 0 && spawned + spares > SPAWNS_MAX {
        SEARCH.with_borrow_mut(|search| search.spawns = spawned);
        end_search();
    }

    activity::add_runnable(1);
    // After a failure, loom drops an unstarted thread outside the model, where its destructors would abort the process.
    let body = ManuallyDrop::new(body);
    worker::spawn_loom_thread(move || {
        activity::add_runnable(-1);
        let result = ManuallyDrop::into_inner(body)();
        end_thread();
        result
    })
}

/// Leaves it to the worker to end the search, because the destructors on the caller's stack must not run.
fn end_search() -> ! {
    worker::notify();
    world::with(|world| world.lacks_thread = true);
    loop {
        loom::thread::park();
    }
}

/// Ends a thread of the model. The last one drops the statics, and lets the worker exit.
fn end_thread() {
    if world::with(|world| world.running == 1 && world.is_checked) {
        drop(world::with(|world| std::mem::take(&mut *world.statics)));
    }

    if world::with(|world| world.running == 1 && world.worker.is_some()) {
        worker::notify();
    }
    world::with(|world| world.running -= 1);
}

/// Prints a warning that the test harness does not capture, because it would hide that of a passing test.
fn warn(text: &str) {
    let thread = std::thread::current();
    let _ = writeln!(std::io::stderr(), "warning: model {}: {text}", thread.name().unwrap_or("of kseg"));
}
