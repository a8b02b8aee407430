//! A partition's write queue, which combines concurrent appends into batches that share a sync.
//!
//! An append copies its record into the open batch, gets its offset and joins the queue's next commit. It does no I/O. One
//! commit of a queue runs at a time, as part of a [`Group`](group::Group).
//!
//! | The commit is | Route | Leader |
//! |---|---|---|
//! | Small and either durable or with a deletion, or part of a transaction | Through the journal | The store's [`Committer`], for all partitions |
//! | Any other | To the segment | One for this queue, or the caller that flushes or closes many queues |
//!
//! The leader is a thread that waits for the commit while no other one is running, or else a job on the blocking pool.
//!
//! The queue must be the log's only writer. No lock is held across I/O, or while a waker is called or dropped.
//!
//! - A record gets its offset when it is queued. Its `Ack` then needs no object for the commit. A failure fails all queued
//!   records, so no offset has to change.
//! - A failed store write also fails the records queued after it. A producer that waits only for its last record would
//!   otherwise miss a gap.

mod append;
mod atomic;
mod batches;
mod committer;
mod flush;
mod freeze;
mod group;
mod health;
mod lone;
mod pause;
mod room;
mod start;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;
mod unflushed;
mod waiters;

use std::mem;
use std::ops::Range;
use std::sync::{Arc, Weak};

use kseg_cleaner::internal::Waiting;
use kseg_log::Offset;
use kseg_log::internal::store::{Deletions, SHARED_BYTES_MAX, StoreLog};
use kseg_log::runtime::Scheduler;
use kseg_repair::internal::unattended::KnownDamage;

use self::atomic::Atomic;
pub(crate) use self::atomic::{Part, SIZE_MAX as TRANSACTION_BYTES_MAX};
use self::batches::Batches;
pub(crate) use self::committer::Committer;
use self::health::Failures;
pub use self::health::Health;
use self::pause::{Pause, Slowdown};
use self::room::RoomWaiters;
use self::waiters::Waiters;
use crate::error::{Error, Result};
use crate::recent::Recent;
use crate::space::alarm::SpaceAlarm;
use crate::space::offload::Offload;
use crate::sync::Mutex;
use crate::write::ack::Ledger;
use crate::write::save::Saves;

/// The longest time before a commit starts for records that no caller waits for.
const LINGER_MS: u64 = 10;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The size up to which records share a write.
    pub(crate) batch_bytes: usize,
    /// Whether such a write consists of batches that suit the index, instead of one.
    pub(crate) splits_batches: bool,
    /// Appends wait while this many bytes are queued. The running commit holds at most as many again.
    pub(crate) queue_bytes: usize,
    /// 0 disables the journal.
    pub(crate) journal_bytes: u64,
    /// The memory for records that are in the journal and not yet in their segments.
    pub(crate) tail_bytes: usize,
    /// See [`self_repair`](crate::StoreBuilder::self_repair).
    pub(crate) self_repair: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            batch_bytes: 64 << 10,
            splits_batches: true,
            queue_bytes: 1 << 20,
            journal_bytes: 128 << 20,
            tail_bytes: 32 << 20,
            self_repair: false,
        }
    }
}

/// The links of a queue to the store's maintenance.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cleanup {
    /// The logs that wait for compaction, if their backlog can slow this queue down.
    pub(crate) compaction: Option<Arc<Waiting>>,
    pub(crate) alarm: Arc<SpaceAlarm>,
}

/// An append that a cap has refused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refused {
    /// Its size.
    pub(crate) bytes: u64,
    /// The end of the records at that time. Later ones have not blocked it.
    pub(crate) end: u64,
}

#[derive(Debug)]
pub(crate) struct Queue {
    log: StoreLog,
    timer: Arc<dyn Scheduler>,
    /// `None` if the store has no journal.
    committer: Option<Arc<Committer>>,
    limits: Limits,
    state: Mutex<State>,
    /// Held while sealed segments are rewritten: by a round of compaction, or by a check that may repair or shrink them.
    pub(crate) rewriting: Mutex<()>,
    /// Held while old segments are deleted or shrunk.
    pub(crate) reclaiming: Mutex<()>,
    pub(crate) damage: KnownDamage,
    pub(crate) offload: Option<Arc<Offload>>,
    cleanup: Cleanup,
    /// The records that the partition's streams share, while it has any.
    pub(crate) recent: Mutex<Weak<Recent>>,
}

