//! The [`Segment`] type, its constructors and its accessors. Each operation has its own module.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_index::TimestampOffset;
use kseg_io_backends::Backend;

use crate::append::NEXT_UNKNOWN;
use crate::config::SegmentConfig;
use crate::error::Result;
use crate::file_names::{FileKind, Suffix, file_name};
use crate::indexes::cell::IndexCell;
use crate::indexes::file::Lazy;
use crate::indexes::{Fullness, Indexes};
use crate::log_file::LogFile;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};
use crate::timestamps::FirstTimestamp;
use crate::txn_index::PendingAborts;

/// One base offset: a `.log` file and its indexes.
///
/// One caller at a time may change a segment (the log's mutex sees to that); any number may read beside it. A reader
/// takes no lock that an append holds across I/O: it loads the published size, and shares a lock on the indexes that
/// only their opening, resizing and truncation take exclusively.
///
/// Source: Kafka `LogSegment`.
#[derive(Debug)]
pub struct Segment {
    pub(crate) base: Offset,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) config: SegmentConfig,
    pub(crate) log: Arc<LogFile>,
    /// Taken alone by [`indexes_mut`](Self::indexes_mut).
    pub(crate) indexes: Arc<IndexCell>,
    pub(crate) fullness: Fullness,
    pub(crate) tail: Mutex<Tail>,
    pub(crate) first_timestamp: FirstTimestamp,
    /// Both indexes have been opened: set once, by the appending side and for it alone, so Relaxed. A segment that has been
    /// closed since says so when it is used.
    pub(crate) indexes_open: AtomicBool,
    /// So many entries at least can be added to both indexes without taking space. Of the appending side, so Relaxed; it looks
    /// again where it adds one, since a reader may make the indexes anew in between.
    pub(crate) entries_ahead: AtomicU64,
    /// Counts truncations, so that a reader can tell that bytes changed beneath it.
    pub(crate) truncations: AtomicU64,
    /// The offset behind the last abort that was noted since the segment was opened, 0 before; the appending side's alone, so
    /// Relaxed.
    pub(crate) aborted_end: AtomicU64,
    pub(crate) pending_aborts: PendingAborts,
    /// The lowest offset that the next batch may have. Only the appending side uses it, so Relaxed.
    pub(crate) next_append: AtomicU64,
}

/// What only the appending side needs.
#[derive(Debug)]
pub(crate) struct Tail {
    /// Bytes of batches since the last index entry, since the segment was opened, or since it was truncated.
    pub(crate) bytes_since_index_entry: u64,
    /// Largest timestamp of a batch and the last offset of the first batch that has it; `None` until asked for.
    pub(crate) largest: Option<TimestampOffset>,
    /// Clock, in milliseconds, when this object came to be or the segment was emptied.
    pub(crate) created_ms: i64,
}

impl Segment {
    /// Makes a new, empty segment in `dir`, which exists; its `.log` file must not.
    ///
    /// Nothing is durable before [`flush`](Self::flush) and a sync of the directory. Index files come when first used.
    ///
    /// # Errors
    /// [`Error::Io`]; nothing is left open.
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

    /// Takes over a segment whose `.log` file has `size` bytes. No file is opened before something needs it.
    ///
    /// # Errors
    /// [`Error::TooLarge`] for a file beyond 2147483647 bytes.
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
        Ok(Self::over(backend, dir, base, Suffix::None, config, now_ms, log, false))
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
        let log = LogFile::create(backend.clone(), path, config.preallocate)?;
        Ok(Self::over(backend, dir, base, suffix, config, now_ms, log, true))
    }

    #[allow(clippy::too_many_arguments, reason = "the parts of a segment, from two callers")]
    fn over(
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
        Segment {
            base,
            backend: backend.clone(),
            config,
            log: Arc::new(log),
            fullness: Fullness::new(),
            indexes: IndexCell::new(Indexes {
                offset: Lazy::new(backend.clone(), path(FileKind::OffsetIndex)),
                time: Lazy::new(backend.clone(), path(FileKind::TimeIndex)),
                active: new,
                closed: false,
            }),
            tail: Mutex::new(Tail { bytes_since_index_entry: 0, largest: None, created_ms: now_ms }),
            first_timestamp: FirstTimestamp::new(),
            indexes_open: AtomicBool::new(false),
            entries_ahead: AtomicU64::new(0),
            truncations: AtomicU64::new(0),
            aborted_end: AtomicU64::new(0),
            pending_aborts: PendingAborts::new(),
            next_append: AtomicU64::new(if new { base.get() as u64 } else { NEXT_UNKNOWN }),
        }
    }

    /// The base offset: the number in the file names, at or below every offset in the segment.
    #[inline]
    pub fn base_offset(&self) -> Offset {
        self.base
    }

    /// Size of its batches in bytes: every byte below it belongs to a whole append and can be read.
    #[inline]
    pub fn size(&self) -> u64 {
        self.log.size()
    }

    /// Path of the `.log` file, as it is named now.
    pub fn path(&self) -> PathBuf {
        self.log.path()
    }

    /// How often the segment has been truncated: a reader that finds the number changed has to look again.
    pub fn truncations(&self) -> u64 {
        // Pairs with the Release in `truncate_to`: a reader that saw bytes written after a truncation sees its count.
        self.truncations.load(Ordering::Acquire)
    }

    /// Whether `offset` is at most 2147483647 above the base offset, and not below it.
    #[inline]
    pub fn can_hold(&self, offset: Offset) -> bool {
        offset.relative_to(self.base).is_some()
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.path().parent().map(Path::to_path_buf).unwrap_or_default()
    }
}
