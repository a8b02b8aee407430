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
//! A small commit of a durable topic goes to the journal instead, through the store's [`Committer`] and together with
//! those of other partitions. So does every commit that holds part of a transaction.
//!
//! The queue must be the log's only writer, because a record's offset is derived from its position in the commit.
//! No lock is held across I/O, or while a waker is called or dropped.

mod atomic;
mod batches;
mod committer;
mod freeze;
mod health;
mod pause;
mod run;

use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::task::{Poll, Waker};

use kseg_format::BATCH_OVERHEAD;
use kseg_log::{Clock, Log, Offset, Scheduler, SystemClock};

use self::atomic::Atomic;
pub(crate) use self::atomic::{Part, SIZE_MAX as TRANSACTION_BYTES_MAX};
use self::batches::{Batch, Batches, Group};
pub(crate) use self::committer::Committer;
use self::health::Failures;
pub use self::health::Health;
use self::run::Run;
use crate::error::{Error, Result};
use crate::space::offload::Offload;
use crate::sync::{Mutex, MutexGuard, block_on};
use crate::write::ack::{Ack, Commit, register};
use crate::write::record::Record;
use crate::write::save::Save;

/// The longest time before a commit starts for records that no caller waits for.
const LINGER_MS: u64 = 10;
/// The time after which an idle durable queue frees its buffers.
const IDLE_MS: u64 = 500;
/// The size from which a commit syncs its own segment, so that a stream is not written twice.
const SHARED_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) batch_bytes: usize,
    /// Appends wait while this many bytes are queued. The running commit holds at most as many again.
    pub(crate) queue_bytes: usize,
    /// 0 disables the journal.
    pub(crate) journal_bytes: u64,
    /// The memory for records that are in the journal and not yet in their segments.
    pub(crate) tail_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { batch_bytes: 64 << 10, queue_bytes: 1 << 20, journal_bytes: 128 << 20, tail_bytes: 32 << 20 }
    }
}

#[derive(Debug)]
pub(crate) struct Queue {
    log: Arc<Log>,
    timer: Arc<dyn Scheduler>,
    /// `None` if the store has no journal.
    committer: Option<Arc<Committer>>,
    limits: Limits,
    state: Mutex<State>,
    /// Held while old segments are deleted or shrunk.
    pub(crate) reclaiming: Mutex<()>,
    pub(crate) offload: Option<Arc<Offload>>,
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
    running_size: RunningSize,
    /// The size of the readable and queued records above which appends fail.
    cap: Option<u64>,
    /// Whether the pool has a job for this queue.
    scheduled: bool,
    /// Whether the committer has this queue in its list.
    listed: bool,
    timer_armed: bool,
    /// The appends that wait for uploads to free disk space, during a pause.
    paused: Option<Vec<Waker>>,
    durable: bool,
    closed: bool,
    lost: Lost,
    failures: Failures,
}

/// The extent of the commit that a thread is writing, or else of the last one.
#[derive(Clone, Copy, Debug, Default)]
struct RunningSize {
    /// The offset of its first record, and the one after its last.
    start: u64,
    end: u64,
    bytes: usize,
    /// The readable size of the log when the commit began. Known only if the partition has a cap.
    stored_before: u64,
}

/// The commit that appends currently join.
#[derive(Debug, Default)]
struct Next {
    commit: Option<Arc<Commit>>,
    records: u64,
    /// The approximate size of the records before compression.
    bytes: usize,
    /// The positions among the records, by index.
    saves: Vec<(u64, Save)>,
    /// Set if it holds part of a transaction.
    atomic: Option<Box<Atomic>>,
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
    /// Returns whether the next commit can share a sync with other partitions.
    fn is_shared(&self) -> bool {
        self.next.atomic.is_some()
            || (self.durable && !self.next.flush && self.batches.size < SHARED_BYTES_MAX)
    }

    fn take_next(&mut self) -> (Next, Vec<Batch>) {
        self.generation += 1;
        (mem::take(&mut self.next), self.batches.take())
    }
}

impl Queue {
    /// Creates a durable queue.
    pub(crate) fn new(
        log: Arc<Log>,
        timer: Arc<dyn Scheduler>,
        committer: Option<Arc<Committer>>,
        limits: Limits,
        offload: Option<Arc<Offload>>,
    ) -> Arc<Queue> {
        let state = Mutex::new(State { durable: true, ..State::default() });
        Arc::new(Queue { log, timer, committer, limits, state, reclaiming: Mutex::default(), offload })
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns the first offset that has not been deleted, which may be only in the archive.
    pub(crate) fn start_offset(&self) -> Offset {
        self.offload.as_ref().map_or_else(|| self.log.log_start_offset(), |offload| offload.starts().0)
    }

    pub(crate) fn timer(&self) -> &Arc<dyn Scheduler> {
        &self.timer
    }

    /// Returns the approximate size of the records that wait for a commit.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.state.lock().batches.size
    }

    pub(crate) fn set_cap(&self, cap: Option<u64>) {
        self.state.lock().cap = cap;
    }

