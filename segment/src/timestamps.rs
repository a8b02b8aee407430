//! A segment's first and largest timestamps, which determine time-based rolling and retention.

pub(crate) mod verify;

use std::ops::Range;
use std::time::SystemTime;

use kseg_format::BatchHeader;
use kseg_format::{Offset, Timestamp};
use kseg_index::TimestampOffset;
use kseg_io_backends::Appender;

use crate::error::{Error, Result};
use crate::indexes::last_entry;
use crate::scan::BatchReader;
use crate::scan::Headers;
use crate::segment::{AppendState, Segment};
use crate::sync::{AtomicU64, Ordering};

/// The cached timestamp of the first batch.
///
/// It is modified under the `tail` lock. The writer may read it without the lock, because no other thread
/// truncates the segment or adds its first batch.
#[derive(Debug)]
pub(crate) struct FirstTimestamp(AtomicU64);

impl FirstTimestamp {
    /// The segment is empty or the batch has not been read. A batch with this timestamp is never cached.
    const UNKNOWN: u64 = i64::MIN as u64;

    pub(crate) fn new() -> Self {
        FirstTimestamp(AtomicU64::new(Self::UNKNOWN))
    }

    /// Relaxed is enough: the `tail` lock orders readers with concurrent changes.
    #[inline]
    pub(crate) fn known(&self) -> Option<Option<Timestamp>> {
        let raw = self.0.load(Ordering::Relaxed);
        (raw != Self::UNKNOWN).then(|| Timestamp::from_raw(raw as i64))
    }

    pub(crate) fn note(&self, _under_lock: &mut AppendState, timestamp: Option<Timestamp>) {
        self.0.store(Timestamp::to_raw(timestamp) as u64, Ordering::Relaxed);
    }

    pub(crate) fn forget(&self, _under_lock: &mut AppendState) {
        self.0.store(Self::UNKNOWN, Ordering::Relaxed);
    }
}

impl Segment {
    #[inline(never)]
    pub(crate) fn first_timestamp_in(&self, tail: &mut AppendState) -> Result<Option<Timestamp>> {
        if let Some(known) = self.first_timestamp.known() {
            return Ok(known);
        }
        let size = self.size();
        if size == 0 {
            return Ok(None);
        }
        let file = self.log.open_end()?;
        let Some((_, header)) = Headers::new(&file, 0, size).next()? else { return Ok(None) };
        let first = header.max_timestamp();
        self.first_timestamp.note(tail, first);
        Ok(first)
    }

    /// Returns the largest timestamp in the first batch, or `None` if it is missing or negative.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] if the first batch cannot be read.
    #[doc(hidden)]
    pub fn first_batch_timestamp(&self) -> Result<Option<Timestamp>> {
        Ok(self.first_timestamp_in(&mut self.tail.lock())?.filter(|t| t.get() >= 0))
    }

    /// Returns the largest timestamp in the segment and the last offset of the batch that contains it. The
    /// first call opens the time index.
    ///
    /// # Errors
    /// [`Error::Io`] if the time index cannot be opened.
    #[doc(hidden)]
    pub fn largest(&self) -> Result<TimestampOffset> {
        self.largest_in(&mut self.tail.lock())
    }

    pub(crate) fn largest_in(&self, tail: &mut AppendState) -> Result<TimestampOffset> {
        if let Some(largest) = tail.largest {
            return Ok(largest);
        }
        let largest = self.with_time_index(|index| Ok(index.last_entry()))?;
        tail.largest = Some(largest);
        tail.unverified = self.unless_stamped(largest);
        Ok(largest)
    }

