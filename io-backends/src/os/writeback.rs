//! Bounds the unwritten data that the files of one backend have on each disk: the option `dirty`.
//!
//! Linux lets dirty pages accumulate to a tenth of memory and then writes them all at once, and a device can cache
//! as much again. A sync then waits for gigabytes of its own file, or queues behind those of other files. Here a
//! background job writes continuously, in small rounds:
//!
//! | Condition | Effect |
//! |---|---|
//! | A file has two [`STEP`]s of new bytes, or all files together have a quarter of the limit | The job writes them, oldest file first |
//! | Half the limit was written since the last sync of any file | The job syncs a file, which empties the device's cache |
//! | All files together have half the limit in new bytes | Writes wait, except the first [`EXEMPT`] bytes after a sync |
//! | A file had a small sync within the last second | Background work follows the [`pace`] |
//!
//! The other half of the limit is for the bytes that are being written. Direct writes need only the sync, so the job passes over them.
//!
//! Appended bytes count once they complete an aligned [`UNIT`] of their file. The job therefore never writes a page or zeros
//! that the next append changes again, and a thousand slow files do not turn into small writes. Closing a file leaves its partial unit to the kernel.
//!
//! overlayfs cannot write or wait for a range, so the job writes each file of a round whole and waits for it at once.
//!
//! Linux reports a writeback error once per descriptor, and the job's wait can consume it. The job therefore stores the error, and
//! every later sync through that descriptor fails. So does the file's [next sync](consumed_errors) through another one.

#[cfg(loom)]
pub(crate) mod model;
pub(crate) mod pace;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::io::Errno;

use self::pace::Pace;
use crate::os::activity::count_sync_call;
use crate::os::file_system::{FileSystem, LazyFileSystem};
use crate::os::{consumed_errors, platform};
use crate::sync::real::{AtomicU64, OnceLock};
use crate::sync::unsimulated::{Condvar, Instant, Mutex, sleep};
use crate::sync::{DiskId, Ordering, repeat_write_back};

/// The smallest round. A sync of another file can queue behind one round.
const STEP: u64 = 256 << 10;
/// The shortest time between rounds. Each round writes an eighth of the new bytes, which spreads out a burst.
const TICK: Duration = Duration::from_millis(1);
/// The number of bytes after a sync for which a file's writes never wait, so that small durable writes do not.
const EXEMPT: u64 = 64 << 10;
/// The unit in which appends count. It is the amount by which each file may exceed the limit.
pub(crate) const UNIT: u64 = EXEMPT;
/// The value of [`TrackedFile::open_unit`] before the first write.
const NO_UNIT: u64 = u64::MAX;

/// The limit of an account that only paces background work.
pub(crate) const NO_LIMIT: u64 = u64::MAX;

/// The most bytes that a small sync covers.
const SMALL_SYNC: u64 = 1 << 20;
/// A durable writer's syncs grow while it is delayed. Up to this size, they still count as small.
const DELAYED_SYNC: u64 = 16 << 20;

/// The accounts of one backend. Each disk has its own, so that a write waits only for the disk that it goes to.
#[derive(Debug)]
pub(crate) struct DirtyLimit {
    limit: u64,
    accounts: Mutex<BTreeMap<DiskId, Arc<Writeback>>>,
}

// No caller code runs under the lock.
impl std::panic::RefUnwindSafe for DirtyLimit {}

impl DirtyLimit {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(DirtyLimit { limit, accounts: Mutex::default() })
    }

    /// Returns the account of `disk`.
    pub(crate) fn of(&self, disk: DiskId) -> Arc<Writeback> {
        let mut accounts = self.accounts.lock();
        Arc::clone(accounts.entry(disk).or_insert_with(|| Writeback::new(disk, self.limit)))
    }

    /// Returns whether a file on any disk had a small sync within the last second.
    pub(crate) fn has_durable_writer(&self) -> bool {
        self.accounts.lock().values().any(|account| account.has_durable_writer())
    }
}

/// The account of one backend on one disk.
#[derive(Debug)]
pub(crate) struct Writeback {
    disk: DiskId,
    limit: u64,
    state: Mutex<State>,
    /// Notified when `new_bytes` decreases.
    room: Condvar,
    pace: Pace,
}

