//! The group commit of a store: it runs the small durable commits of all partitions together.
//!
//! A queue is listed here while it has such a commit. One thread at a time, the leader, takes the commits of all listed
//! queues, appends their batches, makes them durable with one sync of the directory's journal, and acknowledges them.
//! The next group forms meanwhile.
//!
//! A partition that commits alone syncs its own segment, and does not hold up the others. A store that never commits to
//! two partitions at once therefore has no journal.
//!
//! Lock order: `atomic_queues`, queues in partition order, the committer's state.

use std::mem;
use std::sync::{Arc, Weak};

use kseg_log::{LogDir, Scheduler};

use super::atomic::GROUP_BYTES_MAX;
use super::parallel::write_all;
use super::run::{Run, contain_panic};
use super::{LINGER_MS, Queue};
use crate::sync::{Mutex, MutexGuard, OnceLock};

/// The number of commits after a group for which a lone partition also uses the journal. Under load, a lone commit is
/// usually the first of several, and overwriting the journal is faster than extending a segment.
const GROUP_MEMORY: u8 = 8;

#[derive(Debug)]
pub(crate) struct Committer {
    dir: Arc<LogDir>,
    timer: Arc<dyn Scheduler>,
    state: Mutex<State>,
    /// The queues whose next commit is atomic. Held while a transaction is queued, and while those commits are taken.
    pub(super) atomic_queues: Mutex<Vec<Arc<Queue>>>,
    /// Held while the records of a transaction become visible.
    publishing: Mutex<()>,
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
    /// Whether a lone commit is running.
    lone: bool,
    /// The number of commits for which the last group still counts.
    recent_group: u8,
    /// Whether the pool has a job for the listed commits.
    scheduled: bool,
    timer_armed: bool,
}

impl Committer {
    pub(crate) fn new(dir: Arc<LogDir>, timer: Arc<dyn Scheduler>) -> Arc<Self> {
        let (state, atomic_queues, publishing) = Default::default();
        Arc::new(Committer { dir, timer, state, atomic_queues, publishing })
    }

    /// Calls `read` while no transaction is visible in only some of its partitions. `read` must do no I/O.
    pub(crate) fn between_transactions<T>(&self, read: impl FnOnce() -> T) -> T {
        let _publishing = self.publishing.lock();
        read()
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

    /// Makes the written batches of `runs` durable and visible, and with them the atomic ones, all or none.
    fn commit(&self, runs: &mut [Run], has_atomic: bool) {
        if has_atomic {
            match Run::commit_atomically(runs, &self.dir) {
                Ok(()) => {
                    let _publishing = self.publishing.lock();
                    return runs.iter_mut().for_each(|run| run.synced(Ok(())));
                }
                Err(error) => runs.iter_mut().for_each(|run| run.fail_atomic(&error)),
            }
        }
        let synced = self.dir.commit(&runs.iter().map(Run::log).collect::<Vec<_>>());
        runs.iter_mut().zip(synced).for_each(|(run, synced)| run.synced(synced));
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

    fn lead(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let _finished = SetOnDrop(state.finished.take());
        (state.due, state.leading) = (false, true);
        let listed = mem::take(&mut state.listed);
        drop(state);
        let mut runs = self.take_atomic();
        let has_atomic = !runs.is_empty();
        runs.extend(listed.iter().filter_map(|queue| queue.upgrade()?.take_for_group()));
        let mut state = self.state.lock();
        let is_group = has_atomic || runs.len() + usize::from(state.lone) > 1;
        let use_journal = is_group || state.recent_group > 0;
        if !runs.is_empty() {
            state.recent_group = if is_group { GROUP_MEMORY } else { state.recent_group.saturating_sub(1) };
        }
        if !use_journal || runs.is_empty() {
            state.leading = false;
            state.lone |= !runs.is_empty();
            self.schedule(state);
            if let Some(mut run) = runs.pop() {
                run.write_and_sync();
                self.state.lock().lone = false;
                run.finish().wake();
            }
            return;
        }
        drop(state);
        let mut runs = write_all(runs);
        contain_panic(&mut runs, |runs| self.commit(runs, has_atomic));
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
