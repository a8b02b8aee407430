//! Cleaner threads. Each pass compacts the dirtiest logs, then applies retention to all compacted logs.

use std::sync::Arc;
use std::time::Duration;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::internal::urgency;
use kseg_log::{Log, TopicPartition};

use super::{Job, Manager};
use crate::error::{Error, Result};
use crate::round::{Cleaner, Dirty, Pace, Round};
use crate::states::Outcome;
use crate::stats::RoundStats;
use crate::sync::{AtomicBool, JoinHandle, Ordering, note_drop, sleep, spawn};

/// The time after which a thread ends its pass, to apply retention and to rank the logs again.
const THREAD_PASS_MS: i64 = 1000;
/// The time during which the rounds of a pass share a write of the checkpoints.
pub(super) const SHARED_WRITE_MS: i64 = 1000;

/// The time at which the end of a round reaches the checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointWrite {
    Now,
    /// With a later round, unless the monotonic clock has reached this time.
    DueAt(i64),
}

/// Statistics accumulated over all of a manager's compaction rounds.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
#[non_exhaustive]
pub struct Totals {
    /// The number of completed rounds.
    pub rounds: u64,
    /// The number of aborted rounds.
    pub aborted: u64,
    /// The number of failed rounds.
    pub failed: u64,
    /// Bytes read while copying segments.
    pub bytes_read: u64,
    /// Bytes written to compacted segments.
    pub bytes_written: u64,
    /// The number of segments that retention deleted from compacted logs.
    pub segments_deleted: u64,
    /// The duration of the longest round.
    pub time_max: Duration,
    /// The highest offset map utilization of any round, from 0 to 1.
    pub map_utilization_max: f64,
    /// The total time that rounds waited because appends or flushes were slow.
    pub yielded: Duration,
    /// The number of cleaner threads that panicked.
    pub dead_threads: u64,
    /// The number of errors from log selection, rounds, checkpoints and retention. [`Manager::last_failure`]
    /// returns the latest.
    pub troubles: u64,
}

/// The outcome of one [`Manager::pass`] or [`Manager::pass_while`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Pass {
    /// The partition that was cleaned last, its first dirty offset, and the result of the round.
    pub cleaned: Option<(TopicPartition, Offset, Round)>,
    /// The partition whose round was aborted, if any.
    pub aborted: Option<TopicPartition>,
    /// The partitions whose inspection, round, checkpoint or retention failed, each with its error. They are
    /// marked uncleanable, unless the process merely ran out of file descriptors, memory or disk space.
    pub failed: Vec<(TopicPartition, Error)>,
    /// The number of segments deleted by retention.
    pub deleted: usize,
}

impl Pass {
    /// Returns whether a round completed or was aborted, in which case another pass may find more work.
    pub fn did_something(&self) -> bool {
        self.cleaned.is_some() || self.aborted.is_some()
    }
}

/// The hooks through which a store shares its logs with a pass. It is not part of the stable API.
pub trait Host {
    /// Calls `round`, and keeps other rewrites of `log` out meanwhile.
    fn around_round(&self, _log: &Arc<Log>, round: &mut dyn FnMut()) {
        round();
    }

    /// Is called before each read of a round, while the round holds no lock of its log.
    fn between_steps(&self, _log: &Log) {}
}

/// The host of a pass that needs no hooks.
struct NoHost;

impl Host for NoHost {}

/// The stop flag of one set of threads.
#[derive(Debug)]
pub(super) struct StopFlag(AtomicBool);

impl StopFlag {
    pub(super) fn new() -> StopFlag {
        StopFlag(AtomicBool::new(false))
    }

    fn is_set(&self) -> bool {
        // Pairs with the Release of `request_stop`.
        self.0.load(Ordering::Acquire)
    }
}

/// A guard that ends a partition's in-progress state, even after a panic, so that waiters are released.
struct InProgressGuard<'m> {
    manager: &'m Manager,
    partition: TopicPartition,
    /// `true` for compaction, `false` for retention.
    round: bool,
    ended: bool,
}

