//! Flushing, sealing, closing, renaming and removing a segment, and releasing its files while it is idle.

use std::path::Path;
use std::path::PathBuf;

use kseg_io_backends::{Verdict, flush_all};

use crate::error::{Error, Result};
use crate::eviction::Evict;
use crate::file_names::{FileKind, Suffix, file_name};
use crate::indexes::Indexes;
use crate::segment::Segment;
use crate::sync::Ordering;

impl Drop for Segment {
    fn drop(&mut self) {
        // A region or an evicting thread can keep the file open, and must not be left to trim it.
        self.log.release();
    }
}

impl Segment {
    /// Syncs the `.log` file to disk, and also the indexes if `with_indexes` is set. Creates missing index
    /// files.
    ///
    /// The indexes of an active segment need no sync, because recovery rebuilds them after a crash. The first flush
    /// after [`seal`](Self::seal) always syncs them.
    ///
    /// # Errors
    /// [`Error::Io`] if a sync fails. A failed sync of the `.log` file is never retried, and the file rejects
    /// all later writes.
    ///
    /// Source: Kafka `LogSegment.flush`.
    pub fn flush(&self, with_indexes: bool) -> Result<()> {
        self.log.flush()?;
        let _pin = self.indexes.pin();
        self.open_indexes()?;
        // Checked after the sync and under the lock that `seal` holds: either this sees the flag, or `seal` sees that
        // the batches are durable.
        let sealed = self.indexes().unsynced.load(Ordering::Relaxed);
        if with_indexes || sealed { self.sync_indexes() } else { Ok(()) }
    }

    /// Syncs the `.log` files of many segments concurrently, and returns the result for each.
    ///
    /// A later [`flush`](Self::flush) then has only the indexes and newer batches left. All files are open during the call,
    /// so pass at most [`group_size`](kseg_io_backends::internal::group_size) segments.
    #[doc(hidden)]
    pub fn flush_batches(segments: &[&Segment]) -> Vec<Result<()>> {
        let opened: Vec<_> = segments.iter().map(|segment| segment.log.open_for_flush()).collect();
        let appenders: Vec<_> = opened.iter().flatten().flatten().cloned().collect();
        let mut flushed = flush_all(&appenders).into_iter();

        let result = |opened: Result<Option<_>>| {
            if opened?.is_some() {
                flushed.next().expect("each appender has a result")?;
            }
            Ok(())
        };
        opened.into_iter().map(result).collect()
    }

    /// Syncs the indexes, and not the `.log` file.
    ///
    /// # Errors
    /// [`Error::Io`] if an index cannot be opened or synced.
    #[doc(hidden)]
    pub fn flush_indexes(&self) -> Result<()> {
        let _pin = self.indexes.pin();
        self.open_indexes()?;
        self.sync_indexes()
    }

    /// Writes the batches that the backend still holds in memory to the `.log` file, without a sync.
    ///
    /// # Errors
    /// [`Error::Io`] if a write fails.
    #[doc(hidden)]
    pub fn write_out(&self) -> Result<()> {
        Ok(self.log.open()?.write_out()?)
    }

    /// Syncs the transaction index and the open offset and time indexes.
    fn sync_indexes(&self) -> Result<()> {
        self.flush_aborted()?;
        self.write_indexes()?;

        let indexes = self.indexes();
        indexes.sync()?;
        indexes.unsynced.store(false, Ordering::Relaxed);
        indexes.is_synced.store(indexes.is_final(), Ordering::Relaxed);
        Ok(())
    }

