//! Writes the entries of an index to its file, and resizes the file.
//!
//! A segment must roll and close on a full disk. An index is valid with any subset of its entries, so [`trim`](LazyIndex::trim)
//! leaves out those that do not fit. The exception is the last entry of a time index, which then overwrites an earlier one.
//! If the disk has no inode for the file or no block for that entry, the index stays in memory, and its next open rebuilds it.

use std::sync::Arc;

use bytes::Bytes;
use kseg_index::internal::round_down;
use kseg_io_backends::internal::persist::rewrite;
use kseg_io_backends::{Done, Op, OpenHow, RawFile, Verdict, write_all};

use super::kept::KeptFile;
use super::view::Kind;
use super::{FileState, LazyIndex, Storage};
use crate::error::{Error, Result};
use crate::indexes::blocks::BLOCK_LEN;
use crate::sync::Ordering;

/// The size of the largest write. On a full disk, the writes before the failed one are kept.
const WRITE_MAX: usize = 2 * BLOCK_LEN;

impl<K: Kind> LazyIndex<K> {
    /// Writes the entries that are only in memory. After an error they stay there.
    pub(crate) fn write(&self) -> Result<()> {
        self.write_to(|state| self.open_for_entries(state))
    }

    fn write_to(&self, open_file: impl FnOnce(&mut FileState) -> Result<Arc<dyn RawFile>>) -> Result<()> {
        let Some(open) = self.open.as_ref().filter(|open| matches!(open.storage, Storage::Blocks(_))) else {
            return Ok(());
        };
        let mut state = open.file.lock();
        let used = open.used();
        if state.written == used || open.is_unsaved {
            return Ok(());
        }

        state.slot = None;
        let file = open_file(&mut state)?;
        while state.written < used {
            let end = used.min(state.written + WRITE_MAX);
            if let Err(error) = write_at(&*file, state.written, open.copy(state.written..end)) {
                // A reader would take a part of an entry for damage.
                let kept = state.len.min(state.written.max(K::ENTRY_LEN) as u64);
                let _ = set_len(&*file, kept).and_then(|()| set_len(&*file, state.len));
                return Err(error);
            }
            state.len = state.len.max(end as u64);
            state.written = end;
            state.has_slot = true;
        }
        Ok(())
    }

    /// Returns the kept file if it has the expected length, and otherwise opens the path.
    fn open_for_entries(&self, state: &mut FileState) -> Result<Arc<dyn RawFile>> {
        if let Some(file) = state.kept.get() {
            if file.len()? == state.len {
                self.changed.store(true, Ordering::Relaxed);
                return Ok(file);
            }
            state.kept = KeptFile::default();
        }

        let file = self.open_for_change(state)?;
        state.kept.offer(&*self.backend, &file);
        Ok(file)
    }

