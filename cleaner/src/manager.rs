//! Scheduling of compaction across logs: selection, states, checkpoints and uncleanable partitions.
//!
//! One mutex guards the shared state and is not held during a round. A round checks for an abort before each
//! read. Callers pause a log before truncating or removing it, and resume it afterwards.
//!
//! A partition whose round fails is skipped for `retry_ms`, and the others continue. If descriptors, memory or disk space were lacking, or
//! another round was running on the log, it is retried in the next pass. Retention continues during a round.
//!
//! Source: Kafka `LogCleanerManager`, `LogCleaner`.

mod dir_events;
#[cfg(loom)]
pub(crate) mod loom_hooks;
mod pause;
mod queue;
mod threads;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::checkpoint::CheckpointError;
use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, Verdict};
use kseg_log::runtime::Clock;
use kseg_log::{Log, TopicPartition};

use crate::backlog::Waiting;
use crate::backpressure::Backpressure;
use crate::checkpoints::Checkpoints;
use crate::dirty::{Rules, Sections};
use crate::error::{Error, Result};
use crate::monotonic_clock::MonotonicClock;
use crate::options::CleanerOptions;
use crate::states::{PartitionState, States};
use crate::stats::RoundStats;
use crate::status::{Next, Status, Uncleanable};
use crate::sync::{AtomicU64, Condvar, Mutex, MutexGuard, Ordering, note_drops};
use crate::throttle::Throttle;
pub use threads::{Host, Pass, Threads, Totals};

/// Options for a [`Manager`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ManagerOptions {
    /// The options of each thread's cleaner. Memory sizes apply per thread.
    pub cleaner: CleanerOptions,
    /// The limit on bytes read and written per second, across all threads
    /// (`log.cleaner.io.max.bytes.per.second`). Must be positive. Default: no limit.
    pub max_bytes_per_second: Option<f64>,
    /// The mean append or flush latency, in milliseconds, above which the cleaner slows down.
    ///
    /// The cleaner sleeps between reads, for longer while latency stays high, but always makes progress.
    /// It sleeps less as its backlog grows or the disk fills.
    /// `None` disables this. Default: 50.
    pub yield_above_ms: Option<f64>,
    /// The milliseconds that an idle thread sleeps before checking for work again (`log.cleaner.backoff.ms`).
    /// Default: 15000.
    pub backoff_ms: u64,
    /// The milliseconds before a failed partition is retried. Doubles with each further failure, up to one
    /// day.
    ///
    /// With `None`, the partition is skipped until [`Manager::clear_uncleanable`] is called. Default: 600000
    /// (ten minutes).
    pub retry_ms: Option<i64>,
}

impl Default for ManagerOptions {
    fn default() -> Self {
        ManagerOptions {
            cleaner: CleanerOptions::default(),
            max_bytes_per_second: None,
            yield_above_ms: Some(50.0),
            backoff_ms: 15_000,
            retry_ms: Some(600_000),
        }
    }
}

impl ManagerOptions {
    /// Checks that every option is in range.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid option.
    pub fn validate(&self) -> Result<()> {
        self.cleaner.validate()?;
        for (name, value) in
            [("max_bytes_per_second", self.max_bytes_per_second), ("yield_above_ms", self.yield_above_ms)]
        {
            if let Some(value) = value.filter(|value| value.is_nan() || *value <= 0.0) {
                let expected = "a number above 0".to_owned();
                return Err(Error::Config { name, expected, found: value.to_string() });
            }
        }
        Ok(())
    }
}

/// A scheduler that compacts the logs of one or more data directories, dirtiest first.
pub struct Manager {
    options: ManagerOptions,
    clock: Arc<dyn Clock>,
    /// The clock for measuring durations.
    monotonic: MonotonicClock,
    shared: Mutex<Shared>,
    /// Notified when a partition's state changes or threads must stop.
    changed: Condvar,
    throttle: Throttle,
    backpressure: Backpressure,
    waiting: Arc<Waiting>,
    /// The number of threads that panicked.
    dead: AtomicU64,
}