#[derive(Debug)]
struct State {
    /// The commit that appends join, and its records.
    next: QueuedCommit,
    batches: Batches,
    demand: Demand,
    goal: Goal,
    running: Option<Running>,
    ledger: Arc<Ledger>,
    /// The bytes committed since the last check of the free disk space.
    unchecked_bytes: usize,
    /// The size of the readable and queued records above which appends fail.
    cap: Option<u64>,
    /// The appends that the cap has refused since the last check of retention. Each has a higher end and fewer bytes than the one before.
    refused: Vec<Refused>,
    room_waiters: RoomWaiters,
    /// Whether the pool has a job for this queue.
    has_job: bool,
    /// Whether the committer has this queue in its list.
    is_listed: bool,
    /// The key of this queue among those that a flush of the store visits.
    unflushed_key: Option<u64>,
    /// The size from which the next commit goes to its segment. The committer sets it when it lists this queue.
    shared_bytes_max: usize,
    /// Whether the queue is the store's [lone writer](lone).
    is_lone: bool,
    timer_armed: bool,
    paused: Option<Pause>,
    slowdown: Option<Slowdown>,
    durable: bool,
    closed: bool,
    lost: Lost,
    failures: Failures,
}

/// A commit that has not finished.
#[derive(Debug, Default)]
struct QueuedCommit {
    /// Its position among the commits of the queue, from 1.
    number: u64,
    offsets: Range<u64>,
    /// The approximate size of the records before compression.
    bytes: usize,
    /// The positions among the records.
    saves: Saves,
    deletions: Deletions,
    /// Set if it holds part of a transaction.
    atomic: Option<Box<Atomic>>,
    waiters: Option<Box<Waiters>>,
}

/// The commit that a leader is writing.
#[derive(Debug)]
struct Running {
    commit: QueuedCommit,
    /// Whether the leader is the committer.
    is_shared: bool,
    /// The readable size of the log when the commit began. Known only if the partition has a cap.
    stored_before: u64,
}

/// The urgency of the next commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Demand {
    /// Nothing has joined it.
    Empty,
    /// A timer or a waiter will start it.
    Lingering,
    /// It starts as soon as possible.
    Due,
}

/// The state that the next commit must reach. A later variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Goal {
    /// That of the topic's durability.
    Acknowledged,
    Durable,
    /// Durable in the segment.
    InSegment,
}

/// Failed records whose `Ack` has not returned the error. The next append, the next flush and `close` each report them.
#[derive(Debug, Default)]
struct Lost {
    records: u64,
    cause: Option<Arc<Error>>,
    fail_append: bool,
    fail_flush: bool,
}

impl QueuedCommit {
    fn new(number: u64, start: u64) -> QueuedCommit {
        QueuedCommit { number, offsets: start..start, ..QueuedCommit::default() }
    }

    fn quiet_saves(&self) -> u64 {
        self.saves.with_prefix("").filter(|save| save.is_quiet).count() as u64
    }
}

impl State {
    /// Returns whether the next commit can share a sync with other partitions.
    #[inline]
    fn can_share(&self) -> bool {
        let skips_journal = self.is_lone && lone::commit_sizes().contains(&self.batches.size);
        let is_small = self.batches.size < self.shared_bytes_max && !skips_journal;
        let needs_sync = self.durable || self.next.deletions.plain.is_some();
        self.next.atomic.is_some() || (needs_sync && is_small && self.goal != Goal::InSegment)
    }

