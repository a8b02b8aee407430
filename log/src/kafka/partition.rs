//! The log of one partition: the [`Log`] handle and its shared state. Each operation has its own submodule.
//!
//! Lock order in a log: the running truncation, the journal gate, sealed segments, the write of the tail, the log's mutex, the group commit table,
//! the tail, the offsets.

// The API documentation lists the methods of `Log` in the order of these modules.
pub(crate) mod open;

pub(crate) mod append;
mod client;

mod flush;
pub(crate) mod group_commit;

mod offsets;
pub(crate) mod read;
mod read_only;
pub(crate) mod timestamp_lookup;
pub(crate) mod waiters;

pub(crate) mod deletion;
mod epochs;
pub(crate) mod retention;
mod roll;
pub(crate) mod truncate;

mod aborts;
mod append_cache;
mod append_tasks;
mod arrival;
pub(crate) mod background;
pub(crate) mod batch_writer;
mod buffering;
pub(crate) mod cleaner_checkpoint;
pub(crate) mod close;
mod durable_names;
mod fence;
mod flush_timer;
pub(crate) mod flush_together;
mod header_walk;
pub(crate) mod headroom;
mod lease;
mod lost_file;
pub(crate) mod marks;
pub(crate) mod needs;
pub(crate) mod new_record;
mod no_space;
pub(crate) mod observer;
mod planned_append;
mod pressure;
pub(crate) mod producer_replay;
pub(crate) mod producer_tracking;
mod recorder;
pub(crate) mod replay_warnings;
pub(crate) mod rewrite;
mod sealed_indexes;
mod segment_list;
pub(crate) mod segment_swap;
mod single_record;
pub(crate) mod snapshot_files;
mod snapshot_syncs;
pub(crate) mod state;
pub(crate) mod truncations;
mod unreplicated;
pub(crate) mod unsynced_rolls;
mod versioned;
mod waiting_records;

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, Held, IoError};
use kseg_segment::{Segment, SegmentConfig};

use crate::embedded::hooks;
use crate::error::{Error, Result, is_lease_ended};
use crate::files::config::folder_settings::FolderSettings;
use crate::kafka::config::LogConfig;
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::pressure::PressureGauge;
use crate::kafka::leader_epoch::LeaderEpochCache;
use crate::kafka::partition::append_cache::AppendCache;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::fence::Fence;
use crate::kafka::partition::group_commit::GroupCommit;
use crate::kafka::partition::lease::Lease;
use crate::kafka::partition::marks::Marks;
use crate::kafka::partition::observer::Observer;
use crate::kafka::partition::open::LoadReport;
use crate::kafka::partition::recorder::Recorder;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::truncations::Truncations;
use crate::kafka::partition::versioned::Versioned;
use crate::kafka::partition::waiters::Waiters;
use crate::kafka::producer::ProducerState;
use crate::runtime::active_calls::ActiveCalls;
use crate::runtime::background_error::{BackgroundError, BackgroundErrors};
use crate::runtime::clock::Clock;
use crate::runtime::random::random;
use crate::runtime::removals::Removals;
use crate::runtime::scheduler::Scheduler;
use crate::sync::{AtomicBool, AtomicI64, AtomicU64, Mutex, Ordering, RwLock, ThreadId, current, note_drop};

