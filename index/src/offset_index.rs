//! The offset index of a segment: from an offset to the position of a batch at or before it.
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | relative offset, i32: offset minus the base offset of the segment |
//! | 4..8 | position, i32: where a batch starts in the log file |
//!
//! Each entry holds the last offset of a batch and the position where the batch starts. Both fields are
//! strictly increasing. The file has no header, checksum or entry count, so its owner must track the number
//! of valid entries.

use std::fmt;

use kseg_format::Offset;

use crate::error::{Expected, Field, IndexError};
use crate::region::{MemoryRegion, Region};
use crate::search::{self, warm_entries};
use crate::table::{Table, check_len, without_padding};

const RELATIVE_OFFSET_AT: usize = 0;
const POSITION_AT: usize = RELATIVE_OFFSET_AT + 4;
const ENTRY_LEN: usize = POSITION_AT + 4;
const _: () = assert!(ENTRY_LEN == 8);

const WARM: usize = warm_entries(ENTRY_LEN);

/// An offset index entry or lookup result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(clippy::exhaustive_structs, reason = "the two columns of the file format")]
pub struct OffsetPosition {
    /// Last offset of a batch.
    pub offset: Offset,
    /// Position in bytes where that batch starts in the log file.
    pub position: u32,
}

/// A sparse map from offset to log file position, stored in a [`Region`].
///
/// One thread at a time may append, while any number of threads perform lock-free lookups. A lookup that
/// misses a concurrently appended entry is still correct: the caller just scans more of the log file. The
/// caller must ensure exclusive access for [`truncate_to`](Self::truncate_to) and [`clear`](Self::clear).
///
/// Source: Kafka `OffsetIndex`, `AbstractIndex`.
pub struct OffsetIndex<R> {
    base: Offset,
    table: Table<R, ENTRY_LEN>,
}

impl OffsetIndex<MemoryRegion> {
    /// Creates an empty index in memory with room for `entries` entries.
    ///
    /// `base` is the segment's base offset. Unlike a `Vec`, the index does not grow: an append to a full one fails.
    ///
    /// # Panics
    /// Panics if the size exceeds `isize::MAX` bytes.
    pub fn with_capacity(base: Offset, entries: usize) -> Self {
        Self::new(base, MemoryRegion::new(entries.saturating_mul(ENTRY_LEN)), 0)
    }

    /// Reads the contents of an `.index` file for lookups. `base` is the offset in the file's name.
    ///
    /// Trailing entries of only zeros are the padding of an active segment, and are left out.
    /// Call [`reserve`](Self::reserve) before appending.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if the file ends inside an entry, or an entry is negative or out of order.
    pub fn from_bytes(base: Offset, bytes: &[u8]) -> Result<Self, IndexError> {
        let entries = without_padding(bytes, ENTRY_LEN)?;
        let index = Self::new(base, MemoryRegion::from_bytes(entries), entries.len() / ENTRY_LEN);

        index.check_against(i32::MAX as u64 + 1)?;
        Ok(index)
    }

    /// Makes room for at least `additional` more entries.
    ///
    /// # Panics
    /// Panics if the new size exceeds `isize::MAX` bytes.
    pub fn reserve(&mut self, additional: usize) {
        self.table.reserve(additional);
    }
}

impl<R: Region> OffsetIndex<R> {
    /// The size of an entry in bytes.
    pub const ENTRY_LEN: usize = ENTRY_LEN;

    /// Creates an index that treats the first `entries` entries of `region` as valid. The count is capped at
    /// the region's capacity.
    ///
    /// `base` is the segment's base offset. The region is neither validated nor modified. See
    /// [`check`](Self::check) and [`check_against`](Self::check_against).
    pub fn new(base: Offset, region: R, entries: usize) -> Self {
        OffsetIndex { base, table: Table::new(region, entries) }
    }

    /// Returns the segment's base offset.
    pub fn base(&self) -> Offset {
        self.base
    }

