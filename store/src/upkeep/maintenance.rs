//! Periodic segment rolls, retention, compaction and checkpoints. A run with nothing to do writes nothing.
//!
//! A store runs its own maintenance task instead of `LogDir::start_background` and cleaner threads. An idle store then
//! writes no checkpoints and holds no offset map.
//!
//! Cleanup works on whole segments, so a run rolls the active segment in these cases. Its age counts from the arrival of its first record.
//!
//! - With a retention limit, its age or size exceeds a quarter of the limit.
//! - In a compacted topic, it is older than one hour or `max.compaction.lag.ms`.
//! - In a compacted topic, it is larger than both 1 MiB and the rest of the partition.
//!
//! With `retention_bytes`, appends also roll the segment at a quarter of the limit, but not below 1 MiB or
//! `max.message.bytes`. If the limit is lowered far below the size of a segment, a run copies the records to keep and
//! deletes the rest.
//!
//! A run checks all partitions, and then compacts those that need it. Meanwhile, a second thread repeats the check after each
//! maintenance interval. The time of the compaction counts towards the interval before the next run. A run starts early once
//! half of the free space has been used, unless the interval exceeds a minute.
//!
//! After a crash, `open` applies the limits if a partition is far above its size limit, unless it offloads its segments
//! or the maintenance interval exceeds a minute.
//!
//! A segment of 4 MiB or more also rolls when it exceeds the free space, so that retention has older segments to free on a full disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kseg_cleaner::{Manager, ManagerOptions};
use kseg_format::{Offset, Uuid};
use kseg_io_backends::internal::as_background;
use kseg_log::TopicPartition;
use kseg_log::internal::store::ClosedLog;
use kseg_log::internal::store::{ErrorClass, StoreLog};
use kseg_log::runtime::{Scheduler, SystemClock};

use super::compaction::{self, Need, Needs};
use super::overdue;
use super::repair::{Repairs, repair_known};
use crate::space::reserve::Permit;
use crate::sync::{AtomicBool, Instant, Mutex, Ordering};
use crate::topics::catalog::Catalog;

use crate::topics::positions::{self, Positions};
use crate::topics::retention::{SEGMENTS_PER_LIMIT, is_managed, retention_limits};
use crate::upkeep::deletion;
use crate::upkeep::oversized;
use crate::write::queue::Queue;
use crate::{Backend, Error, ErrorKind, Result};

/// The age at which the active segment of a compacted log is rolled.
const COMPACTION_ROLL_MS: i64 = 60 * 60 * 1000;
/// The smallest active segment of a compacted log that is rolled because of its size.
const COMPACTION_ROLL_BYTES: u64 = 1 << 20;
/// The longest interval at which a shutdown makes up for the first run. A longer one is a way to switch maintenance off.
const CATCH_UP_INTERVAL_MS: u64 = 60_000;

/// The shortest interval at which no checks run during a compaction.
const NEVER: Duration = Duration::from_secs(24 * 60 * 60);

/// The number of scheduled runs in a row that leave changed offsets to a later checkpoint, which spares the device.
const CHECKPOINT_SKIPS: u32 = 5;

/// Returns whether the store is a backup whose records must not expire.
type IsPostponed = Box<dyn Fn() -> bool + Send>;

/// The work of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    All,
    /// Only the open topics with retention or compaction, without a checkpoint.
    Limits,
}

/// The result of a visit to all partitions.
struct Visit {
    /// The partitions whose maintenance has succeeded.
    maintained: Vec<Arc<Queue>>,
    failed: Vec<(TopicPartition, Error)>,
}

