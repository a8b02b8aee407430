//! Group commit: sharing one sync among all callers that wait for durability.
//!
//! A [`FlushHandle`] handle waits for `Marks::durable` to pass its records. At that point the records, all
//! earlier records and their directory entries are synced, so recovery will find them.
//!
//! - A caller that blocks while no flush is running becomes the *flush leader*. It flushes up to the current
//!   log end on its own thread.
//! - Later callers wait for that flush. The first one that it did not cover leads the next.
//! - Awaited handles are completed by any flush. A scheduler task flushes for them if no other thread does.
//! - The leader pauses briefly, so that callers woken by the previous flush can join the next. See
//!   [`FlushPacing`].
//!
//! Pending handles are stored in a table ordered by offset, so a flush removes the completed ones in one
//! operation. Only failures are recorded: a handle that is neither pending nor failed is durable. A handle is
//! resolved before its records can change. A truncation fails the handles of the removed records, a failed
//! flush fails all pending handles, and a close resolves all handles.
//!
//! Invariants, each with a model in `tests/loom.rs`:
//! - A record is acknowledged only by a sync that started after it was written.
//! - Every waiter is woken.
//! - Every waiter observes a fence.
//!
//! Lock order: the writer lock, the table, the marks. None is held across a sync.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kseg_format::Offset;
use kseg_io_backends::IoError;

use crate::error::class::ErrorClass;
use crate::error::copy::copy_of;
use crate::error::{Error, Result};
use crate::kafka::partition::{Inner, Log};
use crate::runtime::scheduler::Scheduler;
use crate::sync::{
    AtomicBool, AtomicUsize, Instant, Mutex, MutexGuard, Ordering, Thread, current, note_drop, park,
    park_timeout, yield_now,
};

/// Caps on the leader's pause: in total, and without a new arrival. They prevent a slow device from adding
/// delay for callers that are already waiting.
const WAIT_MAX: Duration = Duration::from_millis(1);
const IDLE_MAX: Duration = Duration::from_micros(200);

/// The group commit state of one log.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    table: Mutex<CommitState>,
    /// The number of waiting threads and tasks, which the leader can watch without locking the table.
    /// Relaxed, because it orders nothing.
    here: AtomicUsize,
    /// Held while the task that flushes for awaited handles has a reference to the log.
    task: Arc<Mutex<()>>,
}

/// A guard that waits for a running flush task when dropped, so that a dropped log can be reopened immediately.
pub(crate) struct FlushTaskGuard(Arc<Mutex<()>>);

impl Drop for FlushTaskGuard {
    fn drop(&mut self) {
        drop(self.0.lock());
    }
}

/// A blocked thread. Each is unparked individually, so that waking does not contend on a lock.
#[derive(Debug)]
struct Waiter {
    thread: Thread,
    woken: AtomicBool,
}

/// The reason why handles have failed.
#[derive(Debug)]
struct Refusal {
    message: String,
    /// The call that has failed the flush, unless the log must be reopened.
    failed_call: Option<IoError>,
}

impl Refusal {
    fn new(cause: &impl fmt::Display) -> Arc<Self> {
        Arc::new(Refusal { message: cause.to_string(), failed_call: None })
    }

    fn of_flush(error: &Error) -> Arc<Self> {
        let must_reopen = ErrorClass::of(error) == ErrorClass::ReopenRequired;
        let failed_call = if must_reopen { None } else { error.io().map(copy_of) };
        Arc::new(Refusal { message: error.to_string(), failed_call })
    }
}

#[derive(Debug, Default)]
struct CommitState {
    /// Unresolved handles by end offset and ID, each with its waker if it is being awaited.
    pending: BTreeMap<(Offset, u64), Option<Waker>>,
    /// Failed handles by ID, with the cause.
    refused: BTreeMap<u64, Arc<Refusal>>,
    last_id: u64,
    flushing: bool,
    /// Threads that wait for the end of a flush.
    waiting: Vec<Arc<Waiter>>,
    /// Pending handles that have a waker.
    awaited: usize,
    /// Whether a scheduler task is flushing for awaited handles.
    attended: bool,
    pace: FlushPacing,
    /// The flush leader, while it sleeps waiting for other callers to join.
    gathering: Option<Thread>,
}

