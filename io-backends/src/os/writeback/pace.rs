//! The pace of background I/O next to a durable writer.
//!
//! A device serves its queue roughly in order, so a commit waits for everything that is in flight. While a disk has a durable
//! writer, checkpoints, compaction, backups and deletions therefore move in small steps:
//!
//! | Call of a background thread or file | With a durable writer |
//! |---|---|
//! | A write | The caller writes the file back itself, step by step. It leaves less than a step dirty, and helps with other files if all together have too much. |
//! | A write that would be queued | It runs on the calling thread, unless it writes through. A direct write is one step. |
//! | A sync | The file's remaining bytes are written in steps first. The sync itself takes no turn, so several can share a commit of the file system. |
//! | A read that is not cached | It fetches one step at a time, without the kernel's read-ahead. |
//! | The removal of a large file | It is [truncated in steps](crate::os::unlink). |
//! | Syncs of many paths | At most [`SYNCS_MAX`] run at once. |
//!
//! [Background](Priority::Background) work takes turns in order, so all of it together has one step in flight and none starves.
//! [Deferred](Priority::Deferred) work waits for no turn: if it fell behind, the commits would have to do it themselves. Without a
//! durable writer, none of this applies.
//!
//! Background work and readers pause after a step while deferred work has steps in flight. Background work also does while a writer
//! is behind. Work with an [urgency](crate::set_urgency) has larger steps and shorter pauses, and more so as the urgency grows.
//!
//! Pacing needs `dirty` or `+direct`. A disk has a durable writer for a second after each small sync.
//!
//! | Work | Steps in flight |
//! |---|---|
//! | Compaction, backups, and creating or deleting topics and segments | One in total |
//! | Writing journalled records to segments, checkpoints, and the flush after a roll | One for each thread |
//! | A blocking reader of records that are not cached | Two for each reader |
//!
//! The jobs of the first row use steps of 128 KiB, or 256 KiB while a compaction runs. As the compaction falls behind, its pauses shrink
//! and the steps grow to 512 KiB. A compaction also pauses during a roll, and for 20 ms after a sync of 896 KiB or more, which shows that a writer is behind.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::{Dirty, Route, State, TrackedFile, Writeback};
use crate::op::Advice;
use crate::os::{mmap::page_size, platform};
use crate::sync::real::AtomicU32;
use crate::sync::unsimulated::{Condvar, Instant, Mutex, MutexGuard, sleep};
use crate::sync::{Ordering, Priority, priority, urgency};

/// The bytes of the smallest step, and the unit of all others. A slow disk takes about a millisecond for them.
const STEP: u64 = 128 << 10;
/// The share of the disk that background work gets without an urgency, with the lowest one and with the highest one.
const SMALLEST_SHARE: Share = Share { steps: 1.0, deferred_pause: 4.0, writer_pause: 0.0 };
const USUAL_SHARE: Share = Share { steps: 2.0, deferred_pause: 1.0, writer_pause: 2.5 };
/// A commit of 1 MiB waits for about three steps in a row. Larger steps would leave its writer less than a third of the disk. That writer
/// would stay behind, and the pauses for it would slow the compaction too.
const LARGEST_SHARE: Share = Share { steps: 4.0, deferred_pause: 0.0, writer_pause: 0.5 };
/// The urgency from which pauses are shortest. They can leave the disk idle, so they shrink before the steps grow.
const SHORTEST_PAUSES: f64 = 0.25;
/// The time for which all background work on a disk keeps the urgency of a step.
const URGENCY_TIME: Duration = Duration::from_secs(1);
/// A read's step is a whole buffer of a reader.
pub(crate) const READ_STEP: u64 = 256 << 10;
/// The size of a sync from which its writer counts as behind, and for how long. A store commits at most 1 MiB of a partition at once.
const BEHIND_SYNC: u64 = 896 << 10;
const BEHIND_TIME: Duration = Duration::from_millis(20);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// All files together may have one part in this many of the limit in new bytes. The job starts at twice as much.
const LIMIT_PARTS: u64 = 8;
const SYNCS_MAX: usize = 8;