pub(crate) struct Maintenance {
    catalog: Arc<Catalog>,
    positions: Arc<Positions>,
    manager: Arc<Manager>,
    /// Set when a shutdown waits for the current run. Relaxed: it only shortens that run.
    is_stopping: AtomicBool,
    /// Held during a run.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    stopped: bool,
    /// The time between scheduled runs, if there are any.
    interval: Option<Duration>,
    /// Set until the first run, if a shutdown before it must apply the limits.
    catch_up: Option<IsPostponed>,
    repairs: Repairs,
    /// Whether the dormant topics that need maintenance have been opened.
    has_woken: bool,
    /// The offsets of all logs at the last checkpoint.
    checkpointed: Vec<(Uuid, [Offset; 3])>,
    /// The number of runs that must still pass before the next checkpoint.
    checkpoint_skips: u32,
    needs: Needs,
    /// The time that the current run has spent on compaction.
    compaction_time: Duration,
}

impl Maintenance {
    pub(crate) fn new(
        catalog: Arc<Catalog>,
        positions: Arc<Positions>,
        backend: Arc<dyn Backend>,
    ) -> Result<Arc<Self>> {
        let mut options = ManagerOptions::default();
        // Helper threads would leave their buffers in separate allocator arenas.
        options.cleaner.parallel = false;
        let manager = Manager::new(options, backend, Arc::new(SystemClock)).map_err(Error::storage)?;
        catalog.compaction.get_or_init(|| Arc::clone(manager.waiting()));

        let (is_stopping, state) = (AtomicBool::new(false), Mutex::default());
        Ok(Arc::new(Maintenance { catalog, positions, manager, is_stopping, state }))
    }

    pub(crate) fn start(
        self: &Arc<Self>,
        scheduler: &Arc<dyn Scheduler>,
        interval_ms: u64,
        is_postponed: IsPostponed,
    ) {
        self.catalog.dir.set_compaction(Some(self.manager.clone()));
        self.state.lock().interval = Some(Duration::from_millis(interval_ms));
        if interval_ms <= CATCH_UP_INTERVAL_MS {
            let mut state = self.state.lock();
            state.catch_up = Some(is_postponed);

            // The program may never get as far as a run or a shutdown.
            let is_oversized = |queue: &Arc<Queue>| {
                queue.offload.is_none() && oversized::excess_bytes(queue.log()).is_some()
            };
            if !self.catalog.dir.was_clean() && self.catalog.queues().iter().any(is_oversized) {
                self.catch_up(&mut state);
            }
            self.connect_alarm(scheduler);
        }

        self.schedule(scheduler, interval_ms.div_ceil(10), interval_ms);
    }

    fn schedule(self: &Arc<Self>, scheduler: &Arc<dyn Scheduler>, delay_ms: u64, interval_ms: u64) {
        let (this, weak_scheduler) = (self.clone(), Arc::downgrade(scheduler));
        let task = move || {
            let Some(compaction_time) = this.run_scheduled() else { return };
            if let Some(scheduler) = weak_scheduler.upgrade() {
                // The pause lets a backup take its cut between two long runs.
                let passed_ms = u64::try_from(compaction_time.as_millis()).unwrap_or(u64::MAX);
                let delay_ms = interval_ms.saturating_sub(passed_ms).max(interval_ms.div_ceil(100));
                this.schedule(&scheduler, delay_ms, interval_ms);
            }
        };
        scheduler.schedule("maintenance", delay_ms, Box::new(task));
    }

    /// Adds a run whenever half of the space that the last one left has been used.
    fn connect_alarm(self: &Arc<Self>, scheduler: &Arc<dyn Scheduler>) {
        let this = Arc::downgrade(self);
        let scheduler = Arc::downgrade(scheduler);
        self.catalog.alarm.connect(move || {
            let (Some(this), Some(scheduler)) = (this.upgrade(), scheduler.upgrade()) else { return };
            scheduler.schedule("maintenance", 0, Box::new(move || _ = this.run_scheduled()));
        });
    }

    /// Does a run for the scheduler. Returns the time of its compaction, or `None` if maintenance has ended.
    fn run_scheduled(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        if state.stopped || self.catalog.dir.offline().is_some() {
            return None;
        }

        let mut errors = self.run_locked(&mut state, Work::All);
        errors.extend(self.positions.drain_if_space(&self.catalog).err());
        for error in errors {
            self.catalog.errors.push(error);
        }
        self.catalog.poll_errors();

        self.catalog.alarm.set(|| self.catalog.available_space());
        Some(state.compaction_time)
    }