    /// Marks the segment as no longer active. Adds the final time index entry and trims unused space from the
    /// indexes and the `.log` file.
    ///
    /// If the batches are already durable, this syncs the indexes and the trimmed length, because later flushes and
    /// recovery skip the segment. Otherwise the next [`flush`](Self::flush) does.
    ///
    /// # Errors
    /// [`Error::Io`] if a step fails. Earlier steps are not undone, and the segment stays readable.
    ///
    /// Source: Kafka `LogSegment.onBecomeInactiveSegment`.
    pub fn seal(&self) -> Result<()> {
        let _pin = self.indexes.pin();
        self.write_pending_aborts()?;
        self.txn_index.release();
        self.add_last_time_entry()?;
        self.with_offset_index(|_| Ok(()))?;
        let mut indexes = self.indexes_mut();
        self.trim_indexes(&mut indexes)?;
        let is_durable = self.log.seal()?;
        indexes.active = false;
        indexes.unsynced.store(true, Ordering::Relaxed);
        self.admit_indexes();
        drop(indexes);
        self.write_stamp(self.stamp());
        if is_durable { self.sync_indexes() } else { Ok(()) }
    }

    fn add_last_time_entry(&self) -> Result<()> {
        let largest = self.largest()?;
        if self.with_time_index(|index| Ok(index.last_entry().timestamp >= largest.timestamp))? {
            return Ok(());
        }
        self.rebuild_if_rejected(self.with_room([0, 1], |indexes| {
            indexes.time.at_end(|index| index.maybe_append(largest.timestamp, largest.offset, true).map(drop))
        }))
    }

    fn trim_indexes(&self, indexes: &mut Indexes) -> Result<()> {
        match self.change_indexes(indexes, Indexes::trim) {
            // The folder is gone. If it returns, opening the indexes rebuilds them.
            Err(error) if error.has_verdict(Verdict::Absent) => indexes.release(),
            trimmed => trimmed?,
        }
        Ok(())
    }

    /// Prepares the segment for appends by raising the capacity of both indexes to the maximum.
    ///
    /// # Errors
    /// [`Error::Io`] if an index cannot be opened or resized.
    pub fn activate(&self) -> Result<()> {
        let _pin = self.indexes.pin();
        self.log.activate();

        // A lean segment that is only read needs no time index.
        if self.config.is_lean && self.size() > 0 {
            self.with_offset_index(|_| Ok(()))?;
        } else {
            self.open_indexes()?;
            self.log.forget_end();
        }
        let mut indexes = self.indexes_mut();
        let is_deferred = !indexes.time.is_open() && (!indexes.active || indexes.time.is_deferred());
        indexes.time.set_deferred(is_deferred);
        indexes.active = true;
        indexes.unsynced.store(false, Ordering::Relaxed);
        self.change_indexes(&mut indexes, |indexes| indexes.set_capacity(self.config.index_size_max))
    }

    /// Returns whether the segment currently has its `.log` file open.
    #[doc(hidden)]
    pub fn is_open(&self) -> bool {
        self.log.is_open()
    }

    /// Returns whether this is a sealed segment that has open files and has not been used since the previous
    /// call.
    ///
    /// If so, it also writes and syncs the indexes, so that the caller can release the files with [`rest`](Self::rest).
    ///
    /// # Errors
    /// [`Error::Io`] if the sync fails.
    #[doc(hidden)]
    pub fn is_idle(&self) -> Result<bool> {
        if self.log.is_used() {
            self.log.forget_use();
            return Ok(false);
        }
        let indexes = self.indexes();
        if indexes.active || !(indexes.is_any_open() || self.log.is_open()) {
            return Ok(false);
        }
        if indexes.offset.has_changed() || indexes.time.has_changed() {
            // A rebuild on a full disk leaves its entries in memory.
            match indexes.write() {
                Err(error) if error.has_verdict(Verdict::NoSpace) => return Ok(false),
                // The next use rebuilds a file that another program has changed.
                Err(Error::Index { .. }) => {}
                written => written?,
            }
            indexes.sync()?;
        }
        Ok(true)
    }

