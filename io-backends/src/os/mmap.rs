//! Memory maps: [`MappedRegion`] for concurrent loads and stores, and the read-only views returned by
//! [`RawFile::map_view`](crate::RawFile::map_view).
//!
//! # Soundness
//! - A region never exposes references to its bytes. Every access is a relaxed atomic on an aligned 4-byte
//!   word, so a concurrent reader in any process sees the old or the new word. The caller synchronises
//!   multi-word values.
//! - A view exposes a byte slice, which must not change. While it exists, `inode.rs` rejects writes,
//!   truncations and writable maps of its range. The mapping may outlive the view, but only views create
//!   references into it.
//! - Storing to an unallocated page on a full disk raises SIGBUS. A caller that maps a sparse file must
//!   reserve each page before storing to it. See [`page_size`].
//! - Loading from a page past the end of the file raises SIGBUS. Before truncating, this crate replaces the
//!   affected pages of all regions with zero pages. No safe code in this workspace truncates a file in
//!   another way.
//!
//! A library cannot stop other processes, or other code in this process, from modifying a mapped file
//! directly. Locks are advisory and do not prevent it. For a view, the caller of `map_view` must rule it out.
//! For a region, a write only changes the words loaded, and a truncation raises SIGBUS.
//!
//! A view's mapping is reused while the handle is open, for the 64 most recent files of the process.

use std::collections::VecDeque;
use std::fmt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe};
use std::path::Path;
use std::sync::{Arc, LazyLock, Weak};

use memmap2::{MmapOptions, MmapRaw};

use crate::error::IoError;
use crate::os::inode::Inode;
use crate::os::{platform, syscalls};
use crate::sync::{AtomicU32, Ordering, real};

/// The access mode for [`RawFile::map`](crate::RawFile::map).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MapAccess {
    /// The mapping is read-only.
    Read,
    /// The mapping is readable and writable.
    Write,
}

/// The size in bytes of each atomic access.
const WORD: usize = 4;

/// Returns the system's memory page size in bytes.
///
/// Storing to a mapped page requires disk space for the whole page, and raises SIGBUS if the disk is full.
/// Allocate the page first with [`Op::Reserve`](crate::Op::Reserve), which returns an error instead. This is not
/// sufficient on copy-on-write file systems such as ZFS, btrfs and APFS, where an overwrite needs new space.
pub fn page_size() -> u64 {
    rustix::param::page_size() as u64
}

/// A memory-mapped prefix of a file, or an equivalent heap buffer, accessed as atomic 4-byte words.
///
/// Any number of threads may load and store concurrently. The region stays valid after the file is closed or
/// deleted. Bytes are in file order, with no endianness conversion.
pub struct MappedRegion {
    words: Words,
    len: usize,
    access: MapAccess,
    /// The wrappers that see a flush, innermost first. A panic in one leaves the region unchanged.
    wrappers: AssertUnwindSafe<Vec<Box<AroundFlush>>>,
}

type Flush<'a> = &'a dyn Fn() -> Result<(), IoError>;
type AroundFlush = dyn Fn(Flush<'_>) -> Result<(), IoError> + Send + Sync;

enum Words {
    File(Arc<Mapping>),
    Heap(Box<[Arc<Block>]>),
    Custom(Box<dyn MappedWords>),
}

/// The storage behind a [`MappedRegion`] of a custom engine. It must meet the contract of [`RawFile::map`](crate::RawFile::map).
///
/// Positions are multiples of 4 within the region. A word must never be torn, even if another thread stores to it.
pub trait MappedWords: Send + Sync + UnwindSafe + RefUnwindSafe + 'static {
    /// Returns the four bytes at position `at`. The result is unspecified if the file was truncated below them.
    fn load(&self, at: usize) -> [u8; 4];

    /// Replaces the four bytes at position `at`. Does not extend a file that was truncated below them.
    fn store(&self, at: usize, bytes: [u8; 4]);

    /// Makes all earlier stores durable.
    ///
    /// # Errors
    /// Fails if the sync fails, or if an earlier load or store has failed.
    fn flush(&self) -> Result<(), IoError>;
}

