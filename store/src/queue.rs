//! A partition's write queue, which combines concurrent appends into batches that share a sync.
//!
//! An append copies its record into the open batch and joins the next [`Commit`]. It does no I/O. One thread at a time
//! runs a commit: it takes all queued batches, writes and syncs them, advances the high watermark and wakes the waiters.
//!
//! | Trigger | The commit runs on |
//! |---|---|
//! | `Ack::wait` while no commit is running, or `close` | the caller's thread |
//! | any other wait, a full batch, a full queue, or the timer | the blocking pool |
//!
//! The queue must be the log's only writer, because a record's offset is derived from its position in the commit.
//! No lock is held across I/O, or while a waker is called or dropped.

mod batches;

use std::future::poll_fn;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use kseg_log::{Clock, Log, Scheduler, SystemClock};

use self::batches::{Batch, Batches, Group};
use crate::ack::{Ack, Commit, Outcome, register};
use crate::error::{Error, Result};
use crate::record::Record;
use crate::sync::{Mutex, MutexGuard, block_on};

/// The longest time before a commit starts for records that no caller waits for.
const LINGER_MS: u64 = 10;
/// The number of bytes between checks of the free disk space.
const SPACE_CHECK_BYTES: usize = 1 << 20;
/// The smallest segment that is rolled because the disk is filling up.
const LOW_SPACE_SEGMENT_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) batch_bytes: usize,
    /// Appends wait while this many bytes are queued. The running commit holds at most as many again.
    pub(crate) queue_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { batch_bytes: 64 << 10, queue_bytes: 1 << 20 }
    }
}

#[derive(Debug)]
pub(crate) struct Queue {
    log: Arc<Log>,
    timer: Arc<dyn Scheduler>,
    limits: Limits,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    batches: Batches,
    next: Next,
    /// The number of commits taken from the queue.
    generation: u64,
    /// The bytes committed since the last check of the free disk space.
    unchecked_bytes: usize,
    /// The commit that a thread is writing.
    running: Option<Arc<Commit>>,
    /// Whether the pool has a job for this queue.
    scheduled: bool,
    timer_armed: bool,
    durable: bool,
    closed: bool,
    lost: Lost,
}

/// The commit that appends currently join.
#[derive(Debug, Default)]
struct Next {
    commit: Option<Arc<Commit>>,
    records: u64,
    /// Whether it should start as soon as possible.
    due: bool,
    /// Whether it syncs even if the topic is not durable.
    flush: bool,
    /// Appends that wait for space.
    blocked: Vec<Waker>,
}

/// Failed records whose `Ack` has not returned the error. The next append, the next flush and `close` each report them.
#[derive(Debug, Default)]
struct Lost {
    records: u64,
    cause: Option<Arc<Error>>,
    fail_append: bool,
    fail_flush: bool,
}

impl State {
    fn take_next(&mut self) -> (Next, Vec<Batch>) {
        self.generation += 1;
        (mem::take(&mut self.next), self.batches.take())
    }
}