// No caller code runs under the lock, so a panic cannot leave the account half updated.
impl std::panic::RefUnwindSafe for Writeback {}

#[derive(Debug, Default)]
struct State {
    /// The ranges whose writeback has not started, at most one per file, by age.
    new: BTreeMap<u64, Dirty>,
    /// The key in `new` of each file that has one, by the address of its [`TrackedFile`].
    keys: BTreeMap<usize, u64>,
    last_key: u64,
    new_bytes: u64,
    /// The total that the job has written, and its value at the start of the last completed sync.
    written: u64,
    flushed: u64,
    /// Whether the job is queued or running.
    running: bool,
    /// The time of the last small sync that a file's owner requested.
    last_sync: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Dirty {
    file: Weak<TrackedFile>,
    /// Covers all of the writes, and the gaps between them.
    range: Range<u64>,
    bytes: u64,
    route: Route,
}

/// The way in which writes reach the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Through the page cache, at least in part.
    Cached,
    Direct,
}

impl Dirty {
    /// Returns the bytes that may need writeback.
    fn cached_bytes(&self) -> u64 {
        if self.route == Route::Cached { self.bytes } else { 0 }
    }
}

/// A file whose writes count towards a [`Writeback`] limit.
#[derive(Debug)]
pub(crate) struct TrackedFile {
    file: Arc<File>,
    file_system: LazyFileSystem,
    writeback: Arc<Writeback>,
    /// The bytes written since the owner's last sync. Only a hint, so Relaxed.
    unsynced: AtomicU64,
    /// The start of the unit in which the last write ended. Only a hint, so Relaxed.
    open_unit: AtomicU64,
    background: OnceLock<()>,
    /// The error that the job received. Linux reports a writeback error only once, so the owner's next sync would
    /// succeed. Locked during the job's call.
    failure: Mutex<Option<i32>>,
}

/// A sync of a [`TrackedFile`] that has started.
#[derive(Debug)]
pub(crate) struct RunningSync {
    file: Arc<TrackedFile>,
    /// The total that the job had written at the start.
    written: u64,
    /// Whether the job is known to have consumed no error before the sync returned.
    is_cleared: bool,
}

impl RunningSync {
    /// Returns whether [`end`](Self::end) will not wait for the job. The sync must have returned.
    pub(crate) fn try_clear(&mut self) -> bool {
        self.is_cleared = self.file.failure.try_lock().is_some_and(|failure| failure.is_none());
        self.is_cleared
    }

    /// Counts the end of the sync. Also fails if the job has consumed an error that the sync should have reported.
    pub(crate) fn end(self, result: io::Result<()>) -> io::Result<()> {
        self.file.writeback.note_flushed(self.written);
        if result.is_err() || self.is_cleared {
            return result;
        }

        // The lock waits for a concurrent call of the job to store its error.
        self.file.failure.lock().map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }
}

impl Writeback {
    fn new(disk: DiskId, limit: u64) -> Arc<Self> {
        Arc::new(Writeback {
            disk,
            limit,
            state: Mutex::default(),
            room: Condvar::default(),
            pace: Pace::default(),
        })
    }

    pub(crate) fn track(self: &Arc<Self>, file: Arc<File>) -> Arc<TrackedFile> {
        Arc::new(TrackedFile {
            file,
            file_system: LazyFileSystem::default(),
            writeback: Arc::clone(self),
            unsynced: AtomicU64::new(0),
            open_unit: AtomicU64::new(NO_UNIT),
            background: OnceLock::new(),
            failure: Mutex::default(),
        })
    }

    /// Returns whether a file had a small sync within the last second.
    pub(crate) fn has_durable_writer(&self) -> bool {
        self.state.lock().last_sync.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }

    /// Notes that a sync has covered the first `written` bytes of the job.
    fn note_flushed(&self, written: u64) {
        let mut state = self.state.lock();
        state.flushed = state.flushed.max(written);
    }