    /// Aborts a running compaction, waits for the current run and prevents further ones.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let has_caught_up = self.state.try_lock().is_some_and(|mut state| self.catch_up(&mut state));
        self.catalog.dir.set_compaction(None);

        let mut state = self.state.lock();
        state.stopped = true;
        state.catch_up = None;
        if !has_caught_up && self.leaves_work() {
            overdue::request_inspection(&self.catalog);
        }

        for queue in self.catalog.queues().iter().filter(|queue| queue.repairs_itself()) {
            // The loss is recorded, and the next reader finds the damage again.
            if let Err(error) = state.repairs.repair(&self.catalog, queue) {
                tracing::warn!(%error, "cannot repair a partition before the shutdown");
            }
        }
    }

    /// Applies the limits if no run has done so, and returns whether it has tried. The caller has not asked for that, so errors
    /// are only logged.
    fn catch_up(&self, state: &mut State) -> bool {
        if self.catalog.dir.offline().is_some()
            || state.catch_up.as_ref().is_none_or(|is_postponed| is_postponed())
        {
            return false;
        }
        for error in self.run_locked(state, Work::Limits) {
            tracing::warn!(%error, "cannot apply retention or compaction");
        }
        true
    }

    /// Returns whether the appends to a topic that will be dormant after the next open may have left records to remove.
    fn leaves_work(&self) -> bool {
        let catalog = &self.catalog;
        if catalog.archive.is_some() || catalog.dir.offline().is_some() {
            return false;
        }

        let has_work = |log: &StoreLog| -> Result<bool> {
            log.write_tail()?;
            let is_compacted = log.config().cleanup_policy.compact;
            let is_dirty = is_compacted && (needs_roll(log, false)? || !log.sealed_segments()?.0.is_empty());
            Ok(is_dirty || overdue::exceeds_limits(log)?)
        };
        for topic in catalog.topics().iter().filter(|topic| topic.name != positions::TOPIC) {
            let changed = topic.slots.values().filter(|slot| slot.end_offset() != slot.closed.end);
            for log in changed.filter_map(|slot| Some(slot.queue()?.log())) {
                if is_managed(&log.config(), false)
                    && catalog.has_several_partitions()
                    && has_work(log).unwrap_or(true)
                {
                    return true;
                }
            }
        }
        false
    }

    /// Searches for the damage that has stopped a backup, and returns whether the store's options allowed a repair.
    pub(crate) fn repair_all(&self) -> Result<bool> {
        let _state = self.state.lock();
        let mut has_changed = false;

        for queue in self.catalog.queues() {
            deletion::store_journalled(&self.catalog, &queue)?;
            queue.damage.search(queue.log())?;
            if repair_known(&self.catalog, &queue)? {
                self.manager.clear_uncleanable(queue.log().partition());
                has_changed = true;
            }
        }
        Ok(has_changed)
    }

    /// Waits for the current run, and calls `work` before the next one starts.
    pub(crate) fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _state = self.state.lock();
        work()
    }

    pub(crate) fn run(&self) -> Result<()> {
        let mut state = self.state.lock();
        if state.stopped {
            return Err(self.catalog.closed_error());
        }
        state.checkpoint_skips = 0;
        let errors = self.run_locked(&mut state, Work::All).into_iter();
        Error::combine(errors.filter_map(|error| self.catalog.unless_disk_full(Err(error)).err()).collect())
    }

    fn run_locked(&self, state: &mut State, work: Work) -> Vec<Error> {
        as_background(|| self.run_steps(state, work))
    }

    fn run_steps(&self, state: &mut State, work: Work) -> Vec<Error> {
        let mut errors = Vec::new();
        state.compaction_time = Duration::ZERO;
        if work == Work::All {
            state.catch_up = None;
            while self.catalog.reserve.restore_blocks() {}
            self.catalog.fit_reserve();
            errors.extend(self.catalog.finish_deletions().err());
            errors.extend(self.catalog.resume_repairs());
        }
        if !state.has_woken {
            let failed = self.wake_managed(work);
            state.has_woken = work == Work::All && failed.is_empty();
            errors.extend(failed);
        }

        let mut failed = self.maintain_partitions(state, work, &mut errors);
        if self.search_failed(state, &failed) {
            failed = self.maintain_partitions(state, work, &mut errors);
        }

        self.note_outcomes(&failed);
        errors.extend(failed.into_iter().map(|(_, error)| error));
        errors
    }

    /// Searches the partitions whose maintenance has met damage. Returns whether that work may succeed now.
    fn search_failed(&self, state: &mut State, failed: &[(TopicPartition, Error)]) -> bool {
        let mut has_news = false;
        for (partition, error) in failed.iter().filter(|(_, error)| error.kind() == ErrorKind::Corrupt) {
            let Some(topic) = self.catalog.get(&partition.topic) else { continue };
            let Some(queue) = topic.queue(partition.partition.unsigned_abs()) else { continue };

            // After a failed search, the next compaction must meet the damage again.
            let searched = state.repairs.search(queue, error);
            if !matches!(searched, Ok(false)) {
                self.manager.clear_uncleanable(partition);
            }
            has_news |= matches!(searched, Ok(true));
        }
        has_news
    }

    /// Returns the errors of single partitions, and adds the others to `errors`.
    fn maintain_partitions(
        &self,
        state: &mut State,
        work: Work,
        errors: &mut Vec<Error>,
    ) -> Vec<(TopicPartition, Error)> {
        let Visit { maintained, mut failed } = self.visit_partitions(state, work, errors);
        let needs = self.find_needs(state, &maintained, &mut failed);
        let is_due = compaction::is_pass_due(&needs);
        drop((maintained, needs));

        if is_due {
            let started = Instant::now();
            match self.compact(state, work, &mut failed, errors) {
                Ok(uncompacted) => failed.extend(uncompacted),
                Err(error) => errors.push(error),
            }
            state.needs.forget_dirty();
            state.compaction_time += started.elapsed();
        }

        self.catalog.remove_left_folders();
        failed
    }

    /// Returns the need of each partition for compaction. Adds those that cannot be inspected to `failed`.
    fn find_needs(
        &self,
        state: &mut State,
        queues: &[Arc<Queue>],
        failed: &mut Vec<(TopicPartition, Error)>,
    ) -> Vec<(StoreLog, Need)> {
        let mut needs = Vec::new();
        state.needs.forget_deleted(&self.catalog);

        for log in queues.iter().map(|queue| queue.log()) {
            match state.needs.of(&self.manager, log) {
                Ok(Need::Due) => needs.push((log.clone(), Need::Due)),
                Ok(need) => {
                    // Retention may have deleted the segments whose compaction failed.
                    self.manager.clear_uncleanable(log.partition());
                    needs.push((log.clone(), need));
                }
                Err(error) if self.catalog.topic_of(log).is_some() => {
                    failed.push((log.partition().clone(), error))
                }
                Err(_) => {}
            }
        }
        needs
    }

    /// Runs a pass of compaction, and returns its failures. A check during the pass replaces those of `unchecked`.
    fn compact(
        &self,
        state: &mut State,
        work: Work,
        unchecked: &mut Vec<(TopicPartition, Error)>,
        errors: &mut Vec<Error>,
    ) -> Result<Vec<(TopicPartition, Error)>> {
        let pass = || compaction::run_pass(&self.catalog, &self.positions, &self.manager);
        let Some(interval) = state.interval.filter(|&interval| interval < NEVER && work == Work::All) else {
            return pass();
        };

        let earlier_errors = errors.len();
        let check = || {
            if self.is_stopping.load(Ordering::Relaxed) || self.catalog.dir.offline().is_some() {
                return;
            }

            errors.truncate(earlier_errors);
            as_background(|| {
                errors.extend(self.catalog.finish_deletions().err());
                *unchecked = self.visit_partitions(state, work, errors).failed;
                errors.extend(self.positions.drain_if_space(&self.catalog).err());
                self.catalog.remove_left_folders();
            });
        };
        compaction::with_checks(interval, check, pass)
    }

    /// Repairs, rolls and applies retention to each partition, and writes the checkpoints if they are due.
    fn visit_partitions(&self, state: &mut State, work: Work, errors: &mut Vec<Error>) -> Visit {
        let mut offsets = Vec::new();
        let mut maintained = Vec::new();
        let mut failed = Vec::new();

        state.repairs.forget_deleted(&self.catalog);
        for topic in self.catalog.topics() {
            for queue in topic.queues() {
                let log = queue.log();
                if work == Work::Limits && !is_managed(&log.config(), queue.offload.is_some()) {
                    continue;
                }

                let visited = match queue.rewriting.try_lock() {
                    Some(_rewriting) => self.visit(state, queue),
                    None => self.visit_during_round(queue),
                };
                queue.notify_room();
                match visited {
                    Ok(()) => maintained.push(Arc::clone(queue)),
                    Err(error) if self.catalog.topic_of(log).is_some() => {
                        failed.push((log.partition().clone(), error))
                    }
                    Err(_) => {}
                }
                offsets
                    .push((topic.id, [log.log_start_offset(), log.recovery_point(), log.high_watermark()]));
            }
        }
        // A checkpoint only shortens recovery, so it does not use the reserve.
        if state.checkpoint_skips > 0 {
            state.checkpoint_skips -= 1;
        } else if work == Work::All && offsets != state.checkpointed {
            match self.catalog.dir.checkpoint() {
                Ok(()) => {
                    state.checkpointed = offsets;
                    state.checkpoint_skips = CHECKPOINT_SKIPS;
                }
                Err(error) => errors.push(error.into()),
            }
        }
        Visit { maintained, failed }
    }

    /// Repairs, rolls and applies retention to a partition that is not being compacted.
    fn visit(&self, state: &mut State, queue: &Arc<Queue>) -> Result<()> {
        let log = queue.log();

        let mut repaired = state.repairs.repair(&self.catalog, queue);
        if log.partition().topic == positions::TOPIC {
            let restored = self.positions.repair(&self.catalog, queue);
            repaired = repaired.and_then(|has_changed| Ok(restored? || has_changed));
        }
        if matches!(repaired, Ok(true)) {
            self.manager.clear_uncleanable(log.partition());
        }
        let stored = repaired.and(deletion::store_journalled(&self.catalog, queue));

        let _reclaiming = queue.reclaiming.lock();
        // With an archive, the uploader applies the retention limits.
        let archived = queue.offload.is_some();
        let written = if is_managed(&log.config(), archived) { log.write_tail() } else { Ok(()) };
        let maintained = stored.and(maintain(log, archived));
        self.catalog.free_space(log);
        maintained?;

        // The copy may need the space that retention has just freed.
        let permit = Permit::new();
        let shrunk = oversized::shrink(log, !archived);
        drop(permit);
        self.catalog.free_space(log);
        shrunk?;

        if let (Some(cap), false) = (queue.cap(), archived) {
            let _permit = Permit::new();
            oversized::trim_below_cap(log, cap, &queue.take_refused())?;
        }

        self.catalog.unless_disk_full(written.map_err(Into::into))
    }

    /// Applies retention to the partition that is being compacted. The rest waits for a later check.
    fn visit_during_round(&self, queue: &Queue) -> Result<()> {
        let log = queue.log();
        // Waiting for a swap would hold back the other partitions.
        if !log.config().cleanup_policy.delete || log.is_changing_segments() {
            return Ok(());
        }

        let stored = deletion::store_journalled(&self.catalog, queue);
        let _reclaiming = queue.reclaiming.lock();
        let deleted = delete_old_segments(log, queue.offload.is_some());
        self.catalog.free_space(log);
        stored.and(deleted)
    }

    /// Updates the state of each partition after a run.
    fn note_outcomes(&self, failed: &[(TopicPartition, Error)]) {
        let failed: BTreeMap<_, _> = failed.iter().map(|(partition, error)| (partition, error)).collect();
        let skipped: BTreeMap<_, _> = self.manager.uncleanable().into_iter().collect();
        for queue in self.catalog.topics().iter().flat_map(|topic| topic.queues()) {
            let partition = queue.log().partition();
            let error = failed.get(partition).copied();
            if error.is_some() || !skipped.contains_key(partition) {
                queue.note_maintenance(error);
            }
            // A permission can return at any time, so the next run tries again.
            if error.is_some_and(|error| error.kind() == ErrorKind::Other) {
                self.manager.clear_uncleanable(partition);
            }
        }
    }

    /// Opens the partitions of the topics that have records for retention or compaction, or deleted ones to free.
    ///
    /// A shutdown opens only the dormant topics that are [overdue], so that its cost does not grow with the store.
    fn wake_managed(&self, work: Work) -> Vec<Error> {
        let needs_work = |name: &str, logs: &[ClosedLog]| {
            let is_managed =
                || self.catalog.dir.config_of(name).map_or(true, |config| is_managed(&config, false));
            logs.iter().any(|log| log.has_deleted) || (logs.iter().any(|log| log.size > 0) && is_managed())
        };
        let names = match work {
            Work::All => {
                self.catalog.with_unopened(|name, logs, has_failed| !has_failed && needs_work(name, logs))
            }
            Work::Limits => self.catalog.partly_open(needs_work),
        };

        let mut errors = Vec::new();
        let mut is_cut_short = work == Work::Limits;
        for name in names {
            if work == Work::All && self.is_stopping.load(Ordering::Relaxed) {
                is_cut_short = true;
                break;
            }
            errors.extend(self.catalog.wake(&name).err());
        }

        if is_cut_short {
            errors
                .extend(overdue::find(&self.catalog).iter().filter_map(|name| self.catalog.wake(name).err()));
        }
        errors
    }
}