    /// Returns whether the file has disk space for at least one entry.
    pub(crate) fn has_slot(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.capacity == 0 || open.file.lock().has_slot)
    }

    /// Writes one entry of zeros to a file without entries, so that a full disk cannot keep the last entry out of it.
    pub(crate) fn write_slot(&mut self) -> Result<()> {
        if self.has_slot() {
            return Ok(());
        }

        let zeros = vec![0; K::ENTRY_LEN];
        if !self.write_first_entry(&zeros) {
            self.overwrite(&zeros)?;
        }
        self.set_unsaved(false);
        self.pad()
    }

    /// Writes `entry` to an empty file that is kept open or new, and returns whether that has worked.
    fn write_first_entry(&self, entry: &[u8]) -> bool {
        let Some(open) = &self.open else { return false };
        let mut state = open.file.lock();
        if state.kept.get().is_none()
            && self.is_new
            && let Ok(file) = self.open_for_change(&mut state)
        {
            // For `fill_slot`.
            state.kept.keep(&*self.backend, &file);
        }
        let Some(file) = state.kept.get() else { return false };
        if state.len > 0 {
            return false;
        }

        self.changed.store(true, Ordering::Relaxed);
        state.has_slot = write_at(&*file, 0, entry.to_vec()).is_ok();
        state.len = if state.has_slot { entry.len() as u64 } else { 0 };
        state.has_slot
    }

    /// Replaces the zeros of a new file with `entry`, and closes it. A trim that finds only this entry then needs no I/O.
    pub(crate) fn fill_slot(&self, entry: Vec<u8>) {
        let Some(open) = self.open.as_ref().filter(|open| self.is_new && !open.prefers_map) else { return };
        let mut state = open.file.lock();
        let Some(file) = std::mem::take(&mut state.kept).get() else { return };

        if state.written == 0 && state.len == entry.len() as u64 {
            state.slot = write_at(&*file, 0, entry.clone()).ok().map(|()| entry);
        }
    }

    /// Makes `entry` the only contents of the file. For this call, a store can use its reserve.
    fn overwrite(&self, entry: &[u8]) -> Result<()> {
        let Some(open) = &self.open else { return Ok(()) };
        self.changed.store(true, Ordering::Relaxed);
        self.backend.names().write(&self.path, entry, false)?;
        *open.file.lock() = FileState {
            len: entry.len() as u64,
            written: 0,
            has_slot: true,
            slot: None,
            kept: KeptFile::default(),
        };
        Ok(())
    }

    /// Sets the capacity to `size_max` bytes, rounded down to whole entries. Never removes entries.
    pub(crate) fn set_capacity(&mut self, size_max: u32) -> Result<()> {
        self.unmap();
        let Some(open) = &mut self.open else { return Ok(()) };
        open.capacity = round_down(size_max as usize, K::ENTRY_LEN).max(open.used());
        self.pad()
    }

    /// Extends the file to its capacity, as Kafka does, unless it grows with its entries.
    fn pad(&self) -> Result<()> {
        match &self.open {
            Some(open) if !self.grows => self.set_file_len(open.capacity),
            _ => Ok(()),
        }
    }

    /// Writes the entries, and reduces the file and the capacity to them.
    pub(crate) fn trim(&mut self) -> Result<()> {
        self.unmap();
        self.set_unsaved(false);
        let trimmed = self.trim_file();
        self.close_file();
        match trimmed {
            Err(error) if self.can_do_without_file(&error) && self.is_all_in_memory() => {
                self.keep_in_memory()?
            }
            trimmed => trimmed?,
        }

        let Some(open) = &mut self.open else { return Ok(()) };
        let used = open.used();
        open.capacity = used;
        open.set_room(used);
        Ok(())
    }

    fn trim_file(&mut self) -> Result<()> {
        let Some(open) = &self.open else { return Ok(()) };
        let mut state = open.file.lock();
        let is_only = state.written == 0 && open.used() == K::ENTRY_LEN && state.len == K::ENTRY_LEN as u64;
        if let Some(slot) = state.slot.take()
            && is_only
            && slot == open.copy(0..K::ENTRY_LEN)
            && self.has_changed_only_last_block()
        {
            state.written = K::ENTRY_LEN;
            return Ok(());
        }
        drop(state);

        if self.has_changed() || !self.is_written() {
            // Another program may have changed the length, or removed the file.
            let found = self.file_len()?.unwrap_or(u64::MAX);
            let mut state = open.file.lock();
            if std::mem::replace(&mut state.len, found) != found {
                state.kept = KeptFile::default();
            }
        }

        let written = self.write_to(|state| {
            self.changed.store(true, Ordering::Relaxed);
            state.kept.get().map_or_else(|| self.open_for_change(state), Ok)
        });
        match written {
            Err(error) if error.has_verdict(Verdict::NoSpace) => {
                self.close_file();
                self.drop_unwritten()?;
            }
            written => written?,
        }
        self.set_file_len(self.used())
    }

    /// Returns whether the index may stay in memory after `error`.
    pub(super) fn can_do_without_file(&self, error: &Error) -> bool {
        error.has_verdict(Verdict::NoSpace) && !self.needs_file
    }

    /// Returns whether no entry was written, so that none can have been evicted.
    fn is_all_in_memory(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.file.lock().written == 0)
    }

    /// Continues without the file. An incomplete one could pass for valid, so it is removed.
    #[cold]
    pub(super) fn keep_in_memory(&mut self) -> Result<()> {
        debug_assert!(self.is_all_in_memory());
        self.backend.names().remove(&self.path)?;

        if let Some(open) = &self.open {
            *open.file.lock() =
                FileState { len: 0, written: 0, has_slot: false, slot: None, kept: KeptFile::default() };
        }
        self.set_unsaved(true);
        Ok(())
    }

    fn set_unsaved(&mut self, is_unsaved: bool) {
        if let Some(open) = &mut self.open {
            open.is_unsaved = is_unsaved;
        }
    }

    /// Removes the entries for which the disk has no space.
    #[cold]
    fn drop_unwritten(&mut self) -> Result<()> {
        let open = self.open.as_ref().expect("a write has failed");
        let mut kept = open.file.lock().written;

        if K::NEEDS_LAST_ENTRY {
            let last = open.copy(open.used() - K::ENTRY_LEN..open.used());
            kept = kept.max(K::ENTRY_LEN);
            let file = self.open_for_change(&mut open.file.lock());
            match file.and_then(|file| write_at(&*file, kept - K::ENTRY_LEN, last.clone())) {
                // A copy-on-write file system needs space even to overwrite.
                Err(error) if error.has_verdict(Verdict::NoSpace) => {
                    self.overwrite(&last)?;
                    kept = K::ENTRY_LEN;
                }
                written => written?,
            }

            let Storage::Blocks(blocks) = &open.storage else { unreachable!("a map needs no write") };
            blocks.store(kept - K::ENTRY_LEN, &last);
            open.file.lock().written = kept;
        }

        self.shorten(kept)
    }

    /// Keeps the first `used` bytes of entries, the last block of which must be in memory.
    pub(super) fn shorten(&mut self, used: usize) -> Result<()> {
        let Some(open) = &mut self.open else { return Ok(()) };
        open.used.store(used, Ordering::Release);
        open.set_room(used);

        let mut state = open.file.lock();
        if state.written <= used {
            return Ok(());
        }
        state.written = used;
        drop(state);
        self.set_file_len(used)
    }

    fn set_file_len(&self, len: usize) -> Result<()> {
        let Some(open) = &self.open else { return Ok(()) };
        let mut state = open.file.lock();
        debug_assert!(len >= state.written);
        if state.len == len as u64 || open.is_unsaved {
            return Ok(());
        }

        set_len(&*self.open_for_change(&mut state)?, len as u64)?;
        state.len = len as u64;
        state.has_slot &= len > 0;
        state.slot = None;
        Ok(())
    }

    pub(super) fn open_for_change(&self, state: &mut FileState) -> Result<Arc<dyn RawFile>> {
        let (file, len) = self.reopen(OpenHow::Write, state.written)?;
        state.len = len;
        self.changed.store(true, Ordering::Relaxed);
        Ok(file)
    }

    /// Syncs the written entries and the length of an open index. A missing file is ignored, because it is rebuilt.
    pub(crate) fn sync(&self) -> Result<()> {
        self.sync_with(|file, sync| file.submit(sync).wait())
    }

    /// Works like [`sync`](Self::sync), and calls `meanwhile` during the sync, if there is one.
    pub(crate) fn sync_during(&self, meanwhile: impl FnOnce()) -> Result<()> {
        self.sync_with(|file, sync| {
            let ticket = file.start(sync);
            meanwhile();
            ticket.wait()
        })
    }

    fn sync_with(&self, run: impl FnOnce(Arc<dyn RawFile>, Op) -> Done) -> Result<()> {
        if !self.is_open() {
            return Ok(());
        }

        let file = match self.open_file(OpenHow::Write) {
            Err(error) if error.has_verdict(Verdict::Absent) => return Ok(()),
            file => file?,
        };
        self.syncs.run(&self.path, || run(file, Op::Flush { metadata: true }).result.map(drop))?;
        Ok(())
    }
}

pub(super) fn set_len(file: &dyn RawFile, len: u64) -> Result<()> {
    file.submit(Op::SetLen { len }).wait().result?;
    Ok(())
}

/// Writes the last entries of a file, in whole blocks if the file requires that.
fn write_at(file: &dyn RawFile, at: usize, entries: Vec<u8>) -> Result<()> {
    if file.align().is_none() || file.caps().plan.unaligned > 0 {
        write_all(file, at as u64, Bytes::from(entries).into())?;
        return Ok(());
    }

    let block = file.align().block.get();
    let start = round_down(at, block as usize);
    let mut bytes = vec![0; at - start];
    file.read_at(&mut bytes, start as u64)?;
    bytes.extend(entries);
    Ok(rewrite(file, start as u64, &bytes, block.into())?)
}
