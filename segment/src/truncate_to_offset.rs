//! Truncation to an offset at the request of the caller. For damaged files, see `recovery`.

use kseg_format::Offset;
use kseg_index::TimestampOffset;

use crate::error::Result;
use crate::segment::Segment;
use crate::sync::Ordering;

impl Segment {
    /// Removes every batch that contains `offset` or a later offset, along with its index entries. Returns
    /// the number of bytes removed.
    ///
    /// The segment becomes active, so both index files grow to their maximum size.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if a file operation fails, or [`Error::Corrupt`](crate::Error::Corrupt) if a scanned header is invalid.
    ///
    /// Source: Kafka `LogSegment.truncateTo`.
    pub fn truncate_to(&self, offset: Offset, now_ms: i64) -> Result<u64> {
        let _change = self.begin_change()?;
        let _pin = self.indexes.pin();
        self.write_pending_aborts()?;
        self.forget_next_offset();
        let place = self.translate(offset)?;
        self.open_indexes()?;
        // Any entry can become the last one, from which appends continue.
        self.check_all_entries()?;
        let mut tail = self.tail.lock();
        let largest = self.largest_in(&mut tail)?;
        // Pairs with the Acquire in `truncations`. Incremented before and after, so that any concurrent
        // reader retries.
        self.detours.clear();
        self.truncations.fetch_add(1, Ordering::Release);
        self.truncate_indexes(offset)?;
        self.truncate_aborted(offset)?;
        let before = self.size();
        if let Some(place) = place {
            self.log.truncate(place.position)?;
        }
        self.truncations.fetch_add(1, Ordering::Release);
        if self.size() == 0 {
            tail.created_ms = now_ms;
            self.first_timestamp.forget(&mut tail);
        }
        tail.bytes_since_index_entry = 0;
        if largest.timestamp.is_some() {
            tail.largest = Some(self.largest_by_walk()?);
        }
        tail.unverified = None;
        Ok(before - self.size())
    }

    /// Removes the entries at or above `offset`, and makes the indexes active.
    fn truncate_indexes(&self, offset: Offset) -> Result<()> {
        let mut indexes = self.indexes_mut();
        self.open_offset_index(&mut indexes)?;
        self.open_time_index(&mut indexes)?;
        indexes.active = true;

        let truncated = self.change_indexes(&mut indexes, |indexes| {
            indexes.offset.truncate_to(&|| self.limit_cache(), offset)?;
            indexes.time.truncate_to(&|| self.limit_cache(), offset)?;
            indexes.set_capacity(self.config.index_size_max)
        });
        truncated.inspect_err(|_| indexes.release())
    }

    /// Recomputes the largest timestamp from the last time index entry and the headers after it.
    fn largest_by_walk(&self) -> Result<TimestampOffset> {
        let mut largest = self.with_time_index(|index| Ok(index.last_entry()))?;
        let start = self.indexed_position(largest.offset)?;
        self.raise_largest(start..self.size(), &mut largest).map(|()| largest)
    }
}
