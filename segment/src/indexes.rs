//! Access to a segment's offset index and time index.
//!
//! The indexes are caches of the `.log` file. Their ends are validated when they are opened, and other entries when a
//! lookup uses them. They are rebuilt from the batches if a check fails.
//!
//! An offset index that lacks a few entries is not rebuilt. That only slows lookups, and a correct index can be short after
//! a reopen or truncation.
//!
//! New entries are written in blocks of 3 KiB, and at the latest by `write_indexes`, `seal` or `close`. Until then the file lags, which
//! only makes another process scan a little further. At a store's interval of 1 KiB, a time index of 10 MiB can be full from about 900 MB
//! on, which rolls its segment early.

pub(crate) mod blocks;
pub(crate) mod cell;
pub(crate) mod file;
pub(crate) mod foreign;
pub(crate) mod rebuild;
mod validate;

use std::ops::{Deref, DerefMut};

use kseg_index::{IndexError, OffsetIndex, OffsetPosition, TimeIndex, TimestampOffset};

use crate::config::MAX_SEGMENT_SIZE;
use crate::error::{Error, Result};
use crate::eviction::{CACHE_BYTES_MAX, CACHED_INDEXES, OPEN_INDEXES, is_limited};
use crate::indexes::blocks::cached_bytes;
use crate::indexes::file::LazyIndex;
use crate::indexes::file::view::{Offsets, Times, View};
use crate::segment::Segment;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug)]
pub(crate) struct Indexes {
    pub(crate) offset: LazyIndex<Offsets>,
    pub(crate) time: LazyIndex<Times>,
    /// Whether the segment accepts appends, in which case the indexes have their maximum capacity.
    pub(crate) active: bool,
    pub(crate) closed: bool,
    /// Whether the segment was sealed and its indexes have not been synced since. The index lock orders it.
    pub(crate) unsynced: AtomicBool,
    /// Whether the files of a sealed segment need no sync. They change only under the exclusive lock, which clears this.
    pub(crate) is_synced: AtomicBool,
}

impl Indexes {
    /// Closes both indexes without a write.
    pub(crate) fn release(&mut self) {
        self.offset.release();
        self.time.release();
    }

    /// Closes the indexes of a sealed segment, or frees what an active lean segment can do without. Does no I/O.
    pub(crate) fn evict(&mut self) {
        if self.active {
            self.offset.suspend();
            self.time.suspend();
        } else {
            self.release();
        }
    }

    pub(crate) fn is_any_open(&self) -> bool {
        self.offset.is_open() || self.time.is_open()
    }

    /// Returns whether the segment is sealed, and the files of both open indexes have all entries.
    pub(crate) fn is_final(&self) -> bool {
        !self.active && self.offset.is_written() && self.time.is_written()
    }

    /// Writes the entries that are only in memory.
    ///
    /// The time index comes first, because its validation scans only the batches after the last offset entry.
    pub(crate) fn write(&self) -> Result<()> {
        self.time.write()?;
        self.offset.write()
    }

    /// Writes all entries, and removes the unused space of the files.
    pub(crate) fn trim(&mut self) -> Result<()> {
        self.time.trim()?;
        self.offset.trim()
    }

    pub(crate) fn set_capacity(&mut self, size_max: u32) -> Result<()> {
        self.offset.set_capacity(size_max)?;
        self.time.set_capacity(size_max)
    }

    /// Syncs both files concurrently, unless they are synced already.
    pub(crate) fn sync(&self) -> Result<()> {
        if self.is_synced.load(Ordering::Relaxed) {
            return Ok(());
        }

        let mut time = None;
        self.offset.sync_during(|| time = Some(self.time.sync()))?;

        match time {
            // One free descriptor must be enough.
            Some(Err(error)) if error.is_resource_limit() => self.time.sync(),
            Some(synced) => synced,
            None => self.time.sync(),
        }
    }

    /// Returns the last entry of the open offset index, or the start of the segment.
    pub(crate) fn last_offset_entry(&self) -> Result<OffsetPosition> {
        self.offset.at_end(last_entry)
    }

    pub(crate) fn full(&self) -> Result<Full> {
        let offset = self.offset.at_end(|index| Ok(index.is_full()))?;
        let time = self.time.at_end(|index| Ok(index.is_full()))?;
        Ok(Full { offset, time })
    }
}

