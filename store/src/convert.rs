//! Conversions from the offsets and times of the API to those of a log.

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use kseg_log::Offset;
use kseg_log::record::Timestamp;

use crate::error::{Error, Result};

/// Calls `seek` with `offset` clamped to Kafka's range, and reports the original offset if it is out of range.
pub(crate) fn at_offset<T>(offset: u64, seek: impl FnOnce(Offset) -> Result<T>) -> Result<T> {
    seek(to_offset(offset)).map_err(|error| match error {
        Error::OffsetOutOfRange { path, resume_from, .. } => {
            Error::OffsetOutOfRange { path, offset, resume_from }
        }
        other => other,
    })
}

pub(crate) fn to_offset(offset: u64) -> Offset {
    Offset::new(offset.try_into().unwrap_or(i64::MAX))
}

pub(crate) fn to_timestamp(time: SystemTime) -> Timestamp {
    Timestamp::new(
        time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX),
    )
}

pub(crate) fn from_offsets(offsets: &Range<Offset>) -> Range<u64> {
    offsets.start.get().unsigned_abs()..offsets.end.get().unsigned_abs()
}
