//! The handle of a partition log: what it consists of, its offsets, closing.

pub(crate) mod append;
mod append_cache;
mod background;
pub(crate) mod batch_writer;
mod close;
pub(crate) mod counters;
pub(crate) mod dir_health;
mod epochs;
mod fence;
mod flush;
pub(crate) mod group_commit;
pub(crate) mod marks;
pub(crate) mod observer;
pub(crate) mod offset_checkpoint;
mod offsets;
pub(crate) mod open;
pub(crate) mod pressure;
mod producer_tracking;
pub(crate) mod read;
pub(crate) mod replay_warnings;
pub(crate) mod retention;
mod roll;
mod segment_list;
pub(crate) mod segment_swap;
pub(crate) mod state;
pub(crate) mod timestamp_lookup;
mod truncate;
mod versioned;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, Held};
use kseg_segment::{Segment, SegmentConfig};

use crate::config::LogConfig;
use crate::error::{Error, Result};
use crate::leader_epoch::LeaderEpochCache;
use crate::partition::append_cache::AppendCache;
use crate::partition::background::Deferred;
use crate::partition::dir_health::DirHealth;
use crate::partition::fence::Fence;
use crate::partition::group_commit::GroupCommit;
use crate::partition::marks::Marks;
use crate::partition::observer::Observer;
use crate::partition::open::{Checkpoint, LoadReport};
use crate::partition::pressure::PressureGauge;
use crate::partition::segment_list::Segments;
use crate::partition::versioned::Versioned;
use crate::producer::ProducerState;
use crate::runtime::background_error::{BackgroundError, BackgroundErrors};
use crate::runtime::clock::Clock;
use crate::runtime::random::random;
use crate::runtime::scheduler::Scheduler;
use crate::sync::{AtomicBool, AtomicI64, AtomicU64, Mutex, Ordering, RwLock};

/// A partition log: segments with ascending base offsets, of which the last one takes the appends.
///
/// One thread at a time changes a log (its methods see to that with a mutex); any number may read beside it, and none
/// of them waits for an append, a flush or a roll. Handles are cheap to share behind an `Arc`.
///
/// What an append accepted can be read when the call returns. It is durable once [`flush`](Log::flush) has returned, or
/// once the flush that a roll schedules has run; after a flush that failed the log takes no more appends until it is
/// opened again.
///
/// Source: Kafka `UnifiedLog` over `LocalLog`.
pub struct Log {
    pub(crate) inner: Arc<Inner>,
    pub(crate) report: LoadReport,
}

/// What background tasks share with the handle.
pub(crate) struct Inner {
    pub(crate) dir: PathBuf,
    pub(crate) partition: TopicPartition,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) scheduler: Arc<dyn Scheduler>,
    pub(crate) producer_expiration_ms: i64,
    pub(crate) config: Versioned<Arc<LogConfig>>,
    /// Its `max.message.bytes`, for those who hold no lock; see [`batch_size_max`](Inner::batch_size_max).
    pub(crate) batch_size_max: AtomicU64,
    /// All offsets. Held for a copy or an assignment, never across I/O.
    pub(crate) marks: Versioned<Marks>,
    /// The segment list, replaced as a whole. A segment is in the list before a mark lies in it, and the log start has
    /// moved on before a segment leaves: so a reader takes the marks first and the list second.
    pub(crate) segments: Versioned<Arc<Segments>>,
    pub(crate) epochs: Versioned<LeaderEpochCache>,
    /// The sealed segments' mutex: whoever removes, renames, cuts or replaces some holds it, also across syncs; appends and
    /// rolls do not. Taken before the log's mutex.
    pub(crate) sealed: Mutex<()>,
    /// The log's mutex: whoever changes the log holds it.
    pub(crate) writer: Mutex<Writer>,
    /// Set once by the first failed sync or write; the log is read-only from then on.
    pub(crate) fence: Fence,
    /// The clock's time of the last flush, or of the opening. Orders nothing: Relaxed. Beside the log's mutex, so that
    /// producers whom one sync has served do not queue for it.
    pub(crate) last_flush_ms: AtomicI64,
    /// Who waits for records to be durable.
    pub(crate) group_commit: GroupCommit,
    /// Errors of work that nobody waits for.
    pub(crate) background_errors: BackgroundErrors,
    pub(crate) closed: AtomicBool,
    /// Closed without a write, as if the process had died.
    pub(crate) abandoned: AtomicBool,
    /// Transactions begin only with the guard of their verification.
    pub(crate) verify_transactions: AtomicBool,
    /// Held while the epoch file is written: background work writes it too.
    pub(crate) epoch_file: Mutex<()>,
    /// Background work that changes files of the directory holds it shared, and looks first whether the log is closed. Who
    /// closes the log takes it alone once: from then on another log may have the directory's name.
    pub(crate) file_tasks: RwLock<()>,
    /// Counts what has changed the names in the directory: each made segment, each swap.
    pub(crate) dir_changes: AtomicU64,
    /// The count at the beginning of the last sync of the directory.
    pub(crate) dir_changes_synced: AtomicU64,
    /// How long appends and flushes take, of all logs of the directory.
    pub(crate) pressure: Arc<PressureGauge>,
    /// The state of the data directory that the log is in; none for a log on its own.
    pub(crate) health: Option<Arc<DirHealth>>,
    /// Present if the log has its own checkpoint file. Holds the last value written, and is locked before `marks`.
    pub(crate) checkpoint: Option<Mutex<Checkpoint>>,
    /// What keeps others away, until the log is closed or abandoned. Last, so that all else is gone first where the log is
    /// dropped.
    pub(crate) folder_lock: Mutex<Option<FolderLock>>,
}

