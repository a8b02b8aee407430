//! An array of fixed-size entries at the start of a region.
//!
//! Invariants:
//! - `entries <= max_entries`, the capacity of the region.
//! - The count is published after the entry, so a thread that loads the count sees every entry below it.
//! - A published entry changes only in [`Table::truncate`], which requires exclusive access.
//!
//! Only one thread at a time may push or truncate. The types do not enforce this, because the segment's owner
//! already holds a lock. Concurrent writers can at worst produce entries that fail validation.

use crate::error::{Expected, Field, IndexError};
use crate::region::{MemoryRegion, Region};
use crate::sync::{AtomicUsize, Ordering};

/// Returns the number of whole entries of `entry_len` bytes in a file of `len` bytes.
///
/// This includes the padding of an active segment. To read a file, use [`OffsetIndex::from_bytes`](crate::OffsetIndex::from_bytes)
/// or [`TimeIndex::from_bytes`](crate::TimeIndex::from_bytes).
///
/// Source: Kafka `AbstractIndex`, which assumes that an existing index file contains only valid entries.
///
/// # Panics
/// Panics if `entry_len` is 0.
pub const fn entries_in(len: u64, entry_len: usize) -> usize {
    let entries = len / entry_len as u64;
    if entries > usize::MAX as u64 { usize::MAX } else { entries as usize }
}

/// Rounds `max` down to a multiple of `entry_len`, giving the length of a preallocated index file.
///
/// Returns 0 if no entry fits. Kafka rejects such a size with `IllegalArgumentException`.
///
/// Source: Kafka `AbstractIndex.roundDownToExactMultiple`.
///
/// # Panics
/// Panics if `entry_len` is 0.
pub const fn round_down(max: usize, entry_len: usize) -> usize {
    max / entry_len * entry_len
}

/// A region and the number of valid `LEN`-byte entries in it.
pub(crate) struct Table<R, const LEN: usize> {
    region: R,
    entries: AtomicUsize,
}

impl<const LEN: usize> Table<MemoryRegion, LEN> {
    /// Makes room for `additional` entries. The region at least doubles, so repeated calls take linear time.
    pub(crate) fn reserve(&mut self, additional: usize) {
        let needed = self.len().saturating_add(additional);
        if needed <= self.max_len() {
            return;
        }

        let mut bytes = self.to_bytes();
        bytes.resize(needed.max(2 * self.max_len()).saturating_mul(LEN), 0);
        self.region = MemoryRegion::from_bytes(&bytes);
    }
}

impl<R: Region, const LEN: usize> Table<R, LEN> {
    const WHOLE_WORDS: () = assert!(LEN > 0 && LEN.is_multiple_of(4));

    pub(crate) fn new(region: R, entries: usize) -> Self {
        let () = Self::WHOLE_WORDS;
        let entries = entries.min(region.len() / LEN);
        Table { region, entries: AtomicUsize::new(entries) }
    }

    pub(crate) fn region(&self) -> &R {
        &self.region
    }

    pub(crate) fn into_region(self) -> R {
        self.region
    }

    /// Returns the number of published entries, all of which may then be read.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        // Acquire: pairs with the Release in `push`, so that the entries below the count are seen whole.
        self.entries.load(Ordering::Acquire)
    }

    pub(crate) fn max_len(&self) -> usize {
        self.region.len() / LEN
    }

    /// Reads `N` bytes at position `within` of entry `slot`, which must be below [`Table::len`].
    #[inline]
    pub(crate) fn field<const N: usize>(&self, slot: usize, within: usize) -> [u8; N] {
        self.region.load(slot * LEN + within)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        (0..self.len()).flat_map(|slot| self.field::<LEN>(slot, 0)).collect()
    }

    /// Appends and publishes an entry.
    pub(crate) fn push(&self, entry: [u8; LEN]) -> Result<(), IndexError> {
        // Relaxed: only the one writer changes the count, and it is this thread.
        let entries = self.entries.load(Ordering::Relaxed);
        let max_entries = self.max_len();
        if entries >= max_entries {
            return Err(IndexError::Full { entries, max_entries });
        }
        self.region.store(entries * LEN, entry);
        // Release: publishes the entry to the Acquire in `len`.
        self.entries.store(entries + 1, Ordering::Release);
        Ok(())
    }

    /// Keeps the first `keep` entries and zeroes the rest. Requires exclusive access.
    pub(crate) fn truncate(&self, keep: usize) {
        let entries = self.len();
        if keep >= entries {
            return;
        }
        // Release: pairs with the Acquire in `len`, so later readers see only the remaining entries.
        self.entries.store(keep, Ordering::Release);
        for slot in keep..entries {
            // Zeros may be a hole in a sparse file, where a store would allocate disk space.
            if self.region.load::<LEN>(slot * LEN) != [0; LEN] {
                self.region.store(slot * LEN, [0; LEN]);
            }
        }
    }
}

/// Checks that `len` is a multiple of the entry size.
pub(crate) fn check_len(len: u64, entry_len: usize) -> Result<(), IndexError> {
    if len.is_multiple_of(entry_len as u64) {
        return Ok(());
    }
    Err(IndexError::Corrupt {
        position: len,
        field: Field::Length,
        expected: Expected::MultipleOf(entry_len as i64),
        found: i64::try_from(len).unwrap_or(i64::MAX),
    })
}

/// Returns the entries of an index file, without the zeros that follow them in an active segment.
pub(crate) fn without_padding(file: &[u8], entry_len: usize) -> Result<&[u8], IndexError> {
    check_len(file.len() as u64, entry_len)?;

    let used = file.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    Ok(&file[..used.next_multiple_of(entry_len)])
}
