//! The state of one interleaving.

use std::any::Any;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::mem::ManuallyDrop;
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::Duration;

use super::clock::Clock;
use super::coroutine::Coroutine;
use super::spare::Spare;
use super::task::{Carrier, Task};

#[derive(Default)]
pub(super) struct World {
    /// Loom's number of this interleaving.
    execution: Option<usize>,
    /// Whether [`check`](super::check) runs the model. Otherwise, the end of its threads is unknown.
    pub(super) is_checked: bool,
    /// The number of threads that the model has spawned, and of all its threads that have not ended.
    pub(super) spawned: usize,
    pub(super) running: usize,
    /// The number of locks that the model's threads have taken.
    pub(super) progress: u64,
    /// The task that each loom thread is running.
    tasks: [Option<Arc<Task>>; loom::MAX_THREADS],
    pub(super) task_count: usize,
    /// The tasks that wait, with their deadlines.
    pub(super) blocked: Vec<(Arc<Task>, Option<Duration>)>,

    pub(super) worker: Option<Arc<Carrier>>,
    /// The background tasks that can run.
    pub(super) ready: VecDeque<Arc<Task>>,
    /// The background tasks that are not running, by their numbers.
    pub(super) suspended: Vec<(usize, Coroutine)>,

    pub(super) spares: Vec<Spare>,
    /// For each possible spare thread, the atomic that its jobs update when they start and when they reuse it.
    pub(super) spare_turns: Vec<Arc<loom::sync::atomic::AtomicUsize>>,
    /// Whether the worker has exited, so that the spare threads must end too.
    pub(super) is_over: bool,
    /// Whether jobs have taken a thread that the model needs. The worker then ends the search.
    pub(super) lacks_thread: bool,
    /// The atomic that the drop of each handle updates.
    pub(super) drops: Option<Arc<loom::sync::atomic::AtomicUsize>>,

    pub(super) clock: Clock,
    pub(super) random_count: u64,
    /// The statics by their addresses. Their destructors may call loom, so they cannot run after the interleaving.
    pub(super) statics: ManuallyDrop<Vec<(usize, Arc<dyn Any + Send + Sync>)>>,
}

thread_local! {
    static WORLD: RefCell<World> = RefCell::default();
}

/// The two numbers in loom's `ThreadId`, which exposes them only through its hash.
#[derive(Default)]
struct Position {
    execution: usize,
    thread: usize,
    words: usize,
}

impl Hasher for Position {
    fn write_usize(&mut self, word: usize) {
        self.execution = std::mem::replace(&mut self.thread, word);
        self.words += 1;
    }

    fn write(&mut self, _bytes: &[u8]) {}

    fn finish(&self) -> u64 {
        0
    }
}

fn position() -> Position {
    let Ok(thread) = catch_unwind(loom::thread::current) else {
        panic!(
            "kseg was built with `--cfg loom`, and is used outside a running model: create and drop its objects inside \
             `kseg_log::model::check`, and start threads with `model::spawn`"
        );
    };

    let mut position = Position::default();
    thread.id().hash(&mut position);
    assert!(
        position.words == 2 && position.thread < loom::MAX_THREADS,
        "kseg does not support this version of loom"
    );
    position
}

/// Calls `work` with the world and the index of the calling loom thread.
fn with_thread<R>(work: impl FnOnce(&mut World, usize) -> R) -> R {
    let Position { execution, thread, .. } = position();

    WORLD.with_borrow_mut(|world| {
        if world.execution != Some(execution) {
            *world = World { execution: Some(execution), ..World::default() };
        }
        work(world, thread)
    })
}

/// Calls `work`, which must not switch threads, with the world of the running interleaving.
pub(super) fn with<R>(work: impl FnOnce(&mut World) -> R) -> R {
    with_thread(|world, _| work(world))
}

/// Works like [`with`], and also passes the calling task.
pub(super) fn with_task<R>(work: impl FnOnce(&mut World, Arc<Task>) -> R) -> R {
    with_thread(|world, thread| {
        let known = world.tasks[thread].take();
        let task = known.unwrap_or_else(|| Task::of_model(world));
        world.tasks[thread] = Some(Arc::clone(&task));
        work(world, task)
    })
}

/// Sets the task that the calling loom thread runs.
pub(super) fn set_task(task: Arc<Task>) {
    with_thread(|world, thread| world.tasks[thread] = Some(task));
}
