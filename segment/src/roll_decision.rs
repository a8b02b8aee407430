//! Decides whether a segment must roll before an append. The log performs the roll.

use std::fmt;

use kseg_format::{Offset, Timestamp};

use crate::error::Result;
use crate::segment::Segment;

/// The inputs of [`roll_reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RollCheck {
    /// Size of the segment in bytes.
    pub size: u64,
    /// Size in bytes of the batches about to be appended.
    pub appending: u64,
    /// The maximum segment size in bytes (`segment.bytes`).
    pub size_max: u64,
    /// The segment's age in milliseconds, as returned by [`Segment::time_waited`]. May be negative.
    pub waited_ms: i64,
    /// The maximum segment age (`segment.ms`, capped at `max.compaction.lag.ms` for compacted topics).
    pub age_max_ms: i64,
    /// The jitter in milliseconds that is subtracted from `age_max_ms`.
    pub jitter_ms: i64,
    /// Whether the offset index is full.
    pub offset_index_full: bool,
    /// Whether the time index is full, apart from the slot reserved for its final entry.
    pub time_index_full: bool,
    /// Whether the append's last offset, relative to the base offset, fits in 31 bits.
    pub offset_fits: bool,
}

/// The reason why the log must start a new segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RollReason {
    /// The append would make the segment larger than `segment.bytes`.
    Size,
    /// The segment is older than `segment.ms`.
    Age,
    /// The offset index or the time index is full.
    IndexFull,
    /// The append's last offset, relative to the base offset, does not fit in 31 bits.
    OffsetRange,
}

impl fmt::Display for RollReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RollReason::Size => "the segment would exceed its maximum size",
            RollReason::Age => "the segment has exceeded its maximum age",
            RollReason::IndexFull => "an index is full",
            RollReason::OffsetRange => "the offset is too far from the base offset",
        })
    }
}

/// Returns why the log must start a new segment before an append, or `None` if the append fits.
///
/// Reaching a limit exactly does not cause a roll. An empty segment never rolls because of its age, but can
/// roll for the other reasons.
///
/// Source: Kafka `LogSegment.shouldRoll`.
#[inline]
pub fn roll_reason(check: &RollCheck) -> Option<RollReason> {
    if check.size.saturating_add(check.appending) > check.size_max {
        return Some(RollReason::Size);
    }
    if check.size > 0 && check.waited_ms > check.age_max_ms.saturating_sub(check.jitter_ms) {
        return Some(RollReason::Age);
    }
    if check.offset_index_full || check.time_index_full {
        return Some(RollReason::IndexFull);
    }
    (!check.offset_fits).then_some(RollReason::OffsetRange)
}

impl Segment {
    /// Collects the inputs of [`roll_reason`] for a pending append. Opens both indexes.
    ///
    /// The append has `appending` bytes, the largest timestamp `newest` and the last offset `last`. The
    /// limits `size_max` and `age_max_ms` are `segment.bytes` and `segment.ms`.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) or [`Error::Corrupt`](crate::Error::Corrupt) if the first batch or an index cannot be read.
    #[inline]
    pub fn roll_check(
        &self,
        now_ms: i64,
        appending: u64,
        newest: Option<Timestamp>,
        last: Offset,
        size_max: u64,
        age_max_ms: i64,
    ) -> Result<RollCheck> {
        let size = self.size();
        let full = match self.fullness.known() {
            Some(known) => known,
            None => self.with_indexes(|indexes| Ok(self.fullness.note(indexes.full()?)))?,
        };
        Ok(RollCheck {
            size,
            appending,
            size_max,
            waited_ms: if size > 0 { self.time_waited(now_ms, newest)? } else { 0 },
            age_max_ms,
            jitter_ms: self.config.roll_jitter_ms,
            offset_index_full: full.offset,
            time_index_full: full.time,
            offset_fits: self.can_hold(last),
        })
    }

    /// Returns the segment's age in milliseconds, for time-based rolling.
    ///
    /// The age is `newest` minus the timestamp of the first batch. If that timestamp is missing or negative,
    /// the age is `now_ms` minus the time at which the segment was created, opened or last emptied.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the first batch cannot be read. A corrupt one counts as having no timestamp.
    ///
    /// Source: Kafka `LogSegment.timeWaitedForRoll`.
    #[inline]
    #[doc(hidden)]
    pub fn time_waited(&self, now_ms: i64, newest: Option<Timestamp>) -> Result<i64> {
        let first = match self.first_timestamp.known() {
            Some(Some(first)) => Some(first),
            _ => match self.first_timestamp_in(&mut self.tail.lock()) {
                // Old damage must not stop appends.
                Err(crate::Error::Corrupt { .. }) => None,
                first => first?,
            },
        };
        Ok(match first {
            Some(first) if first.get() >= 0 => Timestamp::to_raw(newest).wrapping_sub(first.get()),
            _ => now_ms.wrapping_sub(self.tail.lock().created_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_ROLL: RollCheck = RollCheck {
        size: 500,
        appending: 100,
        size_max: 1000,
        waited_ms: 0,
        age_max_ms: 1000,
        jitter_ms: 0,
        offset_index_full: false,
        time_index_full: false,
        offset_fits: true,
    };

    #[test]
    fn reaching_segment_bytes_exactly_does_not_roll() {
        assert_eq!(roll_reason(&RollCheck { appending: 500, ..NO_ROLL }), None);
        assert_eq!(roll_reason(&RollCheck { appending: 501, ..NO_ROLL }), Some(RollReason::Size));
    }

    #[test]
    fn age_must_exceed_the_maximum_minus_jitter() {
        let at = |waited_ms| roll_reason(&RollCheck { waited_ms, jitter_ms: 10, ..NO_ROLL });
        assert_eq!(at(990), None);
        assert_eq!(at(991), Some(RollReason::Age));
        assert_eq!(at(-5), None);
        assert_eq!(roll_reason(&RollCheck { size: 0, waited_ms: i64::MAX, ..NO_ROLL }), None);
    }

    #[test]
    fn an_empty_segment_rolls_for_its_indexes_and_its_range() {
        assert_eq!(
            roll_reason(&RollCheck { size: 0, offset_index_full: true, ..NO_ROLL }),
            Some(RollReason::IndexFull)
        );
        assert_eq!(
            roll_reason(&RollCheck { size: 0, time_index_full: true, ..NO_ROLL }),
            Some(RollReason::IndexFull)
        );
        assert_eq!(
            roll_reason(&RollCheck { size: 0, offset_fits: false, ..NO_ROLL }),
            Some(RollReason::OffsetRange)
        );
    }

    #[test]
    fn sizes_near_the_limits_of_a_file_do_not_wrap() {
        let near = RollCheck { size: 2_147_482_800, appending: 1000, size_max: 2_147_483_647, ..NO_ROLL };
        assert_eq!(roll_reason(&near), Some(RollReason::Size));
        assert_eq!(roll_reason(&RollCheck { size: u64::MAX, ..near }), Some(RollReason::Size));
    }
}
