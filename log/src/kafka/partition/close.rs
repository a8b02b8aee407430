//! Closing and abandoning a log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{BATCH_OVERHEAD, Offset};
use kseg_io_backends::{IoError, OpenHow};

use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::{Inner, Log};
use crate::sync::{Mutex, Ordering};

/// The path and the first bytes of the last segment with batches, in a log that was closed while it had readers.
///
/// The readers continue in the files. These bytes include a batch's offset, checksum and timestamps, so they show whether the
/// folder still belongs to the same log.
pub(crate) type LastFile = Mutex<Option<(PathBuf, [u8; BATCH_OVERHEAD])>>;

/// # Closing
impl Log {
    /// Runs `f` and marks the log closed, with no append in between. If `f` fails, the log stays open and its
    /// data directory stays online.
    pub(crate) fn close_after(&self, f: impl FnOnce() -> Result<()>) -> Result<()> {
        self.inner.locked_with_sealed(|_| {
            let done = f();
            if done.is_ok() {
                self.inner.closed.store(true, Ordering::Release);
                self.inner.wait_for_file_tasks();
                self.inner.headroom.release(&self.inner.partition);
                self.inner.settle_failed(&"the partition has moved to another data directory");
            }
            Ok(done)
        })??;
        self.inner.waiters.end();
        Ok(())
    }

    /// Makes the writers of a closed log refuse records. The first call fails if one has accepted records that are not stored.
    pub(crate) fn close_writers(&self) -> Result<()> {
        if self.inner.buffering.close() {
            Err(Error::Unflushed { dir: self.inner.dir.clone() })
        } else {
            Ok(())
        }
    }

    /// Closes the log. With `unsynced`, the files that only a clean shutdown relies on are added to it instead of synced.
    pub(crate) fn close_with(&self, unsynced: Option<&mut Vec<PathBuf>>) -> Result<()> {
        // A log with a checkpoint file of its own records the clean close itself.
        let mut unsynced = if self.inner.recorder.has_state() { None } else { unsynced };

        let closed = self.inner.locked_with_sealed(|writer| {
            if self.inner.abandoned.load(Ordering::Acquire) {
                return Err(Error::Closed { dir: self.inner.dir.clone() });
            }
            if self.inner.closed.swap(true, Ordering::AcqRel) {
                return Ok(());
            }
            self.inner.wait_for_file_tasks();
            writer.observer = None;
            if let Err(error) = self.inner.check_active_name() {
                self.inner.fence.set(&error);
            }
            if self.inner.fence.is_set() {
                // The files may not match the in-memory state. Write nothing and leave the repair to
                // recovery.
                self.inner.segments().abandon();
                self.inner.release_folder();
                let fenced = self.inner.fenced();
                self.inner.settle_failed(&fenced);
                return Err(fenced);
            }
            let mut first = self.inner.take_closing_snapshot(writer, unsynced.as_deref_mut());
            let offsets = self.log_start_offset()..self.inner.log_end();
            first = first.and(self.inner.need_snapshot_at(writer, self.inner.replay_start(&offsets)));
            first = first.and(self.inner.settle_swap());
            first = first.and(self.inner.recorder.before_close(&self.inner));
            first = first.and(self.inner.write_new_epochs());
            first = first.and(self.save_settings_for_close());
            // The flush after a roll or a recovery may not have run yet.
            let (segments, durable) = (self.inner.segments(), self.inner.marks().durable);
            if let Some(active) = segments.active().map(|s| s.base_offset()).filter(|&base| base >= durable) {
                first = first
                    .and(self.inner.sync_segments(&segments, durable, active))
                    .and(self.inner.sync_snapshots(&segments, durable, active.next()));
            }
            first = first
                .and(self.inner.sync_indexes_between(self.inner.marks().indexed_end, Offset::new(i64::MAX)));
            first = first.and(self.inner.create_active_indexes());
            for segment in segments.as_slice() {
                let closed = segment.close_with(unsynced.as_deref_mut());
                first = first.and(closed.map_err(|e| self.inner.wrap(e)));
            }
            self.inner.remove_delayed();
            first = first.and_then(|()| self.inner.forget_unsynced_rolls(..));
            first = first.and_then(|()| self.inner.sync_removal());
            first = first.and_then(|()| {
                if self.inner.is_unchanged() { Ok(()) } else { self.inner.sync_dir_changes() }
            });
            match &first {
                Ok(()) => {
                    let end = self.inner.log_end();
                    let mut marks = self.inner.marks.write();
                    let begun = *marks;
                    marks.flushed(end, &begun);
                    marks.indexed_end = end;
                    if self.inner.mode == Mode::Unreplicated {
                        marks.set_high_watermark(end);
                    }
                    drop(marks);
                    self.inner.high_watermark_moved(writer);
                    self.inner.settle_durable();
                    first = self.inner.recorder.closed(&self.inner);
                    self.inner.note_last_file();
                }
                Err(error) => {
                    self.inner.fence.set(error);
                    self.inner.settle_failed(error);
                }
            }
            self.inner.release_folder();
            first
        });
        if matches!(closed, Err(Error::Offline { .. })) {
            // The directory is offline, so release the files without writing.
            self.abandon();
        }
        if self.inner.check_open().is_err() {
            self.inner.waiters.end();
        }
        closed
    }