impl MappedRegion {
    fn new(words: Words, len: usize, access: MapAccess) -> Self {
        Self { words, len, access, wrappers: AssertUnwindSafe(Vec::new()) }
    }

    /// Makes each flush pass through `wrapper`.
    pub(crate) fn around_flush(
        mut self,
        wrapper: impl Fn(Flush<'_>) -> Result<(), IoError> + Send + Sync + 'static,
    ) -> Self {
        self.wrappers.push(Box::new(wrapper));
        self
    }

    /// Creates a writable region of `len` zero bytes on the heap, with no backing file. Useful in tests.
    #[cfg(test)]
    fn heap(len: usize) -> Self {
        let blocks = (0..len.div_ceil(Block::LEN)).map(|_| Arc::new(Block::zeroed())).collect();
        Self::blocks(blocks, len, MapAccess::Write)
    }

    /// Creates a region of `len` bytes that accesses `words`. A custom engine returns it from
    /// [`RawFile::map`](crate::RawFile::map).
    pub fn custom(words: impl MappedWords, len: usize, access: MapAccess) -> Self {
        Self::new(Words::Custom(Box::new(words)), len, access)
    }

    /// Creates a region that shares the blocks of an in-memory file.
    pub(crate) fn blocks(blocks: Box<[Arc<Block>]>, len: usize, access: MapAccess) -> Self {
        debug_assert!(blocks.len() * Block::LEN >= len);
        Self::new(Words::Heap(blocks), len, access)
    }

    /// Creates a region backed by a file mapping.
    pub(crate) fn file(mapping: Arc<Mapping>, len: usize, access: MapAccess) -> Self {
        debug_assert!(mapping.raw.len() >= len);
        Self::new(Words::File(mapping), len, access)
    }

    /// Returns the length of the region in bytes. Resizing the file does not change it.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the region is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Loads `N` bytes from position `at`. `N` must be a multiple of 4, which is checked at compile time.
    ///
    /// Each 4-byte word is loaded separately, so a concurrent store can yield a mix of old and new words.
    ///
    /// # Panics
    /// Panics if the range is out of bounds or `at` is not a multiple of 4.
    #[inline(always)]
    pub fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        self.check::<N>(at);
        let mut bytes = [0; N];
        for (index, word) in bytes.chunks_exact_mut(WORD).enumerate() {
            word.copy_from_slice(&self.load_word(at / WORD + index));
        }
        bytes
    }