struct Shared {
    logs: BTreeMap<TopicPartition, ManagedLog>,
    /// Unregistered partitions whose checkpoint entries are preserved.
    absent: BTreeMap<PathBuf, BTreeSet<TopicPartition>>,
    /// Logs handed over by their directory rather than by [`Manager::add`]. They are released when it detaches.
    attached: BTreeSet<TopicPartition>,
    running_threads: usize,
    /// Whether the caller drives the manager with [`Manager::pass`].
    driven_by_caller: bool,
    /// Whether retention also applies to logs that are not compacted. A data directory applies it to those itself.
    retains_all: bool,
    states: States,
    marks: BTreeMap<TopicPartition, UncleanableMark>,
    checkpoints: Checkpoints,
    /// The monotonic time of the next write of the checkpoints, while several passes share them.
    shared_write_ms: Option<i64>,
    rounds: BTreeMap<TopicPartition, (Offset, RoundStats)>,
    totals: Totals,
    last_failure: Option<(TopicPartition, Uncleanable)>,
    /// The monotonic time of the last selection.
    last_run_ms: i64,
}

/// The record of an uncleanable partition. It is kept during a retry to preserve the failure count.
struct UncleanableMark {
    failure: Uncleanable,
    /// The monotonic time of the next retry.
    due_ms: Option<i64>,
}

#[derive(Clone)]
struct ManagedLog {
    log: Arc<Log>,
    dir: PathBuf,
}

/// A log selected for cleaning. The holder must end its in-progress state.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) partition: TopicPartition,
    pub(crate) log: Arc<Log>,
    pub(crate) first_dirty: Offset,
    pub(crate) first_uncleanable: Offset,
}

note_drops!(Manager);

impl Manager {
    /// Compacts `log` and applies its retention on a background thread, until the returned handle is dropped or the log is closed.
    ///
    /// The log's configuration decides what is removed. The thread checks for work every [`backoff_ms`](ManagerOptions::backoff_ms).
    /// It holds a clone of the log, and [`Threads::manager`] shows its status and its errors.
    ///
    /// # Errors
    /// Those of [`new`](Self::new), [`add`](Self::add) and [`start`](Self::start).
    pub fn start_for(log: &Log, options: ManagerOptions) -> Result<Threads> {
        let (backend, clock) = log.environment();
        let manager = Manager::new(options, backend, clock)?;

        manager.shared.lock().retains_all = true;
        manager.add(log.checkpoint_dir(), log.clone())?;
        manager.start(1)
    }

    /// Returns whether the manager comes from [`start_for`](Self::start_for), and has no open log left.
    fn has_outlived_its_log(&self) -> bool {
        let shared = self.shared.lock();
        shared.retains_all && shared.logs.values().all(|managed| !managed.log.is_open())
    }