    /// Closes all files without a sync, as if the process had crashed. Only the backend's buffered bytes are still written.
    #[doc(hidden)]
    pub fn abandon(&self) {
        self.inner.abandon();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // A `SealedSegment` can keep the active segment alive, which must not change its files after the lock is released.
        if let Some(active) = self.segments().active() {
            active.abandon();
        }
    }
}

impl Inner {
    /// Gives the empty last segment of a standalone log its index files, so that a copy of the log replaces any later ones.
    fn create_active_indexes(&self) -> Result<()> {
        let active = self.active()?;
        if !self.recorder.is_standalone() || active.size() > 0 {
            return Ok(());
        }
        self.tolerate_full_disk(active.open_indexes().map_err(|error| self.wrap(error)))
    }

    /// Makes the records and the active segment durable, unless they are as the last shutdown left them.
    pub(crate) fn flush_for_close(&self) -> Result<()> {
        if self.is_unchanged() {
            return self.check_health();
        }

        // The flush of a store's records has synced their segment and its name.
        let marks = self.marks();
        let has_records = self.segments().active().is_some_and(|active| active.base_offset() < marks.durable);
        self.flush_to(marks.log_end.offset, !has_records || self.mode != Mode::Store)
    }

    /// Sets [`LastFile`] if a reader exists. If the file cannot be read, the readers get [`Error::Closed`] at once.
    fn note_last_file(&self) {
        if Arc::strong_count(&self.last_file) == 1 {
            return;
        }
        let segments = self.segments();
        let Some(last) = segments.as_slice().iter().rfind(|segment| segment.size() > 0) else { return };

        let path = last.path();
        *self.last_file.lock() = self.first_bytes(&path).ok().map(|bytes| (path, bytes));
    }

    /// Reads the start of the segment file at `path`, also after a close.
    pub(crate) fn first_bytes(&self, path: &Path) -> Result<[u8; BATCH_OVERHEAD], IoError> {
        let mut bytes = [0; BATCH_OVERHEAD];
        self.reader_backend.open(path, OpenHow::Read)?.read_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// Lets another writer open the folder.
    fn release_folder(&self) {
        self.headroom.release(&self.partition);
        self.recorder.release();
        *self.folder_lock.lock() = None;
    }

    /// See [`Log::abandon`].
    pub(crate) fn abandon(&self) {
        let sealed = self.sealed.lock();
        let mut writer = self.writer.lock();
        if !self.closed.swap(true, Ordering::AcqRel) {
            self.abandoned.store(true, Ordering::Release);
        }
        self.wait_for_file_tasks();
        writer.observer = None;
        self.segments().abandon();
        self.buffering.close();
        self.settle_failed(&"the log was abandoned");
        self.release_folder();
        drop((writer, sealed));
        self.waiters.end();
    }
}