/// The log of one partition: a sequence of segments ordered by base offset. Appends go to the last, or
/// active, segment.
///
/// A clone is another handle to the same log, for a thread, a [`BatchWriter`](crate::BatchWriter) or the cleaner. An internal
/// mutex serializes writes. Reads run concurrently, and do not wait for an append, a sync or a roll.
///
/// An append writes its records to the file, and [`sync`](Log::sync) makes them durable. A failed sync *fences* the log: it
/// rejects all changes until it is reopened.
///
/// Most programs need only the [everyday calls](#everyday-calls), which come first. The [first page](crate) has an example.
/// The other methods serve a broker or a replica:
///
/// | To | Call |
/// |---|---|
/// | Open one replica of a partition | [`open_replica`](Log::open_replica) |
/// | Read next to another writer | [`open_read_only`](Log::open_read_only) |
/// | Serve raw batches | [`read`](Log::read) |
/// | Append a batch from a Kafka producer | [`append_from_client`](Log::append_from_client) |
/// | Append a batch with your own epoch and origin | [`append_as_leader`](Log::append_as_leader), or [`append_as_leader_in`](Log::append_as_leader_in) for a transaction |
/// | Append batches that have their offsets | [`append_as_follower`](Log::append_as_follower) |
/// | Remove the records from an offset on | [`truncate_to`](Log::truncate_to), or [`truncate_exactly_to`](Log::truncate_exactly_to) for a replica |
/// | Remove everything, and continue at any offset | [`truncate_fully_and_start_at`](Log::truncate_fully_and_start_at) |
/// | Delete the records before an offset | [`delete_records_before_durable`](Log::delete_records_before_durable) |
///
/// Source: Kafka `UnifiedLog` over `LocalLog`.
#[derive(Clone)]
pub struct Log {
    pub(crate) inner: Arc<Inner>,
    /// Must be dropped after `inner`.
    pub(crate) owner: Arc<Owner>,
}

/// The state that the clones of a [`Log`] share. Unlike [`Inner`], it does not outlive them in tasks and readers.
pub(crate) struct Owner {
    inner: Arc<Inner>,
    pub(crate) report: LoadReport,
    /// The resume point at which recovery started, or 0. No other program has changed the earlier records.
    pub(crate) resumed_at: Offset,
    /// The settings that the log saves in its folder, unless it belongs to a data directory.
    settings: Option<Mutex<FolderSettings>>,
    /// Must be dropped after `inner`.
    _flush_task: group_commit::FlushTaskGuard,
}

impl Drop for Owner {
    fn drop(&mut self) {
        note_drop();
        self.inner.end_background_work();
        self.inner.waiters.end();
    }
}