    /// Stores `bytes` at position `at`, one 4-byte word at a time in ascending order.
    ///
    /// # Panics
    /// Panics if the range is out of bounds, `at` is not a multiple of 4, or the region is read-only.
    #[inline]
    pub fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        self.check::<N>(at);
        assert!(self.access == MapAccess::Write, "cannot store to a read-only region");
        for (index, word) in bytes.as_chunks::<WORD>().0.iter().enumerate() {
            self.store_word(at / WORD + index, *word);
        }
    }

    /// Syncs earlier stores to disk. Does not guarantee that the file's length is durable. Does nothing for a
    /// heap region.
    ///
    /// On macOS this does not flush the drive's cache. Follow it with [`Op::Flush`](crate::Op::Flush).
    ///
    /// # Errors
    /// Fails if the sync fails. The stored data may then be lost, even though loads still return it.
    pub fn flush(&self) -> Result<(), IoError> {
        self.flush_through(&self.wrappers)
    }

    fn flush_through(&self, wrappers: &[Box<AroundFlush>]) -> Result<(), IoError> {
        if let Some((outermost, others)) = wrappers.split_last() {
            return outermost(&|| self.flush_through(others));
        }

        match &self.words {
            Words::Heap(_) => Ok(()),
            Words::File(mapping) => mapping.flush(),
            Words::Custom(words) => words.flush(),
        }
    }

    /// Returns whether loads from the first `len` bytes would not wait for the device now. If they would, starts reading
    /// those bytes in the background.
    ///
    /// This is a hint: the system can evict a page at any time. It is `false` on platforms that cannot tell.
    #[doc(hidden)]
    pub fn prefetch(&self, len: usize) -> bool {
        let Words::File(mapping) = &self.words else { return matches!(self.words, Words::Heap(_)) };
        let len = len.min(self.len);

        let is_resident = platform::is_resident(&mapping.raw, len).unwrap_or(false);
        if !is_resident {
            let _ = mapping.raw.advise_range(memmap2::Advice::WillNeed, 0, len);
        }
        is_resident
    }

    #[inline]
    fn check<const N: usize>(&self, at: usize) {
        const { assert!(N.is_multiple_of(WORD), "N must be a multiple of 4") };
        assert!(at.is_multiple_of(WORD), "position {at} is not a multiple of 4");
        assert!(
            N <= self.len && at <= self.len - N,
            "{N} bytes at {at} are out of bounds for a region of {} bytes",
            self.len
        );
    }

    #[inline(always)]
    fn load_word(&self, index: usize) -> [u8; WORD] {
        match &self.words {
            Words::File(mapping) => word_bytes(mapping.word(index).load(Ordering::Relaxed)),
            Words::Heap(blocks) => blocks[index / Block::WORDS].load(index % Block::WORDS),
            Words::Custom(words) => words.load(index * WORD),
        }
    }

    #[inline]
    fn store_word(&self, index: usize, bytes: [u8; WORD]) {
        match &self.words {
            Words::File(mapping) => mapping.word(index).store(word_of(bytes), Ordering::Relaxed),
            Words::Heap(blocks) => blocks[index / Block::WORDS].store(index % Block::WORDS, bytes),
            Words::Custom(words) => words.store(index * WORD, bytes),
        }
    }
}

impl fmt::Debug for MappedRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of: &dyn fmt::Debug = match &self.words {
            Words::File(mapping) => &mapping.path,
            Words::Heap(_) => &"memory",
            Words::Custom(_) => &"a custom engine",
        };
        let Self { len, access, .. } = self;
        f.debug_struct("MappedRegion").field("of", of).field("len", len).field("access", access).finish()
    }
}

#[expect(clippy::host_endian_bytes, reason = "native order preserves the file's byte order")]
fn word_bytes(word: u32) -> [u8; WORD] {
    word.to_ne_bytes()
}

#[expect(clippy::host_endian_bytes, reason = "native order preserves the file's byte order")]
fn word_of(bytes: [u8; WORD]) -> u32 {
    u32::from_ne_bytes(bytes)
}

/// A shared map of the beginning of a file. Unmapped when the last handle is dropped.
pub(crate) struct Mapping {
    raw: MmapRaw,
    access: MapAccess,
    path: Arc<Path>,
    /// Keeps the inode entry alive, so that truncations can find this mapping.
    _inode: Arc<Inode>,
}

impl Mapping {
    /// Maps the first `len` bytes, where `len > 0`. The caller must check the file's length, and prevent
    /// truncation until the mapping is registered with the inode.
    pub(crate) fn new(
        file: &File,
        len: usize,
        access: MapAccess,
        path: Arc<Path>,
        inode: Arc<Inode>,
    ) -> io::Result<Self> {
        let mut options = MmapOptions::new();
        options.len(len);
        let raw = match access {
            MapAccess::Read => options.map_raw_read_only(file)?,
            MapAccess::Write => options.map_raw(file)?,
        };
        if access == MapAccess::Write {
            // Writable maps are preallocated indexes, for which read-ahead would only load zeros. This is a
            // hint, so errors are ignored.
            #[cfg(unix)]
            let _ = raw.advise(memmap2::Advice::Random);
        }
        Ok(Self { raw, access, path, _inode: inode })
    }

    pub(crate) fn len(&self) -> usize {
        self.raw.len()
    }

    pub(crate) fn access(&self) -> MapAccess {
        self.access
    }