/// The steps and pauses of background work. A pause is a multiple of the duration of the step before it.
#[derive(Clone, Copy, Debug)]
struct Share {
    /// The size of a step, as a multiple of [`STEP`].
    steps: f64,
    /// The pause for each deferred step that is in flight.
    deferred_pause: f64,
    /// The pause for a writer that is behind.
    writer_pause: f64,
}

impl Share {
    fn of(urgency: Option<f64>) -> Share {
        let Some(urgency) = urgency else { return SMALLEST_SHARE };

        let between = |usual: f64, largest: f64, part: f64| usual + (largest - usual) * part;
        let haste = (urgency / SHORTEST_PAUSES).min(1.0);
        Share {
            steps: between(USUAL_SHARE.steps, LARGEST_SHARE.steps, urgency),
            deferred_pause: between(USUAL_SHARE.deferred_pause, LARGEST_SHARE.deferred_pause, haste),
            writer_pause: between(USUAL_SHARE.writer_pause, LARGEST_SHARE.writer_pause, haste),
        }
    }
}

/// The background I/O that is in flight on one disk.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Held during a step.
    turn: Mutex<()>,
    /// The number of deferred steps in flight. Relaxed: it only decides on a pause.
    deferred: AtomicU32,
    /// The highest urgency of a recent step, and its time.
    urgent: Mutex<Option<(f64, Instant)>>,
    /// The last time at which a durable writer was behind.
    writer_behind: Mutex<Option<Instant>>,
    syncs: Mutex<usize>,
    sync_ended: Condvar,
}

/// The right to have one step in flight.
pub(crate) struct Turn<'a> {
    pace: &'a Pace,
    kind: TurnKind<'a>,
    started: Instant,
}

enum TurnKind<'a> {
    Deferred,
    /// A reader's, which must be able to catch up with the appends.
    Read,
    Background(MutexGuard<'a, ()>),
}

impl Pace {
    fn turn<'a>(&'a self, kind: TurnKind<'a>) -> Turn<'a> {
        Turn { pace: self, kind, started: Instant::now() }
    }

    /// Notes a durable writer's sync. Its syncs grow while it falls behind.
    pub(super) fn note_sync(&self, bytes: u64) {
        if bytes >= BEHIND_SYNC {
            *self.writer_behind.lock() = Some(Instant::now());
        }
    }

    /// Returns the share of the calling thread. All background work has that of the most urgent, so that its turns stay equal.
    fn share(&self) -> Share {
        if priority() == Priority::Deferred {
            return SMALLEST_SHARE;
        }

        let mut urgent = self.urgent.lock();
        urgent.take_if(|(_, at)| at.elapsed() >= URGENCY_TIME);
        if let Some(own) = urgency()
            && urgent.is_none_or(|(highest, _)| own >= highest)
        {
            *urgent = Some((own, Instant::now()));
        }
        Share::of(urgent.map(|(highest, _)| highest))
    }

    /// Returns the bytes of the calling thread's next step.
    fn step_bytes(&self) -> u64 {
        self.share().steps.round() as u64 * STEP
    }

    /// Returns the pause after a background step as a multiple of its duration.
    fn pause_factor(&self) -> f64 {
        let share = self.share();
        let for_deferred = f64::from(self.deferred.load(Ordering::Relaxed)) * share.deferred_pause;

        let is_writer_behind = self.writer_behind.lock().is_some_and(|at| at.elapsed() < BEHIND_TIME);
        if is_writer_behind { for_deferred + share.writer_pause } else { for_deferred }
    }
}

impl Turn<'_> {
    /// Leaves the disk to others for `factor` times the duration of this step.
    fn pause(&self, factor: f64) {
        if factor > 0.0 {
            sleep(PAUSE_MAX.min(self.started.elapsed().mul_f64(factor)));
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        match std::mem::replace(&mut self.kind, TurnKind::Read) {
            TurnKind::Deferred => {
                self.pace.deferred.fetch_sub(1, Ordering::Relaxed);
            }
            TurnKind::Read => self.pause(self.pace.deferred.load(Ordering::Relaxed).into()),
            TurnKind::Background(guard) => {
                self.pause(self.pace.pause_factor());
                MutexGuard::unlock_fair(guard);
            }
        }
    }
}