/// The state shared between a [`Log`] and its background tasks.
pub(crate) struct Inner {
    pub(crate) dir: PathBuf,
    pub(crate) partition: TopicPartition,
    /// Rejects all calls by path once `folder_lock` is released.
    pub(crate) backend: Arc<dyn Backend>,
    /// The backend for readers that continue after a close. They change nothing, and check the folder's topic id.
    pub(crate) reader_backend: Arc<dyn Backend>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) scheduler: Arc<dyn Scheduler>,
    pub(crate) producer_expiration_ms: i64,
    pub(crate) config: Versioned<Arc<LogConfig>>,
    /// A copy of `max.message.bytes` that can be read without a lock.
    pub(crate) batch_size_max: AtomicU64,
    /// The log's offsets. The lock is never held across I/O.
    pub(crate) marks: Versioned<Marks>,
    /// The copy-on-write segment list. Readers must load `marks` first and this list second. That order is
    /// safe because a segment is added before any mark points into it, and removed only after the log start
    /// has passed it.
    pub(crate) segments: Versioned<Arc<Segments>>,
    pub(crate) epochs: Versioned<LeaderEpochCache>,
    /// Held while removing, renaming, truncating or replacing sealed segments, including across syncs.
    /// Appends and rolls do not take it. Lock it before `writer`.
    pub(crate) sealed: Mutex<()>,
    /// Whether a lack of descriptors has kept a swap from removing its files. Changed under `sealed`, so Relaxed.
    pub(crate) has_unsettled_swap: AtomicBool,
    pub(crate) rewrites: Mutex<rewrite::Rewrites>,
    /// Held during a truncation, from before it lowers the checkpoints of the data directory.
    pub(crate) truncating: Mutex<()>,
    pub(crate) buffering: buffering::Buffering,
    append_tasks: Arc<append_tasks::AppendTasks>,
    /// The delayed tasks that are running. Dropping the log waits for them, and rejects later ones.
    timed_tasks: Arc<ActiveCalls>,
    removals: Arc<Removals>,
    headroom: headroom::Share,
    /// The number of deleted segments whose files wait for their delay. Relaxed: it only rises under `sealed`, which a close holds.
    pub(crate) delayed_removals: AtomicU64,
    /// The writer lock, held for every change to the log.
    pub(crate) writer: Mutex<Writer>,
    /// Set once by the first failed sync or write; the log is read-only from then on.
    pub(crate) fence: Fence,
    /// The timestamp of the segment at which time-based retention last stopped. Relaxed: it publishes no data.
    pub(crate) oldest_retained_ms: AtomicI64,
    /// The callers waiting for durability.
    pub(crate) group_commit: GroupCommit,
    /// The store's state of this log. Only [`hooks`] may look inside.
    pub(crate) store: hooks::PartitionStore,
    pub(crate) recorder: Recorder,
    pub(crate) deleted: deletion::Deleted,
    /// The readers waiting for records.
    pub(crate) waiters: Arc<Waiters>,
    /// Shared with each [`RecordReader`](crate::RecordReader).
    pub(crate) last_file: Arc<close::LastFile>,
    /// Write-locked during a truncation, after `writer`. Read-locked during a committed read, and while a record reader
    /// fills its buffer.
    pub(crate) truncations: RwLock<Truncations>,
    /// Errors from background tasks.
    pub(crate) background_errors: BackgroundErrors,
    pub(crate) closed: AtomicBool,
    /// Closed without a write, as if the process had died.
    pub(crate) abandoned: AtomicBool,
    /// Whether starting a transaction requires a verification guard.
    pub(crate) verify_transactions: bool,
    /// The version of `epochs` that their file is known to have. Held during a write.
    pub(crate) epoch_file: Mutex<epochs::EpochFile>,
    /// Whether that file lacks an epoch that has batches. Set with Release before they are appended, and cleared under the lock of `epochs`.
    has_unwritten_epoch: AtomicBool,
    abort_check: aborts::AbortCheck,
    unsynced_rolls: unsynced_rolls::UnsyncedRolls,
    snapshot_syncs: snapshot_syncs::SnapshotSyncs,
    /// A background task that modifies files holds the read lock and first checks `closed`. Closing takes the
    /// write lock once to wait for those tasks, after which another log may reuse the directory.
    pub(crate) file_tasks: RwLock<()>,
    /// The number of changes to the directory's entries, from segment creation and swaps.
    pub(crate) dir_changes: AtomicU64,
    /// The end of a log that was opened after a clean shutdown without any change to its files, or -1.
    pub(crate) intact_end: AtomicI64,
    /// The value of `dir_changes` when the last successful directory sync started.
    pub(crate) dir_changes_synced: AtomicU64,
    /// The value of `dir_changes_synced` from which the last removal of the oldest segments is durable.
    removal_synced_at: AtomicU64,
    /// Append and flush latency, shared by all logs in the data directory.
    pub(crate) pressure: Arc<PressureGauge>,
    /// The data directory of which the folder is a partition, whether or not that directory has opened the log.
    pub(crate) data_dir: Option<PathBuf>,
    /// The state of the data directory, or `None` for a standalone log.
    pub(crate) shared: Option<Arc<DirShared>>,
    pub(crate) mode: Mode,
    /// The largest decompressed size of a batch in a leader's append.
    decompressed_limit: usize,
    /// The contents of `kseg-needs`. Held during a write, after `writer`.
    needs: Mutex<needs::Needs>,
    /// Excludes other writers until the log is closed or abandoned. Declared last so that it is dropped last.
    pub(crate) folder_lock: Mutex<Option<FolderLock>>,
}

/// The locks that give a log exclusive access to its partition directory.
#[derive(Debug)]
pub(crate) struct FolderLock {
    /// Declared first, so that the log loses its access before another one can gain it.
    _lease: Lease,
    /// Excludes other logs in this process.
    pub(crate) _claim: Box<dyn Held>,
    /// Excludes other processes.
    pub(crate) _lock: Option<DirLock>,
}