    /// Removes the next commit, without its batches. The one after it starts at `start`.
    #[inline]
    fn take_next(&mut self, start: u64) -> QueuedCommit {
        self.demand = Demand::Empty;
        self.goal = Goal::Acknowledged;
        self.shared_bytes_max = SHARED_BYTES_MAX;
        let following = QueuedCommit::new(self.next.number + 1, start);
        mem::replace(&mut self.next, following)
    }

    /// Returns the commit with the given number, unless it has finished.
    fn pending(&mut self, number: u64) -> Option<&mut QueuedCommit> {
        let running = self.running.as_mut().map(|running| &mut running.commit);
        running.into_iter().chain([&mut self.next]).find(|commit| commit.number == number)
    }
}

impl Queue {
    /// Creates a durable queue.
    pub(crate) fn new(
        log: StoreLog,
        timer: Arc<dyn Scheduler>,
        committer: Option<Arc<Committer>>,
        limits: Limits,
        offload: Option<Arc<Offload>>,
        cleanup: Cleanup,
    ) -> Arc<Queue> {
        let queue = Arc::new_cyclic(|queue| {
            let state = State {
                next: QueuedCommit::new(1, log.appended_end().get().unsigned_abs()),
                batches: Batches::default(),
                demand: Demand::Empty,
                goal: Goal::Acknowledged,
                running: None,
                ledger: Ledger::new(queue.clone(), &log),
                unchecked_bytes: 0,
                cap: None,
                refused: Vec::new(),
                room_waiters: RoomWaiters::default(),
                has_job: false,
                is_listed: false,
                unflushed_key: None,
                shared_bytes_max: SHARED_BYTES_MAX,
                is_lone: false,
                timer_armed: false,
                paused: None,
                slowdown: None,
                durable: true,
                closed: false,
                lost: Lost::default(),
                failures: Failures::default(),
            };
            Queue {
                log,
                timer,
                committer,
                limits,
                state: Mutex::new(state),
                rewriting: Mutex::default(),
                reclaiming: Mutex::default(),
                damage: KnownDamage::default(),
                offload,
                cleanup,
                recent: Mutex::default(),
            }
        });

        // Recovery can leave records that are not durable yet.
        let mut state = queue.state.lock();
        if !queue.has_reached(&state, Goal::Durable) {
            queue.list_unflushed(&mut state);
        }
        drop(state);
        queue
    }

    pub(crate) fn log(&self) -> &StoreLog {
        &self.log
    }

    /// Returns the first offset that has not been deleted, which may be only in the archive.
    pub(crate) fn start_offset(&self) -> Offset {
        self.offload.as_ref().map_or_else(|| self.log.readable_start(), |offload| offload.starts().0)
    }

    /// Returns whether the partition's first records are only in an archive.
    pub(crate) fn has_offloaded_records(&self) -> bool {
        self.offload.as_ref().is_some_and(|offload| {
            let (start, local_start) = offload.starts();
            start < local_start
        })
    }

    pub(crate) fn repairs_itself(&self) -> bool {
        self.limits.self_repair
    }

    pub(crate) fn timer(&self) -> &Arc<dyn Scheduler> {
        &self.timer
    }

    /// Returns the approximate size of the records that wait for a commit.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.state.lock().batches.size
    }

    pub(crate) fn cap(&self) -> Option<u64> {
        self.state.lock().cap
    }

    /// Returns the appends that the cap has refused since the last call.
    pub(crate) fn take_refused(&self) -> Vec<Refused> {
        std::mem::take(&mut self.state.lock().refused)
    }

    pub(crate) fn set_cap(&self, cap: Option<u64>) {
        self.state.lock().cap = cap;
        self.notify_room();
    }

    pub(crate) fn set_durable(&self, durable: bool) {
        let mut state = self.state.lock();
        // The armed timer may have the longer period.
        state.timer_armed &= state.durable == durable;
        state.durable = durable;
    }

    /// Notes that an `Ack` has reported the failure of `records` records.
    pub(crate) fn reported(&self, records: u64) {
        self.state.lock().lost.records -= records;
    }

    /// Returns the offset after the records in the log and its tail.
    fn log_end(&self) -> u64 {
        self.log.appended_end().get().unsigned_abs()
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
}