/// The right to run one sync of a path.
pub(crate) struct SyncSlot(Arc<Writeback>);

impl Drop for SyncSlot {
    fn drop(&mut self) {
        *self.0.pace.syncs.lock() -= 1;
        self.0.pace.sync_ended.notify_one();
    }
}

impl Writeback {
    /// Waits for the steps of other background work, unless the calling thread's work is deferred.
    pub(crate) fn take_turn(&self) -> Turn<'_> {
        let pace = &self.pace;
        if priority() == Priority::Deferred {
            pace.deferred.fetch_add(1, Ordering::Relaxed);
            return pace.turn(TurnKind::Deferred);
        }

        pace.turn(TurnKind::Background(pace.turn.lock()))
    }

    /// Returns the size of the calling thread's steps, as a multiple of the smallest size.
    pub(crate) fn steps_per_turn(&self) -> u64 {
        self.pace.step_bytes() / STEP
    }

    /// Notes that a caller waits for the sync of a path. That is one of several in a row, as in a roll, so its writer falls behind.
    pub(crate) fn note_path_sync(&self) {
        *self.pace.writer_behind.lock() = Some(Instant::now());
    }

    /// Waits until another sync may start. Returns `None` at once unless the calling thread must give way.
    pub(crate) fn pace_sync(self: &Arc<Self>) -> Option<SyncSlot> {
        if priority() == Priority::Foreground || !self.has_durable_writer() {
            return None;
        }

        let mut syncs = self.pace.syncs.lock();
        self.pace.sync_ended.wait_while(&mut syncs, |syncs| *syncs >= SYNCS_MAX);
        *syncs += 1;
        Some(SyncSlot(Arc::clone(self)))
    }

    /// Writes the ranges that `select` removes from the account, in one turn. Returns `false` if there are none.
    fn step(&self, select: impl FnOnce(&mut State) -> Vec<Dirty>) -> bool {
        let turn = self.take_turn();
        let ranges = select(&mut self.state.lock());
        self.room.notify_all();

        let cached = ranges.iter().filter(|dirty| dirty.route == Route::Cached);
        let files = Vec::from_iter(cached.filter_map(|dirty| Some((dirty.file.upgrade()?, &dirty.range))));
        if let Some(((last, last_range), others)) = files.split_last() {
            others.iter().for_each(|(file, range)| file.start(range));
            last.complete(last_range);
            others.iter().for_each(|(file, range)| file.wait(range));
        }
        drop(turn);

        // The writer's next sync empties the device's cache.
        self.state.lock().written += ranges.iter().map(|dirty| dirty.bytes).sum::<u64>();
        !ranges.is_empty()
    }
}

impl State {
    /// Removes about `quota` bytes from the oldest files, if all together have more than `kept` new bytes.
    fn take_oldest(&mut self, mut quota: u64, kept: u64) -> Vec<Dirty> {
        let mut ranges = Vec::new();
        while quota > 0 && self.new_bytes > kept {
            let oldest = self.new.values().next().map(|dirty| dirty.file.as_ptr().addr());
            let Some(dirty) = oldest.and_then(|address| self.take_head(address, quota, STEP)) else { break };
            quota = quota.saturating_sub(dirty.bytes);
            ranges.push(dirty);
        }
        ranges
    }
}

impl TrackedFile {
    /// Returns whether the calling thread's I/O on this file is background work.
    pub(super) fn is_background(&self) -> bool {
        self.background.get().is_some() || priority() != Priority::Foreground
    }

    /// Returns whether that I/O must give way to a durable writer.
    #[inline]
    pub(crate) fn is_paced(&self) -> bool {
        self.is_background() && self.writeback.has_durable_writer()
    }

