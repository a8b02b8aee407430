//! An index file that is opened on first use.
//!
//! | Module | Job |
//! |---|---|
//! | [`view`] | Lookups and appends in memory, and reading the blocks that are missing there |
//! | [`write`] | Writing entries and resizing the file |
//! | [`mapped`] | A memory map in place of the blocks, if the backend selects it |
//! | [`kept`] | The few descriptors that stay open between writes |
//!
//! The block of the last written entry and all later ones stay in memory, so an append never reads. Earlier blocks are a cache.
//!
//! The file does not store its entry count. As in Kafka's `AbstractIndex`, a new file is empty and an
//! existing file is assumed to be full. `validate.rs` checks that assumption.

pub(crate) mod kept;
mod mapped;
pub(crate) mod view;
mod write;

use std::io::ErrorKind;
use std::marker::PhantomData;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_format::{Offset, crc32c_append};
use kseg_index::internal::round_down;
use kseg_index::{Expected, Field, IndexError};
use kseg_io_backends::internal::{len_at_open, stat_at_open};
use kseg_io_backends::{Backend, MappedRegion, OpenHow, RawFile, Stat, Verdict};

use self::kept::KeptFile;
use self::view::Kind;
use crate::config::MAX_SEGMENT_SIZE;
use crate::error::{Error, Result};
use crate::indexes::blocks::{BLOCK_LEN, Blocks, WORD_LEN};
use crate::log_file::open_file;
use crate::sync::{AtomicBool, AtomicUsize, Mutex, Ordering};
use crate::sync_guard::SyncGuard;

/// An index file that is opened when it is needed.
///
/// Source: Kafka `LazyIndex`.
#[derive(Debug)]
pub(crate) struct LazyIndex<K> {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    base: Offset,
    open: Option<OpenIndex>,
    /// Whether the file grows with its entries. Otherwise an active index is a sparse file of the maximum size.
    grows: bool,
    /// Whether a full disk fails a call instead of leaving the index without a file.
    needs_file: bool,
    /// Whether the next open first tries to create the file, and keeps its descriptor.
    expects_new_file: bool,
    /// Whether the activation has left the open to the first use. That is usually an append, so the descriptor is kept.
    is_deferred: bool,
    /// The start of the last block at the open, unless an earlier entry may have changed since.
    unchanged_len: Option<usize>,
    /// Whether the file was created by the open. Only its first entry may then lag, because a resume point needs the others.
    is_new: bool,
    /// Whether the file may have changed since the segment was opened. The index lock orders it.
    changed: AtomicBool,
    /// The modification time that the file had when it was last opened.
    modified: Option<SystemTime>,
    syncs: SyncGuard,
    kind: PhantomData<K>,
}

/// The state of an open index. Sizes are in bytes, and `written <= used <= capacity`.
#[derive(Debug)]
struct OpenIndex {
    storage: Storage,
    /// The size of the entries. Stored with Release after an entry, and loaded with Acquire.
    used: AtomicUsize,
    /// The size up to which the storage takes entries.
    room: usize,
    capacity: usize,
    /// Whether the backend selects memory maps.
    prefers_map: bool,
    /// Whether the index is to be mapped before its next use.
    is_map_due: bool,
    /// Whether a full disk has refused the file. It is then missing, and all entries stay in memory until the next trim.
    is_unsaved: bool,
    /// Held during a write, because a flush can run concurrently with an append.
    file: Mutex<FileState>,
}

#[derive(Debug)]
enum Storage {
    Blocks(Blocks),
    Mapped(MappedRegion),
}

#[derive(Debug)]
struct FileState {
    len: u64,
    /// The size of the entries that the file has. It is not updated while they are stored to a map.
    written: usize,
    /// Whether the first entry is known to have disk space.
    has_slot: bool,
    /// The bytes of that space, if they are an entry that the index does not have yet.
    slot: Option<Vec<u8>>,
    kept: KeptFile,
}

/// The number of entries in an index, and a checksum of the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexEnd {
    pub(crate) entries: u32,
    pub(crate) checksum: u32,
}

impl OpenIndex {
    /// Creates the state for the first `used` bytes of a file of `len` bytes.
    fn new(blocks: Blocks, len: u64, used: usize, prefers_map: bool) -> Self {
        OpenIndex {
            storage: Storage::Blocks(blocks),
            used: AtomicUsize::new(used),
            room: used,
            capacity: used,
            prefers_map,
            is_map_due: prefers_map,
            is_unsaved: false,
            file: Mutex::new(FileState {
                len,
                written: used,
                has_slot: used > 0,
                slot: None,
                kept: KeptFile::default(),
            }),
        }
    }

