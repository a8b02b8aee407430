//! A memory-mapped index file that is opened on first use.
//!
//! No descriptor is kept after mapping, so indexes do not count against the descriptor limit. The file is
//! reopened to resize it.
//!
//! An active index is a sparse file of the maximum size. Storing to an unallocated page on a full disk would
//! kill the process, so blocks are allocated first: one page initially, then in growing steps.
//!
//! The index of a [lean](crate::Segment::lean) segment has the same capacity, but its file starts empty and doubles
//! when it fills up. It can also be *parked*: unmapped while its entry count stays in memory.
//!
//! The file does not store its entry count. As in Kafka's `AbstractIndex`, a new file is empty and an
//! existing file is assumed to be full. `validate.rs` checks that assumption.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, crc32c_append};
use kseg_index::{OffsetIndex, Region, TimeIndex, entries_in, round_down};
use kseg_io_backends::{
    Backend, IoError, MapAccess, MappedRegion, Op, OpenHow, RawFile, Reserve, Verdict, page_size,
};

use crate::error::{Error, Result};
use crate::log_file::open_file;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// The size in bytes of the smallest store to a region.
const WORD: usize = 4;

/// The maximum number of bytes that an index preallocates.
const AHEAD_MAX: u64 = 64 << 10;

/// An index storage [`Region`] backed by a memory-mapped file.
#[derive(Debug)]
pub struct MapRegion {
    map: MappedRegion,
    /// The capacity in bytes. It exceeds the map while the file can still grow.
    capacity: usize,
}

impl MapRegion {
    /// Wraps a memory mapping for use as index storage.
    pub fn new(map: MappedRegion) -> Self {
        MapRegion { capacity: map.len(), map }
    }
}

impl Region for MapRegion {
    type Error = IoError;

    #[inline]
    fn len(&self) -> usize {
        self.capacity
    }

    #[inline(always)]
    fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        self.map.load(at)
    }

    #[inline]
    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        self.map.store(at, bytes);
    }

    fn flush(&self) -> Result<(), IoError> {
        self.map.flush()
    }
}

/// The interface shared by the offset index and time index.
pub(crate) trait Index: Sized {
    const ENTRY_LEN: usize;
    fn build(base: Offset, region: MapRegion, entries: usize) -> Self;
    fn used(&self) -> usize;
    fn on(&self) -> &MapRegion;
    fn into_map(self) -> MappedRegion;
}

impl Index for OffsetIndex<MapRegion> {
    const ENTRY_LEN: usize = OffsetIndex::<MapRegion>::ENTRY_LEN;

    fn build(base: Offset, region: MapRegion, entries: usize) -> Self {
        OffsetIndex::new(base, region, entries)
    }

    fn used(&self) -> usize {
        self.entries()
    }

    fn on(&self) -> &MapRegion {
        self.region()
    }

    fn into_map(self) -> MappedRegion {
        self.into_region().map
    }
}

impl Index for TimeIndex<MapRegion> {
    const ENTRY_LEN: usize = TimeIndex::<MapRegion>::ENTRY_LEN;

    fn build(base: Offset, region: MapRegion, entries: usize) -> Self {
        TimeIndex::new(base, region, entries)
    }

    fn used(&self) -> usize {
        self.entries()
    }

    fn on(&self) -> &MapRegion {
        self.region()
    }

    fn into_map(self) -> MappedRegion {
        self.into_region().map
    }
}

/// An index file that is opened when it is needed (`LazyIndex`).
#[derive(Debug)]
pub(crate) struct LazyIndex<I> {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    open: Option<I>,
    /// The position up to which disk blocks are known to be allocated. Only the thread that adds entries uses
    /// it, so Relaxed.
    backed: AtomicU64,
    /// Whether the file grows with its entries.
    grows: bool,
    parked: Option<Parked>,
    /// Whether the file may have changed since the segment was opened. The index lock orders it.
    changed: AtomicBool,
}

/// The number of entries in an index, and a checksum of the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexEnd {
    pub(crate) entries: u32,
    pub(crate) checksum: u32,
}

