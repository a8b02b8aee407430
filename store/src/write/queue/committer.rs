//! The group commit of a store: it runs the small durable commits of all partitions together.
//!
//! A queue is listed here while it has such a commit. One thread at a time, the leader, takes the commits of all listed
//! queues, writes their batches to the journal with one sync, and acknowledges them. The next group forms meanwhile.
//!
//! Lock order: `atomic_queues`, queues in partition order, the committer's state.

use std::mem;
use std::sync::{Arc, Weak};

use kseg_log::{LogDir, Scheduler};

use super::atomic::GROUP_BYTES_MAX;
use super::run::{Run, contain_panic};
use super::{LINGER_MS, Queue};
use crate::sync::{Mutex, MutexGuard, OnceLock, yield_now};

/// The number of threads that must wait for a group before the next ones wait for threads, and the number of those groups.
const CROWD_THREADS: usize = 4;
const CROWD_GROUPS: u8 = 8;

#[derive(Debug)]
pub(crate) struct Committer {
    dir: Arc<LogDir>,
    timer: Arc<dyn Scheduler>,
    state: Mutex<State>,
    /// The queues whose next commit is atomic. Held while a transaction is queued, and while those commits are taken.
    pub(super) atomic_queues: Mutex<Vec<Arc<Queue>>>,
}

#[derive(Debug, Default)]
struct State {
    listed: Vec<Weak<Queue>>,
    /// Set when the next group has finished. Threads block on this, so that one system call wakes them all.
    finished: Option<Arc<OnceLock<()>>>,
    /// The size of the atomic commits that have not been taken.
    atomic_bytes: usize,
    /// Whether the listed commits should start as soon as possible.
    due: bool,
    /// Whether a leader is running a group.
    leading: bool,
    /// The number of groups that still wait briefly for other threads.
    crowded: u8,
    /// Whether the pool has a job for the listed commits.
    scheduled: bool,
    timer_armed: bool,
}

impl Committer {
    pub(crate) fn new(dir: Arc<LogDir>, timer: Arc<dyn Scheduler>) -> Arc<Self> {
        let (state, atomic_queues) = Default::default();
        Arc::new(Committer { dir, timer, state, atomic_queues })
    }

    /// Adds `bytes` to the size of the atomic commits. Returns `false` instead if that would exceed their limit.
    pub(super) fn take_room(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let fits = state.atomic_bytes + bytes <= GROUP_BYTES_MAX;
        state.atomic_bytes += if fits { bytes } else { 0 };
        fits
    }

    /// Takes all atomic commits, once none of their queues has a running commit.
    fn take_atomic(&self) -> Vec<Run> {
        loop {
            let mut queues = self.atomic_queues.lock();
            if queues.is_empty() {
                return Vec::new();
            }
            // Only a leader starts an atomic commit, so each queue is waited for at most once.
            if let Some(running) = queues.iter().find_map(|queue| queue.state.lock().running.clone()) {
                drop(queues);
                running.wait();
                continue;
            }
            let runs = queues.drain(..).map(|queue| Run::take(&queue, queue.state.lock())).collect();
            self.state.lock().atomic_bytes = 0;
            return runs;
        }
    }

    /// Adds a queue to the next group.
    pub(super) fn list(self: &Arc<Self>, queue: &Arc<Queue>) {
        let mut state = self.state.lock();
        state.listed.push(Arc::downgrade(queue));
        if !mem::replace(&mut state.timer_armed, true) {
            self.arm_timer();
        }
    }

    /// Starts a timer for the commits that no caller waits for.
    #[cold]
    fn arm_timer(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        let expire = move || {
            let Some(this) = this.upgrade() else { return };
            this.state.lock().timer_armed = false;
            this.request();
        };
        self.timer.schedule("store-linger", LINGER_MS, Box::new(expire));
    }

    /// Makes the listed commits start on the pool as soon as possible.
    pub(super) fn request(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.due = !state.listed.is_empty();
        self.schedule(state);
    }

    /// Runs the listed commits on this thread, or waits for the leader that runs them.
    pub(super) fn run(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.listed.is_empty() {
            return;
        }
        if !state.leading {
            return self.lead(state);
        }
        state.due = true;
        let finished = Arc::clone(state.finished.get_or_insert_with(|| Arc::new(OnceLock::new())));
        drop(state);
        finished.wait();
    }

    /// Submits a job if a group is due. A leader calls this when it ends.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if !state.due || state.leading || mem::replace(&mut state.scheduled, true) {
            return;
        }
        drop(state);
        let this = Arc::clone(self);
        kseg_io_backends::spawn_blocking(move || {
            let mut state = this.state.lock();
            let run = state.due && !state.leading;
            state.scheduled = run;
            if run {
                this.lead(state);
            }
            run
        });
    }

    fn lead<'a>(self: &'a Arc<Self>, mut state: MutexGuard<'a, State>) {
        state.leading = true;
        if state.crowded > 0 {
            // Let the threads that the last group has woken append again, so that they share this sync.
            drop(state);
            (0..2).for_each(|_| yield_now());
            state = self.state.lock();
        }
        let waiters = SetOnDrop(state.finished.take());
        let is_crowded = waiters.0.as_ref().is_some_and(|shared| Arc::strong_count(shared) > CROWD_THREADS);
        state.crowded = if is_crowded { CROWD_GROUPS } else { state.crowded.saturating_sub(1) };
        state.due = false;
        let capacity = state.listed.len();
        let listed = mem::replace(&mut state.listed, Vec::with_capacity(capacity));
        drop(state);
        let mut runs = self.take_atomic();
        runs.reserve(listed.len());
        runs.extend(listed.iter().filter_map(|queue| queue.upgrade()?.take_for_group()));
        contain_panic(&mut runs, |runs| Run::commit_group(runs, &self.dir));
        let finished: Vec<_> = runs.into_iter().map(Run::finish).collect();
        let mut state = self.state.lock();
        state.leading = false;
        self.schedule(state);
        finished.into_iter().for_each(|finished| finished.wake());
    }
}

/// A guard that wakes the threads of a group, even if a task's waker panics.
struct SetOnDrop(Option<Arc<OnceLock<()>>>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.take().inspect(|finished| _ = finished.set(()));
    }
}