/// Statistics that decide how long the leader waits for the previous flush's callers to append again.
///
/// Flushing immediately would serve few callers and slow down the others' writes. The leader waits for at
/// most two flush durations, and only while callers keep arriving. A single writer never waits.
#[derive(Clone, Copy, Debug, Default)]
struct FlushPacing {
    /// The number of waiters at the end of the last flush.
    expected: usize,
    /// The end time of the last flush that had waiters.
    ended: Option<Instant>,
    /// The shortest recent flush duration.
    quickest: Duration,
}

impl GroupCommit {
    pub(crate) fn task_guard(&self) -> FlushTaskGuard {
        FlushTaskGuard(Arc::clone(&self.task))
    }

    /// Blocks until the running flush ends or another event resolves handles.
    fn wait_for_end(&self, mut table: MutexGuard<'_, CommitState>) {
        let waiting = Arc::new(Waiter { thread: current(), woken: AtomicBool::new(false) });
        table.waiting.push(Arc::clone(&waiting));
        self.count(&mut table);
        drop(table);
        // Pairs with the store in `settle_in`.
        while !waiting.woken.load(Ordering::Acquire) {
            park();
        }
    }

    /// Publishes the number of waiters, and wakes the leader if nearly all have arrived.
    fn count(&self, table: &mut CommitState) {
        let here = table.waiting.len() + table.awaited;
        self.here.store(here, Ordering::Relaxed);
        if table.pace.is_nearly(here)
            && let Some(leader) = table.gathering.take()
        {
            leader.unpark();
        }
    }

    /// Waits for other callers to join the next flush. `pace` is a copy taken when the caller became leader.
    fn gather(&self, pace: FlushPacing) {
        let Some(ended) = pace.ended else { return };
        let (mut before, mut since) = (None, ended);
        loop {
            let here = self.here.load(Ordering::Relaxed);
            if here >= pace.expected || ended.elapsed() >= WAIT_MAX.min(pace.quickest * 2) {
                return;
            }
            let idle = IDLE_MAX.min(pace.quickest / 2);
            if before != Some(here) {
                (before, since) = (Some(here), Instant::now());
            } else if since.elapsed() >= idle {
                return;
            }
            if pace.is_nearly(here) {
                yield_now();
            } else {
                park_timeout(idle);
            }
        }
    }
}

impl FlushPacing {
    /// Returns whether enough callers have arrived to wake the leader. The rest arrive while it wakes up.
    fn is_nearly(&self, here: usize) -> bool {
        here >= self.expected - self.expected / 8
    }

    /// Records a flush that started at `begun` and had `waited` waiters, excluding the leader.
    fn flushed(&mut self, begun: Instant, waited: usize) {
        self.expected = waited;
        // Avoid reading the clock for a single writer, which never waits.
        if waited > 0 {
            let ended = Instant::now();
            let took = ended.saturating_duration_since(begun);
            // Let the minimum drift upwards in case flushes have become slower.
            let before = self.quickest + self.quickest / 16 + Duration::from_micros(1);
            self.quickest = if self.ended.is_none() { took } else { took.min(before) };
            self.ended = Some(ended);
        }
    }
}

impl CommitState {
    /// Completes the handles that end at or below `durable`. If `not` is set, fails the remaining handles
    /// that end above its offset. Returns the wakers to call.
    fn settle(&mut self, durable: Offset, not: Option<(Offset, Arc<Refusal>)>) -> Vec<Waker> {
        let later = self.pending.split_off(&(durable.next(), 0));
        let served = std::mem::replace(&mut self.pending, later);
        let mut woken: Vec<Waker> = served.into_values().flatten().collect();
        if let Some((above, cause)) = not {
            for ((_, id), waker) in self.pending.split_off(&(above.next(), 0)) {
                self.refused.insert(id, Arc::clone(&cause));
                woken.extend(waker);
            }
        }
        self.awaited -= woken.len();
        woken
    }
}