fn maintain(log: &StoreLog, archived: bool) -> Result<()> {
    log.check_active_file()?;

    let _permit = Permit::new();
    // Sealed segments are deleted even if the roll fails.
    let rolled = if needs_roll(log, archived)? || deletion::should_roll(log)? {
        log.roll(None).map(drop)
    } else {
        log.roll_for_space()
    };
    delete_old_segments(log, archived)?;
    log.release_idle_segments()?;
    Ok(rolled?)
}

fn delete_old_segments(log: &StoreLog, archived: bool) -> Result<()> {
    let _permit = Permit::new();
    if log.delete_segments(!archived)?.deleted > 0 {
        // Otherwise a power loss could bring the segments back.
        log.backend().names().sync_dir(log.dir()).map_err(Error::storage)?;
    }
    Ok(())
}

/// Returns whether the active segment delays retention or compaction, which work on whole segments.
fn needs_roll(log: &StoreLog, archived: bool) -> Result<bool> {
    let (config, size) = (log.config(), log.active_size()?);
    let (bytes, ms) = retention_limits(&config, archived);
    let mut max_age_ms = ms.map_or(i64::MAX, |ms| ms / i64::from(SEGMENTS_PER_LIMIT));
    let mut max_size = bytes.map_or(u64::MAX, |bytes| bytes / u64::from(SEGMENTS_PER_LIMIT));
    if config.cleanup_policy.compact {
        max_age_ms = max_age_ms.min(COMPACTION_ROLL_MS).min(config.max_compaction_lag_ms);
        max_size = max_size.min(COMPACTION_ROLL_BYTES.max(log.size() / 2));
    }
    if size == 0 || max_age_ms == i64::MAX || size > max_size {
        return Ok(size > max_size);
    }
    match log.active_first_timestamp() {
        Ok(Some(_)) => Ok(log.has_active_age(max_age_ms.min(config.segment_ms))?),
        // The batch that stands in for lost records has no timestamp.
        Ok(None) => Ok(true),
        // The age is unknown, and a new segment lets this one expire.
        Err(error) if ErrorClass::of(&error) == ErrorClass::Corrupt => Ok(true),
        Err(error) => Err(error.into()),
    }
}
