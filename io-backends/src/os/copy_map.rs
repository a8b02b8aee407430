//! The maps of the `mmap` engine, which are accessed only by copying.
//!
//! # Soundness
//! - No reference points into a map. A [`ReadMap`] is only read, and a [`WriteMap`] is written only through `&mut`. Changes of
//!   the file by other means affect only the values that are copied.
//! - Before this crate changes the length of a file, it detaches the file's maps. A copy checks that afterwards.
//! - A `WriteMap` has populated pages, and a `ReadMap` stops before the first hole, so neither needs new disk space.
//!
//! "Limits of `mmap`" in the crate's README lists the cases that still raise `SIGBUS`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::ptr::copy_nonoverlapping;
use std::sync::Arc;

use memmap2::{Advice, MmapOptions, MmapRaw};

use crate::os::activity::count_other_calls;
use crate::os::inode::Inode;
use crate::os::mmap::page_size;
use crate::os::residency::Residency;
use crate::os::{platform, syscalls};
use crate::sync::{Ordering, real};

/// The bytes that are stored at once. Recovery takes a batch that ends in this many zeros for an interrupted write.
const PIECE: usize = 16;

/// The pages of a map, which the inode can detach from their file.
#[derive(Debug)]
pub(crate) struct Detachable {
    raw: MmapRaw,
    is_writable: bool,
    is_detached: real::AtomicBool,
}

impl Detachable {
    fn new(raw: MmapRaw, is_writable: bool) -> Detachable {
        count_other_calls(3);
        Detachable { raw, is_writable, is_detached: real::AtomicBool::new(false) }
    }

    /// Replaces all pages with zeros.
    pub(crate) fn detach(&self) -> io::Result<()> {
        self.is_detached.store(true, Ordering::SeqCst);
        let len = self.raw.len().next_multiple_of(page_size() as usize);
        // SAFETY: both kinds of map start at a page boundary, and `self` keeps the pages mapped. No reference points into them.
        unsafe { syscalls::detach(self.raw.as_mut_ptr(), len, self.is_writable) }
    }

    /// Returns whether the earlier copies of this thread have accessed the file.
    ///
    /// An access to a new page faults first, which synchronizes with the call that has replaced it.
    #[inline]
    fn is_attached(&self) -> bool {
        real::fence(Ordering::AcqRel);
        !self.is_detached.load(Ordering::Relaxed)
    }
}

/// A writable map of a range that has its disk space.
#[derive(Debug)]
pub(crate) struct WriteMap {
    pages: Arc<Detachable>,
    range: Range<u64>,
}

impl WriteMap {
    /// Maps and populates `range`. Fails wherever a store would raise `SIGBUS`.
    pub(crate) fn new(file: &File, inode: &Inode, range: Range<u64>) -> io::Result<WriteMap> {
        let range = range.start - range.start % page_size()..range.end;
        let len = usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?;
        let map =
            || Ok(Detachable::new(MmapOptions::new().offset(range.start).len(len).map_raw(file)?, true));

        let pages = inode.register(file, range.end, map)?;
        platform::populate(&pages.raw)?;
        Ok(WriteMap { pages, range })
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Copies `bytes` to position `at` of the file. Returns `false` if the caller must write them in another way.
    ///
    /// The stores ascend, unlike those of `memcpy`. Another process, also after a kill, therefore finds a prefix of the bytes.
    #[inline]
    pub(crate) fn write(&mut self, at: u64, bytes: &[u8]) -> bool {
        if at < self.range.start || at.saturating_add(bytes.len() as u64) > self.range.end {
            return false;
        }

        let mut target = self.pages.raw.as_mut_ptr().wrapping_add((at - self.range.start) as usize);
        let mut store = |piece: &[u8]| {
            // SAFETY: the pieces add up to `bytes`, which fit in the map. `&mut self` excludes other accesses to the map, and
            // `piece` is a reference, so it is not in the map.
            unsafe { copy_nonoverlapping(piece.as_ptr(), target, piece.len()) };
            target = target.wrapping_add(piece.len());
            real::fence(Ordering::Release);
        };
        let (first, pieces) = bytes.as_rchunks::<PIECE>();
        store(first);
        pieces.iter().for_each(|piece| store(piece));
        self.pages.is_attached()
    }
}

/// A read-only map of the start of a file, with room for the file to grow.
#[derive(Debug)]
pub(crate) struct ReadMap {
    pages: Arc<Detachable>,
    /// The end of the bytes that are known to be stored. Loading from a hole allocates a page on tmpfs. Relaxed: an older
    /// value is true too.
    data_end: real::AtomicU64,
    cached: Residency,
}

impl ReadMap {
    /// Maps `len` bytes, which may exceed the length of the file.
    pub(crate) fn new(file: &File, inode: &Inode, len: u64) -> io::Result<ReadMap> {
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let map = || Ok(Detachable::new(MmapOptions::new().len(len).map_raw_read_only(file)?, false));

        let pages = inode.register(file, 0, map)?;
        pages.raw.advise(Advice::Random)?;
        let cached = Residency::new(&pages.raw);
        Ok(ReadMap { pages, data_end: real::AtomicU64::new(0), cached })
    }

    /// Returns whether the map can serve reads up to `end`, once the file has those bytes.
    #[inline]
    pub(crate) fn covers(&self, end: u64) -> bool {
        end <= self.pages.raw.len() as u64 && self.pages.is_attached()
    }

    /// Fills `into` from position `at` of the mapped `file`. Returns `false` if the caller must read in another way.
    #[inline]
    pub(crate) fn read(&self, file: &File, into: &mut [u8], at: u64) -> bool {
        let end = at.saturating_add(into.len() as u64);
        if !self.covers(end)
            || (end > self.data_end.load(Ordering::Relaxed) && end > self.find_data_end(file))
        {
            return false;
        }
        if into.is_empty() || !self.cached.contains(&self.pages.raw, at as usize..end as usize) {
            return false;
        }

        let source = self.pages.raw.as_ptr().wrapping_add(at as usize);
        // SAFETY: the range is within the map, to which nothing stores. `into` is a reference, so it is not in the map.
        unsafe { copy_nonoverlapping(source, into.as_mut_ptr(), into.len()) };
        self.pages.is_attached()
    }

    #[cold]
    fn find_data_end(&self, file: &File) -> u64 {
        let known = self.data_end.load(Ordering::Relaxed);
        let end = platform::next_hole(file, known).unwrap_or(known);
        self.data_end.store(end, Ordering::Relaxed);
        end
    }
}
