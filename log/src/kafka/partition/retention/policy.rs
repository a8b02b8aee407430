//! The retention policy: a pure function that selects the segments to delete.
//!
//! Source: Kafka `UnifiedLog.deleteOldSegments` and `deletableSegments`.

use std::fmt;

use kseg_format::Offset;

/// The properties of a segment that retention decisions use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentFacts {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The next segment's base offset, or the log end offset for the active segment.
    pub end_offset: Offset,
    /// The segment's size in bytes.
    pub size: u64,
    /// Whether this is the active segment.
    pub last: bool,
    /// The segment's largest timestamp in milliseconds, or its file modification time if it has none. Used
    /// only by [`RetentionLimit::Time`].
    pub time_ms: i64,
}

/// A retention limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionLimit {
    /// Deletes sealed segments that are entirely below this log start offset.
    StartOffset(Offset),
    /// Deletes the oldest segments as long as at least `limit` bytes remain (`retention.bytes`).
    Size {
        /// The total size of the log in bytes.
        total: u64,
        /// The limit in bytes. A negative value disables it.
        limit: i64,
    },
    /// Deletes segments older than `limit_ms` (`retention.ms`).
    Time {
        /// The current time in Unix milliseconds.
        now_ms: i64,
        /// The maximum age in milliseconds. A negative value disables the limit.
        limit_ms: i64,
    },
}

/// The reason retention kept a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeepReason {
    /// The segment has offsets at or above the high watermark.
    HighWatermark,
    /// The segment is within the limit. Later segments are also kept, so that the log has no gap.
    WithinLimit {
        /// The segment's timestamp, for a time limit. A timestamp in the future blocks deletion of all later
        /// segments.
        time_ms: Option<i64>,
    },
    /// The segment is active and empty.
    EmptyActive,
}

/// The result of applying one retention limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionPlan {
    /// The number of segments to delete, starting with the oldest.
    pub count: usize,
    /// The base offset of the oldest segment kept, and the reason. `None` if all segments are deleted, the
    /// limit is disabled, or the log is smaller than the size limit.
    pub held_back: Option<(Offset, KeepReason)>,
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeepReason::HighWatermark => f.write_str("the segment extends past the high watermark"),
            KeepReason::WithinLimit { time_ms: Some(ms) } => {
                write!(f, "the segment's largest timestamp {ms} is within the retention time")
            }
            KeepReason::WithinLimit { time_ms: None } => {
                f.write_str("the segment is within the retention limit")
            }
            KeepReason::EmptyActive => f.write_str("the segment is active and empty"),
        }
    }
}

