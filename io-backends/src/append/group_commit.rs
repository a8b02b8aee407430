//! Group commit for one file: a single sync serves all waiters.
//!
//! At most one sync runs at a time. A thread that blocks while none is running becomes the leader and syncs
//! all bytes accepted so far. Later arrivals wait for it, and the first that needs more leads the next sync.
//! An awaited [`SyncHandle`] handle is served by a leader, or by a background thread if there is none.
//!
//! Invariants, each modelled in `tests/loom.rs`:
//! - A write is acknowledged only by a sync that started after it.
//! - Every waiter wakes.
//! - Every waiter observes a fence.

use std::fmt;
use std::future::Future;
use std::io;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::append::fsync::Meanwhile;
use crate::append::marks::Marks;
use crate::append::state::FileState;
use crate::append::{not_appended, truncated};
use crate::error::IoError;
use crate::sync::{
    AtomicBool, Mutex, MutexGuard, Ordering, Thread, current, park, repeat_in_background, yield_now,
};

/// A leader yields so that the previous sync's waiters can join: at most `TURNS_EACH` times per waiter, and
/// at most `TURNS_IDLE` times in a row without progress. A lone writer never yields.
const TURNS_EACH: usize = 4;
const TURNS_IDLE: usize = 3;

/// An appender as seen by group commit.
pub(crate) trait SyncTarget: Send + Sync + 'static {
    /// Returns the file's marks and sync state.
    fn state(&self) -> &FileState;

    /// Syncs all bytes accepted so far and advances the durable mark. Never called concurrently.
    ///
    /// # Errors
    /// An error fences the file, unless it is a full disk or a resource limit.
    fn sync(&self, meanwhile: Meanwhile<'_>) -> Result<u64, IoError>;
}

/// The threads and tasks waiting for a sync of one file.
#[derive(Debug)]
pub(crate) struct GroupCommit {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The numbers of syncs started and finished.
    begun: u64,
    ended: u64,
    /// Threads that wait for the end of a sync.
    waiting: Vec<Arc<ThreadWaiter>>,
    /// The number of waiters served by the last sync, excluding the leader.
    served: usize,
    wakers: Vec<TaskWaiter>,
    /// Errors for tasks whose sync failed without fencing the file, by waiter ID.
    errors: Vec<(u64, Arc<IoError>)>,
    last_id: u64,
    /// Whether a background thread is serving `wakers`.
    attended: bool,
}

#[derive(Debug)]
struct TaskWaiter {
    id: u64,
    upto: u64,
    waker: Waker,
}

/// A blocked thread. Each is unparked individually to avoid contention on a shared lock.
#[derive(Debug)]
struct ThreadWaiter {
    thread: Thread,
    woken: AtomicBool,
}

impl State {
    fn syncing(&self) -> bool {
        self.begun != self.ended
    }
}