/// What keeps a partition's folder from others.
#[derive(Debug)]
pub(crate) struct FolderLock {
    /// The claim that nobody else in this process can have.
    pub(crate) _claim: Box<dyn Held>,
    /// The data directory's lock, where the log is in one.
    pub(crate) _lock: Option<DirLock>,
}

/// A data directory's lock, shared by the directory and the logs that are open in it.
pub(crate) type DirLock = Arc<Box<dyn Held>>;

/// What only the thread that changes the log looks at.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) producers: ProducerState,
    /// Counts truncations that reached a sealed segment.
    pub(crate) cuts: u64,
    /// Counts appends.
    pub(crate) appends: u64,
    pub(crate) observer: Option<Observer>,
    /// What the last append went by.
    pub(crate) cache: Option<Box<AppendCache>>,
}

impl Inner {
    /// Runs `f` under the log's mutex, then hands over the work that it put off.
    pub(crate) fn locked<T>(&self, f: impl FnOnce(&mut Writer, &mut Deferred) -> Result<T>) -> Result<T> {
        let mut deferred = Deferred::default();
        let mut writer = self.writer.lock();
        let before = writer.observer.as_ref().map(|_| self.marks().high_watermark.offset);
        // One value from here to the caller: it is as large as an error, and would be copied each time it is passed on.
        let result = match self.check_health() {
            Ok(()) => f(&mut writer, &mut deferred),
            Err(offline) => Err(offline),
        };
        self.note(&result);
        if let (Some(before), Some(observer)) = (before, &writer.observer) {
            let now = self.marks().high_watermark.offset;
            if now != before {
                observer.notify(now);
            }
        }
        drop(writer);
        self.submit_deferred(deferred);
        result
    }

    /// As [`locked`](Self::locked), for whoever may remove, rename or cut sealed segments.
    pub(crate) fn locked_with_sealed<T>(
        &self,
        f: impl FnOnce(&mut Writer, &mut Deferred) -> Result<T>,
    ) -> Result<T> {
        let _sealed = self.sealed.lock();
        self.locked(f)
    }

    /// # Errors
    /// [`Error::Offline`] where the data directory has failed.
    #[inline]
    pub(crate) fn check_health(&self) -> Result<()> {
        match &self.health {
            Some(health) => health.check(),
            None => Ok(()),
        }
    }

    /// The data directory's health takes note of a result.
    #[inline]
    fn note<T>(&self, result: &Result<T>) {
        if let (Err(error), Some(health)) = (result, &self.health) {
            health.note(error);
        }
    }

    /// The result, of which the data directory's health takes note.
    #[inline]
    pub(crate) fn track_health<T>(&self, result: Result<T>) -> Result<T> {
        self.note(&result);
        result
    }