    /// Releases the file descriptor and the indexes of an idle segment. Returns whether anything was
    /// released.
    ///
    /// Call this after [`is_idle`](Self::is_idle) has returned `true` and the batches are durable. It does
    /// nothing if the segment is active or has been used since. The files are reopened on demand, and
    /// existing [`FileRegion`](crate::FileRegion)s stay readable. Kafka has no equivalent: it keeps its files
    /// open.
    #[doc(hidden)]
    pub fn rest(&self) -> bool {
        if self.log.is_used() {
            return false;
        }
        let mut indexes = self.indexes_mut();
        if indexes.active {
            return false;
        }
        let had_indexes = indexes.is_any_open();
        indexes.release();
        drop(indexes);
        self.log.rest() || had_indexes
    }

    /// Frees the descriptor and index cache of an active [lean](crate::SegmentConfig::is_lean) segment, unless it is in use. Does nothing for
    /// other segments.
    ///
    /// Appended batches are synced first. If that fails, the file stays open and the next append or flush returns the
    /// error.
    #[doc(hidden)]
    pub fn suspend(&self) {
        if self.log.is_lean() && self.indexes().active {
            self.log.try_evict();
            // Entries that cannot be written stay in memory.
            let _ = self.indexes().write();
            self.indexes.try_evict();
            self.txn_index.try_release();
        }
    }

    /// Calls [`suspend`](Self::suspend) if the `.log` file has not been used since the previous call.
    #[doc(hidden)]
    pub fn suspend_if_idle(&self) {
        if self.log.is_used() { self.log.forget_use() } else { self.suspend() }
    }

    /// Releases the file descriptor of a sealed segment. Returns whether one was released.
    ///
    /// Use this after scanning a segment whose batches are durable. The file is reopened on demand. The
    /// indexes stay open, and existing [`FileRegion`](crate::FileRegion)s stay readable.
    #[doc(hidden)]
    pub fn release_file(&self) -> bool {
        !self.indexes().active && self.log.rest()
    }

    /// Closes the segment. Adds the final time index entry, trims unused space from the files and syncs the
    /// `.log` file.
    ///
    /// Indexes that were never opened are not modified. Closing a closed segment does nothing.
    ///
    /// # Errors
    /// Returns the first error, after attempting to close every file.
    ///
    /// Source: Kafka `LogSegment.close`.
    pub fn close(&self) -> Result<()> {
        self.close_with(None)
    }

    /// Works like [`close`](Self::close), but adds the changed indexes of an active segment to `to_sync`, if it is given, instead of
    /// syncing them. The caller must sync those files before it records a clean shutdown.
    ///
    /// # Errors
    /// The same as [`close`](Self::close).
    #[doc(hidden)]
    pub fn close_with(&self, to_sync: Option<&mut Vec<PathBuf>>) -> Result<()> {
        if self.indexes().closed {
            return Ok(());
        }
        let unsynced = self.indexes().unsynced.load(Ordering::Relaxed);
        let aborts = match self.write_pending_aborts() {
            Ok(()) if unsynced => self.flush(true),
            // A clean shutdown also makes the transaction index of the active segment trusted.
            Ok(()) if self.txn_index.has_changed() => self.flush_aborted(),
            other => other,
        };
        self.txn_index.release();
        // Reopening the released indexes of a sealed segment would add nothing.
        let is_active = self.indexes().active;
        let is_open = is_active || self.indexes().is_any_open();
        let known = is_open && self.tail.lock().largest.is_some();
        let entry = if known { self.add_last_time_entry() } else { Ok(()) };
        let stamp = if is_active { self.stamp() } else { None };
        let mut indexes = self.indexes_mut();
        let mut trims = vec![self.trim_indexes(&mut indexes)];
        let may_lag = self.config.has_lagging_indexes
            && indexes.offset.has_changed_only_last_block()
            && indexes.time.has_changed_only_last_block();
        if indexes.active && !may_lag && (indexes.offset.has_changed() || indexes.time.has_changed()) {
            // The indexes are trusted after a clean shutdown, and this is their only sync.
            match to_sync {
                Some(paths) => {
                    paths.extend(indexes.offset.changed_path());
                    paths.extend(indexes.time.changed_path());
                }
                None => trims.extend([indexes.offset.sync(), indexes.time.sync()]),
            }
        }
        indexes.release();
        indexes.closed = true;
        drop(indexes);
        self.write_stamp(stamp);
        let log = self.log.close();
        trims.into_iter().chain([aborts, entry, log]).find(Result::is_err).unwrap_or(Ok(()))
    }

