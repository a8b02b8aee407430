//! Waiting and waking, for the model's threads and for background threads alike.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;

use super::world::{self, World};
use super::{activity, clock, coroutine, worker};

/// A loom thread, which runs one of the model's threads, one job or all other background threads.
///
/// Loom's `unpark` also ends a wait for a lock, so it is used only for a thread that is known to be idle.
#[derive(Debug)]
pub(super) struct Carrier {
    thread: loom::thread::Thread,
    is_idle: AtomicBool,
    /// Passes the writes of a waker to a thread that is not idle.
    signal: loom::sync::Mutex<()>,
    has_signal: AtomicBool,
    /// Whether it has been unparked, and has not run since.
    is_woken: AtomicBool,
}

impl Carrier {
    pub(super) fn new(thread: loom::thread::Thread) -> Arc<Carrier> {
        // Another thread has only just been spawned.
        let is_idle = AtomicBool::new(thread.id() != loom::thread::current().id());
        Arc::new(Carrier {
            thread,
            is_idle,
            signal: Default::default(),
            has_signal: false.into(),
            is_woken: false.into(),
        })
    }

    /// Ends the thread's idle state, and orders the caller's writes before its next [`acquire`](Self::acquire).
    ///
    /// The thread cannot run between that effect and the caller's next call of loom.
    pub(super) fn notify(&self) {
        if self.thread.id() == loom::thread::current().id() {
            return;
        }

        if !self.is_idle.load(Relaxed) {
            activity::synchronize(&self.signal);
            self.has_signal.store(true, Relaxed);
        }
        if self.is_idle.load(Relaxed) {
            self.thread.unpark();
            activity::add_runnable((!self.is_woken.swap(true, Relaxed)).into());
        }
    }

    pub(super) fn acquire(&self) {
        if self.has_signal.load(Relaxed) {
            activity::synchronize(&self.signal);
            self.has_signal.store(false, Relaxed);
        }
    }

    /// Calls `wait`, which parks or yields.
    pub(super) fn idle(&self, wait: fn()) {
        self.is_idle.store(true, Relaxed);
        wait();
        self.is_idle.store(false, Relaxed);
        activity::add_runnable(-isize::from(self.is_woken.swap(false, Relaxed)));

        // Consume the token that a second notification leaves, because it would end a wait of the application.
        // The first of these calls may only end a yield.
        self.thread.unpark();
        self.thread.unpark();
        loom::thread::park();
    }
}

/// A thread as the storage crates see it.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) number: usize,
    /// The number of the thread that it stands for, which is usually its own.
    pub(super) identity: AtomicUsize,
    /// `None` for a background thread on the worker.
    carrier: Option<Arc<Carrier>>,
    is_background: bool,
    /// Whether it is background work that can call the application's code.
    pub(super) is_job: AtomicBool,
    pub(super) is_unparked: AtomicBool,
    pub(super) own: Mutex<Own>,
}

/// The state that only a task itself uses.
#[derive(Debug, Default)]
pub(super) struct Own {
    /// The end of its latest time limit that has expired early. The clocks of other threads do not jump with it.
    pub(super) time: Duration,
    pub(super) slept: Duration,
    /// The argument of its latest [`pass_time`](super::pass_time).
    pub(super) passed: Duration,
    /// Its thread-local values.
    pub(super) locals: BTreeMap<TypeId, Box<dyn Any + Send>>,
}

impl Task {
    /// Creates the task of the calling loom thread.
    pub(super) fn of_model(world: &mut World) -> Arc<Task> {
        Task::new(world, Some(Carrier::new(loom::thread::current())), false)
    }

    pub(super) fn background(world: &mut World, spare: Option<Arc<Carrier>>) -> Arc<Task> {
        Task::new(world, spare, true)
    }

    fn new(world: &mut World, carrier: Option<Arc<Carrier>>, is_background: bool) -> Arc<Task> {
        world.task_count += 1;
        Arc::new(Task {
            number: world.task_count,
            identity: world.task_count.into(),
            carrier,
            is_background,
            is_job: AtomicBool::new(false),
            is_unparked: AtomicBool::new(false),
            own: Mutex::default(),
        })
    }

    pub(super) fn current() -> Arc<Task> {
        world::with_task(|_, task| task)
    }

    pub(super) fn is_background(&self) -> bool {
        self.is_background
    }

    pub(super) fn is_on_worker(&self) -> bool {
        self.carrier.is_none()
    }

    /// Blocks until [`wake`](Self::wake) has set `flag`, or until `deadline`. Clears the flag.
    pub(super) fn wait(self: &Arc<Self>, flag: &AtomicBool, deadline: Option<Duration>) {
        if deadline.is_some() {
            worker::notify();
        }

        let wall_deadline = deadline.map(clock::wall_time_at);
        let has_expired =
            || deadline.is_some_and(|deadline| world::with(|world| world.clock.elapsed >= deadline));
        while !flag.load(Relaxed) && !has_expired() {
            world::with(|world| world.blocked.push((Arc::clone(self), deadline)));
            match &self.carrier {
                Some(carrier) => carrier.idle(loom::thread::park),
                None => coroutine::suspend(),
            }
            if self.is_background && world::with(|world| world.is_over && !self.is_on_worker()) {
                coroutine::suspend();
            }
            world::with(|world| self.unblock(world));

            // The worker may have parked while this deadline was not listed.
            if deadline.is_some() && !flag.load(Relaxed) && !has_expired() {
                worker::notify();
            }
        }

        let has_timed_out = !flag.swap(false, Relaxed);
        if has_timed_out && !self.is_background() {
            world::with(|world| world.clock.wall = world.clock.wall.max(wall_deadline));
            // Until a thread yields, loom can show it an old value of the atomic that it polls.
            activity::note_effect();
            loom::thread::yield_now();
        }
        self.carrier.clone().unwrap_or_else(worker::carrier).acquire();
    }

    /// Sets `flag`, and lets the task check it.
    pub(super) fn wake(self: &Arc<Self>, flag: &AtomicBool) {
        match &self.carrier {
            Some(carrier) => carrier.notify(),
            None => worker::notify(),
        }

        activity::note_effect();
        flag.store(true, Relaxed);
        world::with(|world| {
            if self.unblock(world) && self.is_on_worker() {
                world.ready.push_back(Arc::clone(self));
            }
        });
    }

    /// Returns whether the task was blocked.
    fn unblock(&self, world: &mut World) -> bool {
        world.blocked.extract_if(.., |(task, _)| task.number == self.number).count() > 0
    }
}

/// The tasks that wait for one event.
#[derive(Debug, Default)]
pub(super) struct WaitList(Mutex<Vec<(Arc<Task>, Arc<AtomicBool>)>>);

impl WaitList {
    /// Joins the list, calls `release`, and blocks until the next event or `deadline`.
    pub(super) fn wait(&self, deadline: Option<Duration>, release: impl FnOnce()) {
        let task = Task::current();
        let flag = Arc::new(AtomicBool::new(false));
        self.0.lock().push((Arc::clone(&task), Arc::clone(&flag)));

        release();
        task.wait(&flag, deadline);
        self.0.lock().retain(|(_, other)| !Arc::ptr_eq(other, &flag));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn wake_all(&self) {
        let waiting = std::mem::take(&mut *self.0.lock());
        for (task, flag) in waiting {
            task.wake(&flag);
        }
    }
}