    pub(crate) fn last_flush_ms(&self) -> i64 {
        self.last_flush_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn marks(&self) -> Marks {
        *self.marks.read()
    }

    /// One of the marks, without a copy of all.
    #[inline]
    pub(crate) fn log_end(&self) -> Offset {
        self.marks.read().log_end.offset
    }

    pub(crate) fn segments(&self) -> Arc<Segments> {
        self.segments.read().clone()
    }

    pub(crate) fn config(&self) -> Arc<LogConfig> {
        self.config.read().clone()
    }

    /// The most bytes that a batch may have.
    #[inline]
    pub(crate) fn batch_size_max(&self) -> u64 {
        // A number by itself, which publishes nothing: Relaxed.
        self.batch_size_max.load(Ordering::Relaxed)
    }

    pub(crate) fn set_config(&self, config: LogConfig) {
        let batch_size_max = batch_size_max(&config);
        let mut in_force = self.config.write();
        *in_force = Arc::new(config);
        // Under the lock, so that of two changes at once the same one wins in both.
        self.batch_size_max.store(batch_size_max, Ordering::Relaxed);
    }

    pub(crate) fn active(&self) -> Result<Arc<Segment>> {
        let active = self.segments.read().active().cloned();
        active.ok_or_else(|| Error::Closed { dir: self.dir.clone() })
    }

    /// Refuses a change of a log that is closed or fenced.
    pub(crate) fn check_writable(&self) -> Result<()> {
        // Both flags are set under the mutex that the caller holds, or by a flush beside it, whose failure need not be
        // seen by an append that began before: Relaxed would do; Acquire pairs with the Release stores for readers.
        if self.closed.load(Ordering::Acquire) {
            return Err(self.closed_error());
        }
        if self.fence.is_set() {
            return Err(self.fenced());
        }
        Ok(())
    }

    #[cold]
    fn closed_error(&self) -> Error {
        Error::Closed { dir: self.dir.clone() }
    }

    /// The error of whoever meets the fence.
    #[cold]
    pub(crate) fn fenced(&self) -> Error {
        Error::Fenced { dir: self.dir.clone(), cause: self.fence.cause() }
    }

    /// Takes note of an error of a write or sync: the log is read-only from then on.
    pub(crate) fn fence_on<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result
            && error.fences()
        {
            self.fence.set(error);
        }
        result
    }

    pub(crate) fn segment_config(&self) -> SegmentConfig {
        segment_config(&self.config())
    }

    pub(crate) fn new_segment(&self, base: Offset) -> Result<Arc<Segment>> {
        let config = self.segment_config();
        let segment = Segment::create(self.backend.clone(), &self.dir, base, config, self.clock.now_ms());
        // Before the segment is in the list: a flush that finds it there finds the count. Pairs with `sync_dir_changes`.
        self.dir_changes.fetch_add(1, Ordering::Release);
        Ok(Arc::new(segment.map_err(|e| self.wrap(e))?))
    }

    #[cold]
    pub(crate) fn wrap(&self, source: kseg_segment::Error) -> Error {
        Error::Segment { dir: self.dir.clone(), source }
    }
}

/// The part of a topic's configuration that a segment takes over when it is opened.
pub(crate) fn segment_config(config: &LogConfig) -> SegmentConfig {
    SegmentConfig {
        index_interval_bytes: u32::try_from(config.index_interval_bytes).unwrap_or(0),
        index_size_max: u32::try_from(config.segment_index_bytes).unwrap_or(0),
        preallocate: config.preallocate.then(|| u64::try_from(config.segment_size_max()).unwrap_or(0)),
        roll_jitter_ms: config.segment_jitter(random() as u32),
        ..SegmentConfig::default()
    }
}

/// `max.message.bytes`.
pub(crate) fn batch_size_max(config: &LogConfig) -> u64 {
    u64::try_from(config.max_message_bytes).unwrap_or(0)
}

impl Log {
    /// The partition's directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Topic and partition, from the directory's name.
    pub fn partition(&self) -> &TopicPartition {
        &self.inner.partition
    }

    /// What was found and done when the log was opened.
    pub fn load_report(&self) -> &LoadReport {
        &self.report
    }

    /// Bytes in all segments.
    pub fn size(&self) -> u64 {
        self.inner.segments().size()
    }

    /// The last error of work in the background, which no call returned: a flush that a roll had scheduled, the removal of a
    /// file, the epoch file. It stays until the log is opened again.
    pub fn last_trouble(&self) -> Option<BackgroundError> {
        self.inner.background_errors.last()
    }

    /// The configuration in force.
    pub fn config(&self) -> Arc<LogConfig> {
        self.inner.config()
    }

    /// The clock's time of the last flush, or of the opening, in milliseconds.
    pub fn last_flush_ms(&self) -> i64 {
        self.inner.last_flush_ms()
    }

    /// Puts a new configuration in force: roll checks, retention and flushes go by it at once, index sizes and
    /// intervals from the next segment on.
    ///
    /// # Errors
    /// [`Error::Config`] where it is out of range or contradicts itself; the old one stays in force.
    pub fn update_config(&self, config: LogConfig) -> Result<()> {
        config.validate()?;
        self.inner.set_config(config);
        Ok(())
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