    /// Closes all files without a sync, as if the process had been killed. Only the backend's buffered bytes are still written.
    #[doc(hidden)]
    pub fn abandon(&self) {
        let mut indexes = self.indexes_mut();
        indexes.release();
        indexes.closed = true;
        drop(indexes);
        self.txn_index.release();
        self.log.release();
    }

    /// Changes the suffix of the segment's files, in the order `.log`, `.index`, `.timeindex`, `.txnindex`.
    ///
    /// Missing index files are skipped, and existing [`FileRegion`](crate::FileRegion)s stay readable. Before
    /// a rename to [`Suffix::Deleted`], data buffered by the backend is written and the backend's padding is
    /// removed.
    ///
    /// # Errors
    /// [`Error::Io`] if a rename fails. Earlier renames are not undone.
    ///
    /// Source: Kafka `LogSegment.changeFileSuffixes`.
    #[doc(hidden)]
    pub fn rename(&self, suffix: Suffix) -> Result<()> {
        let dir = self.dir();
        let to = |kind| dir.join(file_name(self.base, kind, suffix));
        // Repeating a finished rename does no I/O, so it cannot fail.
        if suffix == Suffix::Deleted && self.path() != to(FileKind::Log) {
            self.log.write_buffered()?;
        }
        // A file that is already gone needs no deletion.
        self.log.rename(&to(FileKind::Log), suffix == Suffix::Deleted)?;
        self.rename_indexes(suffix)
    }

    /// Changes the suffix of the indexes that exist.
    pub(crate) fn rename_indexes(&self, suffix: Suffix) -> Result<()> {
        let dir = self.dir();
        let to = |kind| dir.join(file_name(self.base, kind, suffix));
        let mut indexes = self.indexes_mut();
        indexes.offset.rename(&to(FileKind::OffsetIndex))?;
        indexes.time.rename(&to(FileKind::TimeIndex))?;
        drop(indexes);
        self.rename_txn_index(suffix)
    }

    /// Closes the segment and deletes its files under their current suffix.
    ///
    /// Missing files are ignored, and existing [`FileRegion`](crate::FileRegion)s stay readable.
    ///
    /// # Errors
    /// Returns the first error, after attempting to delete every file.
    ///
    /// Source: Kafka `LogSegment.deleteIfExists`.
    pub fn remove(&self) -> Result<()> {
        self.abandon_deleted();
        self.remove_files(&self.path())
    }

    /// Runs the first step of [`remove`](Self::remove), which closes the files.
    #[doc(hidden)]
    pub fn abandon_deleted(&self) {
        self.abandon();
        self.txn_index.note_removal();
    }

    /// Works like [`abandon_deleted`](Self::abandon_deleted), but returns `false` instead of waiting for another call.
    /// Some of the files may then be closed.
    #[doc(hidden)]
    pub fn try_abandon_deleted(&self) -> bool {
        let Some(mut indexes) = self.try_indexes_mut() else { return false };
        indexes.release();
        indexes.closed = true;
        drop(indexes);

        self.log.try_release() && self.txn_index.try_release() && self.txn_index.try_note_removal()
    }

    /// Runs the second step of [`remove`](Self::remove), which takes no lock. `log` is the segment's [path](Self::path).
    ///
    /// # Errors
    /// Those of `remove`.
    #[doc(hidden)]
    pub fn remove_files(&self, log: &Path) -> Result<()> {
        let name = log.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut first = Ok(());
        for kind in FileKind::OF_SEGMENT {
            let name = name.replacen(".log", &format!(".{}", kind.extension()), 1);
            if let Err(e) = self.backend.names().remove(&log.with_file_name(name)) {
                first = first.and(Err(e.into()));
            }
        }
        first
    }
}