/// The state of an active index that is not mapped.
#[derive(Clone, Copy, Debug)]
struct Parked {
    entries: usize,
    file_len: usize,
    capacity: usize,
}

impl<I: Index> LazyIndex<I> {
    pub(crate) fn new(backend: Arc<dyn Backend>, path: PathBuf) -> Self {
        let (backed, changed) = (AtomicU64::new(0), AtomicBool::new(false));
        LazyIndex { backend, path, open: None, backed, grows: false, parked: None, changed }
    }

    /// Makes the file grow with its entries from now on.
    pub(crate) fn grow_on_demand(&mut self) {
        self.grows = true;
    }

    fn set(&mut self, base: Offset, map: MappedRegion, capacity: usize, entries: usize) {
        self.open = Some(I::build(base, MapRegion { map, capacity }, entries));
        self.parked = None;
        self.backed.store(0, Ordering::Relaxed);
    }

    /// Returns the file length that `more` additional entries need, up to the capacity.
    #[inline]
    fn end_of(index: &I, more: usize) -> usize {
        more.saturating_add(index.used()).saturating_mul(I::ENTRY_LEN).min(index.on().capacity)
    }

    /// Returns whether the file is mapped, and is long enough for `more` additional entries or cannot grow.
    #[inline]
    pub(crate) fn has_room(&self, more: usize) -> bool {
        self.open.as_ref().is_some_and(|index| Self::end_of(index, more) <= index.on().map.len())
    }

    /// Extends the file for `more` additional entries. The new part is a hole until [`reserve`](Self::reserve).
    pub(crate) fn grow(&mut self, base: Offset, more: usize) -> Result<()> {
        let Some(index) = self.open.as_ref().filter(|_| !self.has_room(more)) else { return Ok(()) };
        let (used, capacity) = (index.used(), index.on().capacity);
        let wanted = Self::end_of(index, more).max(2 * index.on().map.len());
        let len = round_down(wanted.next_multiple_of(page_size() as usize), I::ENTRY_LEN).min(capacity);
        let file = self.file()?;
        self.changed.store(true, Ordering::Relaxed);
        // The old map stays valid if one of these steps fails.
        file.submit(Op::SetLen { len: len as u64 }).wait().result?;
        self.set(base, map(&*file, len as u64)?, capacity, used);
        Ok(())
    }

