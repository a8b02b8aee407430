//! Flushing, sealing, closing, renaming and removing a segment, and releasing its files while it is idle.

use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name};
use crate::segment::Segment;
use crate::sync::Ordering;

impl Segment {
    /// Makes the batches durable, and with `with_indexes` the index entries. Makes index files that are missing.
    ///
    /// A segment that still takes appends needs no durable indexes: after a crash they are rebuilt from its batches.
    ///
    /// # Errors
    /// [`Error::Io`]; after a failed sync the `.log` file takes no further write, and no sync is tried again.
    ///
    /// Source: Kafka `LogSegment.flush`.
    pub fn flush(&self, with_indexes: bool) -> Result<()> {
        self.log.flush()?;
        let _pin = self.indexes.pin();
        self.open_indexes()?;
        if !with_indexes {
            return Ok(());
        }
        let indexes = self.indexes();
        indexes.offset.flush()?;
        indexes.time.flush()?;
        drop(indexes);
        self.flush_aborted()
    }

    /// Ends the appends: adds the last time-index entry, cuts both indexes to their entries and the `.log` file to
    /// its batches. No sync.
    ///
    /// # Errors
    /// [`Error::Io`]; what was done stays done, and the segment can be read.
    ///
    /// Source: Kafka `LogSegment.onBecomeInactiveSegment`.
    pub fn seal(&self) -> Result<()> {
        let _pin = self.indexes.pin();
        self.write_pending_aborts()?;
        self.add_last_time_entry()?;
        self.with_offset_index(|_| Ok(()))?;
        let mut indexes = self.indexes_mut();
        indexes.offset.trim(self.base)?;
        indexes.time.trim(self.base)?;
        self.log.seal()?;
        indexes.active = false;
        self.admit_indexes();
        Ok(())
    }

    fn add_last_time_entry(&self) -> Result<()> {
        let largest = self.largest()?;
        if self.with_time_index(|index| Ok(index.last_entry().timestamp >= largest.timestamp))? {
            return Ok(());
        }
        self.or_anew(self.with_both(|indexes, _, times| {
            indexes.time.reach(1)?;
            times
                .maybe_append(largest.timestamp, largest.offset, true)
                .map_err(|e| Error::index(indexes.time.path(), e))?;
            Ok(())
        }))
    }