    /// Replaces all pages that start at or after `len` with zero pages, before the file is truncated to
    /// `len`.
    pub(crate) fn cut(&self, len: u64) -> io::Result<()> {
        let page = page_size();
        let Some(kept) = len.checked_next_multiple_of(page) else { return Ok(()) };
        let end = self.len().next_multiple_of(page as usize);
        let Some(kept) = usize::try_from(kept).ok().filter(|kept| *kept < end) else { return Ok(()) };
        let base = self.raw.as_mut_ptr().wrapping_add(kept);
        // SAFETY: the range is page-aligned and within the mapping, which `self` keeps alive. The only
        // references into it are the atomics returned by `word`.
        unsafe { syscalls::detach(base, end - kept, self.access == MapAccess::Write) }
    }

    fn flush(&self) -> Result<(), IoError> {
        self.raw.flush().map_err(|source| {
            IoError::new("sync of map", &*self.path, source).with_verdict(crate::error::Verdict::Damaged)
        })
    }

    #[inline]
    fn word(&self, index: usize) -> &real::AtomicU32 {
        assert!(index < self.raw.len() / WORD, "word index is outside the mapping");
        let word = self.raw.as_mut_ptr().cast::<real::AtomicU32>().wrapping_add(index);
        // SAFETY: the word is in bounds by the assertion, and aligned because the mapping is page-aligned.
        // The mapping lives as long as `self`, and all accesses are atomic. `MappedRegion::store` rejects
        // read-only mappings, on which a relaxed 4-byte load is allowed.
        unsafe { &*word }
    }
}

impl fmt::Debug for Mapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mapping").field("path", &self.path).field("len", &self.len()).finish_non_exhaustive()
    }
}

/// A read-only mapping shared by views.
struct Pages {
    raw: MmapRaw,
    /// The file position at which the mapping starts.
    from: u64,
}

impl Pages {
    fn new(file: &File, range: Range<u64>) -> io::Result<Self> {
        let len = usize::try_from(range.end - range.start).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let raw = MmapOptions::new().offset(range.start).len(len).map_raw_read_only(file)?;
        Ok(Self { raw, from: range.start })
    }

    fn hold(&self, range: &Range<u64>) -> bool {
        self.from <= range.start && range.end <= self.from + self.raw.len() as u64
    }
}

/// The maximum number of cached mappings. Each uses address space and up to 2 MiB of page tables per GiB, and
/// counts against the process's mapping limit.
const CACHED_MAX: usize = 64;

/// The cached mappings, oldest first.
static CACHED: LazyLock<real::Mutex<VecDeque<Arc<Pages>>>> = LazyLock::new(Default::default);

/// A handle's cached mapping of its whole file, which saves later views the system calls and page faults. It
/// is evicted when the handle is dropped or [`CACHED_MAX`] newer mappings are cached.
#[derive(Default)]
pub(crate) struct MappingCache(real::Mutex<Weak<Pages>>);

impl MappingCache {
    /// Returns a mapping that covers `range`, which must be within the file.
    fn pages(&self, file: &File, range: &Range<u64>) -> io::Result<Arc<Pages>> {
        let mut own = self.0.lock();
        if let Some(pages) = own.upgrade()
            && pages.hold(range)
        {
            return Ok(pages);
        }
        forget(&own);
        let Ok(pages) = Pages::new(file, 0..file.metadata()?.len()) else {
            // The whole file could not be mapped, so map only the range.
            return Pages::new(file, range.clone()).map(Arc::new);
        };
        let pages = Arc::new(pages);
        if !pages.hold(range) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        *own = Arc::downgrade(&pages);
        let oldest = {
            let mut kept = CACHED.lock();
            kept.push_back(Arc::clone(&pages));
            if kept.len() > CACHED_MAX { kept.pop_front() } else { None }
        };
        // Unmap outside the lock.
        drop(oldest);
        Ok(pages)
    }
}

impl Drop for MappingCache {
    fn drop(&mut self) {
        forget(&self.0.lock());
    }
}

impl fmt::Debug for MappingCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappingCache").finish_non_exhaustive()
    }
}