impl GroupCommit {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(State::default()) }
    }

    /// Waits for or leads a sync of all bytes accepted so far, and returns the durable mark.
    pub(crate) fn flush(on: &(impl SyncTarget + ?Sized)) -> Result<u64, IoError> {
        let committer = &on.state().committer;
        // For an inline write, either mark may be seen to advance first.
        let upto = on.state().marks.accepted().max(on.state().marks.stable());
        let cuts = on.state().marks.cuts();
        let was_cut = on.state().is_resized();
        // The marks alone are not enough for a file that was never synced or was truncated.
        let covered = || {
            let durable = on.state().marks.durable();
            let says =
                durable >= upto && upto > 0 && !on.state().is_resized() && on.state().marks.cuts() == cuts;
            says.then_some(durable)
        };
        loop {
            let state = committer.state.lock();
            if state.syncing() {
                Self::wait_for_end(state);
                // After an earlier truncation, recheck under the lock: the sync that covers it may still be
                // running.
                if let Some(durable) = covered().filter(|_| !was_cut) {
                    return Ok(durable);
                }
                continue;
            }
            if let Some(durable) = covered() {
                return Ok(durable);
            }
            on.state().check("flush")?;
            return committer.lead(on, state, None);
        }
    }

    /// Leads a sync of all bytes accepted so far, unless one is running.
    pub(crate) fn try_flush_during(
        on: &impl SyncTarget,
        meanwhile: &mut dyn FnMut(),
    ) -> Option<Result<u64, IoError>> {
        let committer = &on.state().committer;
        let state = committer.state.lock();
        (!state.syncing()).then(|| committer.lead(on, state, Some(meanwhile)))
    }

    /// Waits until the requested bytes are durable, leading a sync whenever none is running.
    fn wait(on: &dyn SyncTarget, wanted: SyncRequest) -> Result<u64, IoError> {
        let committer = &on.state().committer;
        loop {
            if let Some(outcome) = outcome(on, wanted) {
                return outcome;
            }
            let state = committer.state.lock();
            if let Some(outcome) = outcome(on, wanted) {
                return outcome;
            }
            if state.syncing() {
                Self::wait_for_end(state);
            } else {
                committer.lead(on, state, None)?;
            }
        }
    }

    /// Waits until the running sync finishes or the file is truncated.
    fn wait_for_end(mut state: MutexGuard<'_, State>) {
        let waiting = Arc::new(ThreadWaiter { thread: current(), woken: AtomicBool::new(false) });
        state.waiting.push(Arc::clone(&waiting));
        drop(state);
        // Pairs with the store in `wake`: a woken thread sees the updated marks.
        while !waiting.woken.load(Ordering::Acquire) {
            park();
        }
    }

    /// Runs a sync for all waiters. No other sync may be running.
    ///
    /// A panic of the backend fences the file, and continues after the waiters are woken.
    fn lead<'a>(
        &'a self,
        on: &(impl SyncTarget + ?Sized),
        mut state: MutexGuard<'a, State>,
        meanwhile: Meanwhile<'_>,
    ) -> Result<u64, IoError> {
        state.begun += 1;
        let served = state.served;
        drop(state);
        self.gather(&on.state().marks, served);

        let synced = catch_unwind(AssertUnwindSafe(|| on.sync(meanwhile)));
        let result = synced.unwrap_or_else(|panic| {
            let cause =
                IoError::new("flush", on.state().file.path(), io::Error::other("the backend panicked"));
            drop(self.finish(on, Err(on.state().fence("flush", cause))));
            resume_unwind(panic)
        });
        self.finish(on, result)
    }

    /// Ends the running sync, and passes its result to the waiters.
    fn finish(&self, on: &(impl SyncTarget + ?Sized), result: Result<u64, IoError>) -> Result<u64, IoError> {
        let mut state = self.state.lock();
        state.ended = state.begun;
        let ready = |task: &TaskWaiter| result.is_err() || on.state().marks.durable() >= task.upto;
        let wakers: Vec<TaskWaiter> = state.wakers.extract_if(.., |task| ready(task)).collect();
        let result = match result {
            // If the file is fenced, the tasks get the error from the fence instead.
            Err(error) if on.state().check("flush").is_ok() => {
                let error = Arc::new(error);
                state.errors.extend(wakers.iter().map(|task| (task.id, Arc::clone(&error))));
                Err(IoError::copy_of(&error))
            }
            result => result,
        };
        let waiting = mem::take(&mut state.waiting);
        state.served = waiting.len() + wakers.len();
        drop(state);
        wake(waiting, wakers);
        result
    }

    /// Yields so that the previous sync's waiters can append again and share this sync.
    fn gather(&self, marks: &Marks, served: usize) {
        let (mut before, mut idle) = ((0, 0), 0);
        for _ in 0..served * TURNS_EACH {
            let state = self.state.lock();
            let back = state.waiting.len() + state.wakers.len();
            drop(state);
            let now = (back, marks.accepted());
            idle = if now == before { idle + 1 } else { 0 };
            if back >= served || idle == TURNS_IDLE {
                return;
            }
            before = now;
            yield_now();
        }
    }

    /// Wakes all waiters after a truncation so that they recheck their requests.
    pub(crate) fn wake_all(&self) {
        let mut state = self.state.lock();
        let (waiting, wakers) = (mem::take(&mut state.waiting), mem::take(&mut state.wakers));
        drop(state);
        wake(waiting, wakers);
    }

    /// Runs or waits for one sync on a background thread. Returns `false` once no task is waiting.
    fn attend(on: &dyn SyncTarget) -> bool {
        let committer = &on.state().committer;
        let mut state = committer.state.lock();
        if state.wakers.is_empty() {
            state.attended = false;
            return false;
        }
        if state.syncing() {
            Self::wait_for_end(state);
        } else {
            // `lead` has already delivered any error to the waiters.
            let _ = committer.lead(on, state, None);
        }
        true
    }
}

fn wake(waiting: Vec<Arc<ThreadWaiter>>, wakers: Vec<TaskWaiter>) {
    for waiting in waiting {
        // Pairs with the load in `wait_for_end`.
        waiting.woken.store(true, Ordering::Release);
        waiting.thread.unpark();
    }
    wakers.into_iter().for_each(|task| task.waker.wake());
}