/// A data directory's lock, shared by the directory and the logs that are open in it.
pub(crate) type DirLock = Arc<Box<dyn Held>>;

/// The state protected by the writer lock.
#[derive(Default)]
pub(crate) struct Writer {
    /// The tasks of the running change. [`Inner::locked`] submits them after it has released the lock.
    deferred: Deferred,
    pub(crate) producers: ProducerState,
    /// Counts truncations that reached a sealed segment.
    pub(crate) cuts: u64,
    /// The thread that runs an exact truncation. No other one may move the ends of the log.
    pub(crate) exclusive: Option<ThreadId>,
    /// Counts appends.
    pub(crate) appends: u64,
    pub(crate) observer: Option<Observer>,
    /// State cached by the last append.
    pub(crate) cache: Option<Box<AppendCache>>,
    /// Whether the epoch file may list epochs at or after the log end that the log no longer has.
    pub(crate) has_stale_epoch_file: bool,
    /// The base offset that an append has requested for the latest roll.
    pub(crate) rolled_for_append: Option<Offset>,
    /// The time at which the active segment was created. After an open, it is estimated when it is first needed.
    active_created_ms: Option<i64>,
    flush_timer: flush_timer::FlushTimer,
    spare_list: segment_list::SpareList,
}

impl Inner {
    /// Runs `f` under the writer lock, then submits its deferred tasks.
    #[inline(always)]
    pub(crate) fn locked<T>(&self, f: impl FnOnce(&mut Writer) -> Result<T>) -> Result<T> {
        let mut writer = self.writer.lock();
        let before = writer.observer.as_ref().map(|_| self.marks().high_watermark.offset);
        // Build the result in place: it is as large as an error, so each move would be a sizable copy.
        let result = match self.check_health() {
            Ok(()) => self.fence.guarding(|| f(&mut writer)),
            Err(offline) => Err(offline),
        };
        let deferred = std::mem::take(&mut writer.deferred);
        self.note(&result);
        if let (Some(before), Some(observer)) = (before, &writer.observer) {
            let now = self.marks().high_watermark.offset;
            if now != before {
                observer.notify(now);
            }
        }
        drop(writer);
        self.wake_readers();
        self.submit_deferred(deferred);
        result
    }

    /// Like [`locked`](Self::locked), but also allows `f` to remove, rename or truncate sealed segments.
    pub(crate) fn locked_with_sealed<T>(&self, f: impl FnOnce(&mut Writer) -> Result<T>) -> Result<T> {
        let _sealed = self.sealed.lock();
        self.locked(f)
    }

    /// Returns [`Error::Offline`] if the data directory has failed.
    #[inline]
    pub(crate) fn check_health(&self) -> Result<()> {
        match &self.shared {
            Some(shared) => shared.health.check(),
            None => Ok(()),
        }
    }

    fn syncs_before_roll(&self) -> bool {
        self.mode.is_only_copy() || self.shared.as_ref().is_some_and(|dir| dir.settings.syncs_before_roll())
    }

    /// Reports an error in `result` to the data directory, which may go offline.
    #[inline]
    fn note<T>(&self, result: &Result<T>) {
        if let (Err(error), Some(shared)) = (result, &self.shared) {
            shared.health.note(error);
        }
    }

    /// Calls [`note`](Self::note) and passes `result` through.
    #[inline]
    pub(crate) fn track_health<T>(&self, result: Result<T>) -> Result<T> {
        self.note(&result);
        result
    }

    pub(crate) fn marks(&self) -> Marks {
        *self.marks.read()
    }

    /// Returns the log end offset without copying the other marks.
    #[inline]
    pub(crate) fn log_end(&self) -> Offset {
        self.marks.read().log_end.offset
    }

    /// Returns the offset after the last record in the segments or the tail.
    pub(crate) fn appended_end(&self) -> Offset {
        self.marks.read().appended_end()
    }

    pub(crate) fn segments(&self) -> Arc<Segments> {
        self.segments.read().clone()
    }