impl<'m> InProgressGuard<'m> {
    fn new(manager: &'m Manager, partition: TopicPartition, round: bool) -> Self {
        InProgressGuard { manager, partition, round, ended: false }
    }

    fn cleaned(mut self, end: Option<Offset>, write: CheckpointWrite) -> Result<Outcome> {
        self.ended = true;
        self.manager.done_cleaning(&self.partition, end, write)
    }

    fn deleted(mut self) -> Result<Outcome> {
        self.ended = true;
        self.manager.done_deleting(&self.partition)
    }
}

impl Drop for InProgressGuard<'_> {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        let partition = &self.partition;
        self.manager.waiting.remove(partition);
        let mut shared = self.manager.shared.lock();
        shared.totals.failed += u64::from(self.round);
        let ended = shared.states.done(partition);
        let error = ended.err().unwrap_or_else(|| Error::Panicked { partition: partition.clone() });
        self.manager.mark(&mut shared, partition, &error);
        drop(shared);
        self.manager.changed.notify_all();
    }
}

/// The manager's cancellation and throttling of one round.
struct ManagedPace<'m> {
    manager: &'m Manager,
    stop: &'m StopFlag,
    host: &'m dyn Host,
    partition: &'m TopicPartition,
    log: &'m Log,
}

impl Pace for ManagedPace<'_> {
    fn check(&self) -> Result<()> {
        if self.stop.is_set() {
            return Err(Error::ShuttingDown);
        }
        self.host.between_steps(self.log);
        self.manager.shared.lock().states.check(self.partition)
    }

    fn moved(&self, bytes: u64) {
        let now_ms = self.manager.monotonic.now_ms();
        let throttled = self.manager.throttle.moved(bytes, now_ms);
        let yielded =
            self.manager.backpressure.wait_ms(|| self.log.pressure(), now_ms, urgency().unwrap_or(0.0));

        let mut wait = throttled.max(yielded);
        // Sleep in short steps so that an abort takes effect promptly.
        while wait > 0 && self.check().is_ok() {
            let chunk = wait.min(50);
            sleep(Duration::from_millis(chunk));
            wait -= chunk;
        }
    }
}

impl Manager {
    /// Compacts the dirtiest eligible log, if any, then applies retention to all idle compacted logs.
    ///
    /// Errors are returned in [`Pass::failed`]. If the round fails, retention is postponed to the next pass.
    ///
    /// Each call inspects every log. To compact many, use [`pass_while`](Self::pass_while).
    pub fn pass(&self, cleaner: &mut Cleaner) -> Pass {
        self.shared.lock().driven_by_caller = true;
        self.run_pass(&StopFlag::new(), &NoHost, cleaner, None)
    }

    /// Works like [`pass`](Self::pass), but runs one round on each eligible log, dirtiest first.
    ///
    /// Calls `proceed` between two rounds, and leaves the remaining logs to a later pass if it returns `false`.
    pub fn pass_while(&self, cleaner: &mut Cleaner, mut proceed: impl FnMut() -> bool) -> Pass {
        self.shared.lock().driven_by_caller = true;
        self.run_pass(&StopFlag::new(), &NoHost, cleaner, Some(&mut proceed))
    }

    /// Runs one round on each eligible log, and calls the hooks of `host`.
    #[doc(hidden)]
    pub fn pass_for(&self, host: &dyn Host, cleaner: &mut Cleaner) -> Pass {
        self.shared.lock().driven_by_caller = true;
        self.run_pass(&StopFlag::new(), host, cleaner, Some(&mut || true))
    }

    /// Calls `passes`, whose rounds share their writes of the checkpoints like those of one pass. Also returns the failures of
    /// the last write.
    #[doc(hidden)]
    pub fn sharing_writes<T>(&self, passes: impl FnOnce() -> T) -> (T, Vec<(TopicPartition, Error)>) {
        self.shared.lock().shared_write_ms = Some(self.monotonic.now_ms().saturating_add(SHARED_WRITE_MS));
        let result = passes();

        let mut shared = self.shared.lock();
        shared.shared_write_ms = None;
        (result, self.write_raised(&mut shared))
    }

