//! Validation settings and checks for leader appends.

use super::error::{RecordFaultKind, ValidationError};
use super::fault::BatchFault;
use crate::batch::header::BatchHeader;
use crate::codec::{Codec, TimestampType};
use crate::number::{LeaderEpoch, Offset, Timestamp};
use crate::origin::Origin;
use crate::records::RecordsSummary;

/// The compression level for each codec that supports levels.
#[allow(clippy::exhaustive_structs, reason = "the three topic settings")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Levels {
    /// `compression.gzip.level`: 1 to 9, or -1. Default: -1.
    pub gzip: i32,
    /// `compression.lz4.level`: 1 to 17. Default: 9.
    pub lz4: i32,
    /// `compression.zstd.level`: -131072 to 22. Default: 3.
    pub zstd: i32,
}

impl Default for Levels {
    fn default() -> Levels {
        Levels { gzip: -1, lz4: 9, zstd: 3 }
    }
}

impl Levels {
    /// Returns the level for `codec`, or `None` if the codec has no levels.
    pub fn of(&self, codec: Codec) -> Option<i32> {
        match codec {
            Codec::Gzip => Some(self.gzip),
            Codec::Lz4 => Some(self.lz4),
            Codec::Zstd => Some(self.zstd),
            Codec::None | Codec::Snappy => None,
        }
    }
}

/// The settings that a leader uses to validate and store appended records.
#[allow(clippy::exhaustive_structs, reason = "to be used with `..LeaderRules::default()`")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderRules {
    /// The source of the append. Default: [`Origin::Client`].
    pub origin: Origin,
    /// Whether the topic is compacted, in which case every record needs a key. Default: `false`.
    pub compacted: bool,
    /// The codec for stored batches. `None` (the default) keeps the producer's codec, and uses its default
    /// level if a batch is rebuilt.
    pub target_codec: Option<Codec>,
    /// The compression levels for `target_codec`.
    pub levels: Levels,
    /// The timestamp type of stored batches. Default: `CreateTime`.
    pub timestamp_type: TimestampType,
    /// How far a `CreateTime` timestamp may be before `now`, in milliseconds. Default: `i64::MAX`.
    pub timestamp_before_max_ms: i64,
    /// How far a `CreateTime` timestamp may be after `now`, in milliseconds. Default: 3,600,000 (one hour).
    pub timestamp_after_max_ms: i64,
    /// The current time, used to check timestamps and as the append time. Default: 0.
    pub now: Timestamp,
    /// The leader epoch to write into the batch. Default: 0.
    pub leader_epoch: LeaderEpoch,
    /// The maximum decompressed size of a batch's records in bytes. Larger batches are rejected. Default:
    /// `i32::MAX`.
    ///
    /// Lower this if clients are untrusted. A batch within `max.message.bytes` can expand a thousandfold, and
    /// Kafka limits only records. An append can use this much memory if the batch is rebuilt or holds one large
    /// record. In addition, each invalid record, which may be as small as 7 bytes, adds 40 bytes to the
    /// error.
    pub decompressed_limit: usize,
}

impl Default for LeaderRules {
    fn default() -> LeaderRules {
        LeaderRules {
            origin: Origin::Client,
            compacted: false,
            target_codec: None,
            levels: Levels::default(),
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 3_600_000,
            now: Timestamp::new(0),
            leader_epoch: LeaderEpoch::new(0),
            decompressed_limit: i32::MAX as usize,
        }
    }
}

impl LeaderRules {
    /// Returns the append time to store, or `None` for `CreateTime`.
    pub(super) fn log_append_time(&self) -> Option<Timestamp> {
        match self.timestamp_type {
            TimestampType::LogAppendTime => Some(self.now),
            TimestampType::CreateTime => None,
        }
    }

    /// Returns the per-record checks for a batch.
    #[inline]
    pub(super) fn record_checks(&self, header: &BatchHeader) -> RecordChecks {
        // Timestamp differences wrap on overflow, as in Java.
        RecordChecks {
            key_needed: self.compacted,
            create_time: self.timestamp_type == TimestampType::CreateTime,
            flagged: header.timestamp_type() == Some(TimestampType::LogAppendTime),
            now: self.now.get(),
            before_max: self.timestamp_before_max_ms,
            after_max: self.timestamp_after_max_ms,
        }
    }
}

/// The result of validating an append and assigning its offsets.
#[non_exhaustive]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Assigned {
    /// The last assigned offset plus one.
    pub next_offset: Offset,
    /// The largest timestamp of the stored records.
    pub max_timestamp: Option<Timestamp>,
    /// The append time written to the batch, or `None` for `CreateTime`.
    pub log_append_time: Option<Timestamp>,
    /// Whether the batch was rebuilt. If so, the caller must check its size again.
    pub sizes_may_have_changed: bool,
    /// The number of records in the append.
    pub record_count: u64,
    /// The number of records re-encoded in another codec or format version. Kafka: `numRecordsConverted`.
    pub converted_records: u64,
    /// The total uncompressed size in bytes, including headers, of the batches that were decompressed or
    /// rebuilt. Kafka: `temporaryMemoryBytes`.
    pub temporary_bytes: u64,
}

