//! The group commit of a store: it runs the small durable commits of all partitions together.
//!
//! A queue is listed here while it has such a commit. One thread at a time, the leader, takes the commits of all listed
//! queues, writes their batches to the journal with one sync, and acknowledges them. The next group forms meanwhile.
//!
//! Lock order: `atomic_queues`, queues in partition order, the committer's state.

use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kseg_log::internal::store::{SHARED_BYTES_MAX, StoreDir};
use kseg_log::runtime::Scheduler;

use super::atomic::GROUP_BYTES_MAX;
use super::group::{Group, Route};
use super::lone::LoneWriter;
use super::unflushed::Unflushed;
use super::waiters::{Signal, signal};
use super::{Demand, LINGER_MS, Queue};
use crate::sync::{Instant, Mutex, MutexGuard, yield_now};

/// The number of threads that must wait for a group before the next ones wait for threads, and the number of those groups.
const CROWD_THREADS: usize = 4;
const CROWD_GROUPS: u8 = 8;

/// The number of queues and the duration from which a group shows that the disk is congested.
///
/// Commits are then large only because they have waited. A sync for each of them would slow the disk further, so larger ones share.
const CONGESTED_QUEUES: usize = 8;
const CONGESTED_TIME: Duration = Duration::from_millis(20);
const CONGESTED_BYTES_MAX: usize = 4 * SHARED_BYTES_MAX;

#[derive(Debug)]
pub(crate) struct Committer {
    dir: Arc<StoreDir>,
    timer: Arc<dyn Scheduler>,
    state: Mutex<State>,
    /// The queues whose next commit is atomic. Held while a transaction is queued, and while those commits are taken.
    pub(super) atomic_queues: Mutex<Vec<Arc<Queue>>>,
    pub(crate) unflushed: Unflushed,
}

#[derive(Debug, Default)]
struct State {
    listed: Vec<Weak<Queue>>,
    /// The threads that wait for the next group.
    threads: Option<Signal>,
    /// The size of the atomic commits that have not been taken.
    atomic_bytes: usize,
    phase: Phase,
    /// The number of groups that still wait briefly for other threads.
    crowded: u8,
    /// Whether the pool has a job for the listed commits.
    has_job: bool,
    timer_armed: bool,
    /// The leader takes it during its group.
    lone: LoneWriter,
    /// Whether the last group had many queues and was slow.
    is_congested: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The listed commits start as soon as a leader takes them.
    Due,
    Running,
    /// The listed commits start as soon as the running group has finished.
    RunningAndDue,
}

impl Phase {
    fn is_running(self) -> bool {
        matches!(self, Phase::Running | Phase::RunningAndDue)
    }

    fn with_due(self) -> Phase {
        if self.is_running() { Phase::RunningAndDue } else { Phase::Due }
    }
}

impl Committer {
    pub(crate) fn new(dir: Arc<StoreDir>, timer: Arc<dyn Scheduler>) -> Arc<Self> {
        Arc::new(Committer {
            dir,
            timer,
            state: Mutex::default(),
            atomic_queues: Mutex::default(),
            unflushed: Unflushed::default(),
        })
    }

    /// Adds `bytes` to the size of the atomic commits. Returns `false` instead if that would exceed their limit.
    pub(super) fn take_room(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let fits = state.atomic_bytes + bytes <= GROUP_BYTES_MAX;
        if fits {
            state.atomic_bytes += bytes;
        }
        fits
    }

    /// Returns whether the journal has had no commit, and no queue is listed except perhaps the caller's.
    pub(super) fn is_unused(&self, is_caller_listed: bool) -> bool {
        let has_others = self.state.lock().listed.len() > usize::from(is_caller_listed);
        !has_others && self.dir.journal_syncs().0 == 0
    }

    /// Adds a queue to the next group. Returns the size from which its commit should go to its segment instead.
    #[inline]
    pub(super) fn list(self: &Arc<Self>, queue: &Arc<Queue>) -> usize {
        let mut state = self.state.lock();
        state.listed.push(Arc::downgrade(queue));
        if !mem::replace(&mut state.timer_armed, true) {
            self.arm_timer();
        }
        if state.is_congested { CONGESTED_BYTES_MAX } else { SHARED_BYTES_MAX }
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
        if !state.listed.is_empty() {
            state.phase = state.phase.with_due();
            self.schedule(state);
        }
    }