    /// Runs a pass. Without `proceed`, it has at most one round.
    fn run_pass(
        &self,
        stop: &StopFlag,
        host: &dyn Host,
        cleaner: &mut Cleaner,
        mut proceed: Option<&mut dyn FnMut() -> bool>,
    ) -> Pass {
        let mut pass = Pass::default();
        let mut queue = self.rank(&mut pass.failed);
        let mut is_good = true;
        let mut write_ms = i64::MIN;

        while let Some(job) = self.next_job(&mut queue, &mut pass.failed) {
            let now_ms = self.monotonic.now_ms();
            if write_ms <= now_ms {
                write_ms = now_ms.saturating_add(SHARED_WRITE_MS);
            }

            let is_last = queue.is_empty() || proceed.is_none();
            let write = if is_last { CheckpointWrite::Now } else { CheckpointWrite::DueAt(write_ms) };
            host.around_round(&job.log, &mut || {
                is_good &= self.clean(&job, write, stop, host, cleaner, &mut pass);
            });
            if is_last || proceed.as_mut().is_some_and(|proceed| !proceed()) {
                break;
            }
        }

        pass.failed.extend(self.write_raised(&mut self.shared.lock()));
        if is_good {
            self.delete_old_segments(stop, &mut pass);
        }
        pass
    }

    /// Runs one round and records its outcome. Returns `false` on failure.
    fn clean(
        &self,
        job: &Job,
        write: CheckpointWrite,
        stop: &StopFlag,
        host: &dyn Host,
        cleaner: &mut Cleaner,
        pass: &mut Pass,
    ) -> bool {
        let taken = InProgressGuard::new(self, job.partition.clone(), true);
        let dirty = Dirty {
            first: job.first_dirty,
            first_uncleanable: job.first_uncleanable,
            now: Timestamp::new(self.clock.now_ms()),
        };
        let pace = ManagedPace { manager: self, stop, host, partition: &job.partition, log: &job.log };
        let cleaned = cleaner.clean_managed(&job.log, dirty, &pace, &|| self.waiting.backlog());
        match &cleaned {
            Ok(round) => self.waiting.cleaned(&job.log, round.stats.bytes_written),
            Err(_) => self.waiting.remove(&job.partition),
        }
        let end = cleaned.as_ref().ok().and_then(|round| round.end);
        let ended = taken.cleaned(end, write);
        let mut shared = self.shared.lock();
        let failed = match cleaned {
            Ok(round) => {
                shared.totals.rounds += 1;
                shared.totals.add(&round.stats);
                if ended.is_ok() {
                    shared.marks.remove(&job.partition);
                }
                shared
                    .rounds
                    .insert(job.partition.clone(), (round.end.unwrap_or(job.first_dirty), round.stats));
                pass.cleaned = Some((job.partition.clone(), job.first_dirty, round));
                None
            }
            // A later pass finds the log again.
            Err(error) if error.is_busy() => None,
            Err(_) if !job.log.is_open() => None,
            Err(error) if error.is_abort() => {
                shared.totals.aborted += 1;
                pass.aborted = Some(job.partition.clone());
                None
            }
            Err(error) => {
                shared.totals.failed += 1;
                Some(error)
            }
        };
        let before = pass.failed.len();
        for error in failed.into_iter().chain(ended.err()) {
            self.mark(&mut shared, &job.partition, &error);
            pass.failed.push((job.partition.clone(), error));
        }
        pass.failed.len() == before
    }