    /// Returns the number of entries.
    pub fn entries(&self) -> usize {
        self.table.len()
    }

    /// Returns the capacity in entries.
    pub fn max_entries(&self) -> usize {
        self.table.max_len()
    }

    /// Returns `true` if there is no room for another entry.
    pub fn is_full(&self) -> bool {
        self.entries() >= self.max_entries()
    }

    /// Returns the contents of the `.index` file, without padding.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.table.to_bytes()
    }

    /// Returns the offset of the last entry, or the base offset if the index is empty.
    pub fn last_offset(&self) -> Offset {
        match self.entries() {
            0 => self.base,
            entries => self.absolute(self.relative_offset(entries - 1)),
        }
    }

    /// Returns `true` if `offset` is in `base..=base + i32::MAX`, the range an entry can represent.
    pub fn can_append(&self, offset: Offset) -> bool {
        offset.relative_to(self.base).is_some()
    }

    /// Appends an entry for the batch that has last offset `offset` and starts at `position`.
    ///
    /// The entry is visible to lookups immediately, and durable once the region is flushed.
    ///
    /// # Errors
    /// Nothing is written on error. The checks run in this order:
    /// 1. [`IndexError::Full`] if there is no room.
    /// 2. [`IndexError::NotIncreasing`] if `offset` is not above the last entry's offset. The first entry may
    ///    equal the base offset.
    /// 3. [`IndexError::OffsetOverflow`] or [`IndexError::PositionOverflow`] if a value does not fit in an
    ///    entry.
    /// 4. [`IndexError::NotIncreasing`] if `position` is not above the last entry's position.
    ///
    /// Source: Kafka `OffsetIndex.append`, which does not check the order of positions.
    pub fn append(&self, offset: Offset, position: u32) -> Result<(), IndexError> {
        let (entries, max_entries) = (self.entries(), self.max_entries());
        if entries >= max_entries {
            return Err(IndexError::Full { entries, max_entries });
        }
        let last = self.last_offset();
        if entries > 0 && offset <= last {
            return Err(IndexError::NotIncreasing {
                field: Field::Offset,
                appended: offset.get(),
                last: last.get(),
            });
        }
        let Some(relative) = offset.relative_to(self.base) else {
            return Err(IndexError::OffsetOverflow { base: self.base, offset });
        };
        let Ok(stored_position) = i32::try_from(position) else {
            return Err(IndexError::PositionOverflow { position });
        };
        if let Some(last) = entries.checked_sub(1).map(|slot| self.position(slot))
            && position <= last
        {
            let (appended, last) = (position.into(), last.into());
            return Err(IndexError::NotIncreasing { field: Field::Position, appended, last });
        }

        let mut entry = [0; ENTRY_LEN];
        entry[RELATIVE_OFFSET_AT..POSITION_AT].copy_from_slice(&relative.get().to_be_bytes());
        entry[POSITION_AT..].copy_from_slice(&stored_position.to_be_bytes());
        self.table.push(entry)
    }

    /// Returns the entry with the greatest offset at or below `target`, or (base offset, 0) if there is none.
    ///
    /// The batch containing `target` starts at or after the returned position.
    ///
    /// Source: Kafka `OffsetIndex.lookup`.
    #[inline]
    pub fn lookup(&self, target: Offset) -> OffsetPosition {
        match self.lower_bound(target) {
            Some(slot) => self.at(slot),
            None => OffsetPosition { offset: self.base, position: 0 },
        }
    }

    /// Returns the result of [`lookup`](Self::lookup) and the next entry, if any.
    ///
    /// The batch containing `target` starts between the two positions, inclusive.
    #[inline]
    #[doc(hidden)]
    pub fn lookup_between(&self, target: Offset) -> (OffsetPosition, Option<OffsetPosition>) {
        let (entry, next) = match self.lower_bound(target) {
            Some(slot) => (self.at(slot), slot + 1),
            None => (OffsetPosition { offset: self.base, position: 0 }, 0),
        };
        (entry, (next < self.entries()).then(|| self.at(next)))
    }

    /// Returns the last entry below `target`, or (base offset, 0), and the two entries after it. The batch
    /// containing `target` lies between the first and third positions.
    #[inline]
    #[doc(hidden)]
    pub fn entries_around(
        &self,
        target: Offset,
    ) -> (OffsetPosition, Option<OffsetPosition>, Option<OffsetPosition>) {
        let (before, next) = match self.lower_bound(Offset::new(target.get().saturating_sub(1))) {
            Some(slot) => (self.at(slot), slot + 1),
            None => (OffsetPosition { offset: self.base, position: 0 }, 0),
        };
        let entries = self.entries();
        let get = |slot| (slot < entries).then(|| self.at(slot));
        (before, get(next), get(next + 1))
    }

    /// Returns the first entry whose position is at least `position + size`, if any. The sum cannot overflow.
    ///
    /// The entry's offset is an upper bound on the offsets returned by reading `size` bytes from `position`.
    ///
    /// Source: Kafka `OffsetIndex.fetchUpperBoundOffset`.
    pub fn upper_bound(&self, position: u32, size: u64) -> Option<OffsetPosition> {
        let end = i64::from(position).saturating_add_unsigned(size);
        let key = |slot| i64::from(self.position(slot));
        search::upper_bound(self.entries(), WARM, end, key).map(|slot| self.at(slot))
    }

    /// Returns the `n`th entry, counting from 0.
    ///
    /// # Errors
    /// [`IndexError::NoSuchEntry`] if `n` is out of bounds.
    pub fn entry(&self, n: usize) -> Result<OffsetPosition, IndexError> {
        let entries = self.entries();
        if n >= entries {
            return Err(IndexError::NoSuchEntry { entry: n, entries });
        }
        Ok(self.at(n))
    }

    /// Returns an iterator over the entries in order. Entries appended later are not included.
    pub fn iter(&self) -> impl Iterator<Item = OffsetPosition> + '_ {
        (0..self.entries()).map(|slot| self.at(slot))
    }

    /// Removes the entries at or above `offset` and zeroes their bytes.
    ///
    /// The region is not resized. Kafka does not zero removed entries, so in its files they can reappear
    /// after a crash.
    ///
    /// Source: Kafka `OffsetIndex.truncateTo`.
    pub fn truncate_to(&self, offset: Offset) {
        self.table.truncate(match self.lower_bound(offset) {
            None => 0,
            Some(slot) if self.at(slot).offset == offset => slot,
            Some(slot) => slot + 1,
        });
    }

    /// Drops all entries and zeroes their bytes.
    ///
    /// Source: Kafka `OffsetIndex.truncate`.
    pub fn clear(&self) {
        self.table.truncate(0);
    }

    /// Runs Kafka's sanity check.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if the last offset is below the base offset, or `file_len` is not a multiple
    /// of the entry size.
    ///
    /// Source: Kafka `OffsetIndex.sanityCheck`.
    pub fn check(&self, file_len: u64) -> Result<(), IndexError> {
        if let Some(last) = self.entries().checked_sub(1) {
            let relative = self.relative_offset(last);
            if relative < 0 {
                return Err(self.below_base(last));
            }
        }
        check_len(file_len, ENTRY_LEN)
    }

    /// Validates every entry against a log file of `log_size` bytes.
    ///
    /// This detects padding counted as entries, and entries left over after the log was truncated. The last
    /// entry is checked first, so a padded index fails immediately.
    ///
    /// # Errors
    /// [`IndexError::Corrupt`] if an offset is below the base offset or overflows, a position is outside the
    /// log file, or either field is not strictly increasing.
    pub fn check_against(&self, log_size: u64) -> Result<(), IndexError> {
        self.check_from(0, log_size)
    }

    /// Works like [`check_against`](Self::check_against), but reads no entry before the `first`.
    ///
    /// # Errors
    /// The same as `check_against`.
    #[doc(hidden)]
    pub fn check_from(&self, first: usize, log_size: u64) -> Result<(), IndexError> {
        let entries = self.entries();
        if let Some(last) = entries.checked_sub(1).filter(|&last| last > 0) {
            self.check_entry(last, Some((0, 0)), log_size)?;
        }
        let mut before = None;
        for slot in first..entries {
            before = Some(self.check_entry(slot, before, log_size)?);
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

    #[inline]
    fn lower_bound(&self, target: Offset) -> Option<usize> {
        let relative = relative_target(target, self.base)?;
        search::lower_bound(self.entries(), WARM, relative, |slot| self.relative_offset(slot))
    }

    /// Validates entry `slot` and returns its relative offset and position. `before` is the previous entry.
    fn check_entry(
        &self,
        slot: usize,
        before: Option<(i32, u32)>,
        log_size: u64,
    ) -> Result<(i32, u32), IndexError> {
        let (relative, position) = (self.relative_offset(slot), self.position(slot));
        let corrupt = |field, expected, found| IndexError::Corrupt {
            position: (slot * ENTRY_LEN) as u64,
            field,
            expected,
            found,
        };
        if relative < 0 {
            return Err(self.below_base(slot));
        }
        if self.base.get().checked_add(i64::from(relative)).is_none() {
            let expected = Expected::AtLeast(self.base.get());
            return Err(corrupt(Field::Offset, expected, self.base.get().wrapping_add(i64::from(relative))));
        }
        if let Some((relative_before, position_before)) = before {
            if relative <= relative_before {
                let expected = Expected::Above(self.absolute(relative_before).get());
                return Err(corrupt(Field::Offset, expected, self.absolute(relative).get()));
            }
            if position <= position_before {
                let expected = Expected::Above(i64::from(position_before));
                return Err(corrupt(Field::Position, expected, i64::from(position)));
            }
        }
        if u64::from(position) >= log_size {
            let expected = Expected::Below(i64::try_from(log_size).unwrap_or(i64::MAX));
            return Err(corrupt(Field::Position, expected, i64::from(position)));
        }
        Ok((relative, position))
    }

    fn below_base(&self, slot: usize) -> IndexError {
        IndexError::Corrupt {
            position: (slot * ENTRY_LEN) as u64,
            field: Field::Offset,
            expected: Expected::AtLeast(self.base.get()),
            found: self.absolute(self.relative_offset(slot)).get(),
        }
    }

    #[inline]
    fn at(&self, slot: usize) -> OffsetPosition {
        OffsetPosition { offset: self.absolute(self.relative_offset(slot)), position: self.position(slot) }
    }

    #[inline]
    fn relative_offset(&self, slot: usize) -> i32 {
        i32::from_be_bytes(self.table.field(slot, RELATIVE_OFFSET_AT))
    }

    #[inline]
    fn position(&self, slot: usize) -> u32 {
        u32::from_be_bytes(self.table.field(slot, POSITION_AT))
    }

    #[inline]
    fn absolute(&self, relative: i32) -> Offset {
        absolute(self.base, relative)
    }
}

impl<R: Region> fmt::Debug for OffsetIndex<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffsetIndex")
            .field("base", &self.base)
            .field("entries", &self.entries())
            .field("max_entries", &self.max_entries())
            .finish_non_exhaustive()
    }
}

/// Converts `target` to a relative offset, saturating at `i32::MAX`. Returns `None` if it is below `base`.
#[inline]
pub(crate) fn relative_target(target: Offset, base: Offset) -> Option<i32> {
    if target < base {
        return None;
    }
    Some(i32::try_from(target.get().wrapping_sub(base.get()) as u64).unwrap_or(i32::MAX))
}

/// Returns `base + relative`, saturating so that a corrupt entry cannot cause an overflow.
#[inline]
pub(crate) fn absolute(base: Offset, relative: i32) -> Offset {
    Offset::new(base.get().saturating_add(i64::from(relative)))
}