/// The checks applied to each record of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordChecks {
    key_needed: bool,
    create_time: bool,
    flagged: bool,
    now: i64,
    before_max: i64,
    after_max: i64,
}

impl RecordChecks {
    /// Returns the first check that a record fails. `timestamp` is -1 if absent.
    #[inline(always)]
    pub(super) fn fault(&self, has_key: bool, timestamp: i64) -> Option<RecordFaultKind> {
        if self.key_needed && !has_key {
            return Some(RecordFaultKind::Key);
        }
        if self.create_time && timestamp != -1 {
            let fits = self.now.wrapping_sub(timestamp) <= self.before_max
                && timestamp.wrapping_sub(self.now) <= self.after_max;
            if fits { None } else { Some(self.out_of_range(timestamp)) }
        } else if self.flagged {
            Some(RecordFaultKind::AppendTime { found: Timestamp::from_raw(timestamp) })
        } else {
            None
        }
    }

    #[cold]
    fn out_of_range(&self, timestamp: i64) -> RecordFaultKind {
        RecordFaultKind::Timestamp {
            found: Timestamp::new(timestamp),
            least: Timestamp::new(self.now.saturating_sub(self.before_max)),
            most: Timestamp::new(self.now.saturating_add(self.after_max)),
        }
    }

    /// Returns `true` if the summary proves that all records are valid. Otherwise each record must be
    /// checked.
    #[inline]
    pub(super) fn admit(&self, records: &RecordsSummary) -> bool {
        if self.flagged || self.key_needed && records.null_key {
            return false;
        }
        if !self.create_time {
            return true;
        }
        // Checking the two extremes covers every timestamp, unless a difference overflows.
        let (Some(behind), Some(ahead)) =
            (self.now.checked_sub(records.oldest), records.newest.checked_sub(self.now))
        else {
            return false;
        };
        behind <= self.before_max && ahead <= self.after_max
    }
}

/// Runs the batch-level checks. `head` is the first header of the append.
#[inline]
pub(super) fn check_batch(
    head: &BatchHeader,
    header: &BatchHeader,
    origin: Origin,
) -> Result<(), ValidationError> {
    if head.magic() != header.magic() {
        return Err(ValidationError::batch(BatchFault::Magic {
            expected: head.magic(),
            found: header.magic(),
        }));
    }
    if origin != Origin::Client {
        return Ok(());
    }
    if let Some(count) = header.records_count() {
        let by_offsets = header.last_offset().get().wrapping_sub(header.raw_base_offset()).wrapping_add(1);
        if by_offsets <= 0 {
            return Err(ValidationError::batch(BatchFault::LastOffset {
                base: Offset::new(header.raw_base_offset()),
                found: header.last_offset(),
            }));
        }
        if count <= 0 {
            return Err(ValidationError::batch(BatchFault::Count { found: count }));
        }
        if i64::from(count) != by_offsets {
            let fault = BatchFault::CountAndOffsets { expected: by_offsets, found: count };
            return Err(ValidationError::batch(fault));
        }
    }
    if header.is_control() {
        return Err(ValidationError::batch(BatchFault::Control));
    }
    if header.producer_id().is_some_and(|id| id.get() >= 0) && header.raw_base_sequence() < 0 {
        return Err(ValidationError::batch(BatchFault::Sequence { found: header.raw_base_sequence() }));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    /// Numbers near each other, near `now`, and near the ends.
    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![-3i64..1000, Just(i64::MIN), Just(i64::MAX), any::<i64>(), i64::MAX - 1000..=i64::MAX]
    }

    proptest! {
        #![proptest_config(sample::property_config!(256))]
        #[test]
        fn admitted_summary_implies_every_record_is_valid(
            records in proptest::collection::vec((any::<bool>(), number()), 1..6),
            (key_needed, create_time, flagged) in any::<(bool, bool, bool)>(),
            (now, before_max, after_max) in (number(), number(), number()),
        ) {
            let checks = RecordChecks { key_needed, create_time, flagged, now, before_max, after_max };
            let summary = RecordsSummary {
                count: records.len() as u64,
                oldest: records.iter().map(|record| record.1).min().unwrap_or_default(),
                newest: records.iter().map(|record| record.1).max().unwrap_or_default(),
                null_key: records.iter().any(|record| !record.0),
            };
            let at_fault = records.iter().any(|record| checks.fault(record.0, record.1).is_some());
            prop_assert!(!(checks.admit(&summary) && at_fault));
        }
    }

    #[test]
    fn typical_records_are_admitted_by_their_summary() {
        let rules = LeaderRules { now: Timestamp::new(1_000_000), ..LeaderRules::default() };
        let checks = RecordChecks {
            key_needed: rules.compacted,
            create_time: true,
            flagged: false,
            now: rules.now.get(),
            before_max: rules.timestamp_before_max_ms,
            after_max: rules.timestamp_after_max_ms,
        };
        let summary = RecordsSummary { count: 2, oldest: 0, newest: 1_000_100, null_key: true };
        assert!(checks.admit(&summary));
        assert!(!RecordChecks { key_needed: true, ..checks }.admit(&summary));
        assert!(!checks.admit(&RecordsSummary { newest: 5_000_000, ..summary }));
    }
}