/// Removes a mapping from the cache, if it is still there.
fn forget(pages: &Weak<Pages>) {
    let Some(pages) = pages.upgrade() else { return };
    CACHED.lock().retain(|kept| !Arc::ptr_eq(kept, &pages));
}

/// A mapped file range exposed as a byte slice. The inode rejects changes to the range while the view exists.
pub(crate) struct View {
    pages: Arc<Pages>,
    range: Range<u64>,
    inode: Arc<Inode>,
    id: u64,
}

impl View {
    /// Maps the nonempty `range`. The caller must have checked its bounds and registered it with the inode as
    /// `id`.
    pub(crate) fn new(
        file: &File,
        kept: &MappingCache,
        range: Range<u64>,
        inode: Arc<Inode>,
        id: u64,
    ) -> io::Result<Self> {
        let pages = kept.pages(file, &range)?;
        Ok(Self { pages, range, inode, id })
    }
}

impl AsRef<[u8]> for View {
    fn as_ref(&self) -> &[u8] {
        let Range { start, end } = self.range;
        debug_assert!(self.pages.hold(&self.range));
        let first = self.pages.raw.as_ptr().wrapping_add((start - self.pages.from) as usize);
        // SAFETY: the range is within the mapping (`MappingCache::pages`), which lives as long as `self`.
        // Only views create references into it. The bytes cannot change: the inode rejects this crate's
        // writes and truncations, and the contract of `RawFile::map_view` rules out all others.
        unsafe { std::slice::from_raw_parts(first, (end - start) as usize) }
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // All slices borrow from `self`, so none remain.
        self.inode.thaw(self.id);
    }
}

/// A block of words shared by an in-memory file and its regions. It is allocated on the first nonzero store,
/// because most of a preallocated index is never used.
pub(crate) struct Block(real::OnceLock<Box<[AtomicU32]>>);

impl Block {
    /// Bytes in a block. Small under loom, which tracks each word.
    pub(crate) const LEN: usize = if cfg!(loom) { 256 } else { 64 << 10 };
    const WORDS: usize = Self::LEN / WORD;

    pub(crate) fn zeroed() -> Self {
        let words = real::OnceLock::new();
        // Allocate eagerly under loom, which models only the words. Lazy allocation is equivalent: a thread
        // that synchronises with a store sees the allocation, and a thread that does not see it reads zeros.
        if cfg!(loom) {
            words.get_or_init(|| zeroed_words(Self::WORDS));
        }
        Self(words)
    }

    /// Returns whether the block has been allocated.
    #[cfg(test)]
    fn is_there(&self) -> bool {
        self.0.get().is_some()
    }

    fn load(&self, index: usize) -> [u8; WORD] {
        self.0.get().map_or([0; WORD], |words| word_at(words, index))
    }

    fn store(&self, index: usize, bytes: [u8; WORD]) {
        if bytes == [0; WORD] && self.0.get().is_none() {
            return;
        }
        let words = self.0.get_or_init(|| zeroed_words(Self::WORDS));
        words[index].store(word_of(bytes), Ordering::Relaxed);
    }

    /// Fills `into` with the bytes starting at `at`.
    pub(crate) fn read(&self, at: usize, into: &mut [u8]) {
        let Some(words) = self.0.get() else {
            into.fill(0);
            return;
        };
        let mut place = at;
        let mut left = into;
        while !left.is_empty() {
            let (within, count) = Self::step(place, left.len());
            let (now, rest) = left.split_at_mut(count);
            now.copy_from_slice(&word_at(words, place / WORD)[within..within + count]);
            left = rest;
            place += count;
        }
    }