    /// Creates a manager with no logs.
    ///
    /// # Errors
    /// [`Error::Config`] if an option is invalid.
    pub fn new(
        options: ManagerOptions,
        backend: Arc<dyn Backend>,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Manager>> {
        options.validate()?;
        let monotonic = MonotonicClock::new(clock.clone());
        let now_ms = monotonic.now_ms();
        Ok(Arc::new(Manager {
            throttle: Throttle::new(options.max_bytes_per_second, now_ms),
            backpressure: Backpressure::new(options.yield_above_ms, now_ms),
            waiting: Waiting::new(),
            options,
            clock,
            monotonic,
            shared: Mutex::new(Shared {
                logs: BTreeMap::new(),
                absent: BTreeMap::new(),
                attached: BTreeSet::new(),
                running_threads: 0,
                driven_by_caller: false,
                retains_all: false,
                states: States::default(),
                marks: BTreeMap::new(),
                checkpoints: Checkpoints::new(backend),
                shared_write_ms: None,
                rounds: BTreeMap::new(),
                totals: Totals::default(),
                last_failure: None,
                last_run_ms: now_ms,
            }),
            changed: Condvar::default(),
            dead: AtomicU64::new(0),
        }))
    }

    /// Returns the manager's options.
    pub fn options(&self) -> &ManagerOptions {
        &self.options
    }

    /// Returns the I/O throttle shared by all cleaner threads.
    pub fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    /// Returns the logs that wait for a round.
    #[doc(hidden)]
    pub fn waiting(&self) -> &Arc<Waiting> {
        &self.waiting
    }

    /// Registers a log whose folder is in `dir`, and creates its cleaner checkpoint file if that is missing.
    ///
    /// The file is in `dir` if that is the log's data directory, and several managers can share it. Otherwise it is in the log's folder.
    ///
    /// Not needed for the logs of a directory attached with [`LogDir::set_compaction`](kseg_log::LogDir::set_compaction).
    ///
    /// # Errors
    /// [`Error::Config`] if `dir` is not the parent of the log's folder. [`Error::Io`] if the checkpoint file cannot be read or created.
    pub fn add(&self, dir: &Path, log: impl Into<Arc<Log>>) -> Result<()> {
        let log = log.into();
        let mut shared = self.shared.lock();
        let checkpoint_dir = log.checkpoint_dir().to_owned();
        if dir != checkpoint_dir {
            shared.checkpoints.check_parent(dir, log.dir())?;
        }

        shared.attached.remove(log.partition());
        shared.add(&checkpoint_dir, log)
    }

    /// Returns the registered partitions in ascending order.
    pub fn partitions(&self) -> Vec<TopicPartition> {
        self.shared.lock().logs.keys().cloned().collect()
    }

    /// Returns a partition's cleaning state, or `None` if it is idle.
    pub fn state(&self, partition: &TopicPartition) -> Option<PartitionState> {
        self.shared.lock().states.get(partition)
    }

    /// Returns the offset up to which a registered partition has been cleaned, if one is recorded.
    ///
    /// # Errors
    /// [`Error::Io`] if the checkpoint file cannot be read.
    pub fn checkpoint(&self, partition: &TopicPartition) -> Result<Option<Offset>> {
        let mut shared = self.shared.lock();
        let Some(managed) = shared.logs.get(partition).cloned() else { return Ok(None) };
        shared.checkpoints.get(&managed.dir, partition)
    }

    /// Returns the parse errors of checkpoint files that have not been rewritten yet.
    ///
    /// The affected logs are cleaned from the start. A `.damaged` copy of each file is saved before it is
    /// rewritten.
    pub fn damaged_checkpoints(&self) -> Vec<CheckpointError> {
        self.shared.lock().checkpoints.damaged().cloned().collect()
    }

    /// Returns the partitions that are skipped because cleaning failed, each with its failure.
    pub fn uncleanable(&self) -> Vec<(TopicPartition, Uncleanable)> {
        let mut marks: Vec<_> =
            self.shared.lock().marks.iter().map(|(p, mark)| (p.clone(), mark.failure.clone())).collect();
        marks.sort_by(|a, b| a.0.cmp(&b.0));
        marks
    }

    /// Returns the total cleanable bytes of the partitions that are skipped after a failure. Removed or
    /// unreadable partitions count as 0.
    pub fn uncleanable_bytes(&self) -> u64 {
        let mut shared = self.shared.lock();
        let now = Timestamp::new(self.clock.now_ms());
        let marked: Vec<ManagedLog> =
            shared.marks.keys().filter_map(|partition| shared.logs.get(partition).cloned()).collect();
        let mut bytes: u64 = 0;
        for managed in marked {
            if let Ok(sections) = shared.sections(&managed, now) {
                bytes = bytes.saturating_add(sections.cleanable_bytes);
            }
        }
        bytes
    }

    /// Makes a failed partition eligible for cleaning again. Returns whether it was marked uncleanable.
    pub fn clear_uncleanable(&self, partition: &TopicPartition) -> bool {
        self.shared.lock().marks.remove(partition).is_some()
    }

    /// Returns the most recent failure and its partition, even if the partition has since recovered.
    ///
    /// [`totals`](Self::totals) has the number of failures.
    pub fn last_failure(&self) -> Option<(TopicPartition, Uncleanable)> {
        self.shared.lock().last_failure.clone()
    }

    /// Returns the milliseconds since the last search for a log to clean, or since creation if there has been
    /// none.
    pub fn since_last_run_ms(&self) -> u64 {
        let last = self.shared.lock().last_run_ms;
        u64::try_from(self.monotonic.now_ms().saturating_sub(last)).unwrap_or(0)
    }

    /// Returns statistics accumulated since the manager was created.
    pub fn totals(&self) -> Totals {
        let mut totals = self.shared.lock().totals;
        // Relaxed: the counter does not synchronize other data.
        totals.dead_threads = self.dead.load(Ordering::Relaxed);
        totals.yielded = Duration::from_millis(self.backpressure.waited_ms());
        totals
    }

    /// Returns the compaction status of every registered log, sorted by partition.
    pub fn status(&self) -> Vec<Status> {
        let now = Timestamp::new(self.clock.now_ms());
        let mut shared = self.shared.lock();
        let logs: Vec<_> = shared.logs.iter().map(|(p, managed)| (p.clone(), managed.clone())).collect();
        logs.into_iter().map(|(partition, managed)| shared.status(partition, &managed, now)).collect()
    }

    /// Writes the checkpoints that are only in memory, and returns the failures. Waits for a write that passes share.
    fn write_raised(&self, shared: &mut MutexGuard<'_, Shared>) -> Vec<(TopicPartition, Error)> {
        let mut failed = Vec::new();
        if let Some(due_ms) = &mut shared.shared_write_ms {
            let now_ms = self.monotonic.now_ms();
            if now_ms < *due_ms {
                return failed;
            }
            *due_ms = now_ms.saturating_add(threads::SHARED_WRITE_MS);
        }

        for (dir, partition) in shared.checkpoints.unwritten() {
            if let Err(error) = shared.write_checkpoint(&partition, &dir, None, None) {
                self.mark(shared, &partition, &error);
                failed.push((partition, error));
            }
        }
        failed
    }

    /// Records a failure and marks the partition uncleanable.
    fn mark(&self, shared: &mut MutexGuard<'_, Shared>, partition: &TopicPartition, error: &Error) {
        let now_ms = self.clock.now_ms();
        let failures = shared.marks.get(partition).map_or(0, |mark| mark.failure.failures).saturating_add(1);
        // The partition is not at fault for a shortage, so the next pass tries again.
        let is_shortage =
            error.io().is_some_and(|error| error.is_resource_limit() || error.verdict() == Verdict::NoSpace);
        let retry_ms = if is_shortage { Some(0) } else { self.options.retry_ms };
        let wait_ms = retry_ms.map(|after| {
            const DAY_MS: i64 = 86_400_000;
            let times = 1_i64 << (failures - 1).min(16);
            after.saturating_mul(times).min(DAY_MS.max(after))
        });
        let failure = Uncleanable {
            reason: error.to_string(),
            kafka_name: error.kafka_name(),
            since_ms: now_ms,
            failures,
            retry_ms: wait_ms.map(|wait_ms| now_ms.saturating_add(wait_ms)),
        };
        tracing::warn!(%partition, %error, "compaction failed");
        shared.totals.troubles += 1;
        shared.last_failure = Some((partition.clone(), failure.clone()));
        if is_shortage {
            return;
        }
        let due_ms = wait_ms.map(|wait_ms| self.monotonic.now_ms().saturating_add(wait_ms));
        shared.marks.insert(partition.clone(), UncleanableMark { failure, due_ms });
    }
}

impl Shared {
    fn add(&mut self, dir: &Path, log: Arc<Log>) -> Result<()> {
        self.checkpoints.anchor(dir, log.dir_anchor());
        self.checkpoints.add(dir, log.config().cleanup_policy.compact)?;
        if let Some(absent) = self.absent.get_mut(dir) {
            absent.remove(log.partition());
        }
        self.logs.insert(log.partition().clone(), ManagedLog { log, dir: dir.to_path_buf() });
        Ok(())
    }