impl Inner {
    /// Creates a handle for the records below `end`. The caller must hold the writer lock, so that a
    /// truncation cannot miss the handle.
    pub(crate) fn register_durability(self: &Arc<Self>, end: Offset) -> FlushHandle {
        let mut table = self.group_commit.table.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.pending.insert((end, id), None);
        FlushHandle { log: Arc::clone(self), id, end, served: false }
    }

    /// Returns whether the records below `end` are durable.
    fn reached(&self, end: Offset) -> bool {
        self.marks.read().durable >= end
    }

    /// Resolves handles with [`CommitState::settle`] and wakes their waiters.
    fn settle(&self, not: Option<(Offset, Arc<Refusal>)>) {
        let wakers = self.settle_in(self.group_commit.table.lock(), not);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Like [`settle`](Self::settle), but returns the wakers instead of calling them.
    fn settle_in(
        &self,
        mut table: MutexGuard<'_, CommitState>,
        not: Option<(Offset, Arc<Refusal>)>,
    ) -> Vec<Waker> {
        // Read under the table lock. A value from before a truncation could wrongly complete newer handles.
        let durable = self.marks.read().durable;
        let wakers = table.settle(durable, not);
        let waiting = std::mem::take(&mut table.waiting);
        self.group_commit.count(&mut table);
        drop(table);

        for waiter in waiting {
            // Pairs with the load in `wait_for_end`.
            waiter.woken.store(true, Ordering::Release);
            waiter.thread.unpark();
        }
        wakers
    }

    /// Completes the handles whose records have become durable.
    pub(crate) fn settle_durable(&self) {
        self.settle(None);
    }

    /// Fails the handles that end above `to` and are not yet durable. Call this before truncating to `to`.
    pub(crate) fn settle_cut(&self, to: Offset) {
        self.settle(Some((to, Refusal::new(&"the records were truncated before a flush completed"))));
    }

    /// Fails all handles that are not yet durable.
    pub(crate) fn settle_failed(&self, cause: &impl fmt::Display) {
        self.settle(Some((Offset::ZERO, Refusal::new(cause))));
    }

    /// Flushes as the leader, and returns the wakers that the caller must call. No other group flush may be running.
    fn lead(self: &Arc<Self>, mut table: MutexGuard<'_, CommitState>) -> (Result<()>, Vec<Waker>) {
        table.flushing = true;
        let pace = table.pace;
        table.gathering = Some(current());
        drop(table);
        self.group_commit.gather(pace);
        let begun = Instant::now();
        let result = self.flush_to(self.log_end(), false);
        let not = result.as_ref().err().map(|error| (Offset::ZERO, Refusal::of_flush(error)));
        let mut table = self.group_commit.table.lock();
        table.flushing = false;
        table.gathering = None;
        let waited = table.waiting.len() + table.awaited;
        table.pace.flushed(begun, waited);
        (result, self.settle_in(table, not))
    }

    /// Makes the records below `end` durable through group commit, excluding any that are truncated
    /// meanwhile.
    pub(crate) fn flush_for(self: &Arc<Self>, end: Offset) -> Result<()> {
        self.check_health()?;
        // Pairs with the stores on close, after which flushes no longer advance the marks.
        let closed = || self.closed.load(Ordering::Acquire);
        self.wait_until(|_| {
            if self.reached(end) || self.reached(self.log_end()) || closed() {
                Some(Ok(()))
            } else {
                self.fence.is_set().then(|| Err(self.fenced()))
            }
        })?;
        if closed() { self.flush_to(end, false) } else { Ok(()) }
    }

    /// Blocks until `answer` returns a result, leading a flush whenever none is running.
    fn wait_until(self: &Arc<Self>, answer: impl Fn(&CommitState) -> Option<Result<()>>) -> Result<()> {
        loop {
            let table = self.group_commit.table.lock();
            if let Some(answer) = answer(&table) {
                return answer;
            }
            if table.flushing {
                self.group_commit.wait_for_end(table);
                continue;
            }
            let (result, wakers) = self.lead(table);
            wakers.into_iter().for_each(Waker::wake);
            if let Err(error) = result {
                // The failure may affect only later records.
                return match answer(&self.group_commit.table.lock()) {
                    Some(Ok(())) => Ok(()),
                    _ => Err(error),
                };
            }
        }
    }

    /// Flushes once for awaited handles. Returns their wakers, and whether others are still waiting.
    fn flush_awaited(self: &Arc<Self>) -> (Vec<Waker>, bool) {
        let mut table = self.group_commit.table.lock();
        while table.flushing && table.awaited > 0 {
            self.group_commit.wait_for_end(table);
            table = self.group_commit.table.lock();
        }
        let mut wakers = Vec::new();
        if table.awaited > 0 {
            // `lead` reports a failure to every waiter.
            (_, wakers) = self.lead(table);
            table = self.group_commit.table.lock();
        }
        table.attended = table.awaited > 0;
        (wakers, table.attended)
    }

    fn schedule_flush_awaited(self: &Arc<Self>) {
        FlushTask {
            log: Arc::downgrade(self),
            running: Arc::clone(&self.group_commit.task),
            scheduler: Arc::clone(&self.scheduler),
        }
        .spawn();
    }
}

/// The task that flushes for awaited handles.
struct FlushTask {
    log: Weak<Inner>,
    running: Arc<Mutex<()>>,
    scheduler: Arc<dyn Scheduler>,
}

impl FlushTask {
    fn spawn(self) {
        Arc::clone(&self.scheduler).spawn_blocking("sync-asked", Box::new(move || self.run()));
    }