    pub(crate) fn config(&self) -> Arc<LogConfig> {
        self.config.read().clone()
    }

    /// Returns the maximum batch size in bytes.
    #[inline]
    pub(crate) fn batch_size_max(&self) -> u64 {
        // Relaxed: the value publishes no other data.
        self.batch_size_max.load(Ordering::Relaxed)
    }

    pub(crate) fn set_config(&self, mut config: LogConfig) {
        let batch_size_max = batch_size_max(&config);
        let mut in_force = self.config.write();
        if in_force.remote_storage_enable {
            config.set_tiered();
        }
        *in_force = Arc::new(config);
        // Store under the lock, so that concurrent updates leave both values consistent.
        self.batch_size_max.store(batch_size_max, Ordering::Relaxed);
    }

    /// Returns whether a broker keeps part of the log in remote storage. The log start offset in the marks is then the local one.
    pub(crate) fn is_tiered(&self) -> bool {
        self.config().remote_storage_enable
    }

    /// Fails for a tiered log. A broker deletes the remote segments that its log start and leader epochs do not cover.
    pub(crate) fn check_not_tiered(&self) -> Result<()> {
        if self.is_tiered() {
            return Err(Error::Policy { dir: self.dir.clone(), reason: crate::error::PolicyReason::Tiered });
        }
        Ok(())
    }

    pub(crate) fn active(&self) -> Result<Arc<Segment>> {
        let active = self.segments.read().active().cloned();
        active.ok_or_else(|| Error::Closed { dir: self.dir.clone() })
    }