    /// Waits for the right to have one direct write in flight.
    pub(crate) fn take_turn(&self) -> Turn<'_> {
        self.writeback.take_turn()
    }

    /// Counts a background write, and writes back about as much as it has added.
    pub(super) fn count_paced(self: &Arc<Self>, range: Range<u64>, route: Route) {
        let writeback = &self.writeback;
        let bytes = range.end - range.start;
        writeback.state.lock().add(Dirty { file: Arc::downgrade(self), range, bytes, route });

        let step = writeback.pace.step_bytes();
        // This file's next step is still filling.
        let kept = writeback.limit / LIMIT_PARTS + (step - STEP);
        for _ in 0..bytes.div_ceil(step) {
            let has_stepped = self.write_step(step, step)
                || (writeback.state.lock().new_bytes > kept
                    && writeback.step(|state| state.take_oldest(step, kept)));
            if !has_stepped {
                break;
            }
        }
    }

    /// Writes the file's new bytes before a sync, while there is a durable writer.
    pub(super) fn drain_paced(&self) {
        // Appends on other threads must not keep the sync from starting.
        let step = self.writeback.pace.step_bytes();
        for _ in 0..self.new_bytes().div_ceil(step) {
            if !self.is_paced() || !self.write_step(step, 1) {
                break;
            }
        }
    }

    fn new_bytes(&self) -> u64 {
        let state = self.writeback.state.lock();
        let own = state.keys.get(&self.address()).and_then(|key| state.new.get(key));
        own.map_or(0, |dirty| dirty.bytes)
    }

    /// Writes about `step` bytes of this file, if it has at least `bytes_min` new bytes.
    fn write_step(&self, step: u64, bytes_min: u64) -> bool {
        let select = |state: &mut State| Vec::from_iter(state.take_head(self.address(), step, STEP));
        self.new_bytes() >= bytes_min && self.writeback.step(select)
    }

    /// Starts to fetch `range`, unless it is cached. The caller reads it while it holds the result.
    ///
    /// Pages that were requested this way do not start the kernel's read-ahead.
    pub(crate) fn pace_read(&self, mut range: Range<u64>, route: Route) -> Option<Turn<'_>> {
        debug_assert!(range.end - range.start <= READ_STEP);
        let is_reader = priority() == Priority::Deferred;
        if is_reader {
            // A reader's first read was not paced. The read-ahead that it has started ends when it finds its pages present.
            range.end = range.end.saturating_add(READ_STEP);
        }

        let cached = platform::cached_pages(&self.file, self.file_system.of(&self.file), &range);
        let pages = range.end.div_ceil(page_size()) - range.start / page_size();
        if cached.is_ok_and(|cached| cached >= pages) {
            return None;
        }

        let writeback = &self.writeback;
        let turn = if is_reader { writeback.pace.turn(TurnKind::Read) } else { writeback.take_turn() };
        if route == Route::Cached {
            range.end = range.end.max(range.start.saturating_add(writeback.pace.step_bytes()));
            // Only a hint. The read reports any error.
            let _ = platform::advise(&self.file, &range, Advice::WillNeed);
        }
        Some(turn)
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;
    use crate::os::writeback::NO_LIMIT;
    use crate::sync::{DiskId, as_background, as_deferred, set_urgency};

    const LIMIT: u64 = 32 << 20;

    /// Returns an account whose durable writer stays for the whole test.
    fn with_writer() -> Arc<Writeback> {
        let writeback = Writeback::new(DiskId::UNKNOWN, LIMIT);
        writeback.state.lock().last_sync = Some(Instant::now() + Duration::from_secs(3600));
        writeback
    }

    fn file(writeback: &Arc<Writeback>) -> Arc<TrackedFile> {
        writeback.track(Arc::new(tempfile::tempfile().unwrap()))
    }

    #[test]
    fn only_background_work_next_to_a_durable_writer_is_paced() {
        let busy = file(&with_writer());
        let idle = file(&Writeback::new(DiskId::UNKNOWN, LIMIT));

        assert!(as_background(|| busy.is_paced()) && as_deferred(|| busy.is_paced()));
        assert!(!busy.is_paced() && !as_background(|| idle.is_paced()));
    }

    #[test]
    fn a_paced_write_leaves_less_than_a_step_dirty() {
        let writeback = with_writer();
        let file = file(&writeback);

        as_background(|| file.wrote(0..8 * STEP + STEP / 2, Route::Cached));

        assert_eq!((file.new_bytes(), writeback.state.lock().written), (STEP / 2, 8 * STEP));
    }

    fn with_urgency<T>(urgency: Option<f64>, work: impl FnOnce(&Pace) -> T) -> T {
        as_background(|| {
            set_urgency(urgency);
            work(&Pace::default())
        })
    }

    #[test]
    fn the_steps_of_background_work_grow_with_its_urgency() {
        let steps = [None, Some(0.0), Some(0.5), Some(1.0)]
            .map(|urgency| with_urgency(urgency, Pace::step_bytes) >> 10);

        assert_eq!(steps, [128, 256, 384, 512]);
        assert_eq!(with_urgency(Some(1.0), |pace| as_deferred(|| pace.step_bytes())), STEP);
    }

    #[test]
    fn other_background_work_gets_the_steps_of_the_most_urgent() {
        let pace = Pace::default();
        *pace.urgent.lock() = Some((1.0, Instant::now() + Duration::from_secs(3600)));

        assert_eq!(as_background(|| pace.step_bytes()), 512 << 10);
    }

    #[test]
    fn background_work_pauses_only_for_others_and_less_if_it_is_urgent() {
        let factors = |deferred: u32, is_writer_behind: bool| {
            let factor = |pace: &Pace| {
                pace.deferred.store(deferred, Ordering::Relaxed);
                *pace.writer_behind.lock() =
                    is_writer_behind.then(|| Instant::now() + Duration::from_secs(3600));
                pace.pause_factor()
            };
            [0.0, 0.125, 0.25, 1.0].map(|urgency| with_urgency(Some(urgency), factor))
        };

        assert_eq!(factors(0, false), [0.0; 4]);
        assert_eq!(factors(2, false), [2.0, 1.0, 0.0, 0.0]);
        assert_eq!(factors(0, true), [2.5, 1.5, 0.5, 0.5]);
    }

    #[test]
    fn deferred_work_does_not_wait_for_the_turn() {
        let writeback = with_writer();
        let file = file(&writeback);
        let _turn = as_background(|| writeback.take_turn());
        assert!(writeback.pace.turn.is_locked());

        as_deferred(|| file.wrote(0..2 * STEP, Route::Cached));

        assert_eq!(file.new_bytes(), 0);
    }

    #[test]
    fn an_account_without_a_limit_counts_only_paced_writes() {
        let writeback = Writeback::new(DiskId::UNKNOWN, NO_LIMIT);
        writeback.state.lock().last_sync = Some(Instant::now() + Duration::from_secs(3600));
        let [foreground, background] = [file(&writeback), file(&writeback)];

        foreground.wrote(0..8 * STEP, Route::Cached);
        as_deferred(|| background.wrote(0..2 * STEP, Route::Cached));

        let state = writeback.state.lock();
        assert_eq!((state.new_bytes, state.written, state.running), (0, 2 * STEP, false));
    }

    #[test]
    fn a_larger_sync_continues_a_durable_writer_and_starts_none() {
        let writeback = Writeback::new(DiskId::UNKNOWN, LIMIT);
        file(&writeback).note_durable(4 << 20);
        assert!(!writeback.has_durable_writer());

        let writeback = with_writer();
        file(&writeback).note_durable(4 << 20);
        assert!(writeback.state.lock().last_sync <= Some(Instant::now()));
    }

    #[test]
    fn a_background_sync_is_no_durable_writer() {
        let writeback = Writeback::new(DiskId::UNKNOWN, LIMIT);

        as_background(|| file(&writeback).note_durable(100));

        assert!(!writeback.has_durable_writer());
    }
}