    /// Releases a log returned by [`next_job`](Self::next_job). Stores `end` as its checkpoint unless the round
    /// was aborted.
    ///
    /// # Errors
    /// [`Error::State`] if no round is running, or [`Error::Io`] if the checkpoint cannot be written.
    pub(super) fn done_cleaning(
        &self,
        partition: &TopicPartition,
        end: Option<Offset>,
        write: CheckpointWrite,
    ) -> Result<Outcome> {
        let mut shared = self.shared.lock();
        let ended = shared.states.done(partition);
        // The end of the pass writes a shared checkpoint that is due.
        let write = shared.shared_write_ms.map_or(write, |_| CheckpointWrite::DueAt(i64::MAX));
        let written = match (&ended, end, shared.logs.get(partition).cloned()) {
            (Ok(Outcome::Completed), Some(end), Some(managed)) => match write {
                CheckpointWrite::DueAt(due_ms) if self.monotonic.now_ms() < due_ms => {
                    shared.checkpoints.raise(&managed.dir, partition, end);
                    Ok(())
                }
                _ => shared.write_checkpoint(partition, &managed.dir, Some(end), None),
            },
            _ => Ok(()),
        };
        drop(shared);
        self.changed.notify_all();
        let ended = ended?;
        written?;
        Ok(ended)
    }

    /// Claims the idle logs for retention, except those marked uncleanable.
    ///
    /// Source: Kafka `LogCleanerManager.deletableLogs`.
    fn take_deletable(&self) -> Vec<(InProgressGuard<'_>, Arc<Log>)> {
        let mut taken = Vec::new();
        let now_ms = self.monotonic.now_ms();
        let mut shared = self.shared.lock();
        for log in shared.retained(now_ms) {
            if shared.states.begin(log.partition()) {
                taken.push((InProgressGuard::new(self, log.partition().clone(), false), log));
            }
        }
        taken
    }

    /// Releases a log claimed by [`take_deletable`](Self::take_deletable).
    ///
    /// # Errors
    /// [`Error::State`].
    fn done_deleting(&self, partition: &TopicPartition) -> Result<Outcome> {
        let ended = self.shared.lock().states.done(partition);
        // Only a pause waits for this. Idle threads would otherwise keep waking each other.
        if !matches!(ended, Ok(Outcome::Completed)) {
            self.changed.notify_all();
        }
        ended
    }

    fn delete_old_segments(&self, stop: &StopFlag, pass: &mut Pass) {
        for (taken, log) in self.take_deletable() {
            let partition = taken.partition.clone();
            let pace = ManagedPace { manager: self, stop, host: &NoHost, partition: &partition, log: &log };
            let stopped = pace.check().is_err();
            let deleted = if stopped { Ok(0) } else { log.delete_old_segments().map(|done| done.deleted) };
            let ended = taken.deleted();
            let mut shared = self.shared.lock();
            let failed = match deleted {
                Ok(count) => {
                    pass.deleted += count;
                    shared.totals.segments_deleted += count as u64;
                    None
                }
                Err(error) => Some(Error::Log(error)).filter(|error| !error.is_busy() && log.is_open()),
            };
            for error in failed.into_iter().chain(ended.err()) {
                self.mark(&mut shared, &partition, &error);
                pass.failed.push((partition.clone(), error));
            }
        }
    }

    /// Starts `count` background threads that compact logs until stopped. Each has its own offset map and
    /// buffers.
    ///
    /// The threads stop when the returned handle is dropped, so discarding it is a compiler warning:
    ///
    /// ```compile_fail
    /// #![deny(unused_must_use)]
    /// fn run(manager: std::sync::Arc<kseg_cleaner::Manager>) -> Result<(), kseg_cleaner::Error> {
    ///     manager.start(1)?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if `count` is 0, or [`Error::Io`] if a thread cannot be spawned.
    pub fn start(self: &Arc<Self>, count: usize) -> Result<Threads> {
        if count == 0 {
            let (name, expected) = ("threads", "1 or more".to_owned());
            return Err(Error::Config { name, expected, found: "0".to_owned() });
        }
        let stop = Arc::new(StopFlag::new());
        let mut threads = Threads { manager: self.clone(), stop: stop.clone(), handles: Vec::new() };
        for number in 0..count {
            let (guard, stop) = (ThreadGuard::new(self.clone()), stop.clone());
            let cleaner = Cleaner::new(self.options.cleaner.clone())?;
            let started = spawn(format!("kseg-cleaner-{number}"), move || guard.run(&stop, cleaner));
            match started {
                Ok(handle) => threads.handles.push(handle),
                Err(error) => {
                    let path = std::path::Path::new("");
                    return Err(Error::Io(kseg_io_backends::IoError::new("spawn", path, error)));
                }
            }
        }
        Ok(threads)
    }