    /// Fails if the log is closed.
    #[inline]
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) { Err(self.closed_error()) } else { Ok(()) }
    }

    /// Fails if the directory is offline, or the log is closed or fenced.
    #[inline]
    pub(crate) fn check_usable(&self) -> Result<()> {
        self.check_health()?;
        self.check_writable()
    }

    /// Returns the free disk space, if it is known. If that is less than `bytes`, removes the waiting files of the disk first.
    pub(crate) fn free_space_for(&self, bytes: u64) -> Option<u64> {
        self.removals.free_space_for(bytes)
    }

    /// Returns whether less than `bytes` are free. Removes no files.
    pub(crate) fn has_less_space_than(&self, bytes: u64) -> bool {
        self.backend.names().available_space(&self.dir).is_some_and(|free| free < bytes)
    }

    /// Fails if the disk is too full for `size` bytes. A write that is bound to fail could use up a store's reserve.
    pub(crate) fn check_space(&self, size: usize) -> Result<()> {
        match self.free_space_for(size as u64) {
            Some(free) if free < size as u64 => {
                Err(IoError::new("write", &self.dir, ErrorKind::StorageFull.into()).into())
            }
            _ => Ok(()),
        }
    }

    /// Fails if the log is closed or fenced.
    pub(crate) fn check_writable(&self) -> Result<()> {
        // Both flags are set under the writer lock, which the caller holds, or by a concurrent flush, whose
        // failure an earlier append need not see. Acquire is needed only for callers without the lock.
        self.check_open()?;
        if self.fence.is_set() {
            return Err(self.fenced());
        }
        Ok(())
    }

    /// Fails unless the calling thread may append or remove records, and prepares the directory for that.
    #[inline]
    pub(crate) fn check_changeable(&self, writer: &Writer) -> Result<()> {
        self.check_writable()?;
        if writer.exclusive.is_some_and(|owner| owner != current().id()) {
            return Err(Error::Busy { dir: self.dir.clone(), work: "an exact truncation" });
        }
        hooks::before_change(self)
    }

    #[cold]
    fn closed_error(&self) -> Error {
        Error::Closed { dir: self.dir.clone() }
    }

    /// Builds the error returned by a fenced log.
    #[cold]
    pub(crate) fn fenced(&self) -> Error {
        Error::Fenced { dir: self.dir.clone(), cause: self.fence.cause() }
    }

    /// Fences the log if `result` is a write or sync error that leaves the files in an unknown state.
    pub(crate) fn fence_on<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result
            && error.fences()
        {
            self.fence.set(error);
        }
        result
    }

    /// Extracts the segment settings from the topic configuration.
    pub(crate) fn segment_config(&self) -> SegmentConfig {
        let config = self.config();
        SegmentConfig {
            index_interval_bytes: u32::try_from(config.index_interval_bytes).unwrap_or(0),
            index_size_max: u32::try_from(config.segment_index_bytes).unwrap_or(0),
            preallocate: config.preallocate.then(|| u64::try_from(config.segment_size_max()).unwrap_or(0)),
            roll_jitter_ms: config.segment_jitter(random() as u32),
            ..SegmentConfig::default()
        }
    }

    /// Returns the settings of a segment that can become the active one.
    pub(crate) fn writable_segment_config(&self) -> SegmentConfig {
        SegmentConfig {
            is_lean: self.opens_lean_segments(),
            // Only a store manages the space itself. It has a reserve for these files.
            requires_index_files: self.scheduler.holds_removals(),
            has_lagging_indexes: (self.recorder.is_standalone() || self.recorder.claim().is_some())
                && self.opens_lean_segments(),
            ..self.segment_config()
        }
    }

    pub(crate) fn new_segment(&self, base: Offset) -> Result<Arc<Segment>> {
        let mut config = self.writable_segment_config();
        // A directory has too many logs to keep the descriptors of new indexes. The open closes those of the first segment.
        config.has_lagging_indexes &= self.recorder.is_standalone() || base == Offset::ZERO;
        self.adopt_new_segment(Segment::create(
            self.backend.clone(),
            &self.dir,
            base,
            config,
            self.clock.now_ms(),
        ))
    }

    /// Opens the segment at `base`, whose `.log` file has `size` bytes. Does no I/O.
    fn open_segment(&self, base: Offset, size: u64, config: SegmentConfig) -> Result<Segment> {
        let segment = Segment::open(self.backend.clone(), &self.dir, base, config, self.clock.now_ms(), size);
        segment.map_err(|e| self.wrap(e))
    }

    /// Takes the result of creating a segment, which may have changed the folder even if it has failed.
    fn adopt_new_segment(&self, segment: kseg_segment::Result<Segment>) -> Result<Arc<Segment>> {
        // This precedes the publication of the segment, so a flush that sees the segment also sees the change.
        self.note_dir_change();
        Ok(Arc::new(segment.map_err(|e| self.wrap(e))?))
    }

    /// Returns whether the log's segments are always [lean](SegmentConfig::is_lean). That includes a store that the tool has opened.
    pub(crate) fn is_lean(&self) -> bool {
        let syncs_rolls = self.shared.as_ref().is_some_and(|dir| dir.settings.always_syncs_before_roll);
        self.mode.is_only_copy() || (syncs_rolls && self.recorder.claim().is_some())
    }

    pub(crate) fn opens_lean_segments(&self) -> bool {
        self.is_lean() || self.shared.as_ref().is_some_and(|dir| dir.settings.replays_into_lean_segments())
    }

    #[cold]
    pub(crate) fn wrap(&self, source: kseg_segment::Error) -> Error {
        match source {
            kseg_segment::Error::Io(io) if is_lease_ended(&io) => self.closed_error(),
            kseg_segment::Error::Closed { .. } if self.check_open().is_err() => self.closed_error(),
            source => Error::Segment { dir: self.dir.clone(), source },
        }
    }
}

/// `max.message.bytes`.
pub(crate) fn batch_size_max(config: &LogConfig) -> u64 {
    u64::try_from(config.max_message_bytes).unwrap_or(0)
}

/// # Properties and configuration
impl Log {
    /// Returns the partition directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns the backend for other files in the partition directory.
    ///
    /// Its calls fail once the log is closed or deleted, so they never reach another partition that takes the name.
    pub fn backend(&self) -> &dyn Backend {
        &*self.inner.backend
    }

