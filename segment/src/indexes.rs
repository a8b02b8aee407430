//! Access to a segment's offset index and time index.
//!
//! The indexes are caches of the `.log` file. They are validated when opened and on each lookup, and are
//! rebuilt from the batches if a check fails.
//!
//! A short offset index is not rebuilt. It only slows lookups, and a correct index can be short after a reopen or
//! truncation.

pub(crate) mod cell;
pub(crate) mod file;
pub(crate) mod rebuild;
mod validate;

use std::ops::{Deref, DerefMut};

use kseg_index::{IndexError, OffsetIndex, OffsetPosition, TimeIndex, TimestampOffset};
use kseg_io_backends::Verdict;

use crate::error::{Error, Result};
use crate::eviction::{MAPS, is_limited};
use crate::indexes::file::{LazyIndex, MapRegion};
use crate::segment::Segment;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug)]
pub(crate) struct Indexes {
    pub(crate) offset: LazyIndex<OffsetIndex<MapRegion>>,
    pub(crate) time: LazyIndex<TimeIndex<MapRegion>>,
    /// Whether the segment accepts appends, in which case the indexes have their maximum capacity.
    pub(crate) active: bool,
    pub(crate) closed: bool,
    /// Whether the segment was sealed and its indexes have not been synced since. The index lock orders it.
    pub(crate) unsynced: AtomicBool,
}

impl Indexes {
    /// Unmaps both indexes.
    pub(crate) fn release(&mut self) {
        self.offset.release();
        self.time.release();
    }

    /// Unmaps the indexes of a sealed or lean segment. Unsynced entries stay in the page cache.
    pub(crate) fn evict(&mut self) {
        if self.active {
            self.offset.park();
            self.time.park();
        } else {
            self.release();
        }
    }
}

