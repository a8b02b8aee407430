//! A checkpoint that keeps the changes that cannot be made durable elsewhere.
//!
//! A replay must never meet a change before an earlier one. The copies therefore cannot follow the entries of the newer
//! file while the older one is freed. They go to the older file first, and to the newer one once that is empty.

use std::io::ErrorKind;
use std::mem;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use kseg_io_backends::IoError;

use super::{Journal, Outcome, START, State};
use crate::error::Error;
use crate::frame::FrameHeader;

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

impl State {
    fn swap_files(&mut self) {
        mem::swap(&mut self.active, &mut self.other);
    }
}

impl Journal {
    /// Replaces all committed entries with those that `select` returns. Commits wait meanwhile.
    ///
    /// `select` must make all other changes durable elsewhere, and may [`replay`](crate::replay) the journal. Its entries do
    /// not count towards the size limit. After a crash or an error, a replay can find them in addition to the old ones.
    ///
    /// # Errors
    /// The error of `select`, after which nothing is freed, or those of [`commit`](Self::commit).
    pub fn retain<E: From<Error>>(&self, select: impl FnOnce() -> Result<Vec<Vec<u8>>, E>) -> Result<(), E> {
        let _checkpointing = self.checkpointing.lock();
        let paused = Paused(self);
        self.pause().check()?;

        let entries = select()?;
        let replaced = self.free_newer(&entries).and_then(|()| self.free_older(&entries));
        drop(paused);

        self.state.lock().check()?;
        Ok(replaced?)
    }

    /// Leaves the active file empty, and all changes of `entries` in the sealed one.
    fn free_newer(&self, entries: &[Vec<u8>]) -> Result<(), Error> {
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

        self.write_copies(entries).inspect_err(|_| self.state.lock().swap_files())?;
        self.free_sealed(|| Ok::<_, Error>(()))?;
        self.state.lock().seal();
        Ok(())
    }

    /// Writes `entries` to the empty active file, and frees the sealed one.
    fn free_older(&self, entries: &[Vec<u8>]) -> Result<(), Error> {
        debug_assert_eq!(self.state.lock().active.end, START, "the copies must come first");
        self.write_copies(entries)?;

        let mut state = self.state.lock();
        state.active.retained = state.active.end - START;
        drop(state);

        self.free_sealed(|| Ok(()))
    }

    /// Adds a frame for each entry to the active file, even beyond its size limit.
    fn write_copies(&self, entries: &[Vec<u8>]) -> Result<(), Error> {
        for entry in entries {
            if entry.len() > Self::ENTRY_MAX {
                return Err(Error::Full);
            }
            let mut frame = BytesMut::zeroed(FrameHeader::LEN);
            frame.put_u32(entry.len() as u32);
            frame.put_slice(entry);

            let mut state = self.state.lock();
            state.active.used = true;
            self.write(state, frame, Outcome::default(), |_, _| Ok(()))?;
        }
        Ok(())
    }
}