    fn run(self) {
        let running = self.running.lock();
        let (wakers, again) = self.log.upgrade().map(|log| log.flush_awaited()).unwrap_or_default();
        // A waker may drop the log, which takes this lock.
        drop(running);
        wakers.into_iter().for_each(Waker::wake);
        // Reschedule instead of looping, so that other logs get a turn.
        if again {
            self.spawn();
        }
    }
}

/// A handle that completes when appended records are durable. Call [`wait`](Self::wait) or await it.
///
/// Durable records survive a power failure: their bytes, all earlier records and their segments' directory
/// entries are synced. Concurrent waiters share one flush. The handle starts no flush until it is waited on
/// or awaited, and dropping it does not undo the append.
///
/// An error means that a flush failed, the records were truncated, or the log was abandoned. The records may
/// still be on disk.
///
/// The future works on any executor and does not block it. If no other thread flushes the log, the flush runs
/// through [`Scheduler::spawn_blocking`], concurrently with the flushes of other logs.
#[must_use = "a durability handle starts no flush unless you call `wait` or await it"]
pub struct FlushHandle {
    log: Arc<Inner>,
    id: u64,
    end: Offset,
    /// Whether polling has seen the handle succeed and leave the table, so that `drop` can skip the lock.
    served: bool,
}

/// # Waiting for durability
impl Log {
    /// Returns a handle that completes when all records appended so far are durable.
    ///
    /// # Errors
    /// [`Error::Closed`], [`Error::Fenced`] or [`Error::Offline`] if the log is not writable. [`Error::Unflushed`] if
    /// the drop of a [`BatchWriter`](crate::BatchWriter) has lost records.
    #[doc(hidden)]
    pub fn durability(&self) -> Result<FlushHandle> {
        self.inner.locked(|_| {
            self.inner.check_writable()?;
            self.inner.check_no_dropped_records()?;
            Ok(self.inner.register_durability(self.inner.log_end()))
        })
    }
}

impl FlushHandle {
    /// Returns the exclusive end offset of the records that this handle covers.
    pub fn end_offset(&self) -> Offset {
        self.end
    }

