//! The time index of a segment: from a timestamp to the offset of a batch at or before it.
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | timestamp, i64: milliseconds since the epoch |
//! | 8..12 | relative offset, i32: offset minus the base offset of the segment |
//!
//! An entry (T, O) means that T is the segment's largest timestamp so far, and occurs in the batch with last
//! offset O. Timestamps are strictly increasing and offsets never decrease. The last slot is reserved for the
//! entry written on roll or close.

use std::fmt;

use kseg_format::{Offset, Timestamp};

use crate::error::{Expected, Field, IndexError};
use crate::offset_index::{absolute, relative_target};
use crate::region::{MemoryRegion, Region};
use crate::search::{self, warm_entries};
use crate::table::{Table, check_len, without_padding};

const TIMESTAMP_AT: usize = 0;
const RELATIVE_OFFSET_AT: usize = TIMESTAMP_AT + 8;
const ENTRY_LEN: usize = RELATIVE_OFFSET_AT + 4;
const _: () = assert!(ENTRY_LEN == 12);

const WARM: usize = warm_entries(ENTRY_LEN);

/// A time index entry or lookup result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_structs, reason = "the two columns of the file format")]
pub struct TimestampOffset {
    /// The segment's largest timestamp up to `offset`, or `None` (-1 in Kafka) if no entry was found.
    pub timestamp: Option<Timestamp>,
    /// The last offset of the batch containing `timestamp`, or the base offset if no entry was found.
    pub offset: Offset,
}

/// A sparse map from timestamp to offset, stored in a [`Region`].
///
/// The concurrency rules are the same as for [`OffsetIndex`](crate::OffsetIndex).
///
/// Source: Kafka `TimeIndex`, `AbstractIndex`.
pub struct TimeIndex<R> {
    base: Offset,
    table: Table<R, ENTRY_LEN>,
}

impl TimeIndex<MemoryRegion> {
    /// Creates an empty index in memory with room for `entries` entries. It also has the slot that a roll or close uses.
    ///
    /// `base` is the segment's base offset. Unlike a `Vec`, the index does not grow: an append to a full one fails.
    ///
    /// # Panics
    /// Panics if the size exceeds `isize::MAX` bytes.
    pub fn with_capacity(base: Offset, entries: usize) -> Self {
        Self::new(base, MemoryRegion::new(entries.saturating_add(1).saturating_mul(ENTRY_LEN)), 0)
    }

    /// Reads the contents of a `.timeindex` file for lookups. `base` is the offset in the file's name.
    ///
    /// Trailing entries of only zeros are the padding of an active segment, and are left out.
    /// Call [`reserve`](Self::reserve) before appending.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if the file ends inside an entry, or an entry is negative or out of order.
    pub fn from_bytes(base: Offset, bytes: &[u8]) -> Result<Self, IndexError> {
        let entries = without_padding(bytes, ENTRY_LEN)?;
        let index = Self::new(base, MemoryRegion::from_bytes(entries), entries.len() / ENTRY_LEN);

        index.check_against(Offset::new(i64::MAX))?;
        Ok(index)
    }

    /// Makes room for at least `additional` more entries, and for the slot that a roll needs.
    ///
    /// # Panics
    /// Panics if the new size exceeds `isize::MAX` bytes.
    pub fn reserve(&mut self, additional: usize) {
        self.table.reserve(additional.saturating_add(1));
    }
}

impl<R: Region> TimeIndex<R> {
    /// The size of an entry in bytes.
    pub const ENTRY_LEN: usize = ENTRY_LEN;

    /// Creates an index that treats the first `entries` entries of `region` as valid. The count is capped at
    /// the region's capacity.
    ///
    /// `base` is the segment's base offset. The region is neither validated nor modified. See
    /// [`check`](Self::check) and [`check_against`](Self::check_against).
    pub fn new(base: Offset, region: R, entries: usize) -> Self {
        TimeIndex { base, table: Table::new(region, entries) }
    }

    /// Returns the segment's base offset.
    pub fn base(&self) -> Offset {
        self.base
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> usize {
        self.table.len()
    }

    /// Returns the capacity in entries, including the slot reserved for a roll or close.
    pub fn max_entries(&self) -> usize {
        self.table.max_len()
    }

    /// Returns `true` if at most one slot is free. That slot is reserved for the entry written on roll or
    /// close.
    pub fn is_full(&self) -> bool {
        self.entries() + 1 >= self.max_entries()
    }

    /// Returns the contents of the `.timeindex` file, without padding.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.table.to_bytes()
    }

    /// Returns the last entry, or (`None`, base offset) if the index is empty.
    ///
    /// Source: Kafka `TimeIndex.lastEntry`.
    pub fn last_entry(&self) -> TimestampOffset {
        match self.entries() {
            0 => self.none(),
            entries => self.at(entries - 1),
        }
    }

    /// Returns the offset of the last entry, or the base offset if the index is empty.
    pub fn last_offset(&self) -> Offset {
        self.last_entry().offset
    }