/// Computes how many of the oldest segments to delete under `limit`.
///
/// `segments` must be ordered oldest first. Iteration stops at the first segment to keep.
///
/// # Errors
/// Returns the first error from `segments`.
pub fn plan_retention<E>(
    segments: impl Iterator<Item = Result<SegmentFacts, E>>,
    high_watermark: Offset,
    limit: RetentionLimit,
) -> Result<RetentionPlan, E> {
    let mut decision = RetentionPlan::default();
    let mut spare = match limit {
        RetentionLimit::Size { limit, .. } if limit < 0 => return Ok(decision),
        RetentionLimit::Size { total, limit } => match total.checked_sub(limit as u64) {
            Some(spare) => spare,
            None => return Ok(decision),
        },
        RetentionLimit::Time { limit_ms, .. } if limit_ms < 0 => return Ok(decision),
        _ => 0,
    };
    for segment in segments {
        let segment = segment?;
        let held = if high_watermark < segment.end_offset {
            Some(KeepReason::HighWatermark)
        } else {
            let (goes, time_ms) = match limit {
                RetentionLimit::StartOffset(start) => (!segment.last && segment.end_offset <= start, None),
                RetentionLimit::Size { .. } => match spare.checked_sub(segment.size) {
                    Some(rest) => {
                        spare = rest;
                        (true, None)
                    }
                    None => (false, None),
                },
                // The difference between two timestamps can overflow `i64`.
                RetentionLimit::Time { now_ms, limit_ms } => {
                    let age = i128::from(now_ms) - i128::from(segment.time_ms);
                    (age > i128::from(limit_ms), Some(segment.time_ms))
                }
            };
            match (goes, segment.last && segment.size == 0) {
                (false, _) => Some(KeepReason::WithinLimit { time_ms }),
                (true, true) => Some(KeepReason::EmptyActive),
                (true, false) => None,
            }
        };
        if let Some(why) = held {
            decision.held_back = Some((segment.base_offset, why));
            break;
        }
        decision.count += 1;
    }
    Ok(decision)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// Segments as (base, size, time); the last one ends at `end`.
    fn count(
        list: &[(i64, u64, i64)],
        end: i64,
        high_watermark: i64,
        limit: RetentionLimit,
    ) -> RetentionPlan {
        let facts = list.iter().enumerate().map(|(i, &(base, size, time_ms))| {
            let end_offset = Offset::new(list.get(i + 1).map_or(end, |next| next.0));
            let (base_offset, last) = (Offset::new(base), i + 1 == list.len());
            Ok::<_, Infallible>(SegmentFacts { base_offset, end_offset, size, last, time_ms })
        });
        match plan_retention(facts, Offset::new(high_watermark), limit) {
            Ok(decision) => decision,
            Err(never) => match never {},
        }
    }

    #[test]
    fn segment_expires_when_its_newest_record_does() {
        let list = [(0, 200, 39_000_000), (2, 100, 42_600_000)];
        let at = |now_ms| count(&list, 3, 3, RetentionLimit::Time { now_ms, limit_ms: 3_600_000 }).count;
        assert_eq!(at(42_600_000), 0);
        assert_eq!(at(42_600_001), 1);
    }

    #[test]
    fn segments_at_or_above_the_high_watermark_are_kept() {
        let list = [(0, 100, 0), (100, 100, 0), (200, 50, 0)];
        let at = |hw| count(&list, 250, hw, RetentionLimit::Time { now_ms: 1_000_000, limit_ms: 1 }).count;
        assert_eq!((at(150), at(200), at(0), at(250)), (1, 2, 0, 3));
    }

    #[test]
    fn future_timestamp_holds_back_later_segments() {
        let now_ms = 1_700_000_000_000;
        let list = [(0, 100, now_ms + 31_536_000_000), (10, 100, now_ms - 2000), (20, 100, now_ms)];
        let by_time = count(&list, 30, 30, RetentionLimit::Time { now_ms, limit_ms: 1000 });
        assert_eq!(by_time.count, 0);
        let why = KeepReason::WithinLimit { time_ms: Some(now_ms + 31_536_000_000) };
        assert_eq!(by_time.held_back, Some((Offset::ZERO, why)));
        assert_eq!(count(&list, 30, 30, RetentionLimit::Size { total: 300, limit: 1 }).count, 2);
    }

    #[test]
    fn size_limit_keeps_at_least_that_many_bytes() {
        let list = [(0, 1000, 0), (10, 1000, 0), (20, 1000, 0), (30, 500, 0)];
        let at = |limit| count(&list, 35, 35, RetentionLimit::Size { total: 3500, limit }).count;
        assert_eq!((at(2000), at(2500), at(3501), at(0), at(-1)), (1, 1, 0, 4, 0));
    }

    #[test]
    fn empty_active_segment_is_kept() {
        let list = [(0, 100, 0), (10, 0, 0)];
        let decision = count(&list, 10, 10, RetentionLimit::Time { now_ms: 1_000_000, limit_ms: 1 });
        assert_eq!(decision.count, 1);
        assert_eq!(decision.held_back, Some((Offset::new(10), KeepReason::EmptyActive)));
    }

    #[test]
    fn start_offset_never_removes_the_last_segment() {
        let list = [(0, 5, 0), (5, 5, 0), (10, 5, 0)];
        let at = |start| count(&list, 15, 15, RetentionLimit::StartOffset(Offset::new(start))).count;
        assert_eq!((at(1), at(6), at(15)), (0, 1, 2));
    }

    #[test]
    fn extreme_times_do_not_wrap() {
        let list = [(0, 1, i64::MIN), (1, 1, i64::MAX)];
        let limit = RetentionLimit::Time { now_ms: i64::MAX, limit_ms: i64::MAX };
        assert_eq!(count(&list, 2, 2, limit).count, 1);
    }

    #[test]
    fn only_a_negative_limit_is_disabled() {
        let plan = |limit| count(&[(0, 100, 0)], 10, 10, limit);
        assert_eq!(plan(RetentionLimit::Time { now_ms: 5, limit_ms: -1 }), RetentionPlan::default());
        assert_eq!(plan(RetentionLimit::Size { total: u64::MAX, limit: -1 }), RetentionPlan::default());
        assert_eq!(plan(RetentionLimit::Time { now_ms: 5, limit_ms: 0 }).count, 1);
    }

    #[test]
    fn keep_reason_names_the_timestamp() {
        let reason = KeepReason::WithinLimit { time_ms: Some(42) };
        assert_eq!(reason.to_string(), "the segment's largest timestamp 42 is within the retention time");
    }
}
