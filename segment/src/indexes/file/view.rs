//! Runs the operations of `kseg-index` on an index file whose blocks may not be in memory.
//!
//! A load from a [`Region`] cannot fail. If a block cannot be read, the view returns zeros and keeps the error, which then
//! replaces the result of the operation.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_index::internal::round_down;
use kseg_index::{IndexError, MemoryRegion, OffsetIndex, Region, TimeIndex};
use kseg_io_backends::{OpenHow, RawFile};

use super::{LazyIndex, OpenIndex, Storage};
use crate::error::{Error, Result};
use crate::indexes::blocks::{BLOCK_LEN, Block, Blocks};
use crate::sync::Ordering;

/// The differences between the offset index and the time index.
pub(crate) trait Kind: Sized + 'static {
    const ENTRY_LEN: usize;
    /// Whether a closed file is wrong without its last entry.
    const NEEDS_LAST_ENTRY: bool;
    type Index<R>;

    fn index<R: Region>(base: Offset, region: R, entries: usize) -> Self::Index<R>;
    fn entries<R: Region>(index: &Self::Index<R>) -> usize;
    fn truncate_to<R: Region>(index: &Self::Index<R>, offset: Offset);
}

#[derive(Debug)]
pub(crate) enum Offsets {}

#[derive(Debug)]
pub(crate) enum Times {}

impl Kind for Offsets {
    const ENTRY_LEN: usize = OffsetIndex::<MemoryRegion>::ENTRY_LEN;
    const NEEDS_LAST_ENTRY: bool = false;
    type Index<R> = OffsetIndex<R>;

    #[inline]
    fn index<R: Region>(base: Offset, region: R, entries: usize) -> OffsetIndex<R> {
        OffsetIndex::new(base, region, entries)
    }

    fn entries<R: Region>(index: &OffsetIndex<R>) -> usize {
        index.entries()
    }

    fn truncate_to<R: Region>(index: &OffsetIndex<R>, offset: Offset) {
        index.truncate_to(offset);
    }
}

impl Kind for Times {
    const ENTRY_LEN: usize = TimeIndex::<MemoryRegion>::ENTRY_LEN;
    // Retention takes the segment's largest timestamp from it.
    const NEEDS_LAST_ENTRY: bool = true;
    type Index<R> = TimeIndex<R>;

    #[inline]
    fn index<R: Region>(base: Offset, region: R, entries: usize) -> TimeIndex<R> {
        TimeIndex::new(base, region, entries)
    }

    fn entries<R: Region>(index: &TimeIndex<R>) -> usize {
        index.entries()
    }

    fn truncate_to<R: Region>(index: &TimeIndex<R>, offset: Offset) {
        index.truncate_to(offset);
    }
}

/// The region of an open index for one operation.
pub(crate) struct View<'i, K> {
    owner: &'i LazyIndex<K>,
    open: &'i OpenIndex,
    /// Called after a block was added to the cache. Without it, the view does no I/O.
    on_read: Option<&'i dyn Fn()>,
    misses: RefCell<Misses>,
}

/// The outcome of the loads from blocks that were not in memory.
enum Misses {
    None,
    Read(Arc<dyn RawFile>),
    Skipped,
    Failed(Box<Error>),
}

impl<K: Kind> View<'_, K> {
    #[inline]
    fn index(&self) -> K::Index<&Self> {
        K::index(self.owner.base, self, self.open.used() / K::ENTRY_LEN)
    }

    #[cold]
    fn fetch<'b>(&self, blocks: &'b Blocks, at: usize) -> Option<&'b Block> {
        let mut misses = self.misses.borrow_mut();
        let Some(on_read) = self.on_read else {
            *misses = Misses::Skipped;
            return None;
        };

        let start = round_down(at, BLOCK_LEN);
        let file = match &*misses {
            Misses::None => self.owner.reopen(OpenHow::Read, start + BLOCK_LEN).map(|(file, _)| file),
            Misses::Read(file) => Ok(Arc::clone(file)),
            Misses::Skipped | Misses::Failed(_) => return None,
        };

        let mut bytes = [0; BLOCK_LEN];
        match file.and_then(|file| self.read_block(&*file, start, &mut bytes).map(|()| file)) {
            Ok(file) => *misses = Misses::Read(file),
            Err(error) => {
                *misses = Misses::Failed(Box::new(error));
                return None;
            }
        }

        let block = blocks.insert(start, &bytes);
        on_read();
        Some(block)
    }

    fn read_block(&self, file: &dyn RawFile, start: usize, bytes: &mut [u8; BLOCK_LEN]) -> Result<()> {
        let count = file.read_at(bytes, start as u64)?;

        // Only the first entry of an index can be zero.
        let ends_with_zeros = bytes[BLOCK_LEN - K::ENTRY_LEN..].iter().all(|&byte| byte == 0);
        if count < BLOCK_LEN || ends_with_zeros {
            return Err(self.owner.shortened(start + BLOCK_LEN, start as u64));
        }
        Ok(())
    }

    /// Returns the result of an operation, unless a block was missing.
    #[inline]
    fn finish<T>(self, result: Result<T, IndexError>) -> Result<T> {
        match self.misses.into_inner() {
            Misses::None | Misses::Read(_) => result.map_err(|error| Error::index(&self.owner.path, error)),
            Misses::Failed(error) => Err(*error),
            Misses::Skipped => unreachable!("the last entry stays in memory"),
        }
    }
}