    /// Returns `true` if `offset` is in `base..=base + i32::MAX`, the range an entry can represent.
    pub fn can_append(&self, offset: Offset) -> bool {
        offset.relative_to(self.base).is_some()
    }

    /// Appends an entry if `timestamp` is greater than the last entry's timestamp. Returns `true` if it was
    /// appended.
    ///
    /// `None` and negative timestamps are never stored. Set `skip_full_check` on roll or close to use the
    /// reserved last slot. The entry is visible to lookups immediately, and durable once the region is
    /// flushed.
    ///
    /// # Errors
    /// Nothing is written on error. The checks run in this order:
    /// 1. [`IndexError::Full`] if there is no room.
    /// 2. [`IndexError::NotIncreasing`] if the offset or timestamp is below that of the last entry.
    /// 3. [`IndexError::OffsetOverflow`] if the offset does not fit in an entry.
    ///
    /// Source: Kafka `TimeIndex.maybeAppend`, which writes the timestamp before it tests the offset's range.
    pub fn maybe_append(
        &self,
        timestamp: Option<Timestamp>,
        offset: Offset,
        skip_full_check: bool,
    ) -> Result<bool, IndexError> {
        if !skip_full_check && self.is_full() {
            return Err(IndexError::Full { entries: self.entries(), max_entries: self.max_entries() });
        }
        let last = self.last_entry();
        let (appended, last_timestamp) = (Timestamp::to_raw(timestamp), Timestamp::to_raw(last.timestamp));
        if self.entries() > 0 {
            if offset < last.offset {
                let (appended, last) = (offset.get(), last.offset.get());
                return Err(IndexError::NotIncreasing { field: Field::Offset, appended, last });
            }
            if appended < last_timestamp {
                let last = last_timestamp;
                return Err(IndexError::NotIncreasing { field: Field::Timestamp, appended, last });
            }
        }
        if appended <= last_timestamp {
            return Ok(false);
        }
        let Some(relative) = offset.relative_to(self.base) else {
            return Err(IndexError::OffsetOverflow { base: self.base, offset });
        };
        let mut entry = [0; ENTRY_LEN];
        entry[TIMESTAMP_AT..RELATIVE_OFFSET_AT].copy_from_slice(&appended.to_be_bytes());
        entry[RELATIVE_OFFSET_AT..].copy_from_slice(&relative.get().to_be_bytes());
        self.table.push(entry)?;
        Ok(true)
    }

    /// Returns the entry with the greatest timestamp at or below `target`, or (`None`, base offset) if there
    /// is none.
    ///
    /// All records before the batch at the returned offset are older than `target`.
    ///
    /// Source: Kafka `TimeIndex.lookup`.
    #[inline]
    pub fn lookup(&self, target: Timestamp) -> TimestampOffset {
        let key = |slot| self.raw_timestamp(slot);
        match search::lower_bound(self.entries(), WARM, target.get(), key) {
            Some(slot) => self.at(slot),
            None => self.none(),
        }
    }

    /// Returns the result of [`lookup`](Self::lookup) and the next entry, if any.
    #[doc(hidden)]
    pub fn lookup_between(&self, target: Timestamp) -> (TimestampOffset, Option<TimestampOffset>) {
        let slot = search::lower_bound(self.entries(), WARM, target.get(), |slot| self.raw_timestamp(slot));
        match slot {
            Some(slot) => (self.at(slot), self.entry(slot + 1).ok()),
            None => (self.none(), self.entry(0).ok()),
        }
    }

    /// Returns the `n`th entry, counting from 0.
    ///
    /// # Errors
    /// [`IndexError::NoSuchEntry`] if `n` is out of bounds.
    pub fn entry(&self, n: usize) -> Result<TimestampOffset, IndexError> {
        let entries = self.entries();
        if n >= entries {
            return Err(IndexError::NoSuchEntry { entry: n, entries });
        }
        Ok(self.at(n))
    }