    /// Starts one round and waits for the `previous` one. Returns `false` if there was nothing to do.
    fn round(&self, previous: &mut Vec<Dirty>) -> bool {
        let begun = Instant::now();
        let mut state = self.state.lock();
        let round = state.next_round(self.limit);
        state.running = !(round.is_empty() && previous.is_empty());
        if !state.running {
            return false;
        }
        drop(state);
        self.room.notify_all();
        for dirty in round.iter().filter(|dirty| dirty.route == Route::Cached) {
            dirty.file.upgrade().inspect(|file| file.start(&dirty.range));
        }
        let finished = std::mem::replace(previous, round);
        for dirty in finished.iter().filter(|dirty| dirty.route == Route::Cached) {
            dirty.file.upgrade().inspect(|file| file.wait(&dirty.range));
        }
        let mut state = self.state.lock();
        state.written += finished.iter().map(|dirty| dirty.bytes).sum::<u64>();
        let must_flush = state.written - state.flushed >= self.limit / 2;
        let has_backlog = state.new_bytes >= self.limit / 3;
        drop(state);
        let largest = finished.iter().max_by_key(|dirty| dirty.bytes).and_then(|dirty| dirty.file.upgrade());
        match largest.filter(|_| must_flush) {
            Some(file) => file.record(|| file.empty_device_cache()),
            None if has_backlog => {}
            None => sleep(TICK.saturating_sub(begun.elapsed())),
        }
        true
    }
}

impl State {
    /// Counts a write, and returns the new bytes of its file that may need writeback.
    fn add(&mut self, write: Dirty) -> u64 {
        self.last_key += 1;
        self.new_bytes += write.bytes;
        let key = *self.keys.entry(write.file.as_ptr().addr()).or_insert(self.last_key);
        let own = self.new.entry(key).or_insert_with(|| Dirty { bytes: 0, ..write.clone() });
        own.range = own.range.start.min(write.range.start)..own.range.end.max(write.range.end);
        own.bytes += write.bytes;
        if write.route == Route::Cached {
            own.route = Route::Cached;
        }
        own.cached_bytes()
    }

    /// Removes the new bytes of a file.
    fn take(&mut self, address: usize) -> Option<Dirty> {
        let dirty = self.new.remove(&self.keys.remove(&address)?)?;
        self.new_bytes -= dirty.bytes;
        Some(dirty)
    }

    /// Removes about `quota` of a file's new bytes, up to a multiple of `step`.
    fn take_head(&mut self, address: usize, quota: u64, step: u64) -> Option<Dirty> {
        let mut dirty = self.take(address)?;

        // A multiple of the step is unlikely to split a folio, which would then be written twice.
        let split = (dirty.range.start + quota).next_multiple_of(step);
        let head = split - dirty.range.start;
        if split < dirty.range.end && head < dirty.cached_bytes() {
            self.add(Dirty { range: split..dirty.range.end, bytes: dirty.bytes - head, ..dirty.clone() });
            (dirty.range.end, dirty.bytes) = (split, head);
        }
        Some(dirty)
    }

    /// Removes the ranges to write next.
    fn next_round(&mut self, limit: u64) -> Vec<Dirty> {
        let (mut round, mut quota) = (Vec::new(), STEP.max(self.new_bytes / 8));
        while quota > 0 {
            let is_due = |dirty: &&Dirty| self.new_bytes > limit / 4 || dirty.cached_bytes() >= STEP;
            let address = self.new.values().find(is_due).map(|dirty| dirty.file.as_ptr().addr());
            let Some(dirty) = address.and_then(|address| self.take_head(address, quota, STEP)) else { break };
            quota = quota.saturating_sub(dirty.bytes);
            round.push(dirty);
        }
        round
    }
}

impl TrackedFile {
    /// Works like [`wrote`](Self::wrote) for a write that may end with the zeros of a stream, which complete no unit.
    pub(crate) fn wrote_padded(self: &Arc<Self>, range: Range<u64>, route: Route) {
        let fills_unit = !range.is_empty() && range.end.is_multiple_of(UNIT);
        self.wrote(range.start..range.end - u64::from(fills_unit), route);
    }

    /// Counts a completed write. Blocks while the disk is over its limit.
    pub(crate) fn wrote(self: &Arc<Self>, range: Range<u64>, route: Route) {
        let bytes = range.end - range.start;
        let unsynced = self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes;

        let counted = self.counted_range(range);
        if counted.is_empty() {
            return;
        }
        if self.is_paced() {
            self.count_paced(counted, route);
        } else if self.writeback.limit != NO_LIMIT {
            self.count(counted, route, unsynced);
        }
    }

