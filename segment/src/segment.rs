//! The [`Segment`] type, its constructors and its accessors. Each operation has its own module.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_index::TimestampOffset;
use kseg_io_backends::{Backend, OpenHow};

use crate::append::NEXT_UNKNOWN;
use crate::config::SegmentConfig;
use crate::detours::Detours;
use crate::error::Result;
use crate::file_names::{FileKind, Suffix, file_name};
use crate::indexes::cell::IndexCell;
use crate::indexes::file::LazyIndex;
use crate::indexes::{Fullness, Indexes};
use crate::log_file::LogFile;
use crate::recent_appends::RecentAppends;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};
use crate::timestamps::FirstTimestamp;
use crate::timestamps::verify::Unverified;
use crate::txn_index::TxnIndex;
use crate::write_rules::WriteRules;

/// A log segment: one `.log` file of record batches and its indexes.
///
/// Only one thread at a time may modify a segment. An append or truncation during another one fails.
/// Any number of threads may
/// read concurrently. Readers do not wait for an append's I/O: they load the published size and take a shared
/// lock on the indexes. Operations such as opening, resizing and truncating an index take that lock
/// exclusively.
///
/// Source: Kafka `LogSegment`.
#[derive(Debug)]
pub struct Segment {
    pub(crate) base: Offset,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) config: SegmentConfig,
    pub(crate) log: Arc<LogFile>,
    /// Locked exclusively through [`indexes_mut`](Self::indexes_mut).
    pub(crate) indexes: Arc<IndexCell>,
    pub(crate) fullness: Fullness,
    pub(crate) tail: Mutex<AppendState>,
    pub(crate) first_timestamp: FirstTimestamp,
    /// Whether the indexes are prepared for an append. The exclusive index lock clears it. A hint for the writer, so Relaxed.
    pub(crate) is_prepared: AtomicBool,
    /// Incremented by truncations, so that a reader can detect a concurrent one.
    pub(crate) truncations: AtomicU64,
    /// The offset after the last abort marker added since the segment was opened, or 0. Only the writer uses
    /// it, so Relaxed.
    pub(crate) aborted_end: AtomicU64,
    pub(crate) txn_index: TxnIndex,
    /// Relaxed: a reader needs an aborted transaction only after the log has published its marker.
    pub(crate) may_have_aborted: AtomicBool,
    /// The lowest offset that the next batch may have. Only the appending side uses it, so Relaxed.
    pub(crate) next_append: AtomicU64,
    pub(crate) recent_appends: RecentAppends,
    /// Whether each batch seems to have an index entry. Relaxed: it only decides which range a lookup reads first.
    pub(crate) has_dense_index: AtomicBool,
    pub(crate) rules: WriteRules,
    pub(crate) detours: Detours,
    /// Whether a scan for the indexes has ended before the batches did. The index lock orders it, so Relaxed.
    pub(crate) has_stopped_early: AtomicBool,
    /// Whether all index entries are known to be in order. Only the writer uses it, so Relaxed.
    pub(crate) has_checked_entries: AtomicBool,
}

/// State that the writer updates on each append.
#[derive(Debug)]
pub(crate) struct AppendState {
    /// Bytes of batches since the last index entry, since the segment was opened, or since it was truncated.
    pub(crate) bytes_since_index_entry: u64,
    /// The largest batch timestamp and the last offset of the first batch that has it. Loaded on first use.
    pub(crate) largest: Option<TimestampOffset>,
    /// Set while `largest` depends on a time index that may have lost its end.
    pub(crate) unverified: Option<Unverified>,
    /// The time in milliseconds at which the segment was created, opened or last emptied.
    pub(crate) created_ms: i64,
    /// A wrapping count that selects the next slot of `Segment::recent_appends`.
    pub(crate) appends: u8,
}