    /// Returns an iterator over the entries in order. Entries appended later are not included.
    pub fn iter(&self) -> impl Iterator<Item = TimestampOffset> + '_ {
        (0..self.entries()).map(|slot| self.at(slot))
    }

    /// Removes the entries at or above `offset` and zeroes their bytes.
    ///
    /// The region is not resized. Kafka does not zero removed entries, so in its files they can reappear
    /// after a crash.
    ///
    /// Source: Kafka `TimeIndex.truncateTo`.
    pub fn truncate_to(&self, offset: Offset) {
        // Several entries can have the target offset, and all of them must be removed.
        let keep = match relative_target(offset, self.base) {
            None | Some(0) => 0,
            Some(_) if offset.relative_to(self.base).is_none() => self.entries(),
            Some(relative) => {
                let below = relative - 1;
                search::lower_bound(self.entries(), WARM, below, |slot| self.relative_offset(slot))
                    .map_or(0, |slot| slot + 1)
            }
        };
        self.table.truncate(keep);
    }

    /// Drops all entries and zeroes their bytes.
    ///
    /// Source: Kafka `TimeIndex.truncate`.
    pub fn clear(&self) {
        self.table.truncate(0);
    }

    /// Runs Kafka's sanity check.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if the last timestamp is below the first, the last offset is below the base
    /// offset, or `file_len` is not a multiple of the entry size.
    ///
    /// Source: Kafka `TimeIndex.sanityCheck`.
    pub fn check(&self, file_len: u64) -> Result<(), IndexError> {
        if let Some(last) = self.entries().checked_sub(1) {
            let first_timestamp = self.raw_timestamp(0);
            if self.raw_timestamp(last) < first_timestamp {
                let expected = Expected::AtLeast(first_timestamp);
                return Err(corrupt(last, Field::Timestamp, expected, self.raw_timestamp(last)));
            }
            self.check_not_below_base(last)?;
        }
        check_len(file_len, ENTRY_LEN)
    }

    /// Validates every entry. `end` is the offset after the segment's last record.
    ///
    /// This detects padding counted as entries, and entries left over after the log was truncated. The last
    /// entry is checked first, so a padded index fails immediately.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if timestamps are negative or not strictly increasing, or if offsets decrease
    /// or are outside `base..end`.
    pub fn check_against(&self, end: Offset) -> Result<(), IndexError> {
        self.check_from(0, end)
    }

    /// Works like [`check_against`](Self::check_against), but reads no entry before the `first`.
    ///
    /// # Errors
    /// The same as `check_against`.
    #[doc(hidden)]
    pub fn check_from(&self, first: usize, end: Offset) -> Result<(), IndexError> {
        let entries = self.entries();
        if let Some(last) = entries.checked_sub(1).filter(|&last| last > 0) {
            self.check_entry(last, Some((0, 0)), end)?;
        }
        let mut before = None;
        for slot in first..entries {
            before = Some(self.check_entry(slot, before, end)?);
        }
        Ok(())
    }

    /// Returns the region that stores the entries.
    pub fn region(&self) -> &R {
        self.table.region()
    }

    /// Consumes the index and returns its region, for example to resize it.
    pub fn into_region(self) -> R {
        self.table.into_region()
    }

    /// Validates entry `slot` and returns its timestamp and relative offset. `before` is the previous entry.
    fn check_entry(
        &self,
        slot: usize,
        before: Option<(i64, i32)>,
        end: Offset,
    ) -> Result<(i64, i32), IndexError> {
        let (timestamp, relative) = (self.raw_timestamp(slot), self.relative_offset(slot));
        let offset = self.absolute(relative);
        if timestamp < 0 {
            return Err(corrupt(slot, Field::Timestamp, Expected::AtLeast(0), timestamp));
        }
        self.check_not_below_base(slot)?;
        if let Some((timestamp_before, relative_before)) = before {
            if timestamp <= timestamp_before {
                return Err(corrupt(slot, Field::Timestamp, Expected::Above(timestamp_before), timestamp));
            }
            if relative < relative_before {
                let expected = Expected::AtLeast(self.absolute(relative_before).get());
                return Err(corrupt(slot, Field::Offset, expected, offset.get()));
            }
        }
        if offset >= end {
            return Err(corrupt(slot, Field::Offset, Expected::Below(end.get()), offset.get()));
        }
        Ok((timestamp, relative))
    }

    fn check_not_below_base(&self, slot: usize) -> Result<(), IndexError> {
        let relative = self.relative_offset(slot);
        if relative >= 0 {
            return Ok(());
        }
        Err(corrupt(slot, Field::Offset, Expected::AtLeast(self.base.get()), self.absolute(relative).get()))
    }

    fn none(&self) -> TimestampOffset {
        TimestampOffset { timestamp: None, offset: self.base }
    }

    #[inline]
    fn at(&self, slot: usize) -> TimestampOffset {
        TimestampOffset {
            timestamp: Timestamp::from_raw(self.raw_timestamp(slot)),
            offset: self.absolute(self.relative_offset(slot)),
        }
    }

    #[inline]
    fn raw_timestamp(&self, slot: usize) -> i64 {
        i64::from_be_bytes(self.table.field(slot, TIMESTAMP_AT))
    }

    #[inline]
    fn relative_offset(&self, slot: usize) -> i32 {
        i32::from_be_bytes(self.table.field(slot, RELATIVE_OFFSET_AT))
    }

    #[inline]
    fn absolute(&self, relative: i32) -> Offset {
        absolute(self.base, relative)
    }
}

impl<R: Region> fmt::Debug for TimeIndex<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TimeIndex")
            .field("base", &self.base)
            .field("entries", &self.entries())
            .field("max_entries", &self.max_entries())
            .finish_non_exhaustive()
    }
}

fn corrupt(slot: usize, field: Field, expected: Expected, found: i64) -> IndexError {
    IndexError::Corrupt { position: (slot * ENTRY_LEN) as u64, field, expected, found }
}