    /// Runs the listed commits on this thread, or waits for the leader that runs them.
    pub(super) fn lead_or_wait(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.listed.is_empty() {
            return;
        }
        if !state.phase.is_running() {
            return self.lead(state);
        }

        state.phase = Phase::RunningAndDue;
        let finished = signal(&mut state.threads);
        drop(state);
        finished.wait();
    }

    /// Submits a job if a group is due. A leader calls this when it ends.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if state.phase != Phase::Due || mem::replace(&mut state.has_job, true) {
            return;
        }
        drop(state);

        let this = Arc::clone(self);
        self.dir.anchor().on_own_disk(|| kseg_io_backends::spawn_blocking(move || this.run_job()));
    }

    /// Leads the next group if it is still due. Returns whether the job must run again.
    fn run_job(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        let leads = state.phase == Phase::Due;
        state.has_job = leads;
        if leads {
            self.lead(state);
        }
        leads
    }

    fn lead<'a>(self: &'a Arc<Self>, mut state: MutexGuard<'a, State>) {
        assert!(!state.phase.is_running(), "the committer has one leader");
        if state.crowded > 0 {
            // Let the threads that the last group has woken append again, so that they share this sync.
            state.phase = Phase::Running;
            drop(state);
            yield_now();
            yield_now();
            state = self.state.lock();
        }

        state.phase = Phase::Running;
        let threads = state.threads.take();
        let is_crowded = threads.as_ref().is_some_and(|signal| Arc::strong_count(signal) > CROWD_THREADS);
        state.crowded = if is_crowded { CROWD_GROUPS } else { state.crowded.saturating_sub(1) };
        let capacity = state.listed.len();
        let listed = mem::replace(&mut state.listed, Vec::with_capacity(capacity));
        let mut lone = mem::take(&mut state.lone);
        drop(state);

        let listed: Vec<_> = listed.into_iter().filter_map(|queue| queue.upgrade()).collect();
        let mut atomic = Vec::new();
        let mut group = Group::new(Route::Journal(&self.dir), listed.len());
        self.take_atomic(&mut atomic, &mut group);
        for queue in &listed {
            take_listed(queue, &mut group);
        }

        let started = (listed.len() >= CONGESTED_QUEUES).then(Instant::now);
        let mut wakeups = group.run();
        wakeups.threads.extend(threads);
        if self.dir.has_zeros_for_syncs() {
            lone.note_group(&group.queues, group.bytes);
        }

        let mut state = self.state.lock();
        state.lone = lone;
        state.is_congested = started.is_some_and(|started| started.elapsed() >= CONGESTED_TIME);
        state.phase = if state.phase == Phase::RunningAndDue { Phase::Due } else { Phase::Idle };
        self.schedule(state);
        wakeups.wake();
    }

    /// Takes all atomic commits, once none of their queues has a running commit. `taken` gets those queues.
    fn take_atomic<'q>(&self, taken: &'q mut Vec<Arc<Queue>>, group: &mut Group<'q>) {
        let running_commit = |queue: &Arc<Queue>| {
            let number = queue.state.lock().running.as_ref()?.commit.number;
            Some((Arc::clone(queue), number))
        };

        let mut queues = self.atomic_queues.lock();
        // Only a leader starts an atomic commit, so each queue is waited for at most once.
        while let Some((queue, number)) = queues.iter().find_map(running_commit) {
            drop(queues);
            queue.sleep_until(number);
            queues = self.atomic_queues.lock();
        }
        if queues.is_empty() {
            return;
        }

        taken.append(&mut queues);
        for queue in &*taken {
            group.take(queue, queue.state.lock());
        }
        self.state.lock().atomic_bytes = 0;
    }
}

/// Takes the next commit of a listed queue. If it cannot join the group, makes it start on its own.
#[inline]
fn take_listed<'q>(queue: &'q Arc<Queue>, group: &mut Group<'q>) {
    let mut state = queue.state.lock();
    state.is_listed = false;

    // The parts of a transaction are taken only together.
    let is_ready = state.demand != Demand::Empty && state.running.is_none() && state.next.atomic.is_none();
    if is_ready && state.can_share() {
        group.take(queue, state);
    } else {
        queue.request(state);
    }
}

#[cfg(test)]
mod tests {
    use super::Phase::{Due, Idle, Running, RunningAndDue};

    #[test]
    fn a_request_starts_no_second_leader() {
        let requested = [Idle, Due, Running, RunningAndDue].map(|phase| phase.with_due());
        assert_eq!(requested, [Due, Due, RunningAndDue, RunningAndDue]);
    }
}