/// Returns the last entry of an offset index, or the start of the segment.
pub(crate) fn last_entry(index: &OffsetIndex<&View<'_, Offsets>>) -> Result<OffsetPosition, IndexError> {
    match index.entries() {
        0 => Ok(OffsetPosition { offset: index.base(), position: 0 }),
        entries => index.entry(entries - 1),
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

    pub(crate) fn note(&self, full: Full) -> Full {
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
    /// [`Error::Io`] if a file cannot be opened, created or read.
    #[doc(hidden)]
    pub fn open_indexes(&self) -> Result<()> {
        self.with_indexes(|_| Ok(()))
    }

    /// Writes the index entries that are only in memory to their files, without a sync.
    ///
    /// An active segment otherwise writes them in blocks of a few hundred, and when it is sealed or closed.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be written. The entries then stay in memory, and lookups still use them.
    pub fn write_indexes(&self) -> Result<()> {
        let written = self.indexes().write();
        self.rebuild_if_rejected(written)
    }

    /// Takes the shared lock on the indexes, for lookups and appends.
    #[inline]
    pub(crate) fn indexes(&self) -> impl Deref<Target = Indexes> + '_ {
        self.indexes.touch();
        self.indexes.lock.read()
    }

    /// Counts the open indexes against the process-wide bound. The caller holds their write lock.
    pub(crate) fn admit_indexes(&self) {
        if is_limited(&*self.backend) {
            OPEN_INDEXES.get().admit(self.indexes.clone());
        }
    }

    /// Restores the limit of the cache after this segment has added a block. Does no I/O and waits for no index lock.
    #[cold]
    pub(crate) fn limit_cache(&self) {
        if is_limited(&*self.backend) {
            let queue = CACHED_INDEXES.get();
            queue.admit(self.indexes.cache.clone());
            queue.shrink_while(|_| cached_bytes() > CACHE_BYTES_MAX);
        }
    }

    /// Takes the exclusive lock on the indexes, to open, resize or rebuild them.
    pub(crate) fn indexes_mut(&self) -> impl DerefMut<Target = Indexes> + '_ {
        let indexes = self.indexes.lock.write();
        self.forget_index_state(&indexes);
        indexes
    }

    /// Works like [`indexes_mut`](Self::indexes_mut), but does not wait.
    pub(crate) fn try_indexes_mut(&self) -> Option<impl DerefMut<Target = Indexes> + '_> {
        let indexes = self.indexes.lock.try_write()?;
        self.forget_index_state(&indexes);
        Some(indexes)
    }

    /// Clears the cached facts that the holder of the exclusive lock can invalidate.
    fn forget_index_state(&self, indexes: &Indexes) {
        self.fullness.forget();
        self.is_prepared.store(false, Ordering::Relaxed);
        indexes.is_synced.store(false, Ordering::Relaxed);
    }

    /// Runs `f` under the shared lock once `is_ready` holds. Until then, calls `prepare` under the exclusive lock.
    #[inline]
    fn when_ready<T>(
        &self,
        is_ready: impl Fn(&Indexes) -> bool,
        prepare: impl Fn(&mut Indexes) -> Result<()>,
        f: impl FnOnce(&Indexes) -> Result<T>,
    ) -> Result<T> {
        loop {
            let indexes = self.indexes();
            if is_ready(&indexes) {
                return f(&indexes);
            }
            drop(indexes);

            prepare(&mut self.indexes_mut())?;
        }
    }

    /// Runs a lookup, and repeats it after a rebuild if a file has lost entries.
    #[inline]
    fn or_rebuilt<T>(&self, lookup: impl Fn() -> Result<T>) -> Result<T> {
        let mut is_rebuilt = false;
        loop {
            match lookup() {
                Err(Error::Index { .. }) if !is_rebuilt => self.rebuild_indexes()?,
                found => return found,
            }
            is_rebuilt = true;
        }
    }

    /// Runs `f` on the offset index, opening and validating it first if necessary.
    #[inline]
    pub(crate) fn with_offset_index<T>(
        &self,
        f: impl Fn(&OffsetIndex<&View<'_, Offsets>>) -> Result<T, IndexError>,
    ) -> Result<T> {
        self.or_rebuilt(|| {
            self.when_ready(
                |indexes| indexes.offset.is_ready(),
                |indexes| self.open_offset_index(indexes),
                |indexes| indexes.offset.read(&|| self.limit_cache(), |index| f(index)),
            )
        })
    }

    /// Runs `f` on the time index, opening and validating it first if necessary.
    #[inline]
    pub(crate) fn with_time_index<T>(
        &self,
        f: impl Fn(&TimeIndex<&View<'_, Times>>) -> Result<T, IndexError>,
    ) -> Result<T> {
        self.or_rebuilt(|| {
            self.when_ready(
                |indexes| indexes.time.is_ready(),
                |indexes| self.open_time_index(indexes),
                |indexes| indexes.time.read(&|| self.limit_cache(), |index| f(index)),
            )
        })
    }

    /// Runs `f` on both indexes, opening them first if necessary.
    #[inline]
    pub(crate) fn with_indexes<T>(&self, f: impl FnOnce(&Indexes) -> Result<T>) -> Result<T> {
        self.with_room([0, 0], f)
    }

    /// Runs `f` like [`with_indexes`](Self::with_indexes), once they have room for these numbers of additional entries.
    #[inline]
    pub(crate) fn with_room<T>(
        &self,
        [offset_entries, time_entries]: [usize; 2],
        f: impl FnOnce(&Indexes) -> Result<T>,
    ) -> Result<T> {
        let has_room = |indexes: &Indexes| {
            indexes.offset.has_room(offset_entries) && indexes.time.has_room(time_entries)
        };
        let make_room = |indexes: &mut Indexes| {
            self.open_offset_index(indexes)?;
            self.open_time_index(indexes)?;
            indexes.offset.make_room(offset_entries);
            indexes.time.make_room(time_entries);
            Ok(())
        };
        self.when_ready(has_room, make_room, f)
    }

    /// Returns the bytes used by entries in the offset index and in the time index, excluding preallocated
    /// space.
    ///
    /// # Errors
    /// [`Error::Io`] if an index cannot be opened.
    #[doc(hidden)]
    pub fn index_sizes(&self) -> Result<(u64, u64)> {
        self.with_indexes(|indexes| Ok((indexes.offset.used() as u64, indexes.time.used() as u64)))
    }

    /// Returns all entries of the offset index, oldest first.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be opened.
    #[doc(hidden)]
    pub fn offset_entries(&self) -> Result<Vec<OffsetPosition>> {
        self.with_offset_index(|index| {
            index.check_against(MAX_SEGMENT_SIZE)?;
            Ok(index.iter().collect())
        })
    }

    /// Returns all entries of the time index, oldest first.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be opened.
    #[doc(hidden)]
    pub fn time_entries(&self) -> Result<Vec<TimestampOffset>> {
        self.with_time_index(|index| {
            index.check_against(self.offset_limit())?;
            Ok(index.iter().collect())
        })
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::Offset;

    use super::*;
    use crate::SegmentConfig;

    #[test]
    fn sealed_indexes_are_closed_when_the_queue_shrinks() {
        let (dir, backend) = (tempfile::tempdir().unwrap(), kseg_io_backends::open("std").unwrap());
        let segment =
            Segment::create(backend, dir.path(), Offset::ZERO, SegmentConfig::default(), 0).unwrap();
        let open_after_shrinking = || {
            OPEN_INDEXES.get().shrink_to(0);
            let indexes = segment.indexes();
            [indexes.offset.is_open(), indexes.time.is_open()]
        };
        segment.open_indexes().unwrap();
        assert_eq!(open_after_shrinking(), [true; 2]);
        segment.seal().unwrap();
        assert_eq!(open_after_shrinking(), [false; 2]);
    }

    #[test]
    fn fullness_is_cached_until_the_exclusive_lock_is_taken() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let segment =
            Segment::create(backend, "/".as_ref(), Offset::ZERO, SegmentConfig::default(), 0).unwrap();
        let full = segment.with_indexes(|indexes| Ok(segment.fullness.note(indexes.full()?))).unwrap();
        assert_eq!(segment.fullness.known(), Some(full));
        drop(segment.indexes_mut());
        assert_eq!(segment.fullness.known(), None);
    }
}