    /// Notes a deletion. If it has reached the last commit, the next one goes straight to its segment, because the next
    /// deletion would have to sync it there anyway.
    pub(crate) fn deleted_before(&self, offset: u64) {
        let mut state = self.state.lock();
        state.next.flush |=
            state.durable && offset >= state.running_size.start.max(1) && state.generation > 0;
    }

    pub(crate) fn set_durable(&self, durable: bool) {
        let mut state = self.state.lock();
        // The armed timer may have the longer period.
        state.timer_armed &= state.durable == durable;
        state.durable = durable;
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

    /// Queues records as one batch, provided that the first one gets the offset `expected`.
    pub(crate) async fn append_all<'a>(
        self: &Arc<Self>,
        expected: Option<u64>,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<Ack> {
        let batch = self.state.lock().batches.empty_batch(&self.log, usize::MAX);
        let group = Group::new(batch, records)?;
        loop {
            {
                let mut state = self.lock_open()?;
                if let Some(conflict) = self.conflict(&mut state, expected) {
                    return Ok(conflict);
                }
                if self.admit(&mut state, group.size)? {
                    let (records, bytes) = (group.len(), group.size);
                    state.batches.push_group(group);
                    return Ok(self.join(&mut state, records, bytes));
                }
            }
            self.space().await;
        }
    }

    /// Queues a position for the internal topic. It takes effect in memory when it is committed.
    pub(crate) async fn append_save(self: &Arc<Self>, save: Save) -> Result<Ack> {
        loop {
            {
                let (mut state, record) = (self.lock_open()?, save.record());
                let size = record.size();
                if self.admit(&mut state, size)? {
                    let time = record.timestamp_or(|| SystemClock.now_ms());
                    state.batches.push(&self.log, self.limits.batch_bytes, (&record, size), time)?;
                    let index = state.next.records;
                    state.next.saves.push((index, save));
                    return Ok(self.join(&mut state, 1, size));
                }
            }
            self.space().await;
        }
    }

    /// Returns an `Ack` that fails, unless the next record gets the offset `expected`.
    ///
    /// The `Ack` waits for the queued records, because the offset that it reports depends on them.
    fn conflict(self: &Arc<Self>, state: &mut State, expected: Option<u64>) -> Option<Ack> {
        let expected = expected?;
        let written = if state.running.is_some() { state.running_size.end } else { self.log_end() };
        (written + state.next.records != expected).then(|| self.join(state, 0, 0).conflicting(expected))
    }

    fn log_end(&self) -> u64 {
        self.log.appended_end().get().unsigned_abs()
    }

    /// Queues a record, or returns `None` if the queue is full.
    #[inline(always)]
    fn try_append(self: &Arc<Self>, record: &Record<'_>) -> Result<Option<Ack>> {
        let (time, size) = (record.timestamp_or(|| SystemClock.now_ms()), record.size());
        let mut state = self.lock_open()?;
        if !self.admit(&mut state, size)? {
            return Ok(None);
        }
        state.batches.push(&self.log, self.limits.batch_bytes, (record, size), time)?;
        let ack = self.join(&mut state, 1, size);
        // A durable commit costs a sync, so it starts early only for a stream.
        let is_worth_starting = || !state.durable || state.batches.size >= self.limits.queue_bytes / 4;
        if !state.next.due && state.batches.has_full_batch() && is_worth_starting() {
            self.request(state);
        }
        Ok(Some(ack))
    }

    /// Locks the queue for an append.
    #[inline]
    fn lock_open(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        if mem::take(&mut state.lost.fail_append) {
            self.check_lost(&state.lost)?;
        }
        Ok(state)
    }

    /// Returns whether the queue can take `bytes` now. The caller must wait for [`space`](Self::space) otherwise.
    #[inline]
    fn admit(&self, state: &mut State, bytes: usize) -> Result<bool> {
        if state.cap.is_some() {
            self.check_cap(state, bytes)?;
        }
        Ok(state.paused.is_none()
            && self.has_space(state)
            && (state.next.atomic.is_none() || self.admit_atomic(state, bytes)))
    }

    fn check_cap(&self, state: &State, bytes: usize) -> Result<()> {
        let Some(limit) = state.cap.filter(|_| bytes > 0) else { return Ok(()) };
        if (bytes + BATCH_OVERHEAD) as u64 > limit {
            let (path, size) = (self.log.dir().into(), bytes + BATCH_OVERHEAD);
            return Err(Error::RecordTooLarge { path, size, limit: limit as usize });
        }
        let (sizes, running) = (self.log.sizes(), state.running_size);
        let mut stored = sizes.readable;
        if state.running.is_some() && sizes.end.get().unsigned_abs() < running.end {
            // The log may have some batches of the commit already.
            stored = stored.min(running.stored_before) + (running.bytes + BATCH_OVERHEAD) as u64;
        }
        if stored.saturating_add((state.next.bytes + bytes + BATCH_OVERHEAD) as u64) > limit {
            return Err(Error::PartitionFull { path: self.log.dir().into(), limit });
        }
        Ok(())
    }

    fn has_space(&self, state: &State) -> bool {
        let is_full = state.next.atomic.as_ref().is_some_and(|atomic| atomic.is_full);
        (state.batches.size < self.limits.queue_bytes && !is_full) || state.next.commit.is_none()
    }

    /// Waits until the queue has had space.
    async fn space(self: &Arc<Self>) {
        if self.offload.is_some() {
            self.resumed().await;
        }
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
    fn join(self: &Arc<Self>, state: &mut State, records: u64, bytes: usize) -> Ack {
        if !mem::replace(&mut state.timer_armed, true) {
            self.arm_timer(state);
        }
        if !state.listed
            && let Some(committer) = self.committer.as_ref().filter(|_| state.durable)
        {
            state.listed = true;
            committer.list(self);
        }
        let commit = state.next.commit.get_or_insert_with(|| Commit::new(Arc::clone(self)));
        let ack = Ack::new(Arc::clone(commit), state.next.records, records);
        state.next.records += records;
        state.next.bytes += bytes;
        ack
    }

    /// Starts a timer that repeats until the queue is idle, and then frees its buffers.
    #[cold]
    fn arm_timer(self: &Arc<Self>, state: &State) {
        // The committer has one timer for all listed queues.
        let lingers = !state.durable || self.committer.is_none();
        let (queue, generation) = (Arc::downgrade(self), state.generation);
        let tick = move || {
            let Some(queue) = queue.upgrade() else { return };
            let mut state = queue.state.lock();
            state.timer_armed =
                state.next.commit.is_some() || state.running.is_some() || state.generation != generation;
            if !state.timer_armed {
                return state.batches.release_buffers();
            }
            queue.arm_timer(&state);
            if lingers {
                queue.request(state);
            }
        };
        self.timer.schedule("store-linger", if lingers { LINGER_MS } else { IDLE_MS }, Box::new(tick));
    }

    /// Returns an `Ack` for a sync of all records appended so far. Pass its result to [`Self::end_flush`].
    pub(crate) fn begin_flush(self: &Arc<Self>, close: bool) -> Result<Ack> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        (state.closed, state.next.flush) = (close, true);
        Ok(self.join(&mut state, 0, 0))
    }

    pub(crate) fn end_flush(&self, result: Result<u64>) -> Result<()> {
        let mut state = self.state.lock();
        if mem::take(&mut state.lost.fail_flush) || state.closed {
            self.check_lost(&state.lost)?;
        }
        result.map(drop)
    }

    /// Waits for the records that are queued now. Their `Ack`s, the next flush and `close` report a failure.
    pub(crate) fn commit_queued(self: &Arc<Self>) {
        let commits = {
            let state = self.state.lock();
            [state.running.clone(), state.next.commit.clone()]
        };
        for commit in commits.into_iter().flatten() {
            self.start(&commit, true);
            commit.wait();
        }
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
        let mut state = self.state.lock();
        if !state.next.commit.as_ref().is_some_and(|next| Arc::ptr_eq(next, commit)) {
            return;
        }
        if !may_block || state.running.is_some() {
            return self.request(state);
        }
        state.next.due = true;
        match self.committer_for(&mut state) {
            Some(committer) => {
                drop(state);
                committer.run();
            }
            None => self.commit(state),
        }
    }

    /// Returns the committer if it should run the next commit, and ensures that it has this queue in its list.
    fn committer_for(self: &Arc<Self>, state: &mut State) -> Option<&Arc<Committer>> {
        let committer = self.committer.as_ref().filter(|_| state.is_shared())?;
        if !mem::replace(&mut state.listed, true) {
            committer.list(self);
        }
        Some(committer)
    }

    /// Takes the next commit for the committer's group. If it cannot join, makes it start on its own.
    fn take_for_group(self: &Arc<Self>) -> Option<Run> {
        let mut state = self.state.lock();
        state.listed = false;
        // The committer takes the parts of a transaction only together.
        let is_ready = state.next.commit.is_some() && state.running.is_none() && state.next.atomic.is_none();
        if is_ready && state.is_shared() {
            return Some(Run::take(self, state));
        }
        self.request(state);
        None
    }

    /// Makes the next commit, if there is one, start on the pool as soon as possible.
    fn request(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        state.next.due = state.next.commit.is_some();
        self.schedule(state);
    }

    /// Submits a job if a commit is due. A running commit calls this when it ends.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        if !state.next.due || state.running.is_some() {
            return;
        }
        if let Some(committer) = self.committer_for(&mut state) {
            drop(state);
            return committer.request();
        }
        if mem::replace(&mut state.scheduled, true) {
            return;
        }
        drop(state);
        let queue = Arc::clone(self);
        kseg_io_backends::spawn_blocking(move || {
            let mut state = queue.state.lock();
            let is_shared = queue.committer.is_some() && state.is_shared();
            let run = state.next.due && state.running.is_none() && !is_shared;
            state.scheduled = run;
            if run {
                queue.commit(state);
            } else {
                queue.schedule(state);
            }
            run
        });
    }

    fn commit(self: &Arc<Self>, state: MutexGuard<'_, State>) {
        let mut run = Run::take(self, state);
        run.write_and_sync();
        run.finish().wake();
    }
}
