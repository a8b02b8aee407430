//! Batch-level validation errors and rejection metrics.

use std::fmt;

use super::error::{RecordFaultKind, ValidationError};
use crate::codec::Magic;
use crate::error::DecodeError;
use crate::number::Offset;

/// The reason a batch was rejected as a whole.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum BatchFault {
    /// The append contains no complete batch.
    Missing,
    /// The append contains more than one batch, which is allowed only for uncompressed legacy messages.
    Second,
    /// The batch has a different magic than the first batch of the append.
    Magic {
        /// The magic of the first batch.
        expected: Magic,
        /// The magic of the rejected batch.
        found: Magic,
    },
    /// The batch's last offset is less than its base offset.
    LastOffset {
        /// The base offset of the batch.
        base: Offset,
        /// The last offset of the batch.
        found: Offset,
    },
    /// The record count is zero or negative.
    Count {
        /// The record count in the header.
        found: i32,
    },
    /// The record count does not match the batch's offset range.
    CountAndOffsets {
        /// Last offset minus base offset plus one.
        expected: i64,
        /// The record count in the header.
        found: i32,
    },
    /// A client may not write control batches.
    Control,
    /// The batch has a producer id but no valid base sequence.
    Sequence {
        /// The base sequence in the header.
        found: i32,
    },
    /// A compressed batch that needs no recompression has non-consecutive record offsets.
    OffsetDeltas,
}

impl fmt::Display for BatchFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BatchFault::Missing => f.write_str("the append contains no complete batch"),
            BatchFault::Second => f.write_str("the append must contain exactly one batch"),
            BatchFault::Magic { expected, found } => {
                write!(f, "batch has magic {found}, but the first batch has magic {expected}")
            }
            BatchFault::LastOffset { base, found } => {
                write!(f, "last offset: expected at least the base offset {base}, found {found}")
            }
            BatchFault::Count { found } => {
                write!(f, "invalid record count: expected at least 1, found {found}")
            }
            BatchFault::CountAndOffsets { expected, found } => {
                write!(f, "record count does not match the offset range: expected {expected}, found {found}")
            }
            BatchFault::Control => f.write_str("clients cannot append control batches"),
            BatchFault::Sequence { found } => {
                write!(f, "a batch with a producer id requires a non-negative base sequence, found {found}")
            }
            BatchFault::OffsetDeltas => {
                f.write_str("records in a compressed batch must have consecutive offsets starting at 0")
            }
        }
    }
}

/// The increments to Kafka's validation metrics for one rejected append.
///
/// Rejected bytes are not included. Use the size of the whole append for that metric.
///
/// Source: Kafka `LogValidator.MetricsRecorder`, `BrokerTopicMetrics`.
#[allow(clippy::exhaustive_structs, reason = "mirrors Kafka's four validation metrics")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Rejections {
    /// The number of checksum mismatches (`InvalidMessageCrcRecordsPerSec`).
    pub invalid_checksum: u64,
    /// The number of magic mismatches (`InvalidMagicNumberRecordsPerSec`).
    pub invalid_magic: u64,
    /// The number of batches with invalid offsets or sequences (`InvalidOffsetOrSequenceRecordsPerSec`).
    pub invalid_offset_or_sequence: u64,
    /// The number of records without a key sent to a compacted topic (`NoKeyCompactedTopicRecordsPerSec`).
    pub no_key: u64,
}

impl From<&ValidationError> for Rejections {
    /// Counts each invalid record, or an invalid batch once. If validation stopped at an undecodable record,
    /// earlier invalid records are not counted.
    fn from(error: &ValidationError) -> Rejections {
        let mut counts = Rejections::default();
        match error {
            ValidationError::Batch { fault } => match fault {
                BatchFault::Magic { .. } => counts.invalid_magic = 1,
                BatchFault::LastOffset { .. }
                | BatchFault::Count { .. }
                | BatchFault::CountAndOffsets { .. }
                | BatchFault::Control
                | BatchFault::Sequence { .. } => counts.invalid_offset_or_sequence = 1,
                BatchFault::Missing | BatchFault::Second | BatchFault::OffsetDeltas => {}
            },
            ValidationError::Records { faults } => {
                for fault in faults {
                    match fault.kind {
                        RecordFaultKind::Key => counts.no_key += 1,
                        RecordFaultKind::Magic { .. } => counts.invalid_magic += 1,
                        RecordFaultKind::Timestamp { .. } | RecordFaultKind::AppendTime { .. } => {}
                    }
                }
            }
            ValidationError::InnerChecksum { .. } => counts.invalid_checksum = 1,
            ValidationError::Decode(_) | ValidationError::Encode(_) | ValidationError::RecordSize { .. } => {}
        }
        counts
    }
}

impl From<&DecodeError> for Rejections {
    /// Counts a checksum mismatch once and ignores all other errors.
    fn from(error: &DecodeError) -> Rejections {
        let wrong = matches!(error, DecodeError::Checksum { .. });
        Rejections { invalid_checksum: u64::from(wrong), ..Rejections::default() }
    }
}