impl<K: Kind> Region for View<'_, K> {
    type Error = Infallible;

    #[inline]
    fn len(&self) -> usize {
        self.open.capacity
    }

    #[inline(always)]
    fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        match &self.open.storage {
            Storage::Blocks(blocks) => match blocks.get(at).or_else(|| self.fetch(blocks, at)) {
                Some(block) => block.load(at),
                None => [0; N],
            },
            Storage::Mapped(map) => map.load(at),
        }
    }

    #[inline]
    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        match &self.open.storage {
            Storage::Blocks(blocks) => blocks.store(at, &bytes),
            Storage::Mapped(map) => map.store(at, bytes),
        }
    }

    fn flush(&self) -> Result<(), Infallible> {
        Ok(())
    }
}

impl<K: Kind> LazyIndex<K> {
    #[inline]
    fn view<'i>(&'i self, on_read: Option<&'i dyn Fn()>) -> View<'i, K> {
        let open = self.open.as_ref().expect("the caller has opened the index");
        View { owner: self, open, on_read, misses: RefCell::new(Misses::None) }
    }

    /// Runs a lookup on the open index. Calls `on_read` after each block that it adds to the cache.
    ///
    /// # Errors
    /// [`Error::Io`] if a block cannot be read, or [`Error::Index`] if the file no longer has it.
    #[inline]
    pub(crate) fn read<T>(
        &self,
        on_read: &dyn Fn(),
        lookup: impl FnOnce(&K::Index<&View<'_, K>>) -> Result<T, IndexError>,
    ) -> Result<T> {
        let view = self.view(Some(on_read));
        let result = lookup(&view.index());
        view.finish(result)
    }

    /// Runs a lookup, unless it would wait for the device.
    #[inline]
    pub(crate) fn read_cached<T>(&self, lookup: impl FnOnce(&K::Index<&View<'_, K>>) -> T) -> Option<T> {
        let open = self.open.as_ref()?;
        if matches!(&open.storage, Storage::Mapped(map) if !map.prefetch(open.used())) {
            return None;
        }

        let view = self.view(None);
        let result = lookup(&view.index());
        matches!(view.misses.into_inner(), Misses::None).then_some(result)
    }

    /// Runs an operation on the open index that reads at most its last entry, and publishes any entries that it appends.
    /// The index must [have room](Self::has_room) for them. Does no I/O.
    #[inline]
    pub(crate) fn at_end<T>(
        &self,
        operation: impl FnOnce(&K::Index<&View<'_, K>>) -> Result<T, IndexError>,
    ) -> Result<T> {
        let view = self.view(None);
        let index = view.index();
        let before = K::entries(&index);
        let result = operation(&index);

        let after = K::entries(&index);
        if after > before {
            view.open.used.store(after * K::ENTRY_LEN, Ordering::Release);
        }
        drop(index);
        view.finish(result)
    }

    /// Removes the entries at or above `offset` from memory and from the file. After an error, the caller must release or
    /// rebuild the index.
    pub(crate) fn truncate_to(&mut self, on_read: &dyn Fn(), offset: Offset) -> Result<()> {
        self.unmap();

        let view = self.view(Some(on_read));
        let index = view.index();
        K::truncate_to(&index, offset);
        let used = K::entries(&index) * K::ENTRY_LEN;
        drop(index);
        if used > 0 {
            // The new last block must be in memory.
            view.load::<4>(used - K::ENTRY_LEN);
        }
        view.finish(Ok(()))?;

        self.shorten(used)
    }
}