/// A request to make the bytes before `upto` durable. Valid while the truncation counter equals `cuts`.
#[derive(Debug, Clone, Copy)]
struct SyncRequest {
    upto: u64,
    cuts: u64,
    /// Whether the bytes had been appended when the handle was created.
    accepted: bool,
}

/// Returns the result of a request if it is known without another sync.
fn outcome(on: &dyn SyncTarget, wanted: SyncRequest) -> Option<Result<u64, IoError>> {
    // Check durability before the fence: synced bytes stay acknowledged.
    let durable = on.state().marks.durable();
    let refused = if durable >= wanted.upto { None } else { on.state().check("flush").err() };
    // Load the counter after the mark, so that a mark raised after a truncation is never trusted.
    if on.state().marks.cuts() != wanted.cuts {
        return Some(Err(truncated(&*on.state().file, wanted.upto)));
    }
    if !wanted.accepted {
        return Some(Err(not_appended(&*on.state().file, wanted.upto)));
    }
    if durable >= wanted.upto { Some(Ok(durable)) } else { refused.map(Err) }
}

/// A handle that resolves when appended bytes are durable.
///
/// Call [`wait`](Self::wait) or await the handle to trigger a sync, which all concurrent waiters share.
/// Dropping the handle does not undo the append. On success, the result is the file's durable mark, which is
/// at least the requested position.
///
/// An error means that the bytes are not known to be durable, for one of these reasons:
/// - The sync failed and the file is fenced.
/// - The disk is full. A later handle may succeed.
/// - The file was truncated in the meantime, at any position.
/// - The bytes had not been appended when the handle was created.
#[must_use = "the handle does not start a sync until it is waited on or awaited"]
pub struct SyncHandle {
    on: Arc<dyn SyncTarget>,
    wanted: SyncRequest,
    /// The waiter ID, assigned on the first pending poll.
    id: Option<u64>,
}

impl SyncHandle {
    pub(crate) fn new(on: Arc<dyn SyncTarget>, upto: u64) -> Self {
        let cuts = on.state().marks.cuts();
        // Load the mark after the counter: at worst, a harmless truncation in between is reported.
        let accepted = on.state().marks.accepted() >= upto;
        Self { on, wanted: SyncRequest { upto, cuts, accepted }, id: None }
    }

    /// Sets the value that the truncation counter had before the bytes were appended.
    pub(crate) fn appended_after(mut self, cuts: u64) -> Self {
        self.wanted.cuts = cuts;
        self
    }

    /// Blocks until the bytes are durable and returns the durable mark. Runs the sync on this thread if no
    /// other thread is running one.
    ///
    /// # Errors
    /// Fails if the bytes are not known to be durable. [`SyncHandle`] lists the causes.
    pub fn wait(self) -> Result<u64, IoError> {
        GroupCommit::wait(&*self.on, self.wanted)
    }

    /// Returns the result if it is already known. Does not block or start a sync.
    #[doc(hidden)]
    pub fn check(&self) -> Option<Result<u64, IoError>> {
        outcome(&*self.on, self.wanted)
    }
}

impl Future for SyncHandle {
    type Output = Result<u64, IoError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(outcome) = self.check() {
            return Poll::Ready(outcome);
        }
        let on = Arc::clone(&self.on);
        let mut state = on.state().committer.state.lock();
        // Recheck under the lock: any sync that finishes after this sees the waker.
        if let Some(outcome) = self.check() {
            return Poll::Ready(outcome);
        }
        if let Some(at) = state.errors.iter().position(|(id, _)| Some(*id) == self.id) {
            return Poll::Ready(Err(IoError::copy_of(&state.errors.swap_remove(at).1)));
        }
        let id = *self.id.get_or_insert_with(|| {
            state.last_id += 1;
            state.last_id
        });
        let waker = context.waker().clone();
        match state.wakers.iter_mut().find(|task| task.id == id) {
            Some(task) => task.waker = waker,
            None => state.wakers.push(TaskWaiter { id, upto: self.wanted.upto, waker }),
        }
        if !mem::replace(&mut state.attended, true) {
            let on = Arc::clone(&on);
            drop(state);
            // One sync per turn, so that other files are not starved.
            repeat_in_background(on.state().file.caps().disk, move || GroupCommit::attend(&*on));
        }
        Poll::Pending
    }
}

impl Drop for SyncHandle {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let mut state = self.on.state().committer.state.lock();
            state.wakers.retain(|task| task.id != id);
            state.errors.retain(|(other, _)| *other != id);
        }
    }
}

impl fmt::Debug for SyncHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncHandle")
            .field("position", &self.wanted.upto)
            .field("answer", &self.check())
            .finish()
    }
}