impl Queue {
    pub(crate) fn new(log: Arc<Log>, timer: Arc<dyn Scheduler>, limits: Limits, durable: bool) -> Arc<Queue> {
        Arc::new(Queue { log, timer, limits, state: Mutex::new(State { durable, ..State::default() }) })
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    pub(crate) fn timer(&self) -> &Arc<dyn Scheduler> {
        &self.timer
    }

    pub(crate) fn set_durable(&self, durable: bool) {
        self.state.lock().durable = durable;
    }

    #[inline]
    pub(crate) fn append(self: &Arc<Self>, record: &Record<'_>) -> Result<Ack> {
        loop {
            match self.try_append(record)? {
                Some(ack) => return Ok(ack),
                None => block_on(self.space()),
            }
        }
    }

    pub(crate) async fn append_async(self: &Arc<Self>, record: &Record<'_>) -> Result<Ack> {
        loop {
            if let Some(ack) = self.try_append(record)? {
                return Ok(ack);
            }
            self.space().await;
        }
    }

    pub(crate) async fn append_all<'a>(
        self: &Arc<Self>,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<Ack> {
        let batch = self.state.lock().batches.empty_batch(&self.log, usize::MAX);
        let group = Group::new(batch, records)?;
        loop {
            if let Some(mut state) = self.admit()? {
                let records = group.len();
                state.batches.push_group(group);
                return Ok(self.join(&mut state, records));
            }
            self.space().await;
        }
    }

    /// Queues a record, or returns `None` if the queue is full.
    #[inline(always)]
    fn try_append(self: &Arc<Self>, record: &Record<'_>) -> Result<Option<Ack>> {
        let time = record.timestamp_or(|| SystemClock.now_ms());
        let Some(mut state) = self.admit()? else { return Ok(None) };
        state.batches.push(&self.log, self.limits.batch_bytes, record, time)?;
        let ack = self.join(&mut state, 1);
        if !state.next.due && state.batches.has_full_batch() {
            self.request(state);
        }
        Ok(Some(ack))
    }

    /// Locks the queue for an append, or returns `None` if it is full.
    #[inline]
    fn admit(&self) -> Result<Option<MutexGuard<'_, State>>> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        if mem::take(&mut state.lost.fail_append) {
            self.check_lost(&state.lost)?;
        }
        Ok(self.has_space(&state).then_some(state))
    }

    fn has_space(&self, state: &State) -> bool {
        state.batches.size < self.limits.queue_bytes || state.next.commit.is_none()
    }

    /// Waits until the queue has had space.
    async fn space(self: &Arc<Self>) {
        let (mut generation, mut slot) = (None, None);
        poll_fn(|context| {
            let mut state = self.state.lock();
            if self.has_space(&state) || *generation.get_or_insert(state.generation) != state.generation {
                return Poll::Ready(());
            }
            let _replaced = register(&mut state.next.blocked, &mut slot, context.waker());
            self.request(state);
            Poll::Pending
        })
        .await;
    }

    /// Adds the last `records` queued records to the next commit.
    #[inline]
    fn join(self: &Arc<Self>, state: &mut State, records: u64) -> Ack {
        if !mem::replace(&mut state.timer_armed, true) {
            self.arm_timer(state.generation);
        }
        let commit = state.next.commit.get_or_insert_with(|| Commit::new(Arc::clone(self)));
        let ack = Ack::new(Arc::clone(commit), state.next.records, records);
        state.next.records += records;
        ack
    }

    /// Starts a timer that repeats until the queue is idle, and then frees its buffers.
    #[cold]
    fn arm_timer(self: &Arc<Self>, generation: u64) {
        let queue = Arc::downgrade(self);
        let tick = move || {
            let Some(queue) = queue.upgrade() else { return };
            let mut state = queue.state.lock();
            state.timer_armed =
                state.next.commit.is_some() || state.running.is_some() || state.generation != generation;
            if state.timer_armed {
                queue.arm_timer(state.generation);
                queue.request(state);
            } else {
                state.batches.release_buffers();
            }
        };
        self.timer.schedule("store-linger", LINGER_MS, Box::new(tick));
    }

    /// Returns an `Ack` for a sync of all records appended so far. Pass its result to [`Self::end_flush`].
    pub(crate) fn begin_flush(self: &Arc<Self>, close: bool) -> Result<Ack> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        (state.closed, state.next.flush) = (close, true);
        Ok(self.join(&mut state, 0))
    }

    pub(crate) fn end_flush(&self, result: Result<u64>) -> Result<()> {
        let mut state = self.state.lock();
        if mem::take(&mut state.lost.fail_flush) || state.closed {
            self.check_lost(&state.lost)?;
        }
        result.map(drop)
    }

    /// Rejects further appends and makes the queued records durable. Later calls do nothing.
    ///
    /// Needs no free thread in the pool, because the caller may be a pool job or hold a lock that pool jobs wait for.
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        let Ok(ack) = self.begin_flush(true) else { return Ok(()) };
        let running = self.state.lock().running.clone();
        if let Some(running) = running {
            running.wait();
        }
        self.end_flush(ack.wait())
    }

    #[cold]
    fn closed(&self) -> Error {
        Error::Closed { path: self.log.dir().into() }
    }

    #[cold]
    fn check_lost(&self, lost: &Lost) -> Result<()> {
        let Some(source) = lost.cause.clone().filter(|_| lost.records > 0) else { return Ok(()) };
        Err(Error::RecordsLost { path: self.log.dir().into(), count: lost.records, source })
    }

    /// Notes that an `Ack` has reported the failure of `records` records.
    pub(crate) fn reported(&self, records: u64) {
        self.state.lock().lost.records -= records;
    }

    /// Ensures that `commit` starts. With `may_block`, runs it on this thread if no other commit is running.
    pub(crate) fn start(self: &Arc<Self>, commit: &Arc<Commit>, may_block: bool) {
        let state = self.state.lock();
        if !state.next.commit.as_ref().is_some_and(|next| Arc::ptr_eq(next, commit)) {
            return;
        }
        if may_block && state.running.is_none() { self.commit(state) } else { self.request(state) }
    }

    /// Makes the next commit, if there is one, start on the pool as soon as possible.
    fn request(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        state.next.due = state.next.commit.is_some();
        self.schedule(state);
    }

    /// Submits a job if a commit is due. A running commit calls this when it ends.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if !state.next.due || state.running.is_some() || mem::replace(&mut state.scheduled, true) {
            return;
        }
        drop(state);
        let queue = Arc::clone(self);
        kseg_io_backends::spawn_blocking(move || {
            let mut state = queue.state.lock();
            let run = state.next.due && state.running.is_none();
            state.scheduled = run;
            if run {
                queue.commit(state);
            }
            run
        });
    }

    fn commit(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        state.running = state.next.commit.clone();
        state.unchecked_bytes += state.batches.size;
        let check_space = state.unchecked_bytes >= SPACE_CHECK_BYTES;
        state.unchecked_bytes %= SPACE_CHECK_BYTES;
        let (mut current, mut batches) = state.take_next();
        let sync = state.durable || current.flush;
        drop(state);
        let write = AssertUnwindSafe(|| {
            current.blocked.drain(..).for_each(Waker::wake);
            if check_space {
                // If the failure matters, the write reports it too.
                let _ = self.log.roll_if_space_is_low(LOW_SPACE_SEGMENT_BYTES);
            }
            self.write(&mut batches, sync)
        });
        // Loom reports a failed model by panicking.
        let outcome =
            if cfg!(loom) { write() } else { catch_unwind(write).unwrap_or_else(|_| self.abandon()) };

        let mut state = self.state.lock();
        state.running = None;
        let mut cancelled = Next::default();
        if let Some(error) = &outcome.error {
            // Fail the later records too. Otherwise a producer that waits only for its last record would miss a gap.
            (cancelled, _) = state.take_next();
            let records = state.lost.records + current.records - outcome.committed + cancelled.records;
            state.lost =
                Lost { records, cause: Some(Arc::new(error.clone())), fail_append: true, fail_flush: true };
        } else {
            state.batches.recycle(batches, 2 + self.limits.queue_bytes / self.limits.batch_bytes.max(4096));
        }
        self.schedule(state);
        cancelled.blocked.into_iter().for_each(Waker::wake);
        if let Some(commit) = cancelled.commit {
            commit.finish(Outcome { committed: 0, ..outcome.clone() });
        }
        if let Some(commit) = current.commit {
            commit.finish(outcome);
        }
    }

    /// Closes the log after a panic in a backend or a waker, which leaves its state unknown.
    #[cold]
    fn abandon(&self) -> Outcome {
        self.log.abandon();
        let error =
            Error::storage(format!("{}: a write panicked; reopen the store", self.log.dir().display()));
        Outcome { first_offset: 0, committed: 0, error: Some(error) }
    }

    /// Appends the batches up to the first failure, syncs them if required, and only then makes them visible.
    fn write(&self, batches: &mut [Batch], sync: bool) -> Outcome {
        let first = self.log.log_end_offset();
        let mut end = first;
        let written = batches.iter_mut().try_for_each(|batch| {
            let last = batch.writer.flush()?.and_then(|info| info.last_offset);
            end = last.map_or(end, |last| last.next());
            Ok(())
        });
        let synced = if sync { self.log.flush(false) } else { Ok(()) };
        let mut committed = 0;
        if synced.is_ok() {
            self.log.advance_high_watermark(end);
            committed = end.get().abs_diff(first.get());
        }
        Outcome {
            first_offset: first.get().unsigned_abs(),
            committed,
            error: written.and(synced).err().map(Error::from),
        }
    }
}