    /// Unmaps an active index and remembers its entry count, which the file does not show.
    pub(crate) fn park(&mut self) {
        if let Some(index) = self.open.take_if(|_| self.grows) {
            let MapRegion { map, capacity } = index.on();
            self.parked = Some(Parked { entries: index.used(), file_len: map.len(), capacity: *capacity });
        }
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// Maps a parked index again. It stays closed if its file was removed or truncated in the meantime.
    pub(crate) fn unpark(&mut self, base: Offset) -> Result<()> {
        let Some(Parked { entries, file_len, capacity }) = self.parked else { return Ok(()) };
        if self.file_len()?.is_none_or(|len| len < file_len as u64) {
            self.parked = None;
            return Ok(());
        }
        let map = if file_len == 0 { MappedRegion::heap(0) } else { map(&*self.file()?, file_len as u64)? };
        // The allocated blocks are the same as before.
        (self.open, self.parked) = (Some(I::build(base, MapRegion { map, capacity }, entries)), None);
        Ok(())
    }

    /// Returns `false` if the file is known to be as it was when the segment was opened.
    pub(crate) fn may_have_changed(&self) -> bool {
        !self.grows || self.changed.load(Ordering::Relaxed)
    }

    /// Allocates disk space for `more` additional entries, up to the index's capacity. The file must
    /// [have room](Self::has_room) for them.
    ///
    /// # Errors
    /// [`Error::Io`] if the disk is full. The caller must then not store the entries.
    #[inline]
    pub(crate) fn reserve(&self, more: usize) -> Result<()> {
        let Some(index) = &self.open else { return Ok(()) };
        let (used, len) = (index.used() * I::ENTRY_LEN, index.on().map.len());
        let end = Self::end_of(index, more) as u64;
        if more == 0 || end <= self.backed.load(Ordering::Relaxed) {
            Ok(())
        } else {
            self.allocate(used as u64, end, len as u64)
        }
    }

    #[cold]
    fn allocate(&self, used: u64, end: u64, len: u64) -> Result<()> {
        if end > len {
            let what = format!("{}: the index was not extended to {end} bytes", self.path.display());
            return Err(Error::InvalidArgument { what });
        }
        self.changed.store(true, Ordering::Relaxed);
        let needed = end.next_multiple_of(page_size()).min(len);
        // Proportional growth keeps allocations rare for a busy index, and an idle one uses a single page.
        let wanted = (needed + used.min(AHEAD_MAX)).next_multiple_of(page_size()).min(len);
        let file = match self.file() {
            Ok(file) => file,
            // The file was deleted externally, so it cannot be reopened to allocate space.
            Err(Error::Io(e)) if e.verdict() == Verdict::Absent => return Ok(()),
            Err(e) => return Err(e),
        };
        let end = match allocate_blocks(&*file, used, wanted) {
            // Retry with the minimum.
            Err(e) if e.verdict() == Verdict::NoSpace && wanted > needed => {
                allocate_blocks(&*file, used, needed)?;
                needed
            }
            taken => {
                taken?;
                wanted
            }
        };
        self.backed.store(end, Ordering::Relaxed);
        Ok(())
    }

    /// Returns how many more entries have disk space allocated, or `u64::MAX` if the whole file has.
    pub(crate) fn ahead(&self) -> u64 {
        let Some(index) = &self.open else { return 0 };
        let (used, backed) = (index.used() * I::ENTRY_LEN, self.backed.load(Ordering::Relaxed));
        if backed >= index.on().len() as u64 {
            return u64::MAX;
        }
        backed.saturating_sub(used as u64) / I::ENTRY_LEN as u64
    }

    /// Reopens the existing file.
    fn file(&self) -> Result<Arc<dyn RawFile>> {
        open_file(&*self.backend, &self.path, OpenHow::Write)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path if the index is open and may have changed.
    pub(crate) fn changed_path(&self) -> Option<PathBuf> {
        (self.open.is_some() && self.may_have_changed()).then(|| self.path.clone())
    }

    /// Returns the index if a lookup would not wait for the device. Otherwise starts loading its entries, if it is open.
    pub(crate) fn get_resident(&self) -> Option<&I> {
        self.open.as_ref().filter(|index| index.on().map.prefetch(index.used() * I::ENTRY_LEN))
    }

    #[inline]
    pub(crate) fn get(&self) -> Option<&I> {
        self.open.as_ref()
    }

    /// Opens the file, or creates it with a capacity of `size_max` bytes. Returns whether it existed.
    pub(crate) fn open(&mut self, base: Offset, size_max: u32) -> Result<bool> {
        debug_assert!(self.open.is_none());
        let existed = self.backend.names().stat(&self.path)?.is_some();
        let opened = self.map_file(base, size_max, existed);
        if opened.is_err() && !existed {
            // The next attempt would take a leftover file for a complete index.
            let _ = self.backend.names().remove(&self.path);
        }
        opened.map(|()| existed)
    }

    fn map_file(&mut self, base: Offset, size_max: u32, existed: bool) -> Result<()> {
        let how = if existed { OpenHow::Create } else { OpenHow::CreateNew };
        let file = open_file(&*self.backend, &self.path, how)?;
        let len = if existed {
            match file.len()? {
                // Unused entries make the index invalid, and they may be in a hole. So does a partial entry, which
                // validation rejects without a load.
                len if len > page_size() && is_zero(&*file, len - I::ENTRY_LEN as u64, I::ENTRY_LEN)? => {
                    file.submit(Op::SetLen { len: 1 }).wait().result?;
                    1
                }
                len => len,
            }
        } else {
            let len = round_down(size_max as usize, I::ENTRY_LEN) as u64;
            if len == 0 {
                let what = format!(
                    "{}: segment.index.bytes is {size_max}, but must be at least {} to fit one index entry",
                    self.path.display(),
                    I::ENTRY_LEN
                );
                return Err(Error::InvalidArgument { what });
            }
            if self.grows {
                self.set(base, MappedRegion::heap(0), len as usize, 0);
                return Ok(());
            }
            self.changed.store(true, Ordering::Relaxed);
            file.submit(Op::SetLen { len }).wait().result?;
            len
        };
        let entries = if existed { entries_in(len, I::ENTRY_LEN) } else { 0 };
        let map = map(&*file, len)?;
        let capacity = map.len();
        self.set(base, map, capacity, entries);
        Ok(())
    }

    /// Sets the capacity to `size` bytes, rounded down to whole entries. Never removes entries in use.
    pub(crate) fn resize(&mut self, base: Offset, size: usize) -> Result<()> {
        let Some(index) = &self.open else { return Ok(()) };
        let used = index.used();
        let capacity = round_down(size, I::ENTRY_LEN).max(used * I::ENTRY_LEN);
        let len = if self.grows { used * I::ENTRY_LEN } else { capacity };
        if len == index.on().map.len() && (!self.may_have_changed() || self.file_len()? == Some(len as u64)) {
            if let Some(index) = self.open.take_if(|index| index.on().capacity != capacity) {
                self.set(base, index.into_map(), capacity, used);
            }
            return Ok(());
        }
        let file = match self.file() {
            // The file was deleted externally. Opening the index again rebuilds it.
            Err(Error::Io(error)) if error.verdict() == Verdict::Absent => {
                self.release();
                return Ok(());
            }
            file => file?,
        };
        self.changed.store(true, Ordering::Relaxed);
        // Unmap first: a mapping must not extend past the end of the file.
        self.open = None;
        file.submit(Op::SetLen { len: len as u64 }).wait().result?;
        self.set(base, map(&*file, len as u64)?, capacity, used);
        Ok(())
    }

    /// Zeroes the file and sets its capacity to `size` bytes. A growing file gets room for `entries` entries.
    ///
    /// The file is truncated to one word, which is then overwritten. Truncating to zero would make ext4
    /// (`auto_da_alloc`) and XFS write the file back on close, and the next truncation would wait for that.
    pub(crate) fn reset(&mut self, base: Offset, size: usize, entries: usize) -> Result<()> {
        if self.open.is_none() {
            return Ok(());
        }
        let file = self.file()?;
        self.open = None;
        self.changed.store(true, Ordering::Relaxed);
        let capacity = round_down(size, I::ENTRY_LEN);
        let len =
            if self.grows { entries.saturating_mul(I::ENTRY_LEN).min(capacity) } else { capacity } as u64;
        for len in [len.min(WORD as u64), len] {
            file.submit(Op::SetLen { len }).wait().result?;
        }
        let region = map(&*file, len)?;
        // Do not store to a zero word: it may be in a hole.
        if len > 0 && !is_zero(&*file, 0, WORD)? {
            region.store(0, [0; WORD]);
        }
        self.set(base, region, capacity, 0);
        Ok(())
    }

    /// Returns the end of an open index.
    pub(crate) fn end(&self) -> IndexEnd {
        let Some(index) = self.open.as_ref().filter(|index| index.used() > 0) else {
            return IndexEnd::default();
        };
        let words = ((index.used() - 1) * I::ENTRY_LEN..index.used() * I::ENTRY_LEN).step_by(WORD);
        let last: Vec<u8> = words.flat_map(|at| index.on().load::<WORD>(at)).collect();
        IndexEnd { entries: index.used() as u32, checksum: crc32c_append(0, &last) }
    }

    /// Returns whether the file has the entries up to `end`, judging by the last one.
    pub(crate) fn has(&self, end: IndexEnd) -> Result<bool> {
        let (len, mut last) = (u64::from(end.entries) * I::ENTRY_LEN as u64, vec![0; I::ENTRY_LEN]);
        if self.file_len()?.is_none_or(|found| found < len) {
            return Ok(false);
        }
        let Some(at) = len.checked_sub(I::ENTRY_LEN as u64) else { return Ok(true) };
        self.file()?.read_at(&mut last, at)?;
        Ok(crc32c_append(0, &last) == end.checksum)
    }

    /// Opens the file with the entries up to `end`, a capacity of `size` bytes and room for `more` entries.
    pub(crate) fn open_at(&mut self, base: Offset, end: IndexEnd, size: usize, more: usize) -> Result<()> {
        let (file, entries) = (self.file()?, end.entries as usize);
        let used = entries * I::ENTRY_LEN;
        let capacity = round_down(size, I::ENTRY_LEN).max(used);
        let len = if self.grows { (used + more * I::ENTRY_LEN).min(capacity) } else { capacity };
        self.changed.store(true, Ordering::Relaxed);
        for len in [used, len] {
            file.submit(Op::SetLen { len: len as u64 }).wait().result?;
        }
        self.set(base, map(&*file, len as u64)?, capacity, entries);
        Ok(())
    }

    /// Truncates the file to the entries in use.
    pub(crate) fn trim(&mut self, base: Offset) -> Result<()> {
        self.resize(base, 0)
    }

    /// Returns whether the length of a file that was just opened is a multiple of the entry size.
    pub(crate) fn is_whole(&self) -> bool {
        self.open.as_ref().is_none_or(|index| index.on().map.len().is_multiple_of(I::ENTRY_LEN))
    }

    /// Returns the file's length, or `None` if it does not exist.
    fn file_len(&self) -> Result<Option<u64>> {
        Ok(self.backend.names().stat(&self.path)?.map(|stat| stat.len))
    }

    /// Syncs the file's contents and metadata after a truncation.
    pub(crate) fn sync(&self) -> Result<()> {
        if self.open.is_some() {
            self.file()?.submit(Op::Flush { metadata: true }).wait().result?;
        }
        Ok(())
    }

    /// Syncs the entries and the file's length.
    pub(crate) fn flush(&self) -> Result<()> {
        match (self.sync(), &self.open) {
            // The map needs no name. Its sync may leave out a trimmed length, so it cannot replace a descriptor.
            (Err(Error::Io(error)), Some(index))
                if error.verdict() == Verdict::Absent && !index.on().map.is_empty() =>
            {
                Ok(index.on().flush()?)
            }
            (synced, _) => synced,
        }
    }

    /// Unmaps the file without a write.
    pub(crate) fn release(&mut self) {
        (self.open, self.parked) = (None, None);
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

/// Allocates disk space for the bytes in `used..end`.
fn allocate_blocks(file: &dyn RawFile, used: u64, end: u64) -> Result<(), IoError> {
    // If blocks are smaller than pages, the last entry's page may be only partly allocated.
    let range = used / page_size() * page_size()..end;
    match file.submit(Op::Reserve { range, how: Reserve::Blocks }).wait().result {
        // Fall back to writing zeros after the last entry.
        Err(e) if e.verdict() == Verdict::Unsupported => {
            file.submit(Op::Reserve { range: used..end, how: Reserve::Zeroed }).wait().result?
        }
        taken => taken?,
    };
    Ok(())
}

/// Returns whether `len` bytes at `at` are zero. Uses no map, because loading from a hole raises `SIGBUS` on a full tmpfs.
fn is_zero(file: &dyn RawFile, at: u64, len: usize) -> Result<bool> {
    let mut bytes = vec![0; len];
    file.read_at(&mut bytes, at)?;
    Ok(bytes.iter().all(|&byte| byte == 0))
}

fn map(file: &dyn RawFile, len: u64) -> Result<MappedRegion> {
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    if len == 0 {
        return Ok(MappedRegion::heap(0));
    }
    Ok(file.map(len, MapAccess::Write)?)
}