    /// Returns the units that `write` completes, or all of it if it does not continue the previous write.
    fn counted_range(&self, write: Range<u64>) -> Range<u64> {
        let unit_of = |position: u64| position - position % UNIT;
        let last_unit = unit_of(write.end);

        let open_unit = match self.open_unit.load(Ordering::Relaxed) {
            NO_UNIT => unit_of(write.start),
            known => known,
        };
        // An append can start in the previous unit if zeros were written after it first.
        let continues = (open_unit.saturating_sub(UNIT)..=open_unit + UNIT).contains(&write.start);
        let last_unit = if continues { last_unit.max(open_unit) } else { last_unit };
        self.open_unit.store(last_unit, Ordering::Relaxed);

        if continues { open_unit..last_unit } else { write }
    }

    /// Passes `range` to the job, and waits for room unless the file has few `unsynced` bytes.
    fn count(self: &Arc<Self>, range: Range<u64>, route: Route, unsynced: u64) {
        let writeback = &self.writeback;
        let bytes = range.end - range.start;
        let mut state = writeback.state.lock();
        let own = state.add(Dirty { file: Arc::downgrade(self), range, bytes, route });
        // Less than this, or one large write, is usually zero padding or a commit, and a sync follows.
        let is_due = (own >= 2 * STEP && own > bytes + EXEMPT) || state.new_bytes > writeback.limit / 4;
        if is_due && !std::mem::replace(&mut state.running, true) {
            drop(state);
            let (job, mut previous) = (Arc::clone(writeback), Vec::new());
            repeat_write_back(writeback.disk, move || job.round(&mut previous));
            state = writeback.state.lock();
        }

        if unsynced > EXEMPT {
            writeback.room.wait_while(&mut state, |state| state.new_bytes > writeback.limit / 2);
        }
    }

    pub(crate) fn set_background(&self) {
        self.background.get_or_init(|| ());
    }

    /// Notes that the file's owner makes `bytes` durable, with a sync or a write-through call.
    pub(crate) fn note_durable(&self, bytes: u64) {
        if !(1..=DELAYED_SYNC).contains(&bytes) || self.is_background() {
            return;
        }
        if bytes <= SMALL_SYNC || self.writeback.has_durable_writer() {
            self.writeback.state.lock().last_sync = Some(Instant::now());
            self.writeback.pace.note_sync(bytes);
        }
    }

    /// Counts the start of a sync that the file's owner requests.
    pub(crate) fn begin_sync(self: &Arc<Self>) -> RunningSync {
        if self.is_paced() {
            self.drain_paced();
        }

        self.note_durable(self.unsynced.swap(0, Ordering::Relaxed));
        RunningSync { file: Arc::clone(self), written: self.take_new().1, is_cleared: false }
    }

    /// Syncs the file for the job.
    fn empty_device_cache(&self) -> io::Result<()> {
        let (_, written) = self.take_new();
        count_sync_call();
        let result = self.file.sync_data();
        self.writeback.note_flushed(written);
        result
    }

    /// Removes this file's new bytes. Also returns the total that the job has written.
    fn take_new(&self) -> (Option<Dirty>, u64) {
        let mut state = self.writeback.state.lock();
        self.writeback.room.notify_all();
        (state.take(self.address()), state.written)
    }

    /// Returns the key of this file in the account.
    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn is_on_overlay(&self) -> bool {
        self.file_system.of(&self.file) == FileSystem::Overlay
    }

    /// Starts writing `range` for the job.
    fn start(&self, range: &Range<u64>) {
        if !self.is_on_overlay() {
            return self.hint(range);
        }

        // The file system below may lack the call. If a write has failed instead, the sync reports that too.
        if platform::write_dirty_pages(&self.file).is_err() {
            self.record(|| self.empty_device_cache());
        }
    }

    /// Starts writing `range` without waiting.
    fn hint(&self, range: &Range<u64>) {
        // This call consumes no error, so the next sync reports any.
        let _ = platform::advise(&self.file, range, self.file_system.of(&self.file).writeback_advice());
    }