    /// Returns the backend for the folder that contains the log, and the log's clock.
    #[doc(hidden)]
    pub fn environment(&self) -> (Arc<dyn Backend>, Arc<dyn Clock>) {
        (Arc::clone(&self.inner.reader_backend), Arc::clone(&self.inner.clock))
    }

    /// Returns the topic and partition, as parsed from the directory name.
    pub fn partition(&self) -> &TopicPartition {
        &self.inner.partition
    }

    /// Returns the total size of the segments in bytes.
    pub fn size(&self) -> u64 {
        self.inner.segments().size()
    }

    /// Returns the size of the segments from the base offset `base` on.
    #[doc(hidden)]
    pub fn size_from(&self, base: Offset) -> u64 {
        let segments = self.inner.segments();
        segments
            .size()
            .saturating_sub(segments.size_before(marks::LogPosition { segment: base, position: 0 }))
    }

    /// Removes the deleted files that a scheduler [holds](Scheduler::holds_removals).
    #[doc(hidden)]
    pub fn remove_deleted_files(&self) {
        self.inner.removals.run_of(self.inner.as_owner(), &|_| true);
    }

    /// Returns the most recent error from a background task, such as the flush after a roll, a file deletion
    /// or a checkpoint write. Only reopening the log clears it.
    pub fn last_background_error(&self) -> Option<BackgroundError> {
        self.inner.background_errors.last()
    }

    /// Returns the current configuration.
    pub fn config(&self) -> Arc<LogConfig> {
        self.inner.config()
    }

    /// Replaces the configuration. Roll, retention and flush settings apply immediately. Index size and
    /// interval apply from the next segment.
    ///
    /// A log without a data directory saves the keys that `config` sets in place of its earlier ones. On a full disk, it
    /// tries again at the close.
    ///
    /// # Errors
    /// [`Error::Config`] if a value is out of range or conflicts with another, and [`Error::Io`] if the settings cannot be
    /// saved. The old configuration is kept.
    pub fn update_config(&self, config: LogConfig) -> Result<()> {
        config.validate_if_tiered(self.inner.is_tiered())?;

        // The lock orders concurrent changes, so the file ends up with the one in force.
        let mut settings = self.owner.settings.as_ref().map(Mutex::lock);
        if let Some(settings) = &mut settings {
            settings.replace(&*self.inner.backend, &self.inner.dir, &config)?;
        }
        let changes_flush_ms = config.flush_ms != self.inner.config().flush_ms;
        let was_compacted = self.inner.config().cleanup_policy.compact;
        self.inner.set_config(config.without_unset());
        drop(settings);

        if !self.inner.config().cleanup_policy.compact {
            self.inner.headroom.release(&self.inner.partition);
        } else if !was_compacted {
            self.reserve_for_compaction();
        }

        if changes_flush_ms {
            self.inner.restart_flush_timer();
        }
        Ok(())
    }

    /// Returns the report of a log that is still being opened.
    pub(crate) fn report_mut(&mut self) -> &mut LoadReport {
        &mut Arc::get_mut(&mut self.owner).expect("the open has the only handle").report
    }

    /// Saves the settings in the log's folder, if it keeps them there and they have changed.
    fn save_settings(&self) -> Result<()> {
        let Some(settings) = &self.owner.settings else { return Ok(()) };
        settings.lock().save(&*self.inner.backend, &self.inner.dir)
    }

    /// Works like [`save_settings`](Self::save_settings) for a close, which leaves the file in any log outside a data directory.
    fn save_settings_for_close(&self) -> Result<()> {
        self.save_settings()?;
        match (&self.owner.settings, &self.inner.data_dir) {
            (Some(settings), None) => settings.lock().ensure_file(&*self.inner.backend, &self.inner.dir),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let marks = self.inner.marks();
        f.debug_struct("Log")
            .field("dir", &self.inner.dir)
            .field("log_start", &marks.log_start)
            .field("log_end", &marks.log_end.offset)
            .field("high_watermark", &marks.high_watermark.offset)
            .finish_non_exhaustive()
    }
}