impl Segment {
    /// Creates an empty segment in the existing directory `dir`.
    ///
    /// The segment is durable only after [`flush`](Self::flush) and a sync of the directory. Index files are
    /// created on first use.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the `.log` file already exists or cannot be created. No file is left open.
    ///
    /// Source: Kafka `LogSegment.open`.
    pub fn create(
        backend: Arc<dyn Backend>,
        dir: &Path,
        base: Offset,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Segment> {
        Self::create_as(backend, dir, base, Suffix::None, config, now_ms)
    }

    /// Opens an existing segment whose `.log` file is `size` bytes long. Its files are opened on first use.
    ///
    /// Call [`recover`](Self::recover) unless the segment was closed, or sealed and flushed. Call [`activate`](Self::activate)
    /// before appending. [`RollingLog`](crate::RollingLog) does both.
    ///
    /// # Errors
    /// [`Error::TooLarge`](crate::Error::TooLarge) if `size` exceeds `i32::MAX`.
    pub fn open(
        backend: Arc<dyn Backend>,
        dir: &Path,
        base: Offset,
        config: SegmentConfig,
        now_ms: i64,
        size: u64,
    ) -> Result<Segment> {
        let path = dir.join(file_name(base, FileKind::Log, Suffix::None));
        let log = LogFile::existing(backend.clone(), path, size)?;
        Ok(Self::from_parts(backend, dir, base, Suffix::None, config, now_ms, log, false))
    }

    pub(crate) fn create_as(
        backend: Arc<dyn Backend>,
        dir: &Path,
        base: Offset,
        suffix: Suffix,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Segment> {
        let path = dir.join(file_name(base, FileKind::Log, suffix));
        let log = LogFile::create(backend.clone(), path, OpenHow::CreateNew, config.preallocate)?;
        Ok(Self::from_parts(backend, dir, base, suffix, config, now_ms, log, true))
    }

    #[allow(clippy::too_many_arguments, reason = "private constructor shared by the others")]
    pub(crate) fn from_parts(
        backend: Arc<dyn Backend>,
        dir: &Path,
        base: Offset,
        suffix: Suffix,
        config: SegmentConfig,
        now_ms: i64,
        log: LogFile,
        new: bool,
    ) -> Segment {
        let path = |kind| dir.join(file_name(base, kind, suffix));
        let mut offset = LazyIndex::new(backend.clone(), path(FileKind::OffsetIndex), base);
        let mut time = LazyIndex::new(backend.clone(), path(FileKind::TimeIndex), base);

        if config.is_lean {
            offset.grow_on_demand();
            time.grow_on_demand();
        }
        if config.requires_index_files {
            offset.require_file();
            time.require_file();
        }

        if new && config.has_lagging_indexes {
            offset.expect_new_file();
            time.expect_new_file();
        }

        let segment = Segment {
            base,
            backend: backend.clone(),
            config,
            log: Arc::new(log),
            fullness: Fullness::new(),
            indexes: IndexCell::new(Indexes {
                offset,
                time,
                active: new,
                closed: false,
                unsynced: AtomicBool::new(false),
                is_synced: AtomicBool::new(false),
            }),
            tail: Mutex::new(AppendState {
                bytes_since_index_entry: 0,
                largest: None,
                unverified: None,
                created_ms: now_ms,
                appends: 0,
            }),
            first_timestamp: FirstTimestamp::new(),
            is_prepared: AtomicBool::new(false),
            truncations: AtomicU64::new(0),
            aborted_end: AtomicU64::new(0),
            txn_index: TxnIndex::new(suffix),
            may_have_aborted: AtomicBool::new(!new),
            recent_appends: RecentAppends::new(),
            rules: WriteRules::default(),
            detours: Detours::new(),
            has_checked_entries: AtomicBool::new(new),
            has_stopped_early: AtomicBool::new(false),
            has_dense_index: AtomicBool::new(false),
            next_append: AtomicU64::new(if new { base.get() as u64 } else { NEXT_UNKNOWN }),
        };
        if segment.config.is_lean {
            segment.log.set_lean(segment.config.preallocate.is_some());
        }
        segment
    }

    /// Returns the base offset: the number in the file names, and a lower bound on the segment's offsets.
    #[inline]
    pub fn base_offset(&self) -> Offset {
        self.base
    }

    /// Returns the total size of the batches in bytes. It covers only completed appends, all of which are
    /// readable.
    #[inline]
    pub fn size(&self) -> u64 {
        self.log.size()
    }

    /// Returns the current path of the `.log` file.
    pub fn path(&self) -> PathBuf {
        self.log.path()
    }

    /// Checks that the path of an open `.log` file still leads to it. Call it after each flush, which does not notice a change.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if another program has removed, renamed or replaced the file.
    pub fn check_name(&self) -> Result<()> {
        self.log.check_name()
    }

    /// Returns a counter that [`truncate_to`](Self::truncate_to) increments. If it changes during a read, the
    /// read must be repeated.
    #[doc(hidden)]
    pub fn truncations(&self) -> u64 {
        // Pairs with the Release in `truncate_to`: a reader that saw bytes written after a truncation sees its count.
        self.truncations.load(Ordering::Acquire)
    }

    /// Returns whether `offset` is between the base offset and the base offset plus `i32::MAX`, inclusive.
    #[inline]
    pub(crate) fn can_hold(&self, offset: Offset) -> bool {
        offset.relative_to(self.base).is_some()
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.path().parent().map(Path::to_path_buf).unwrap_or_default()
    }
}