    /// Returns the idle compacted logs that are not waiting for a retry at monotonic time `now_ms`.
    fn candidates(&self, now_ms: i64) -> Vec<(TopicPartition, ManagedLog)> {
        let free = self.logs.iter().filter(|(_, managed)| self.is_candidate(&managed.log, now_ms));
        free.map(|(partition, managed)| (partition.clone(), managed.clone())).collect()
    }

    fn is_candidate(&self, log: &Log, now_ms: i64) -> bool {
        log.config().cleanup_policy.compact && self.is_available(log, now_ms)
    }

    /// Returns the idle logs to which a pass applies retention.
    fn retained(&self, now_ms: i64) -> Vec<Arc<Log>> {
        let logs = self.logs.values().map(|managed| &managed.log);
        let retained = logs.filter(|log| self.retains_all || log.config().cleanup_policy.compact);
        retained.filter(|log| self.is_available(log, now_ms)).cloned().collect()
    }

    /// Returns whether `log` is open, idle and not waiting for a retry.
    fn is_available(&self, log: &Log, now_ms: i64) -> bool {
        let partition = log.partition();
        log.is_open()
            && self.states.get(partition).is_none()
            && self.marks.get(partition).is_none_or(|mark| mark.due_ms.is_some_and(|due| due <= now_ms))
    }

