//! A checkpoint that keeps the changes that cannot be made durable elsewhere.
//!
//! A replay must never meet a change before an earlier one. The copies therefore cannot follow the entries of the newer
//! file while the older one is freed. They go to the older file first, and to the newer one once that is empty.
//!
//! The older entries alone would undo newer overwrites, so the newer entries are copied to the older file as well.

use std::io::ErrorKind;
use std::mem;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use kseg_io_backends::IoError;

use super::{Journal, Outcome, START};
use crate::error::Error;
use crate::frame::{ENTRY_PREFIX, FrameHeader, PAYLOAD_MAX};
use crate::replay::Opened;

/// The effect of the entries on the caller's files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Changes {
    /// An entry can undo a later one.
    Overwrites,
    Appends,
}

/// A guard that lets commits continue. It stops the journal if the older file is still the active one.
struct Paused<'j>(&'j Journal);

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if state.other.used && state.other.header.generation > state.active.header.generation {
            let cause = IoError::new("free", "journal", ErrorKind::StorageFull.into());
            state.stopped.get_or_insert(Error::Io(Arc::new(cause)));
        }
        state.sealing = false;
        drop(state);
        self.0.changed.notify_all();
    }
}

impl Journal {
    /// Replaces all committed entries with those that `select` returns. Commits wait meanwhile.
    ///
    /// `select` must make all other changes durable elsewhere, and may [`replay`](crate::replay) the journal. Its entries do
    /// not count towards the size limit. After a crash or an error, a replay can find them in addition to the old ones.
    /// They appear all at once if they fit in one frame of 16 MiB. The call can need disk space for another half of the journal.
    ///
    /// # Errors
    /// The error of `select`, after which nothing is freed, or those of [`commit`](Self::commit).
    pub fn retain<E: From<Error>>(&self, select: impl FnOnce() -> Result<Vec<Vec<u8>>, E>) -> Result<(), E> {
        self.replace(Changes::Overwrites, select)
    }

    /// Works like [`retain`](Self::retain) for entries that never overwrite each other, and needs space only for those selected.
    ///
    /// After a crash or an error, a replay can find the older entries without the newer ones.
    ///
    /// # Errors
    /// The same as [`retain`](Self::retain).
    #[doc(hidden)]
    pub fn retain_appends<E: From<Error>>(
        &self,
        select: impl FnOnce() -> Result<Vec<Vec<u8>>, E>,
    ) -> Result<(), E> {
        self.replace(Changes::Appends, select)
    }

    fn replace<E: From<Error>>(
        &self,
        changes: Changes,
        select: impl FnOnce() -> Result<Vec<Vec<u8>>, E>,
    ) -> Result<(), E> {
        let _checkpointing = self.checkpointing.lock();
        let paused = Paused(self);
        self.pause().check()?;

        let entries = select()?;
        let replaced = self.free_newer(&entries, changes).and_then(|()| self.free_older(&entries, changes));
        drop(paused);

        self.state.lock().check()?;
        Ok(replaced?)
    }

    /// Leaves the active file empty, and all changes of `entries` in the sealed one.
    fn free_newer(&self, entries: &[Vec<u8>], changes: Changes) -> Result<(), Error> {
        let mut state = self.state.lock();
        if !state.active.used {
            return Ok(());
        }
        if !state.other.used {
            state.seal();
            return Ok(());
        }
        state.swap_files();
        drop(state);

        let carried = if changes == Changes::Overwrites { self.copy_newer() } else { Ok(()) };
        carried
            .and_then(|()| self.write_copies(entries, changes))
            .inspect_err(|_| self.state.lock().swap_files())?;
        self.free_sealed(|| Ok::<_, Error>(()))?;
        self.state.lock().seal();
        Ok(())
    }

    /// Writes `entries` to the empty active file, and frees the sealed one.
    fn free_older(&self, entries: &[Vec<u8>], changes: Changes) -> Result<(), Error> {
        debug_assert_eq!(self.state.lock().active.end, START, "the copies must come first");
        self.write_copies(entries, changes)?;

        let mut state = self.state.lock();
        state.active.retained = state.active.end - START;
        drop(state);

        self.free_sealed(|| Ok(()))
    }

    /// Adds the entries of the other file to the active one.
    fn copy_newer(&self) -> Result<(), Error> {
        let newer = self.state.lock().other.clone();
        let damaged = |position| self.fail(Error::Io(Arc::new(newer.file.damaged_at(position))));
        let failed = |error| self.state.lock().failed(error);
        let Opened::Valid(mut reader) = newer.file.reader().map_err(failed)? else { return Err(damaged(0)) };

        let mut frame = BytesMut::new();
        let mut position = START;
        while position < newer.end {
            let header = reader.read_frame(position).map_err(failed)?.ok_or_else(|| damaged(position))?;
            header
                .entries(&reader.frame)
                .try_for_each(|entry| self.add_copy(&mut frame, &reader.frame[entry]))?;
            position += reader.frame.len() as u64;
        }
        self.finish_copies(&mut frame)
    }

    /// Adds `entries` to the active file, even beyond its size limit.
    fn write_copies(&self, entries: &[Vec<u8>], changes: Changes) -> Result<(), Error> {
        let mut frame = BytesMut::new();
        for entry in entries {
            self.add_copy(&mut frame, entry)?;
            if changes == Changes::Appends {
                self.finish_copies(&mut frame)?;
            }
        }
        self.finish_copies(&mut frame)
    }

    /// Adds `entry` to `frame`. Writes the frame first if the entry does not fit.
    fn add_copy(&self, frame: &mut BytesMut, entry: &[u8]) -> Result<(), Error> {
        if entry.len() > Self::ENTRY_MAX {
            return Err(Error::Full);
        }
        if frame.len() + ENTRY_PREFIX + entry.len() > FrameHeader::LEN + PAYLOAD_MAX {
            self.finish_copies(frame)?;
        }

        if frame.is_empty() {
            frame.put_bytes(0, FrameHeader::LEN);
        }
        frame.put_u32(entry.len() as u32);
        frame.put_slice(entry);
        Ok(())
    }

    /// Writes `frame` if it has entries, and leaves it empty.
    fn finish_copies(&self, frame: &mut BytesMut) -> Result<(), Error> {
        if frame.is_empty() {
            return Ok(());
        }

        let mut state = self.state.lock();
        state.active.used = true;
        self.write(state, mem::take(frame), Outcome::default(), None, |_, _| Ok(()))
    }
}
