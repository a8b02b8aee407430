//! Access to a segment's offset index and time index.
//!
//! The indexes are caches of the `.log` file. They are validated when opened and on each lookup, and are
//! rebuilt from the batches if a check fails.

pub(crate) mod cell;
pub(crate) mod file;
pub(crate) mod rebuild;
mod validate;

use std::ops::{Deref, DerefMut};

use kseg_index::{IndexError, OffsetIndex, OffsetPosition, TimeIndex, TimestampOffset};

use crate::error::{Error, Result};
use crate::eviction::{MAPS, is_limited};
use crate::indexes::file::{Lazy, MapRegion};
use crate::segment::Segment;
use crate::sync::{AtomicU64, Ordering};

#[derive(Debug)]
pub(crate) struct Indexes {
    pub(crate) offset: Lazy<OffsetIndex<MapRegion>>,
    pub(crate) time: Lazy<TimeIndex<MapRegion>>,
    /// The segment takes appends: its index files have their full size.
    pub(crate) active: bool,
    pub(crate) closed: bool,
}

impl Indexes {
    /// Unmaps both indexes.
    pub(crate) fn release(&mut self) {
        self.offset.release();
        self.time.release();
    }
}

/// Which indexes take no further entry, so that an append need not take their lock to ask.
///
/// Noted by a holder of the shared lock on the indexes, forgotten by whoever takes it alone: so what is known is true.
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

    /// The lock orders the notes; the appending side, which alone asks, adds the entries too: so Relaxed.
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
    /// Opens both indexes, which makes files that are missing.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn open_indexes(&self) -> Result<()> {
        self.with_offset_index(|_| Ok(()))?;
        self.with_time_index(|_| Ok(()))?;
        self.indexes_open.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The indexes, shared with other readers and with appends.
    #[inline]
    pub(crate) fn indexes(&self) -> impl Deref<Target = Indexes> + '_ {
        self.indexes.usage.touch();
        self.indexes.lock.read()
    }

    /// Counts the index maps against the process-wide bound. The caller holds their write lock.
    pub(crate) fn admit_indexes(&self) {
        if is_limited(&*self.backend) {
            MAPS.admit(self.indexes.clone());
        }
    }

    /// The indexes alone, to open, resize or rebuild them.
    pub(crate) fn indexes_mut(&self) -> impl DerefMut<Target = Indexes> + '_ {
        let indexes = self.indexes.lock.write();
        self.fullness.forget();
        self.entries_ahead.store(0, Ordering::Relaxed);
        indexes
    }

    /// Runs `f` on the offset index, which it opens first, and checks where its file existed.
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

    /// Runs `f` on both indexes, which it opens first.
    #[inline]
    pub(crate) fn with_indexes<T>(
        &self,
        f: impl Fn(&OffsetIndex<MapRegion>, &TimeIndex<MapRegion>) -> Result<T, IndexError>,
    ) -> Result<T> {
        self.with_both(|indexes, offsets, times| {
            f(offsets, times).map_err(|e| Error::index(indexes.offset.path(), e))
        })
    }

    /// As [`with_indexes`](Self::with_indexes), and on the files that they are in.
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

    /// As [`with_offset_index`](Self::with_offset_index), for the time index.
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

    /// Bytes of entries in the offset index and in the time index, whatever the sizes of their files. Opens both.
    ///
    /// # Errors
    /// [`Error::Io`] where one cannot be opened.
    pub fn index_sizes(&self) -> Result<(u64, u64)> {
        self.with_indexes(|offsets, times| Ok((offsets.valid_len() as u64, times.valid_len() as u64)))
    }

    /// All entries of the offset index, oldest first. Opens it.
    ///
    /// # Errors
    /// [`Error::Io`] where it cannot be opened.
    pub fn offset_entries(&self) -> Result<Vec<OffsetPosition>> {
        self.with_offset_index(|index| (0..index.entries()).map(|n| index.entry(n)).collect())
    }

    /// All entries of the time index, oldest first. Opens it.
    ///
    /// # Errors
    /// [`Error::Io`] where it cannot be opened.
    pub fn time_entries(&self) -> Result<Vec<TimestampOffset>> {
        self.with_time_index(|index| (0..index.entries()).map(|n| index.entry(n)).collect())
    }
}