    /// Drops the marks of removed partitions.
    fn forget_old_marks(&mut self) {
        let logs = &self.logs;
        self.marks.retain(|partition, _| logs.contains_key(partition));
    }

    fn sections(&mut self, managed: &ManagedLog, now: Timestamp) -> Result<Sections> {
        let checkpoint = self.checkpoints.get(&managed.dir, managed.log.partition())?;
        Sections::of_log(&managed.log, checkpoint, now)
    }

    fn write_checkpoint(
        &mut self,
        partition: &TopicPartition,
        dir: &Path,
        set: Option<Offset>,
        remove: Option<&TopicPartition>,
    ) -> Result<()> {
        let Shared { logs, absent, checkpoints, .. } = self;
        let there = |p: &TopicPartition| {
            logs.get(p).is_some_and(|managed| managed.dir == dir)
                || absent.get(dir).is_some_and(|absent| absent.contains(p))
        };
        checkpoints.update(dir, there, set.map(|offset| (partition, offset)), remove)
    }

    fn status(&mut self, partition: TopicPartition, managed: &ManagedLog, now: Timestamp) -> Status {
        let last_round = self.rounds.get(&partition).copied();
        let config = managed.log.config();
        let inspected = self.sections(managed, now).and_then(|sections| {
            let active = (managed.log.sealed_segments()?.1, managed.log.active_size()?);
            Ok((sections, active))
        });
        let next = match (&inspected, self.states.get(&partition), self.marks.get(&partition)) {
            _ if !config.cleanup_policy.compact => Next::NotCompacted,
            (_, Some(state), _) => Next::Taken(state),
            (_, None, Some(mark)) => Next::Uncleanable(mark.failure.clone()),
            (Err(error), None, None) => Next::Unknown { reason: error.to_string() },
            (Ok((sections, active)), None, None) => {
                Next::of(sections, &Rules::of(&config), managed.log.last_stable_offset(), *active)
            }
        };
        Status { partition, next, sections: inspected.ok().map(|(sections, _)| sections), last_round }
    }
}

impl fmt::Debug for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Manager").field("options", &self.options).finish_non_exhaustive()
    }
}