    /// Gives both indexes their full size, for a segment that is about to take appends.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn activate(&self) -> Result<()> {
        let _pin = self.indexes.pin();
        self.log.activate();
        self.open_indexes()?;
        let mut indexes = self.indexes_mut();
        indexes.active = true;
        let size = self.config.index_size_max as usize;
        indexes.offset.resize(self.base, size)?;
        indexes.time.resize(self.base, size)
    }

    /// Whether it holds a descriptor of its `.log` file.
    pub fn is_open(&self) -> bool {
        self.log.is_open()
    }

    /// The first of two steps that let go of the files of a sealed segment that nobody uses: whether it holds any, and has not
    /// been used since the last call. Makes the index entries durable then, as nothing can once the maps are gone.
    ///
    /// # Errors
    /// [`Error::Io`] where a sync fails.
    pub fn is_idle(&self) -> Result<bool> {
        if self.log.is_used() {
            self.log.forget_use();
            return Ok(false);
        }
        let indexes = self.indexes();
        let mapped = indexes.offset.get().is_some() || indexes.time.get().is_some();
        if indexes.active || !(mapped || self.log.is_open()) {
            return Ok(false);
        }
        indexes.offset.flush()?;
        indexes.time.flush()?;
        Ok(true)
    }

    /// The second step, for a segment that [`is_idle`](Self::is_idle) and whose batches are durable: lets go of the descriptor
    /// and of the maps, which come again when something uses them. Readers that hold a region keep reading. Does nothing for a
    /// segment that takes appends, or that has been used in between. Returns whether anything was let go.
    ///
    /// Kafka holds on to all it has opened.
    pub fn rest(&self) -> bool {
        if self.log.is_used() {
            return false;
        }
        let mut indexes = self.indexes_mut();
        if indexes.active {
            return false;
        }
        let mapped = indexes.offset.get().is_some() || indexes.time.get().is_some();
        indexes.release();
        self.indexes_open.store(false, Ordering::Relaxed);
        drop(indexes);
        self.log.rest() || mapped
    }

    /// Lets go of the descriptor of a sealed segment of which the batches are durable, for a caller that has read through it and
    /// is done with it; it comes again when something asks for it. The maps of the indexes stay, and readers that hold a region
    /// keep reading. Returns whether there was one.
    pub fn let_go(&self) -> bool {
        !self.indexes().active && self.log.rest()
    }

    /// Closes the segment: the last time-index entry, both indexes cut to their entries, the `.log` file cut and
    /// synced. Indexes that nothing has used are left alone. A second close does nothing.
    ///
    /// # Errors
    /// The first error; the other files are closed all the same.
    ///
    /// Source: Kafka `LogSegment.close`.
    pub fn close(&self) -> Result<()> {
        if self.indexes().closed {
            return Ok(());
        }
        let aborts =
            self.write_pending_aborts().and_then(|wrote| if wrote { self.flush_aborted() } else { Ok(()) });
        let known = self.tail.lock().largest.is_some();
        let entry = if known { self.add_last_time_entry() } else { Ok(()) };
        let mut indexes = self.indexes_mut();
        let mut trims = vec![indexes.offset.trim(self.base), indexes.time.trim(self.base)];
        if indexes.active {
            // Nothing else makes them durable, and after an orderly stop they are trusted.
            trims.extend([indexes.offset.sync(), indexes.time.sync()]);
        }
        indexes.release();
        indexes.closed = true;
        drop(indexes);
        let log = self.log.close();
        trims.into_iter().chain([aborts, entry, log]).find(Result::is_err).unwrap_or(Ok(()))
    }

    /// Lets go of all files without a write, as if the process had died.
    pub fn abandon(&self) {
        let mut indexes = self.indexes_mut();
        indexes.release();
        indexes.closed = true;
        drop(indexes);
        self.log.release();
    }

    /// Renames the segment's files from one suffix to another: `.log`, `.index`, `.timeindex`, `.txnindex`, in this
    /// order. Index files that were never made may be missing. Readers that hold a region keep reading. To
    /// [`Suffix::Deleted`] it goes whole: what its engine still held in memory is in the file then, and no more than that.
    ///
    /// # Errors
    /// [`Error::Io`]; the files renamed before stay renamed.
    ///
    /// Source: Kafka `LogSegment.changeFileSuffixes`.
    pub fn rename(&self, suffix: Suffix) -> Result<()> {
        let dir = self.dir();
        let to = |kind| dir.join(file_name(self.base, kind, suffix));
        let txn_before = self.txn_path();
        if suffix == Suffix::Deleted {
            self.log.settle()?;
        }
        self.log.rename(&to(FileKind::Log))?;
        let mut indexes = self.indexes_mut();
        indexes.offset.rename(&to(FileKind::OffsetIndex))?;
        indexes.time.rename(&to(FileKind::TimeIndex))?;
        drop(indexes);
        if txn_before != to(FileKind::TxnIndex) && self.backend.names().stat(&txn_before)?.is_some() {
            self.backend.names().rename(&txn_before, &to(FileKind::TxnIndex))?;
        }
        Ok(())
    }

    /// Removes the segment's files, whatever their suffix, and closes it. Readers that hold a region keep reading.
    /// Files that are missing are no error.
    ///
    /// # Errors
    /// The first error, after all files have been tried.
    ///
    /// Source: Kafka `LogSegment.deleteIfExists`.
    pub fn remove(&self) -> Result<()> {
        self.abandon();
        let log = self.path();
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