    fn wait(&self, range: &Range<u64>) {
        if !self.is_on_overlay() {
            self.record_range_call(|| platform::await_write_back(&self.file, range));
        }
    }

    /// Writes `range` and waits for it.
    fn complete(&self, range: &Range<u64>) {
        if self.is_on_overlay() {
            return self.start(range);
        }

        self.record_range_call(|| platform::complete_write_back(&self.file, range));
    }

    fn record_range_call(&self, call: impl FnOnce() -> io::Result<()>) {
        // A sandbox may refuse the call itself, which says nothing about the file.
        self.record(|| match call() {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOSYS | Errno::PERM)) => Ok(()),
            waited => waited,
        });
    }

    fn record(&self, wait: impl FnOnce() -> io::Result<()>) {
        let mut failure = self.failure.lock();
        if let Some(number) = wait().err().and_then(|error| error.raw_os_error()) {
            failure.get_or_insert(number);
            consumed_errors::keep(&self.file, number);
        }
    }
}

impl Drop for TrackedFile {
    fn drop(&mut self) {
        self.take_new().0.inspect(|dirty| self.hint(&dirty.range));
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn files(limit: u64, count: usize) -> (Arc<Writeback>, Vec<Arc<TrackedFile>>) {
        let writeback = Writeback::new(DiskId::UNKNOWN, limit);
        let files = (0..count).map(|_| writeback.track(Arc::new(tempfile::tempfile().unwrap()))).collect();
        (writeback, files)
    }

    #[test]
    fn the_limit_covers_all_files_together() {
        let (writeback, files) = files(4 << 20, 100);
        for round in 0..5 {
            for file in &files {
                file.wrote(round * 100_000..(round + 1) * 100_000, Route::Cached);
                assert!(writeback.state.lock().new_bytes <= 2 << 20);
            }
        }
        let state = writeback.state.lock();
        assert!(state.flushed > 40_000_000, "the device's cache was not emptied: {}", state.flushed);
    }

    #[test]
    fn direct_writes_are_bounded_in_the_cache_of_the_device() {
        let (writeback, files) = files(4 << 20, 1);
        for n in 0..200 {
            files[0].wrote(n * STEP..(n + 1) * STEP, Route::Direct);
            assert!(writeback.state.lock().new_bytes <= 2 << 20);
        }
        assert!(writeback.state.lock().flushed > 0, "the device's cache was not emptied");
    }

    #[test]
    fn a_stalled_job_does_not_block_the_writes_to_another_disk() {
        let limit = DirtyLimit::new(4 << 20);
        let [stalled, healthy] = [1, 2]
            .map(|device| limit.of(DiskId::of_device(device)).track(Arc::new(tempfile::tempfile().unwrap())));

        // The job needs this lock to wait for the file.
        let _stall = stalled.failure.lock();
        stalled.wrote(0..2 << 20, Route::Cached);
        for n in 0..20 {
            healthy.wrote(n << 20..(n + 1) << 20, Route::Cached);
        }
        assert!(healthy.writeback.state.lock().written > 0);
    }

    #[test]
    fn a_burst_is_split_into_small_rounds() {
        let (_, files) = files(32 << 20, 1);
        let mut state = State::default();
        state.add(Dirty {
            file: Arc::downgrade(&files[0]),
            range: 0..2 << 20,
            bytes: 2 << 20,
            route: Route::Cached,
        });
        for n in 0..8 {
            let [dirty] = &state.next_round(32 << 20)[..] else { panic!("expected one range") };
            assert_eq!(dirty.range, n * STEP..(n + 1) * STEP);
        }
        assert_eq!((state.new_bytes, state.new.len(), state.keys.len()), (0, 0, 0));
    }

    #[test]
    fn appends_count_in_whole_units_and_scattered_writes_as_they_are() {
        let (writeback, files) = files(32 << 20, 2);
        for n in 0..10 {
            files[0].wrote(n * 16_200..(n + 1) * 16_200, Route::Cached);
        }
        assert_eq!(files[0].take_new().0.unwrap().range, 0..2 * UNIT);

        for n in 0..10 {
            files[1].wrote(n << 20..(n << 20) + 100, Route::Cached);
        }
        assert_eq!(writeback.state.lock().new_bytes, 900);
    }

    #[test]
    fn the_zeros_of_a_stream_do_not_count_until_they_are_overwritten() {
        let (writeback, files) = files(32 << 20, 1);
        let counted_after = |write: Range<u64>| {
            files[0].wrote_padded(write, Route::Cached);
            writeback.state.lock().new_bytes
        };

        assert_eq!(counted_after(0..UNIT), 0);
        assert_eq!(counted_after(100..60_000), 0);
        assert_eq!(counted_after(60_000..2 * UNIT), UNIT);

        assert_eq!(counted_after(2 * UNIT..3 * UNIT), 2 * UNIT);
        assert_eq!(counted_after(70_000..2 * UNIT), 2 * UNIT);
        assert_eq!(counted_after(2 * UNIT..2 * UNIT + 100), 2 * UNIT);
    }

    #[test]
    fn a_file_that_is_opened_for_each_append_is_written_once_per_unit() {
        let (_, files) = files(32 << 20, 3);
        let due_at_close = |file: &Arc<TrackedFile>, at: u64| {
            file.wrote(at..at + 12, Route::Cached);
            file.take_new().0.map(|dirty| dirty.range)
        };

        assert_eq!(due_at_close(&files[0], UNIT - 16), None);
        assert_eq!(due_at_close(&files[1], UNIT - 4), Some(0..UNIT));
        assert_eq!(due_at_close(&files[2], UNIT + 8), None);
    }

    #[test]
    fn synced_writes_start_no_writeback() {
        let (writeback, files) = files(1 << 20, 1);
        for n in 0..1000 {
            files[0].wrote(n * 4096..(n + 1) * 4096, Route::Cached);
            assert!(!writeback.state.lock().running);
            files[0].begin_sync().end(Ok(())).unwrap();
        }
    }

    #[test]
    fn only_small_foreground_syncs_count_as_a_durable_writer() {
        let (writeback, files) = files(32 << 20, 3);
        files[1].set_background();
        for (file, bytes, counts) in
            [(&files[0], 2 << 20, false), (&files[1], 100, false), (&files[2], 100, true)]
        {
            file.wrote(0..bytes, Route::Cached);
            file.begin_sync().end(Ok(())).unwrap();
            assert_eq!(writeback.state.lock().last_sync.is_some(), counts);
        }
    }

    #[test]
    fn a_cleared_sync_ends_during_a_call_of_the_job() {
        let (_, files) = files(1 << 20, 1);
        let mut cleared = files[0].begin_sync();
        assert!(cleared.try_clear());

        files[0].record(|| {
            assert!(!files[0].begin_sync().try_clear());
            cleared.end(Ok(())).unwrap();
            Err(Errno::IO.into())
        });
        assert!(!files[0].begin_sync().try_clear());
    }

    #[test]
    fn a_consumed_error_reaches_the_next_sync_through_another_descriptor() {
        use crate::backend::Namespace;

        let dir = tempfile::tempdir().unwrap();
        let [failed, intact] = ["failed", "intact"].map(|name| dir.path().join(name));
        File::create(&intact).unwrap();
        let writeback = Writeback::new(DiskId::UNKNOWN, 1 << 20);
        writeback.track(Arc::new(File::create(&failed).unwrap())).record(|| Err(Errno::IO.into()));

        let names = crate::engine::std_namespace::StdNames::default();
        names.sync_file(&intact).unwrap();
        assert_eq!(names.sync_file(&failed).unwrap_err().verdict(), crate::error::Verdict::Damaged);
        // The kernel also reports an error only to the first such sync.
        names.sync_file(&failed).unwrap();
    }

    #[test]
    fn an_error_consumed_by_the_job_fails_every_later_sync_of_that_file() {
        for errno in [Errno::IO, Errno::ACCESS] {
            let (_, files) = files(1 << 20, 2);
            files[0].record(|| Err(errno.into()));
            files[0].record(|| Ok(()));
            for _ in 0..2 {
                let error = files[0].begin_sync().end(Ok(())).unwrap_err();
                assert_eq!(error.raw_os_error(), Some(errno.raw_os_error()));
            }
            files[1].begin_sync().end(Ok(())).unwrap();
        }
    }
}