/// A cache of which indexes are full, so that the roll check does not need the index lock.
///
/// It is set under the shared lock and cleared whenever the exclusive lock is taken, so it is never stale.
#[derive(Debug)]
pub(crate) struct Fullness(AtomicU64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full {
    pub(crate) offset: bool,
    pub(crate) time: bool,
}

impl Fullness {
    const UNKNOWN: u64 = 4;

    pub(crate) fn new() -> Self {
        Fullness(AtomicU64::new(Self::UNKNOWN))
    }

    /// Relaxed is enough: the index lock orders the updates, and only the thread that adds entries reads it.
    #[inline]
    pub(crate) fn known(&self) -> Option<Full> {
        let bits = self.0.load(Ordering::Relaxed);
        (bits & Self::UNKNOWN == 0).then_some(Full { offset: bits & 1 != 0, time: bits & 2 != 0 })
    }

    pub(crate) fn note(&self, offsets: &OffsetIndex<MapRegion>, times: &TimeIndex<MapRegion>) -> Full {
        let full = Full { offset: offsets.is_full(), time: times.is_full() };
        self.0.store(u64::from(full.offset) | u64::from(full.time) << 1, Ordering::Relaxed);
        full
    }

    fn forget(&self) {
        self.0.store(Self::UNKNOWN, Ordering::Relaxed);
    }
}

impl Segment {
    /// Opens the offset index and time index, creating any missing file.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be opened, created or mapped.
    pub fn open_indexes(&self) -> Result<()> {
        self.with_offset_index(|_| Ok(()))?;
        self.with_time_index(|_| Ok(()))?;
        self.indexes_open.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Takes the shared lock on the indexes, for lookups and appends.
    #[inline]
    pub(crate) fn indexes(&self) -> impl Deref<Target = Indexes> + '_ {
        self.indexes.usage.touch();
        self.indexes.lock.read()
    }

    /// Counts the index maps against the process-wide bound. The caller holds their write lock.
    pub(crate) fn admit_indexes(&self) {
        if is_limited(&*self.backend) {
            MAPS.get().admit(self.indexes.clone());
        }
    }

    /// Takes the exclusive lock on the indexes, to open, resize or rebuild them.
    pub(crate) fn indexes_mut(&self) -> impl DerefMut<Target = Indexes> + '_ {
        let indexes = self.indexes.lock.write();
        self.fullness.forget();
        self.reserved_entries.store(0, Ordering::Relaxed);
        indexes
    }

    /// Runs `f` on the offset index, opening and validating it first if necessary.
    #[inline]
    pub(crate) fn with_offset_index<T>(
        &self,
        f: impl Fn(&OffsetIndex<MapRegion>) -> Result<T, IndexError>,
    ) -> Result<T> {
        loop {
            {
                let indexes = self.indexes();
                if let Some(index) = indexes.offset.get() {
                    return f(index).map_err(|e| Error::index(indexes.offset.path(), e));
                }
            }
            let mut indexes = self.indexes_mut();
            self.open_offset_index(&mut indexes)?;
        }
    }

    /// Runs `f` on both indexes, opening them first if necessary.
    #[inline]
    pub(crate) fn with_indexes<T>(
        &self,
        f: impl Fn(&OffsetIndex<MapRegion>, &TimeIndex<MapRegion>) -> Result<T, IndexError>,
    ) -> Result<T> {
        self.with_both(|indexes, offsets, times| {
            f(offsets, times).map_err(|e| Error::index(indexes.offset.path(), e))
        })
    }

    /// Runs `f` like [`with_indexes`](Self::with_indexes), and also passes the index files.
    #[inline]
    pub(crate) fn with_both<T>(
        &self,
        f: impl Fn(&Indexes, &OffsetIndex<MapRegion>, &TimeIndex<MapRegion>) -> Result<T>,
    ) -> Result<T> {
        loop {
            {
                let indexes = self.indexes();
                if let (Some(offsets), Some(times)) = (indexes.offset.get(), indexes.time.get()) {
                    return f(&indexes, offsets, times);
                }
            }
            let mut indexes = self.indexes_mut();
            self.open_offset_index(&mut indexes)?;
            self.open_time_index(&mut indexes)?;
        }
    }

    /// Runs `f` like [`with_both`](Self::with_both), once the files have room for these numbers of additional entries.
    #[inline]
    pub(crate) fn with_room<T>(
        &self,
        [offset_entries, time_entries]: [usize; 2],
        f: impl Fn(&Indexes, &OffsetIndex<MapRegion>, &TimeIndex<MapRegion>) -> Result<T>,
    ) -> Result<T> {
        loop {
            let done = self.with_both(|indexes, offsets, times| {
                let fits = indexes.offset.has_room(offset_entries) && indexes.time.has_room(time_entries);
                fits.then(|| f(indexes, offsets, times)).transpose()
            })?;
            if let Some(value) = done {
                return Ok(value);
            }
            let mut indexes = self.indexes_mut();
            let grown = indexes.offset.grow(self.base, offset_entries);
            match grown.and_then(|()| indexes.time.grow(self.base, time_entries)) {
                // A file was deleted externally. Opening the indexes again rebuilds them.
                Err(Error::Io(error)) if error.verdict() == Verdict::Absent => indexes.release(),
                grown => grown?,
            }
        }
    }

    /// Runs `f` on the time index, opening and validating it first if necessary.
    #[inline]
    pub(crate) fn with_time_index<T>(
        &self,
        f: impl Fn(&TimeIndex<MapRegion>) -> Result<T, IndexError>,
    ) -> Result<T> {
        loop {
            {
                let indexes = self.indexes();
                if let Some(index) = indexes.time.get() {
                    return f(index).map_err(|e| Error::index(indexes.time.path(), e));
                }
            }
            let mut indexes = self.indexes_mut();
            self.open_time_index(&mut indexes)?;
        }
    }

    /// Returns the bytes used by entries in the offset index and in the time index, excluding preallocated
    /// space.
    ///
    /// # Errors
    /// [`Error::Io`] if an index cannot be opened.
    pub fn index_sizes(&self) -> Result<(u64, u64)> {
        self.with_indexes(|offsets, times| Ok((offsets.valid_len() as u64, times.valid_len() as u64)))
    }

    /// Returns all entries of the offset index, oldest first.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be opened.
    pub fn offset_entries(&self) -> Result<Vec<OffsetPosition>> {
        self.with_offset_index(|index| (0..index.entries()).map(|n| index.entry(n)).collect())
    }

    /// Returns all entries of the time index, oldest first.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be opened.
    pub fn time_entries(&self) -> Result<Vec<TimestampOffset>> {
        self.with_time_index(|index| (0..index.entries()).map(|n| index.entry(n)).collect())
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::Offset;

    use super::*;
    use crate::SegmentConfig;

    #[test]
    fn sealed_indexes_are_unmapped_when_the_queue_shrinks() {
        let (dir, backend) = (tempfile::tempdir().unwrap(), kseg_io_backends::open("std").unwrap());
        let segment =
            Segment::create(backend, dir.path(), Offset::ZERO, SegmentConfig::default(), 0).unwrap();
        let mapped_after_shrinking = || {
            MAPS.get().shrink_to(0);
            let indexes = segment.indexes();
            [indexes.offset.get().is_some(), indexes.time.get().is_some()]
        };
        segment.open_indexes().unwrap();
        assert_eq!(mapped_after_shrinking(), [true; 2]);
        segment.seal().unwrap();
        assert_eq!(mapped_after_shrinking(), [false; 2]);
    }

    #[test]
    fn fullness_is_cached_until_the_exclusive_lock_is_taken() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let segment =
            Segment::create(backend, "/".as_ref(), Offset::ZERO, SegmentConfig::default(), 0).unwrap();
        let full = segment.with_indexes(|offsets, times| Ok(segment.fullness.note(offsets, times))).unwrap();
        assert_eq!(segment.fullness.known(), Some(full));
        drop(segment.indexes_mut());
        assert_eq!(segment.fullness.known(), None);
    }
}