    #[inline]
    fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    /// Returns a copy of entries that cannot be evicted.
    fn copy(&self, range: Range<usize>) -> Vec<u8> {
        let word = |at| match &self.storage {
            Storage::Blocks(blocks) => blocks.get(at).expect("the block stays in memory").load(at),
            Storage::Mapped(map) => map.load::<WORD_LEN>(at),
        };
        range.step_by(WORD_LEN).map(word).collect::<Vec<_>>().into_flattened()
    }

    /// Makes an index without a map take entries up to `room` bytes.
    fn set_room(&mut self, room: usize) {
        debug_assert!(room >= self.used());
        if let Storage::Blocks(blocks) = &mut self.storage {
            blocks.resize(room);
            self.room = room;
        }
    }
}

/// Returns the range of the last block of `used` bytes of entries.
fn last_block(used: usize) -> Range<usize> {
    round_down(used.saturating_sub(1), BLOCK_LEN)..used
}

fn is_taken(error: &Error) -> bool {
    matches!(error, Error::Io(cause) if cause.kind() == ErrorKind::AlreadyExists)
}

impl<K: Kind> LazyIndex<K> {
    pub(crate) fn new(backend: Arc<dyn Backend>, path: PathBuf, base: Offset) -> Self {
        let changed = AtomicBool::new(false);
        LazyIndex {
            backend,
            path,
            base,
            open: None,
            grows: false,
            needs_file: false,
            expects_new_file: false,
            is_deferred: false,
            unchanged_len: None,
            is_new: false,
            changed,
            modified: None,
            syncs: SyncGuard::default(),
            kind: PhantomData,
        }
    }

    /// Makes the file grow with its entries from now on.
    pub(crate) fn grow_on_demand(&mut self) {
        self.grows = true;
    }

    pub(crate) fn require_file(&mut self) {
        self.needs_file = true;
    }

    pub(crate) fn expect_new_file(&mut self) {
        self.expects_new_file = true;
    }

    pub(crate) fn is_deferred(&self) -> bool {
        self.is_deferred
    }

    pub(crate) fn set_deferred(&mut self, is_deferred: bool) {
        self.is_deferred = is_deferred;
    }

    /// Returns whether all changes since the open are in the last block. The next open checks that block.
    pub(crate) fn has_changed_only_last_block(&self) -> bool {
        self.unchanged_len == Some(last_block(self.used()).start)
            && !(self.is_new && self.used() > K::ENTRY_LEN)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns whether the index is open, and mapped if it should be.
    #[inline]
    pub(crate) fn is_ready(&self) -> bool {
        self.open.as_ref().is_some_and(|open| !open.is_map_due)
    }

    /// Returns the size of the entries of an open index.
    #[inline]
    pub(crate) fn used(&self) -> usize {
        self.open.as_ref().map_or(0, OpenIndex::used)
    }

    /// Returns the number of the entry from which an open checks the order. That covers the last block, and at least two entries.
    pub(crate) fn first_checked_entry(&self) -> usize {
        let entries = self.used() / K::ENTRY_LEN;
        let first_in_memory = last_block(self.used()).start / K::ENTRY_LEN;
        first_in_memory.min(entries.saturating_sub(2))
    }

    pub(crate) fn modified_at_open(&self) -> Option<SystemTime> {
        self.modified
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changed.load(Ordering::Relaxed)
    }

    /// Returns whether the index is open, and has no entry that awaits a write.
    pub(crate) fn is_written(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.file.lock().written == open.used())
    }

