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
//! [Deferred](Priority::Deferred) work waits for no turn: if it fell behind, the commits would have to do it themselves. While it has steps
//! in flight, background work and readers pause after each of theirs. Without a durable writer, none of this applies.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::{Dirty, Route, State, TrackedFile, Writeback};
use crate::op::Advice;
use crate::os::{mmap::page_size, platform};
use crate::sync::real::AtomicU32;
use crate::sync::unsimulated::{Condvar, Instant, Mutex, MutexGuard, sleep};
use crate::sync::{Ordering, Priority, priority};

/// The bytes of one step. A slow disk takes about a millisecond for them.
const STEP: u64 = 128 << 10;
/// A read's step is a whole buffer of a reader.
pub(crate) const READ_STEP: u64 = 256 << 10;
/// The pause after a background step as a multiple of its duration, and the longest pause.
const BACKGROUND_PAUSE: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// All files together may have one part in this many of the limit in new bytes. The job starts at twice as much.
const LIMIT_PARTS: u64 = 8;
const SYNCS_MAX: usize = 8;

/// The background I/O that is in flight on one disk.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Held during a step.
    turn: Mutex<()>,
    /// The number of deferred steps in flight. Relaxed: it only decides on a pause.
    deferred: AtomicU32,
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
}

impl Turn<'_> {
    /// Leaves the disk to each deferred step that is in flight, for `factor` times the duration of this one.
    fn pause(&self, factor: u32) {
        let deferred = self.pace.deferred.load(Ordering::Relaxed);
        if deferred > 0 {
            sleep(PAUSE_MAX.min(self.started.elapsed() * deferred * factor));
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        match std::mem::replace(&mut self.kind, TurnKind::Read) {
            TurnKind::Deferred => {
                self.pace.deferred.fetch_sub(1, Ordering::Relaxed);
            }
            TurnKind::Read => self.pause(1),
            TurnKind::Background(guard) => {
                self.pause(BACKGROUND_PAUSE);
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
    /// Removes one step from the oldest files, if all together have more than `kept` new bytes.
    fn take_oldest(&mut self, kept: u64) -> Vec<Dirty> {
        let mut ranges = Vec::new();
        let mut quota = STEP;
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

        let kept = writeback.limit / LIMIT_PARTS;
        for _ in 0..bytes.div_ceil(STEP) {
            let has_stepped = self.write_step(STEP)
                || (writeback.state.lock().new_bytes > kept
                    && writeback.step(|state| state.take_oldest(kept)));
            if !has_stepped {
                break;
            }
        }
    }

    /// Writes the file's new bytes before a sync, while there is a durable writer.
    pub(super) fn drain_paced(&self) {
        // Appends on other threads must not keep the sync from starting.
        let steps = self.new_bytes().div_ceil(STEP);
        for _ in 0..steps {
            if !self.is_paced() || !self.write_step(1) {
                break;
            }
        }
    }

    fn new_bytes(&self) -> u64 {
        let state = self.writeback.state.lock();
        let own = state.keys.get(&self.address()).and_then(|key| state.new.get(key));
        own.map_or(0, |dirty| dirty.bytes)
    }

    /// Writes one step of this file, if it has at least `bytes_min` new bytes.
    fn write_step(&self, bytes_min: u64) -> bool {
        let select = |state: &mut State| Vec::from_iter(state.take_head(self.address(), STEP, STEP));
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
    use crate::sync::{DiskId, as_background, as_deferred};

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
