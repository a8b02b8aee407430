//! The loom threads that a model leaves unused. Each runs one job at a time.
//!
//! A job can call the application's code, such as a backend wrapper. On a thread of its own, other jobs preempt it, and it can
//! wait for one of the application's locks without stopping the [`worker`].
//!
//! Loom orders the jobs of one thread, so it would not try a job before an earlier one whose thread it reuses. The start of a job
//! and the reuse of its thread therefore conflict. Unless the caller has waited for the earlier job, loom then also tries the
//! order in which that job has not started, and the later one takes another thread.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::coroutine::Coroutine;
use super::task::{Carrier, Task};
use super::world::{self, World};
use super::{activity, search, worker};

/// The number of threads that jobs take turns on. Consecutive jobs then need no search for another order.
const IN_ROTATION: usize = 2;

pub(super) struct Spare {
    carrier: Arc<Carrier>,
    /// The job that it runs or is about to run.
    task: Option<Arc<Task>>,
    unstarted: Option<Coroutine>,
    /// The number of its latest job.
    last_job: usize,
}

impl World {
    /// Returns whether a job has its own thread and does not wait in one of kseg's calls.
    pub(super) fn has_active_spare(&self) -> bool {
        let is_blocked = |job: &Arc<Task>| self.blocked.iter().any(|(task, _)| task.number == job.number);
        self.spares.iter().filter_map(|spare| spare.task.as_ref()).any(|job| !is_blocked(job))
    }

    /// Returns the index of the spare thread that the next job would reuse.
    fn reusable_spare(&self) -> Option<usize> {
        let free = (0..self.spares.len()).filter(|&index| self.spares[index].task.is_none());
        let longest_free = free.min_by_key(|&index| self.spares[index].last_job)?;

        let prefers_new = self.has_room_for_spare() && self.spares.len() < IN_ROTATION;
        (!prefers_new).then_some(longest_free)
    }

    fn has_room_for_spare(&self) -> bool {
        self.spares.len() < search::unused_threads(self.spawned)
    }

    /// Returns the index of a free spare thread, which may be a new one.
    fn free_spare(&mut self) -> Option<usize> {
        let reusable = self.reusable_spare();
        if reusable.is_some() || !self.has_room_for_spare() {
            return reusable;
        }

        let index = self.spares.len();
        let thread = worker::spawn_loom_thread(move || run(index));
        let carrier = Carrier::new(thread.thread().clone());
        self.spares.push(Spare { carrier, task: None, unstarted: None, last_job: 0 });
        Some(index)
    }
}

/// Starts a job on a spare thread, or returns it if there is none.
pub(super) fn start(work: Box<dyn FnOnce()>) -> Result<Arc<Task>, Box<dyn FnOnce()>> {
    if let Some(index) = world::with(|world| world.reusable_spare()) {
        note_turn(index);
    }

    let free =
        world::with(|world| if world.is_checked && !world.is_over { world.free_spare() } else { None });
    let Some(index) = free else { return Err(work) };

    let (task, carrier) = world::with(|world| {
        let carrier = Arc::clone(&world.spares[index].carrier);
        let task = Task::background(world, Some(Arc::clone(&carrier)));

        let spare = &mut world.spares[index];
        spare.task = Some(Arc::clone(&task));
        spare.unstarted = Some(Coroutine::new(work));
        spare.last_job = task.number;
        (task, carrier)
    });
    carrier.notify();
    Ok(task)
}

/// Takes a step that conflicts with the other starts and reuses of the spare thread `index`.
fn note_turn(index: usize) {
    // After a failure, loom can have no running thread.
    if !std::thread::panicking() {
        let turns = world::with(|world| Arc::clone(&world.spare_turns[index]));
        activity::step(|| turns.fetch_add(1, Relaxed));
    }
}

/// Ends the spare threads, and discards the jobs that still wait for a timer.
pub(super) fn end_all() {
    let carriers = world::with(|world| {
        world.is_over = true;
        Vec::from_iter(world.spares.iter().map(|spare| Arc::clone(&spare.carrier)))
    });
    carriers.iter().for_each(|carrier| carrier.notify());
}

fn run(index: usize) {
    let carrier = world::with(|world| Arc::clone(&world.spares[index].carrier));
    carrier.idle(|| ());

    while !world::with(|world| world.is_over) {
        let next =
            world::with(|world| world.spares[index].unstarted.take().zip(world.spares[index].task.clone()));
        let Some((mut coroutine, task)) = next else {
            carrier.idle(loom::thread::park);
            continue;
        };

        world::set_task(task);
        note_turn(index);
        let is_discarded = coroutine.resume();

        // The worker may have stayed only for this job.
        if !is_discarded && world::with(|world| world.running == 0) {
            worker::notify();
        }
        world::with(|world| world.spares[index].task = None);
    }
}