    /// Returns the timestamp used for time-based retention, in milliseconds since the Unix epoch.
    ///
    /// This is the segment's largest timestamp. If that is missing or negative, it is the modification time
    /// of the `.log` file.
    ///
    /// # Errors
    /// [`Error::Io`] if the time index or the file's metadata cannot be read.
    ///
    /// Source: Kafka `LogSegment.largestTimestamp`.
    #[doc(hidden)]
    pub fn retention_time_ms(&self) -> Result<i64> {
        if let Some(timestamp) = self.largest()?.timestamp
            && timestamp.get() >= 0
        {
            return Ok(timestamp.get());
        }
        let stat = self.backend.names().stat(&self.path())?;
        let modified = stat.map_or(std::time::UNIX_EPOCH, |s| s.modified);
        Ok(match modified.duration_since(std::time::UNIX_EPOCH) {
            Ok(after) => i64::try_from(after.as_millis()).unwrap_or(i64::MAX),
            Err(before) => -i64::try_from(before.duration().as_millis()).unwrap_or(i64::MAX),
        })
    }

    /// Fails if damage hides the last batches from the indexes, so that [`largest`](Self::largest) may be too low.
    ///
    /// # Errors
    /// [`Error::Corrupt`] in that case, or [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn check_largest(&self) -> Result<()> {
        let largest = self.largest()?;
        if !self.has_stopped_early.load(Ordering::Relaxed) {
            return Ok(());
        }

        let entry = self.with_offset_index(last_entry)?;
        let file = self.log.open()?;
        let mut walk = Headers::new(&*file, entry.position.into(), self.size());
        let limit = Offset::new(self.base.get().saturating_add(1 << 31));
        while let Some((position, header)) = walk.next()? {
            // The indexes leave out a batch whose offsets do not fit the segment.
            if header.max_timestamp() > largest.timestamp {
                self.check_order(position, &header, self.base, limit)?;
            }
        }
        if walk.position() < walk.end() { Err(self.torn(walk.position(), walk.end())) } else { Ok(()) }
    }

    /// Raises `largest` to the newest timestamp in `positions`, up to the first unreadable header.
    pub(crate) fn largest_among(
        &self,
        positions: Range<u64>,
        mut largest: TimestampOffset,
    ) -> Result<TimestampOffset> {
        match self.raise_largest(positions, &mut largest) {
            Ok(()) => Ok(largest),
            Err(Error::Corrupt { .. }) => {
                self.has_stopped_early.store(true, Ordering::Relaxed);
                Ok(largest)
            }
            Err(error) => Err(error),
        }
    }

    /// Raises `largest` to the newest timestamp in `positions`. Fails at a corrupt header.
    pub(crate) fn raise_largest(&self, positions: Range<u64>, largest: &mut TimestampOffset) -> Result<()> {
        let end = self.log.open_end()?;
        let mut walk = Headers::of_tail(&end, positions.start, positions.end);
        while let Some((position, header)) = walk.next()? {
            if header.max_timestamp() > largest.timestamp
                && !has_damaged_timestamp(&*end.file, position, &header)?
            {
                *largest =
                    TimestampOffset { timestamp: header.max_timestamp(), offset: header.last_offset() };
            }
        }
        if walk.position() < walk.end() {
            self.has_stopped_early.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the modification time of the `.log` file, or `None` if the file does not exist.
    ///
    /// # Errors
    /// [`Error::Io`] if the file's metadata cannot be read.
    #[doc(hidden)]
    pub fn modified(&self) -> Result<Option<SystemTime>> {
        Ok(self.backend.names().stat(&self.path())?.map(|s| s.modified))
    }
}

/// Returns whether the largest timestamp of a batch is far after its first one, and fails the checksum.
///
/// One changed bit there could otherwise hold back retention for ever.
pub(crate) fn has_damaged_timestamp(
    file: &dyn Appender,
    position: u64,
    header: &BatchHeader,
) -> Result<bool> {
    const PLAUSIBLE_MS: i64 = 10 * 60 * 1000;

    let times = header.base_timestamp().zip(header.max_timestamp());
    if times.is_none_or(|(first, largest)| largest.get().saturating_sub(first.get()) <= PLAUSIBLE_MS) {
        return Ok(false);
    }

    match BatchReader::new(file, position, position + header.size() as u64).next() {
        Ok(found) => Ok(found.is_none_or(|(_, batch)| batch.verify().is_err())),
        Err(Error::Corrupt { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}