    /// Blocks until the records are durable. If no flush is running, the calling thread flushes for all
    /// waiters.
    ///
    /// # Errors
    /// The flush error if this thread's flush failed. Otherwise [`Error::NotDurable`] if durability cannot be
    /// confirmed.
    pub fn wait(self) -> Result<()> {
        self.log.wait_until(|table| self.answer(table))
    }

    /// Works like [`wait`](Self::wait), but reports a failed call in the same way whichever thread has flushed.
    pub(crate) fn wait_for(&self) -> Result<()> {
        self.log.wait_until(|table| self.answer(table)).map_err(|error| self.with_cause(error))
    }

    /// Replaces this handle's [`Error::NotDurable`] with the error of the flush, if that has left the log usable.
    #[cold]
    pub(crate) fn with_cause(&self, error: Error) -> Error {
        let table = self.log.group_commit.table.lock();
        let failed_call = table.refused.get(&self.id).and_then(|refusal| refusal.failed_call.as_ref());

        match (error, failed_call) {
            (Error::NotDurable { .. }, Some(failed_call)) => Error::Io(copy_of(failed_call)),
            (error, _) => error,
        }
    }

    /// Returns the result if the handle has completed, or `None` if it is still pending.
    ///
    /// This does not start a flush. Call [`wait`](Self::wait) or await the handle to make progress.
    pub fn check(&self) -> Option<Result<()>> {
        self.answer(&self.log.group_commit.table.lock())
    }

    fn key(&self) -> (Offset, u64) {
        (self.end, self.id)
    }

    fn answer(&self, table: &CommitState) -> Option<Result<()>> {
        if table.pending.contains_key(&self.key()) { self.early_result() } else { Some(self.given(table)) }
    }

    /// Returns the result of a resolved handle.
    fn given(&self, table: &CommitState) -> Result<()> {
        table.refused.get(&self.id).map_or(Ok(()), |refusal| Err(self.not(&refusal.message)))
    }

    /// Returns the result of a pending handle, if the log's state already determines it.
    fn early_result(&self) -> Option<Result<()>> {
        if self.log.reached(self.end) {
            return Some(Ok(()));
        }
        self.log.fence.is_set().then(|| Err(self.not(&self.log.fence.cause())))
    }

    #[cold]
    fn not(&self, cause: &str) -> Error {
        Error::NotDurable { dir: self.log.dir.clone(), end: self.end, cause: cause.to_owned() }
    }
}

impl Future for FlushHandle {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut table = self.log.group_commit.table.lock();
        let before = match table.pending.get_mut(&self.key()) {
            Some(entry) => match self.early_result() {
                Some(answer) => return Poll::Ready(answer),
                None => entry.replace(context.waker().clone()),
            },
            None => {
                let given = self.given(&table);
                drop(table);
                self.served = given.is_ok();
                return Poll::Ready(given);
            }
        };
        if before.is_none() {
            table.awaited += 1;
            self.log.group_commit.count(&mut table);
        }
        let attended = std::mem::replace(&mut table.attended, true);
        drop(table);
        // Drop the waker outside the lock: it may drop a task that owns another handle.
        drop(before);
        if !attended {
            self.log.schedule_flush_awaited();
            // The scheduler may have run the flush inline.
            if let Some(answer) = self.check() {
                return Poll::Ready(answer);
            }
        }
        Poll::Pending
    }
}

impl Drop for FlushHandle {
    fn drop(&mut self) {
        note_drop();
        if self.served {
            return;
        }
        let group_commit = &self.log.group_commit;
        let mut table = group_commit.table.lock();
        let waker = match table.pending.remove(&self.key()) {
            Some(waker) => waker,
            None => {
                table.refused.remove(&self.id);
                return;
            }
        };
        if waker.is_some() {
            table.awaited -= 1;
            group_commit.count(&mut table);
        }
        // Drop the waker outside the lock, as in `poll`.
        drop(table);
        drop(waker);
    }
}

impl fmt::Debug for FlushHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FlushHandle").field("end", &self.end).field("answer", &self.check()).finish()
    }
}
