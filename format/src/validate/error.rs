//! Validation errors.

use std::error::Error;
use std::fmt;

use super::fault::BatchFault;
use crate::codec::Magic;
use crate::error::{DecodeError, EncodeError, debug_as_message};
use crate::number::Timestamp;

/// The reason a well-formed record was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum RecordFaultKind {
    /// The timestamp is too far from the current time. Kafka: `InvalidTimestampException`.
    Timestamp {
        /// The record's timestamp.
        found: Timestamp,
        /// The earliest allowed timestamp: the current time minus `message.timestamp.before.max.ms`.
        least: Timestamp,
        /// The latest allowed timestamp: the current time plus `message.timestamp.after.max.ms`.
        most: Timestamp,
    },
    /// The producer used `LogAppendTime`, which only a broker may set. Kafka: `InvalidTimestampException`.
    AppendTime {
        /// The record's timestamp.
        found: Option<Timestamp>,
    },
    /// The topic is compacted and the record has no key.
    Key,
    /// An inner legacy message has a different magic than the compressed message that wraps it.
    Magic {
        /// The magic of the wrapper message.
        expected: Magic,
        /// The magic of the inner message.
        found: i8,
    },
}

impl fmt::Display for RecordFaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordFaultKind::Timestamp { found, least, most } => write!(
                f,
                "timestamp {found}: expected {least} to {most} (the range allowed by message.timestamp.before.max.ms and \
                 message.timestamp.after.max.ms)"
            ),
            RecordFaultKind::AppendTime { found } => {
                let found = Timestamp::to_raw(*found);
                write!(
                    f,
                    "timestamp {found}: producers must use CreateTime, but the batch uses LogAppendTime"
                )
            }
            RecordFaultKind::Key => f.write_str("records in a compacted topic must have a key"),
            RecordFaultKind::Magic { expected, found } => {
                write!(f, "inner message has magic {found}, but its wrapper has magic {expected}")
            }
        }
    }
}

/// A record that failed validation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct RecordFault {
    /// The zero-based index of the record in its batch.
    pub batch_index: u64,
    /// The reason the record was rejected.
    pub kind: RecordFaultKind,
}

/// An error from validating a leader append. The entire append is rejected.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValidationError {
    /// A batch is invalid as a whole. Kafka: `InvalidRecordException`.
    Batch {
        /// The reason the batch was rejected.
        fault: BatchFault,
    },
    /// One or more records of a single batch are invalid. Kafka: `RecordValidationException`.
    Records {
        /// The invalid records, in order. Never empty.
        faults: Vec<RecordFault>,
    },
    /// A message inside a compressed legacy message has a checksum mismatch. Kafka: `CorruptRecordException`.
    InnerChecksum {
        /// The zero-based index of the inner message.
        batch_index: u64,
        /// The checksum stored in the message.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
    },
    /// The records cannot be decoded.
    Decode(DecodeError),
    /// Rebuilding the batch failed.
    Encode(EncodeError),
    /// A record of a compressed batch is too large. Kafka: `InvalidRecordException`.
    RecordSize {
        /// The record's decompressed size in bytes, without its length field.
        size: usize,
        /// The value of `max.decompressed.message.bytes`.
        limit: usize,
    },
}

debug_as_message!(ValidationError);

impl ValidationError {
    #[cold]
    pub(super) fn batch(fault: BatchFault) -> ValidationError {
        ValidationError::Batch { fault }
    }

    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            ValidationError::Batch { .. } | ValidationError::RecordSize { .. } => "InvalidRecordException",
            ValidationError::Records { .. } => "RecordValidationException",
            ValidationError::InnerChecksum { .. } => "CorruptRecordException",
            ValidationError::Decode(error) => error.kafka_name(),
            ValidationError::Encode(error) => error.kafka_name(),
        }
    }

    /// Returns the class name of the exception that Kafka wraps in a `RecordValidationException`. For other
    /// errors, returns [`kafka_name`](Self::kafka_name).
    pub fn cause_name(&self) -> &'static str {
        match self {
            ValidationError::Records { faults } => {
                let of_time = |kind| {
                    matches!(kind, RecordFaultKind::Timestamp { .. } | RecordFaultKind::AppendTime { .. })
                };
                if faults.iter().any(|fault| of_time(fault.kind)) {
                    "InvalidTimestampException"
                } else {
                    "InvalidRecordException"
                }
            }
            other => other.kafka_name(),
        }
    }

    /// Returns the invalid records, or an empty slice if the error is not about individual records.
    pub fn record_faults(&self) -> &[RecordFault] {
        match self {
            ValidationError::Records { faults } => faults,
            _ => &[],
        }
    }
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValidationError::Batch { fault } => fault.fmt(f),
            ValidationError::Records { faults } => {
                write!(f, "{} record(s) failed validation", faults.len())?;
                for (i, fault) in faults.iter().take(3).enumerate() {
                    let separator = if i == 0 { ": " } else { "; " };
                    write!(f, "{separator}record {}: {}", fault.batch_index, fault.kind)?;
                }
                if faults.len() > 3 { f.write_str("; ...") } else { Ok(()) }
            }
            ValidationError::InnerChecksum { batch_index, stored, computed } => write!(
                f,
                "checksum mismatch in record {batch_index} of a compressed legacy message: stored {stored:#010x}, computed {computed:#010x}"
            ),
            ValidationError::Decode(DecodeError::OutOfMemory { .. }) => {
                f.write_str("out of memory for checking the records")
            }
            ValidationError::Decode(_) => f.write_str("failed to decode the records"),
            ValidationError::Encode(_) => f.write_str("failed to rebuild the batch"),
            ValidationError::RecordSize { size, limit } => {
                write!(f, "a record of {size} bytes exceeds max.decompressed.message.bytes = {limit}")
            }
        }
    }
}

impl Error for ValidationError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            ValidationError::Decode(error) => Some(error),
            ValidationError::Encode(error) => Some(error),
            _ => None,
        }
    }
}

impl From<DecodeError> for ValidationError {
    fn from(error: DecodeError) -> ValidationError {
        ValidationError::Decode(error)
    }
}

impl From<EncodeError> for ValidationError {
    fn from(error: EncodeError) -> ValidationError {
        ValidationError::Encode(error)
    }
}

/// The record errors collected for one batch.
#[derive(Default)]
pub(super) struct Faults(Vec<RecordFault>);

impl Faults {
    #[cold]
    pub(super) fn add(&mut self, batch_index: u64, kind: RecordFaultKind) {
        self.0.push(RecordFault { batch_index, kind });
    }

    pub(super) fn into_result(self) -> Result<(), ValidationError> {
        if self.0.is_empty() { Ok(()) } else { Err(ValidationError::Records { faults: self.0 }) }
    }
}
