//! The positions of the latest appends, with which a fetch near the end of a segment needs no I/O.

use kseg_format::Offset;

use crate::error::Result;
use crate::log_file::FileRegion;
use crate::lookup::SegmentRead;
use crate::segment::{AppendState, Segment};
use crate::sync::Ordering;
use crate::sync::real::AtomicU64;

/// The number of appends whose positions are kept.
const APPENDS_KEPT: usize = 8;
/// An unused slot. No relative offset has the top bit set.
const UNUSED: u64 = u64::MAX;

/// The first batch of each of the latest appends, as a relative base offset in the upper half of a word and a position in the
/// lower half.
///
/// Relaxed: a word is true on its own until a truncation, and `Segment::truncations` orders the clearing before that.
#[derive(Debug)]
pub(crate) struct RecentAppends([AtomicU64; APPENDS_KEPT]);

impl RecentAppends {
    pub(crate) fn new() -> RecentAppends {
        RecentAppends([const { AtomicU64::new(UNUSED) }; APPENDS_KEPT])
    }

    pub(crate) fn clear(&self) {
        for slot in &self.0 {
            slot.store(UNUSED, Ordering::Relaxed);
        }
    }

    fn position_of(&self, relative_offset: u64) -> Option<u64> {
        let mut words = self.0.iter().map(|slot| slot.load(Ordering::Relaxed));
        words.find(|word| word >> 32 == relative_offset).map(|word| word & u64::from(u32::MAX))
    }
}

#[doc(hidden)]
impl Segment {
    /// Records that an append has written a batch with the base offset `first` at `position`.
    #[inline]
    pub(crate) fn note_append(&self, tail: &mut AppendState, first: Option<Offset>, position: u64) {
        let Some(relative_offset) = first.and_then(|first| first.relative_to(self.base)) else { return };

        let word = (relative_offset.get() as u64) << 32 | position;
        self.recent_appends.0[usize::from(tail.appends) % APPENDS_KEPT].store(word, Ordering::Relaxed);
        tail.appends = tail.appends.wrapping_add(1);
    }

    /// Works like [`read`](Self::read) without reading the file, and so does not notice a damaged header.
    ///
    /// Returns `None` unless one of the last eight appends starts at `offset`, and `max` covers all bytes from there to `end`.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) or [`Error::Closed`](crate::Error::Closed) if the file cannot be opened.
    pub fn read_recent(&self, offset: Offset, max: usize, end: Option<u64>) -> Result<Option<SegmentRead>> {
        let relative_offset = offset.relative_to(self.base);
        let position =
            relative_offset.and_then(|offset| self.recent_appends.position_of(offset.get() as u64));
        let Some(position) = position else { return Ok(None) };

        // Otherwise, the result depends on the size of the first batch.
        let fits = |end| position < end && end - position <= max as u64;
        if !end.is_none_or(fits) {
            return Ok(None);
        }

        let region = FileRegion::new(self.log.open()?, position..end.unwrap_or(position));
        Ok(Some(SegmentRead { batch_base_offset: offset, position, region, first_incomplete: false }))
    }
}