    pub(super) fn request_stop(&self, stop: &StopFlag) {
        // Pairs with the Acquire of `is_set`.
        stop.0.store(true, Ordering::Release);
        // Locking prevents a lost wakeup: a thread holds the lock from checking the flag until it waits.
        let _shared = self.shared.lock();
        self.changed.notify_all();
    }

    pub(super) fn back_off(&self, stop: &StopFlag) {
        let mut shared = self.shared.lock();
        if !stop.is_set() {
            self.changed.wait_for(&mut shared, Duration::from_millis(self.options.backoff_ms));
        }
    }
}

/// A guard that counts a thread as running, and as dead if its loop does not return.
struct ThreadGuard {
    manager: Arc<Manager>,
    is_in_loop: bool,
}

impl ThreadGuard {
    fn new(manager: Arc<Manager>) -> Self {
        manager.shared.lock().running_threads += 1;
        ThreadGuard { manager, is_in_loop: false }
    }

    fn run(mut self, stop: &StopFlag, mut cleaner: Cleaner) {
        self.is_in_loop = true;
        while !stop.is_set() && !self.manager.has_outlived_its_log() {
            let clock = &self.manager.monotonic;
            let end_ms = clock.now_ms().saturating_add(THREAD_PASS_MS);
            let mut proceed = || !stop.is_set() && clock.now_ms() < end_ms;

            // The pass records its own errors in the manager.
            let pass = self.manager.run_pass(stop, &NoHost, &mut cleaner, Some(&mut proceed));
            if !pass.did_something() || !pass.failed.is_empty() {
                self.manager.back_off(stop);
            }
        }
        self.is_in_loop = false;
    }
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        self.manager.shared.lock().running_threads -= 1;
        if self.is_in_loop {
            self.manager.dead.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Totals {
    fn add(&mut self, stats: &RoundStats) {
        self.bytes_read += stats.bytes_read;
        self.bytes_written += stats.bytes_written;
        self.time_max = self.time_max.max(stats.time);
        self.map_utilization_max = self.map_utilization_max.max(stats.map_utilization);
    }
}

/// A handle to the cleaner threads started by one call to [`Manager::start`].
///
/// Dropping the handle stops those threads. A running round stops at its next read. Completed segment swaps
/// remain, and the rest of the log is unchanged.
#[must_use = "the cleaner threads stop when this handle is dropped"]
pub struct Threads {
    manager: Arc<Manager>,
    stop: Arc<StopFlag>,
    handles: Vec<JoinHandle>,
}

impl Threads {
    /// Returns the manager that the threads work for.
    pub fn manager(&self) -> &Arc<Manager> {
        &self.manager
    }

    /// Returns the number of threads.
    pub fn count(&self) -> usize {
        self.handles.len()
    }

    /// Stops the threads and waits for them to exit.
    pub fn stop(self) {
        self.manager.request_stop(&self.stop);
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        note_drop();
        if !self.stop.is_set() {
            tracing::warn!("stopping the cleaner threads because their handle was dropped");
        }
        self.manager.request_stop(&self.stop);
        for handle in self.handles.drain(..) {
            let _ = handle.join();
        }
    }
}

impl std::fmt::Debug for Threads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Threads").field("count", &self.handles.len()).finish_non_exhaustive()
    }
}