    fn is_unsaved(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.is_unsaved)
    }

    /// Returns the path if the index is open and its file has changed.
    pub(crate) fn changed_path(&self) -> Option<PathBuf> {
        (self.is_open() && self.has_changed() && !self.is_unsaved()).then(|| self.path.clone())
    }

    /// Opens the file, or creates it with a capacity of `size_max` bytes. Returns whether it existed.
    pub(crate) fn open(&mut self, size_max: u32) -> Result<bool> {
        self.unchanged_len = None;
        if std::mem::take(&mut self.expects_new_file) {
            match self.create(size_max, true) {
                Err(error) if is_taken(&error) => {}
                created => {
                    self.is_new = self.needs_file && !self.has_changed();
                    self.unchanged_len = self.is_new.then_some(0);
                    return created.map(|()| false);
                }
            }
        }

        if self.open_existing()? { Ok(true) } else { self.create(size_max, false).map(|()| false) }
    }

    /// Opens the file if it exists, and returns whether it does.
    pub(crate) fn open_existing(&mut self) -> Result<bool> {
        self.unchanged_len = None;
        let how = if self.is_deferred { OpenHow::Write } else { OpenHow::Read };
        let file = match self.open_file(how) {
            Err(error) if error.has_verdict(Verdict::Absent) => return Ok(false),
            file => file?,
        };
        let (len, modified) = match stat_at_open(&*file) {
            Some(stat) => stat,
            None => match self.backend.names().stat(&self.path)? {
                Some(Stat { len, modified, .. }) => (len, modified),
                None => return Ok(false),
            },
        };
        self.modified = Some(modified);

        // No valid index is larger than its segment.
        let used = if len > MAX_SEGMENT_SIZE { 0 } else { round_down(len as usize, K::ENTRY_LEN) };
        self.load(&*file, len, used)?;
        if self.is_deferred
            && let Some(open) = &self.open
        {
            open.file.lock().kept.keep(&*self.backend, &file);
        }
        self.unchanged_len = (!self.has_changed()).then_some(last_block(used).start);
        Ok(true)
    }

    /// Opens the file with the entries up to `end`, or creates it. The caller must [trim](Self::trim) it later.
    pub(crate) fn open_at(&mut self, end: IndexEnd, size_max: u32) -> Result<()> {
        self.unchanged_len = None;
        let Some(len) = self.file_len()? else { return self.create(size_max, false) };
        self.load(&*self.open_file(OpenHow::Read)?, len, end.entries as usize * K::ENTRY_LEN)
    }

    fn create(&mut self, size_max: u32, keeps_file: bool) -> Result<()> {
        if (size_max as usize) < K::ENTRY_LEN {
            let what = format!(
                "{}: segment.index.bytes is {size_max}, but must be at least {} to fit one index entry",
                self.path.display(),
                K::ENTRY_LEN
            );
            return Err(Error::InvalidArgument { what });
        }

        let len = if self.grows { 0 } else { round_down(size_max as usize, K::ENTRY_LEN) as u64 };
        let created = self.open_file(OpenHow::CreateNew).and_then(|file| {
            if len > 0 {
                self.changed.store(true, Ordering::Relaxed);
                write::set_len(&*file, len)?;
            }
            self.load(&*file, len, 0)?;
            if keeps_file && let Some(open) = &self.open {
                open.file.lock().kept.keep(&*self.backend, &file);
            }
            Ok(())
        });
        let created = match created {
            Err(error) if is_taken(&error) => return Err(error),
            Err(error) if self.can_do_without_file(&error) => {
                self.open = Some(OpenIndex::new(Blocks::new(0), 0, 0, false));
                self.keep_in_memory()
            }
            created => created,
        };
        created.and_then(|()| self.set_capacity(size_max)).inspect_err(|_| self.discard())
    }

    /// Opens the index with the first `used` bytes of a file of `len` bytes.
    fn load(&mut self, file: &dyn RawFile, len: u64, used: usize) -> Result<()> {
        let blocks = Blocks::new(used);
        if used > 0 {
            // If the file has become shorter, the zeros fail the validation.
            let last = last_block(used);
            let mut bytes = vec![0; last.len()];
            file.read_at(&mut bytes, last.start as u64)?;
            blocks.insert(last.start, &bytes);
        }

        self.open = Some(OpenIndex::new(blocks, len, used, file.caps().mapped_indexes));
        Ok(())
    }

    /// Returns whether a file that was just opened consists of whole entries.
    pub(crate) fn is_whole(&self) -> bool {
        self.open.as_ref().is_none_or(|open| open.file.lock().len == open.used() as u64)
    }

    /// Removes all entries from memory. The file keeps its disk space until [`trim`](Self::trim) overwrites it.
    pub(crate) fn clear(&mut self) {
        self.unchanged_len = None;
        self.close_file();
        let Some(open) = &mut self.open else { return };
        open.storage = Storage::Blocks(Blocks::new(0));
        open.used.store(0, Ordering::Release);
        open.room = 0;
        open.is_map_due = open.prefers_map;
        open.file.lock().written = 0;
    }

    /// Prepares an index that was just opened or cleared for `more` entries from a scan, up to `size_max` bytes.
    pub(crate) fn begin_scan(&mut self, size_max: u32, more: usize) {
        self.unchanged_len = None;
        let Some(open) = &mut self.open else { return };
        open.capacity = round_down(size_max as usize, K::ENTRY_LEN).max(open.used());
        open.set_room(Self::size_with(open, more));
        self.changed.store(true, Ordering::Relaxed);
    }

    /// Returns the size with `more` additional entries, up to the capacity.
    #[inline]
    fn size_with(open: &OpenIndex, more: usize) -> usize {
        more.saturating_mul(K::ENTRY_LEN).saturating_add(open.used()).min(open.capacity)
    }

    /// Returns whether the index is open, and takes `more` entries or as many as its capacity allows.
    #[inline]
    pub(crate) fn has_room(&self, more: usize) -> bool {
        self.open.as_ref().is_some_and(|open| Self::size_with(open, more) <= open.room)
    }

    /// Makes [`has_room`](Self::has_room) true for an open index.
    pub(crate) fn make_room(&mut self, more: usize) {
        if self.has_room(more) || self.map_for_appends(more) {
            return;
        }

        let Some(open) = &mut self.open else { return };
        let needed = Self::size_with(open, more);
        let step = if 4 * needed < BLOCK_LEN { (4 * needed).max(WORD_LEN) } else { BLOCK_LEN };
        open.set_room((needed + needed / 8).next_multiple_of(step));
    }

    /// Frees the blocks that can be read again.
    pub(crate) fn evict_blocks(&mut self) {
        if let Some(OpenIndex { storage: Storage::Blocks(blocks), file, .. }) = &mut self.open {
            blocks.evict_before(last_block(file.lock().written).start);
        }
    }

    /// Closes a kept descriptor. The next write opens the path, and so finds out if the file was removed.
    fn close_file(&self) {
        if let Some(open) = &self.open {
            open.file.lock().kept = KeptFile::default();
        }
    }

    /// Frees the descriptor of an active index, and in a lean segment also its map and cached blocks.
    pub(crate) fn suspend(&mut self) {
        self.close_file();
        if self.grows {
            self.unmap();
            self.evict_blocks();
        }
    }

    /// Returns the end of an open index.
    pub(crate) fn end(&self) -> IndexEnd {
        let used = self.used();
        let Some(open) = self.open.as_ref().filter(|_| used > 0) else { return IndexEnd::default() };

        let last = open.copy(used - K::ENTRY_LEN..used);
        IndexEnd { entries: (used / K::ENTRY_LEN) as u32, checksum: crc32c_append(0, &last) }
    }

    /// Returns whether the file has the entries up to `end`, judging by their last block. A close may have left that unsynced.
    pub(crate) fn has(&self, end: IndexEnd) -> Result<bool> {
        let len = end.entries as usize * K::ENTRY_LEN;
        if self.file_len()?.is_none_or(|found| found < len as u64) {
            return Ok(false);
        }
        if len == 0 {
            return Ok(true);
        }

        let range = last_block(len);
        let mut block = vec![0; range.len()];
        self.open_file(OpenHow::Read)?.read_at(&mut block, range.start as u64)?;

        let (earlier, last) = block.split_at(block.len() - K::ENTRY_LEN);
        let has_hole = earlier.chunks(K::ENTRY_LEN).any(|entry| entry.iter().all(|&byte| byte == 0));
        Ok(!has_hole && crc32c_append(0, last) == end.checksum)
    }

    fn open_file(&self, how: OpenHow) -> Result<Arc<dyn RawFile>> {
        open_file(&*self.backend, &self.path, how)
    }

    /// Opens the file, which must still have the `expected` bytes of entries, and returns its length too.
    ///
    /// # Errors
    /// [`Error::Index`] if another program has shortened or removed it. The caller rebuilds the index.
    fn reopen(&self, how: OpenHow, expected: usize) -> Result<(Arc<dyn RawFile>, u64)> {
        let file = match self.open_file(how) {
            Err(error) if error.has_verdict(Verdict::Absent) && expected == 0 => {
                self.open_file(OpenHow::Create)?
            }
            Err(error) if error.has_verdict(Verdict::Absent) => return Err(self.shortened(expected, 0)),
            file => file?,
        };

        let len = len_at_open(&*file)?;
        if len < expected as u64 { Err(self.shortened(expected, len)) } else { Ok((file, len)) }
    }

    #[cold]
    fn shortened(&self, expected: usize, found: u64) -> Error {
        let expected = Expected::AtLeast(expected as i64);
        let cause =
            IndexError::Corrupt { position: found, field: Field::Length, expected, found: found as i64 };
        Error::index(&self.path, cause)
    }

    /// Returns the file's length, or `None` if it does not exist.
    fn file_len(&self) -> Result<Option<u64>> {
        Ok(self.backend.names().stat(&self.path)?.map(|stat| stat.len))
    }

    /// Closes the index without a write.
    pub(crate) fn release(&mut self) {
        self.open = None;
    }

    /// Closes and removes a new file after an error. The next attempt would take it for a complete index.
    pub(crate) fn discard(&mut self) {
        self.release();
        let _ = self.backend.names().remove(&self.path);
    }

    /// Renames the file. A missing file is ignored, because it can be rebuilt from the batches.
    pub(crate) fn rename(&mut self, to: &Path) -> Result<()> {
        let backend = &*self.backend;
        if self.path != to && backend.names().stat(&self.path)?.is_some() {
            backend.names().rename(&self.path, to)?;
        }
        self.path = to.to_path_buf();
        Ok(())
    }
}
