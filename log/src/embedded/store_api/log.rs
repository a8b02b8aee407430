//! The handle of a store's log.

use super::{Frozen, Sizes};
use crate::error::Result;
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::retention::RetentionReport;
use kseg_format::Offset;
use std::sync::Arc;

/// A log of a [`StoreDir`](super::StoreDir). It also has the methods of [`Log`].
///
/// Of its own methods, only those that return a `Result` do I/O.
#[derive(Clone, Debug)]
pub struct StoreLog(pub(super) Arc<Log>);

impl std::ops::Deref for StoreLog {
    type Target = Arc<Log>;

    #[inline]
    fn deref(&self) -> &Arc<Log> {
        &self.0
    }
}

impl StoreLog {
    /// Calls `spawn`, whose blocking jobs then run on the threads of this log's disk.
    pub fn on_own_disk(&self, spawn: impl FnOnce()) {
        match self.dir_anchor() {
            Some(anchor) => anchor.on_own_disk(spawn),
            None => spawn(),
        }
    }

    /// Returns the offset after the last record in the segments or the tail.
    pub fn appended_end(&self) -> Offset {
        self.inner.appended_end()
    }

    /// Returns the offset at which a record reader with `isolation` stops.
    pub fn readable_end(&self, isolation: Isolation) -> Offset {
        self.inner.marks.read().readable_end(isolation)
    }

    /// Returns the offset of the latest durable deletion since the log was opened, or 0.
    pub fn deleted_before(&self) -> Offset {
        self.inner.marks.read().deleted_before
    }

    /// Fails unless the records below `offset` may be deleted. Does no I/O.
    pub fn check_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.check_deletion(offset)
    }

    /// Commits a checked deletion of records in the tail to the journal, if that has room. [`deleted_before`](Self::deleted_before)
    /// shows whether it had.
    pub fn journal_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.journal_deletion(offset)
    }

    /// Makes a checked deletion durable without the journal, and raises the log start offset.
    pub fn store_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.store_deletion(offset)
    }

    /// Returns whether a sealed segment has only deleted records.
    pub fn has_deleted_segment(&self) -> bool {
        let start = self.readable_start();
        self.inner.segments().as_slice().get(1).is_some_and(|second| second.base_offset() <= start)
    }

    /// Returns a number that changes with the configuration.
    #[inline]
    pub fn config_version(&self) -> u64 {
        self.inner.config.version()
    }

    /// Returns the sizes of the segments and the tail together. A batch counts once, even while it is being written.
    pub fn sizes(&self) -> Sizes {
        self.inner.sizes()
    }

    /// Returns whether a swap or another change of the sealed segments is running, which retention would wait for.
    pub fn is_changing_segments(&self) -> bool {
        self.inner.sealed.try_lock().is_none()
    }

    /// Returns the size of the tail in bytes.
    pub fn tail_size(&self) -> u64 {
        self.inner.store.tail.size() as u64
    }

    /// Writes the tail to the segments, without a sync.
    pub fn write_tail(&self) -> Result<()> {
        self.inner.write_tail()
    }

    /// Fences the log if another program has removed, renamed or replaced its active file.
    ///
    /// If the file is closed and missing, stalls the log instead.
    pub fn check_active_file(&self) -> Result<()> {
        self.inner.check_active_file()?;
        self.inner.stall_if_file_is_missing()
    }

    /// Returns the batches of the tail, and makes their end a batch boundary in the segments.
    pub fn cut_tail(&self) -> Frozen {
        self.inner.store.tail.cut()
    }

    /// Works like [`Log::flush`], but succeeds if a tail that cannot be written leaves the log usable.
    pub fn ensure_durable(&self) -> Result<()> {
        self.inner.ensure_durable()
    }

    /// Returns whether the last attempt to move journalled records to the segments has failed.
    pub fn is_stalled(&self) -> bool {
        self.inner.is_stalled()
    }

    /// Returns whether a write or a flush must first open the active segment.
    pub fn has_closed_segment(&self) -> bool {
        self.inner.segments().active().is_some_and(|active| !active.is_open())
    }

    /// Fails if the log is closed, or takes no appends until it is reopened. Does no I/O.
    pub fn check_usable(&self) -> Result<()> {
        self.inner.check_usable()
    }

    /// Deletes the segments below the log start offset, and with `apply_limits` those that retention selects.
    pub fn delete_segments(&self, apply_limits: bool) -> Result<RetentionReport> {
        self.apply_retention(apply_limits)
    }

    /// Writes the leader epoch checkpoint now. A new log start offset otherwise reaches it in the background.
    pub fn sync_epochs(&self) -> Result<()> {
        self.inner.locked(|_| {
            self.inner.check_writable()?;
            self.inner.write_epochs()
        })
    }
}
