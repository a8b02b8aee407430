//! A segment's first and largest timestamps, which determine time-based rolling and retention.

use std::time::SystemTime;

use kseg_format::Timestamp;
use kseg_index::TimestampOffset;

use crate::error::Result;
use crate::scan::Headers;
use crate::segment::{Segment, Tail};
use crate::sync::{AtomicU64, Ordering};

/// Timestamp of the first batch, once it is known.
///
/// Changed under the tail's lock. The appending side, which alone truncates and adds a first batch, also looks without it.
#[derive(Debug)]
pub(crate) struct FirstTimestamp(AtomicU64);

impl FirstTimestamp {
    /// No batch, or one that was not looked at. A batch that has this for its timestamp is read each time.
    const UNKNOWN: u64 = i64::MIN as u64;

    pub(crate) fn new() -> Self {
        FirstTimestamp(AtomicU64::new(Self::UNKNOWN))
    }

    /// Whoever looks beside a change holds the lock, which orders them: so Relaxed.
    #[inline]
    pub(crate) fn known(&self) -> Option<Option<Timestamp>> {
        let raw = self.0.load(Ordering::Relaxed);
        (raw != Self::UNKNOWN).then(|| Timestamp::from_raw(raw as i64))
    }

    pub(crate) fn note(&self, _under_lock: &mut Tail, timestamp: Option<Timestamp>) {
        self.0.store(Timestamp::to_raw(timestamp) as u64, Ordering::Relaxed);
    }

    pub(crate) fn forget(&self, _under_lock: &mut Tail) {
        self.0.store(Self::UNKNOWN, Ordering::Relaxed);
    }
}

impl Segment {
    #[inline(never)]
    pub(crate) fn first_timestamp_in(&self, tail: &mut Tail) -> Result<Option<Timestamp>> {
        if let Some(known) = self.first_timestamp.known() {
            return Ok(known);
        }
        let size = self.size();
        if size == 0 {
            return Ok(None);
        }
        let file = self.log.open()?;
        let Some((_, header)) = Headers::new(&*file, 0, size).next()? else { return Ok(None) };
        let first = header.max_timestamp();
        self.first_timestamp.note(tail, first);
        Ok(first)
    }

    /// Largest timestamp of the first batch, where it has one that is not negative.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`] where the first batch cannot be read.
    pub fn first_batch_timestamp(&self) -> Result<Option<Timestamp>> {
        Ok(self.first_timestamp_in(&mut self.tail.lock())?.filter(|t| t.get() >= 0))
    }

    /// Largest timestamp in the segment and the last offset of the batch that has it. Opens the time index at its
    /// first use.
    ///
    /// # Errors
    /// [`Error::Io`] where the time index cannot be opened.
    pub fn largest(&self) -> Result<TimestampOffset> {
        self.largest_in(&mut self.tail.lock())
    }

    pub(crate) fn largest_in(&self, tail: &mut Tail) -> Result<TimestampOffset> {
        if let Some(largest) = tail.largest {
            return Ok(largest);
        }
        let largest = self.with_time_index(|index| Ok(index.last_entry()))?;
        tail.largest = Some(largest);
        Ok(largest)
    }

    /// The time that retention goes by, in milliseconds: the largest timestamp, or where there is none the time of
    /// the last change of the `.log` file.
    ///
    /// # Errors
    /// [`Error::Io`] where the index or the file cannot be asked.
    ///
    /// Source: Kafka `LogSegment.largestTimestamp`.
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

    /// When the `.log` file was last changed; `None` where it is gone.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn modified(&self) -> Result<Option<SystemTime>> {
        Ok(self.backend.names().stat(&self.path())?.map(|s| s.modified))
    }
}