    /// Copies `from` to position `at`. A partial word is read, modified and written, which can overwrite a
    /// concurrent store to that word.
    pub(crate) fn write(&self, at: usize, from: &[u8]) {
        // A comparison of slices is fast even in a debug build, where tests copy whole preallocated indexes.
        static ZEROS: [u8; 1024] = [0; 1024];
        if self.0.get().is_none() && from.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()]) {
            return;
        }
        let mut place = at;
        let mut left = from;
        while !left.is_empty() {
            if let Some(words) = self.0.get().filter(|_| place.is_multiple_of(WORD) && left.len() >= WORD) {
                let (whole, rest) = left.as_chunks::<WORD>();
                for (word, bytes) in words[place / WORD..][..whole.len()].iter().zip(whole) {
                    word.store(word_of(*bytes), Ordering::Relaxed);
                }
                place += whole.len() * WORD;
                left = rest;
                continue;
            }

            let (within, count) = Self::step(place, left.len());
            let (now, rest) = left.split_at(count);
            let mut word = if count == WORD { [0; WORD] } else { self.load(place / WORD) };
            word[within..within + count].copy_from_slice(now);
            self.store(place / WORD, word);
            left = rest;
            place += count;
        }
    }

    /// Returns the position of `at` within its word, and how many of `left` bytes fit in that word.
    fn step(at: usize, left: usize) -> (usize, usize) {
        let within = at % WORD;
        (within, left.min(WORD - within))
    }
}

fn word_at(words: &[AtomicU32], index: usize) -> [u8; WORD] {
    word_bytes(words[index].load(Ordering::Relaxed))
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Block").finish_non_exhaustive()
    }
}

/// Allocates zeroed words without touching their pages.
#[cfg(not(loom))]
fn zeroed_words(count: usize) -> Box<[AtomicU32]> {
    const { assert!(align_of::<AtomicU32>() == align_of::<u32>()) };
    let words = vec![0_u32; count].into_boxed_slice();
    let raw = Box::into_raw(words) as *mut [AtomicU32];
    // SAFETY: the pointer comes from a box of the same length. `AtomicU32` has the size and valid values of
    // `u32` and, by the assertion, its alignment, so the layout is unchanged.
    unsafe { Box::from_raw(raw) }
}

#[cfg(loom)]
fn zeroed_words(count: usize) -> Box<[AtomicU32]> {
    (0..count).map(|_| AtomicU32::new(0)).collect()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_block_round_trips_bytes_at_any_position() {
        let block = Block::zeroed();
        let mut model = [0_u8; 64];
        for (round, (at, len)) in
            [(0, 1), (1, 2), (3, 1), (2, 7), (5, 4), (8, 8), (13, 30), (60, 4)].iter().enumerate()
        {
            let bytes: Vec<u8> = (0..*len).map(|index| (round * 16 + index + 1) as u8).collect();
            block.write(*at, &bytes);
            model[*at..at + len].copy_from_slice(&bytes);
            for from in 0..16 {
                let mut seen = vec![0xff; 64 - from];
                block.read(from, &mut seen);
                assert_eq!(seen, model[from..]);
            }
        }
    }

    #[test]
    fn a_block_of_zeros_takes_no_memory() {
        let block = Block::zeroed();
        block.write(0, &[0; 64]);
        let mut seen = [0xff; 8];
        block.read(3, &mut seen);
        assert!(seen == [0; 8] && !block.is_there());
        block.write(9, &[0, 7]);
        block.write(10, &[0]);
        block.read(3, &mut seen);
        assert!(seen == [0; 8] && block.is_there());
    }

    #[test]
    fn a_heap_region_loads_what_was_stored_across_blocks() {
        let region = MappedRegion::heap(Block::LEN + 10);
        assert_eq!(region.len(), Block::LEN + 10);
        region.store(Block::LEN - 4, *b"abcdefgh");
        assert_eq!(region.load::<12>(Block::LEN - 8), *b"\0\0\0\0abcdefgh");
        region.flush().unwrap();
        assert!(MappedRegion::heap(0).is_empty());
    }

    #[test]
    #[should_panic(expected = "are out of bounds for a region")]
    fn a_load_past_the_end_panics() {
        MappedRegion::heap(10).load::<4>(8);
    }

    #[test]
    #[should_panic(expected = "not a multiple of 4")]
    fn a_misaligned_load_panics() {
        MappedRegion::heap(16).load::<4>(2);
    }
}
