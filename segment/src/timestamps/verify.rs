//! Checks that the time index has the segment's largest timestamp, and remembers the result.
//!
//! A time index that has lost its end is still valid. Only the batch headers after its last entry show the loss, and with
//! unordered timestamps these can be most of the segment.
//!
//! The index has no room for a mark, so the result is *stamped* on its modification time: the nanoseconds become a checksum of the
//! last entry and the segment's size. A stamp is a cache. A changed file, a plain copy and a file system with coarse times lack
//! it, which costs one more scan.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_format::{Timestamp, crc32c_append};
use kseg_index::TimestampOffset;

#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::indexes::last_entry;
use crate::segment::Segment;
use crate::sync::Ordering;

/// The number of bytes up to which a scan is too short to need a stamp.
const UNSTAMPED_SCAN_MAX: u64 = 32 << 10;
const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// The statement of an index that the first `size` bytes of batches have no timestamp above `largest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unverified {
    largest: TimestampOffset,
    size: u64,
}

#[doc(hidden)]
impl Segment {
    /// Returns [`retention_time_ms`](Self::retention_time_ms) after the check of [`verified_largest`](Self::verified_largest).
    /// Use this before deleting the segment, because an index can be stale.
    ///
    /// # Errors
    /// [`Error::Io`] if the indexes or the `.log` file cannot be read.
    pub fn verified_retention_time_ms(&self) -> Result<i64> {
        self.verified_largest()?;
        self.retention_time_ms()
    }

    /// Returns [`largest`](Self::largest), even if the time index has lost its end. Use this before a search skips the segment.
    ///
    /// Unless the index is known to be complete, the first call reads every batch header after its last entry.
    ///
    /// # Errors
    /// [`Error::Io`] if the indexes or the `.log` file cannot be read.
    pub fn verified_largest(&self) -> Result<TimestampOffset> {
        let mut tail = self.tail.lock();
        let largest = self.largest_in(&mut tail)?;
        let Some(stated) = tail.unverified else { return Ok(largest) };
        drop(tail);

        let start = self.indexed_position(stated.largest.offset)?;
        let found = self.largest_among(start..stated.size.min(self.size()), stated.largest)?;
        if found != stated.largest {
            self.rebuild_indexes()?;
        }

        let mut tail = self.tail.lock();
        let mut largest = self.largest_in(&mut tail)?;
        // A truncation or another thread may have finished first.
        if tail.unverified.take().is_some() && found.timestamp >= largest.timestamp {
            largest = found;
            tail.largest = Some(found);
        }
        drop(tail);

        if !self.indexes().active {
            self.write_stamp(self.stamp());
        }
        Ok(largest)
    }

    /// Returns the statement of a time index that ends with `largest`, or `None` if it needs no check.
    pub(super) fn unless_stamped(&self, largest: TimestampOffset) -> Option<Unverified> {
        let size = self.size();
        let indexes = self.indexes();
        let is_stamped =
            indexes.time.modified_at_open().is_some_and(|time| is_time_index_stamp(time, largest, size));
        // Opening the index has scanned the batches after the last offset entry.
        let is_scanned = largest.timestamp.is_some()
            && indexes.offset.is_open()
            && indexes.last_offset_entry().is_ok_and(|last| last.offset <= largest.offset);

        let is_complete = size == 0 || is_stamped || is_scanned;
        (!is_complete).then_some(Unverified { largest, size })
    }

    /// Returns the stamp for the time index, if the largest timestamp is certain and a scan for it would be long.
    pub(crate) fn stamp(&self) -> Option<u32> {
        let tail = self.tail.lock();
        let largest = tail.largest?;
        let size = self.size();
        let is_certain = tail.unverified.is_none() && !self.has_stopped_early.load(Ordering::Relaxed);
        drop(tail);
        if !is_certain || size <= UNSTAMPED_SCAN_MAX {
            return None;
        }

        // Opening the index scans the batches after the last offset entry anyway.
        let scanned = self.with_offset_index(|index| {
            let last = last_entry(index)?;
            let first = if largest.offset < last.offset { index.lookup(largest.offset) } else { last };
            Ok(last.position.saturating_sub(first.position))
        });
        (u64::from(scanned.ok()?) > UNSTAMPED_SCAN_MAX).then(|| checksum(largest, size))
    }

    /// Stores a stamp, after the last write to the time index. A failure only costs a scan.
    pub(crate) fn write_stamp(&self, stamp: Option<u32>) {
        let Some(nanos) = stamp else { return };
        let path = self.indexes().time.path().to_owned();
        let Ok(Some(stat)) = self.backend.names().stat(&path) else { return };

        let modified = since_epoch(stat.modified);
        if modified.subsec_nanos() != nanos {
            // The time never moves into the future.
            let seconds = modified.as_secs().saturating_sub(u64::from(nanos > modified.subsec_nanos()));
            let _ = self.backend.names().set_modified(&path, UNIX_EPOCH + Duration::new(seconds, nanos));
        }
    }
}

/// Returns whether a time index with this modification time and `last` entry is complete for `size` bytes of batches.
pub fn is_time_index_stamp(modified: SystemTime, last: TimestampOffset, size: u64) -> bool {
    since_epoch(modified).subsec_nanos() == checksum(last, size)
}

/// Returns a number of nanoseconds. It is odd, so a coarse time never matches it.
fn checksum(largest: TimestampOffset, size: u64) -> u32 {
    let fields = [Timestamp::to_raw(largest.timestamp), largest.offset.get(), size.cast_signed()];
    (crc32c_append(0, fields.map(i64::to_be_bytes).as_flattened()) % NANOS_PER_SECOND) | 1
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
