//! Errors from decoding ([`DecodeError`]) and encoding ([`EncodeError`]) batches.
//!
//! `kafka_name` returns the exception that Kafka throws in the same situation. If Kafka fails with a generic
//! JVM error, such as an index out of bounds or memory exhaustion, it returns `CorruptRecordException` or
//! `InvalidRecordException`.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

use crate::codec::{Codec, Magic};
use crate::newer::NewerFormat;
use crate::number::{Offset, Timestamp};

/// Implements `Debug` as `Display`, so that an error that `main` returns prints its message.
macro_rules! debug_as_message {
    ($error:ty) => {
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    };
}
pub(crate) use debug_as_message;

/// The location of a decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Place {
    /// A byte position in the batch.
    Batch(usize),
    /// A byte position in the compressed payload.
    Payload(usize),
    /// A byte position in the decompressed records.
    Records(usize),
    /// A byte position in a control record's key or value.
    Control(usize),
    /// A byte position in a metadata record's value.
    Value(usize),
    /// A byte position in the key of a data record.
    Key(usize),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Batch(at) => write!(f, "byte {at} of the batch"),
            Place::Payload(at) => write!(f, "byte {at} of the compressed payload"),
            Place::Records(at) => write!(f, "byte {at} of the decompressed records"),
            Place::Control(at) => write!(f, "byte {at} of the control record"),
            Place::Key(at) => write!(f, "byte {at} of the record key"),
            Place::Value(at) => write!(f, "byte {at} of the record value"),
        }
    }
}

/// The constraint that an invalid field failed to meet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Expected {
    /// An inclusive minimum.
    AtLeast(i64),
    /// An inclusive maximum.
    AtMost(i64),
    /// An inclusive range.
    Between(i64, i64),
    /// An exact value.
    Exactly(i64),
    /// A required number of bytes.
    Bytes(u64),
    /// A constraint described in text.
    Words(&'static str),
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Expected::AtLeast(value) => write!(f, "at least {value}"),
            Expected::AtMost(value) => write!(f, "at most {value}"),
            Expected::Between(low, high) => write!(f, "{low} to {high}"),
            Expected::Exactly(value) => write!(f, "{value}"),
            Expected::Bytes(count) => write!(f, "{count} bytes"),
            Expected::Words(words) => f.write_str(words),
        }
    }
}

/// The actual content of an invalid field.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Found {
    /// The decoded value.
    Value(i64),
    /// The number of bytes available.
    Bytes(u64),
    /// A variable-length integer that exceeds the maximum encoded length.
    Overlong,
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Found::Value(value) => write!(f, "{value}"),
            Found::Bytes(count) => write!(f, "{count} bytes"),
            Found::Overlong => f.write_str("a variable-length integer with too many bytes"),
        }
    }
}

/// An error from decoding a batch or record.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecodeError {
    /// The framing, the batch header or a legacy message is corrupt. Kafka: `CorruptRecordException`.
    Corrupt {
        /// The name of the invalid field.
        field: &'static str,
        /// The location of the field.
        place: Place,
        /// The constraint that the field must meet.
        expected: Expected,
        /// The actual content of the field.
        found: Found,
    },
    /// A record, record count or control record is invalid. Kafka: `InvalidRecordException`.
    InvalidRecord {
        /// The name of the invalid field.
        field: &'static str,
        /// The location of the field.
        place: Place,
        /// The constraint that the field must meet.
        expected: Expected,
        /// The actual content of the field.
        found: Found,
    },
    /// A field's value is not valid for the requested operation. Kafka: `IllegalArgumentException`.
    IllegalArgument {
        /// The name of the invalid field.
        field: &'static str,
        /// The location of the field.
        place: Place,
        /// The constraint that the field must meet.
        expected: Expected,
        /// The actual content of the field.
        found: Found,
    },
    /// The stored checksum does not match the data. Kafka: `CorruptRecordException`.
    Checksum {
        /// The format version. Magic 2 uses CRC-32C, and older versions use CRC-32.
        magic: Magic,
        /// The checksum stored in the batch.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
        /// The base offset in the header. For a compressed legacy message, this is its last offset.
        base_offset: Offset,
        /// The last offset according to the header.
        last_offset: Offset,
    },
    /// The attributes contain an unknown codec id. Kafka: `IllegalArgumentException`.
    UnknownCodec {
        /// The codec id, from 5 to 7.
        id: u8,
        /// The location of the attributes field.
        place: Place,
    },
    /// The payload cannot be decompressed. Kafka: `KafkaException`.
    Codec {
        /// The compression codec.
        codec: Codec,
        /// The location at which decompression failed.
        place: Place,
        /// A description of the failure.
        what: Cow<'static, str>,
    },
    /// The decompressed records exceed the caller's size limit. Reported as `InvalidRecordException`,
    /// although Kafka has no such limit.
    TooLarge {
        /// The compression codec.
        codec: Codec,
        /// The maximum decompressed size in bytes.
        limit: usize,
    },
    /// The codec's Cargo feature is disabled. Kafka: `UnsupportedCompressionTypeException`.
    CodecDisabled {
        /// The disabled codec. Its Cargo feature has the same name.
        codec: Codec,
    },
    /// The batch is intact, but has a format that this release does not know. Reported as `IllegalArgumentException`.
    Newer(NewerFormat),
    /// Memory for the records could not be allocated. Reported as `KafkaException`.
    OutOfMemory {
        /// A lower bound on the required bytes, if one is known.
        size: Option<usize>,
    },
    /// A zstd frame requests a larger window than the decoder allows. Kafka: `KafkaException`.
    WindowTooLarge {
        /// The location of the frame.
        place: Place,
        /// The requested window size in bytes.
        size: u64,
        /// The maximum window size in bytes.
        limit: u64,
    },
    /// A valid record has too many headers to be copied. Reported as `KafkaException`.
    TooManyHeaders {
        /// The offset of the record.
        offset: Offset,
        /// The number of its headers.
        count: usize,
        /// The maximum number of headers in a copy.
        limit: usize,
    },
}

debug_as_message!(DecodeError);

impl DecodeError {
    /// Returns whether decoding stopped at a size or memory limit. Such an error is no evidence of damage.
    #[doc(hidden)]
    pub fn is_limit(&self) -> bool {
        matches!(
            self,
            DecodeError::TooLarge { .. }
                | DecodeError::OutOfMemory { .. }
                | DecodeError::WindowTooLarge { .. }
                | DecodeError::TooManyHeaders { .. }
        )
    }

    /// Creates a decompression error for byte `at` of the payload.
    #[cold]
    pub(crate) fn codec(codec: Codec, what: impl Into<Cow<'static, str>>, at: usize) -> DecodeError {
        DecodeError::Codec { codec, place: Place::Payload(at), what: what.into() }
    }

    #[cold]
    pub(crate) fn corrupt(
        field: &'static str,
        place: Place,
        expected: Expected,
        found: Found,
    ) -> DecodeError {
        DecodeError::Corrupt { field, place, expected, found }
    }

    #[cold]
    pub(crate) fn invalid(
        field: &'static str,
        place: Place,
        expected: Expected,
        found: Found,
    ) -> DecodeError {
        DecodeError::InvalidRecord { field, place, expected, found }
    }

    #[cold]
    pub(crate) fn illegal(
        field: &'static str,
        place: Place,
        expected: Expected,
        found: Found,
    ) -> DecodeError {
        DecodeError::IllegalArgument { field, place, expected, found }
    }

    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            DecodeError::Corrupt { .. } | DecodeError::Checksum { .. } => "CorruptRecordException",
            DecodeError::InvalidRecord { .. } | DecodeError::TooLarge { .. } => "InvalidRecordException",
            DecodeError::IllegalArgument { .. }
            | DecodeError::UnknownCodec { .. }
            | DecodeError::Newer(_) => "IllegalArgumentException",
            DecodeError::Codec { .. }
            | DecodeError::OutOfMemory { .. }
            | DecodeError::TooManyHeaders { .. }
            | DecodeError::WindowTooLarge { .. } => "KafkaException",
            DecodeError::CodecDisabled { .. } => "UnsupportedCompressionTypeException",
        }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Corrupt { field, place, expected, found }
            | DecodeError::InvalidRecord { field, place, expected, found }
            | DecodeError::IllegalArgument { field, place, expected, found } => {
                write!(f, "{field} at {place}: expected {expected}, found {found}")
            }
            DecodeError::Checksum { magic, stored, computed, base_offset, last_offset } => write!(
                f,
                "checksum mismatch in the batch at base offset {base_offset} (magic {magic}, last offset {last_offset}): \
                 stored {stored:#010x}, computed {computed:#010x}"
            ),
            DecodeError::UnknownCodec { id, place } => {
                write!(f, "unknown compression codec id at {place}: expected 0 to 4, found {id}")
            }
            DecodeError::Newer(newer) => newer.fmt(f),
            DecodeError::OutOfMemory { size: Some(size) } => {
                write!(f, "out of memory: at least {size} bytes are needed")
            }
            DecodeError::OutOfMemory { size: None } => f.write_str("out of memory for the decompressor"),
            DecodeError::WindowTooLarge { place, size, limit } => {
                write!(f, "zstd at {place}: window size: expected at most {limit}, found {size}")
            }
            DecodeError::TooManyHeaders { offset, count, limit } => write!(
                f,
                "the record at offset {offset} has {count} headers, but a copy holds at most {limit}; borrow it with `next_ref`"
            ),
            DecodeError::Codec { codec, place, what } => write!(f, "{codec} at {place}: {what}"),
            DecodeError::TooLarge { codec, limit } => {
                write!(f, "{codec}: decompressed records exceed the limit of {limit} bytes")
            }
            DecodeError::CodecDisabled { codec } => {
                write!(f, "{codec} support is disabled; enable the feature `{codec}` of kseg-format")
            }
        }
    }
}

impl Error for DecodeError {}

/// An error from building or modifying a batch.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EncodeError {
    /// A record's offset is not greater than the previous record's.
    OffsetNotIncreasing {
        /// The offset of the previous record.
        last: Offset,
        /// The rejected offset.
        found: Offset,
    },
    /// The difference between an offset and the base offset does not fit in an `i32`.
    OffsetOutOfRange {
        /// The batch's base offset.
        base: Offset,
        /// The rejected offset.
        found: Offset,
    },
    /// A timestamp is negative and is not -1, which means "no timestamp".
    NegativeTimestamp {
        /// The rejected timestamp.
        found: Timestamp,
    },
    /// The batch options conflict with each other or with a record.
    Contradiction {
        /// A description of the conflict.
        what: &'static str,
    },
    /// The format version does not support the requested feature.
    Unsupported {
        /// The format version.
        magic: Magic,
        /// The unsupported feature.
        what: &'static str,
    },
    /// The batch would exceed `i32::MAX` bytes.
    TooLarge {
        /// A lower bound on the required size in bytes.
        size: u64,
    },
    /// The compression level is outside the codec's range.
    Level {
        /// The compression codec.
        codec: Codec,
        /// The rejected compression level.
        level: i32,
        /// The lowest supported level.
        lowest: i32,
        /// The highest supported level.
        highest: i32,
    },
    /// A compression level was given for a codec that has no levels.
    NoLevels {
        /// The compression codec.
        codec: Codec,
        /// The rejected compression level.
        level: i32,
    },
    /// The codec's library failed. Kafka: `KafkaException`.
    Codec {
        /// The compression codec.
        codec: Codec,
        /// The compression library's error message.
        what: Cow<'static, str>,
    },
    /// The codec's Cargo feature is disabled. Kafka: `UnsupportedCompressionTypeException`.
    CodecDisabled {
        /// The disabled codec. Its Cargo feature has the same name.
        codec: Codec,
    },
    /// The batch being modified is corrupt.
    Damaged(DecodeError),
}

debug_as_message!(EncodeError);

impl EncodeError {
    /// Creates an error for a failure in the compression library.
    #[cold]
    pub(crate) fn codec(codec: Codec, what: impl Into<Cow<'static, str>>) -> EncodeError {
        EncodeError::Codec { codec, what: what.into() }
    }

    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            EncodeError::OffsetNotIncreasing { .. }
            | EncodeError::OffsetOutOfRange { .. }
            | EncodeError::NegativeTimestamp { .. }
            | EncodeError::Contradiction { .. }
            | EncodeError::TooLarge { .. }
            | EncodeError::Level { .. }
            | EncodeError::NoLevels { .. } => "IllegalArgumentException",
            EncodeError::Unsupported { .. } => "UnsupportedOperationException",
            EncodeError::Codec { .. } => "KafkaException",
            EncodeError::CodecDisabled { .. } => "UnsupportedCompressionTypeException",
            EncodeError::Damaged(error) => error.kafka_name(),
        }
    }
}

impl fmt::Display for EncodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EncodeError::OffsetNotIncreasing { last, found } => {
                write!(f, "offset {found} must be greater than the previous record's offset {last}")
            }
            EncodeError::OffsetOutOfRange { base, found } => {
                write!(f, "offset {found} is too far from the base offset {base}")
            }
            EncodeError::NegativeTimestamp { found } => {
                write!(f, "invalid timestamp {found}: must be non-negative or unset")
            }
            EncodeError::Contradiction { what } => f.write_str(what),
            EncodeError::Unsupported { magic, what } => {
                write!(f, "not supported by format version (magic) {magic}: {what}")
            }
            EncodeError::TooLarge { size } => {
                write!(f, "batch size of {size} bytes exceeds the maximum of {} bytes", i32::MAX)
            }
            EncodeError::Level { codec, level, lowest, highest } => {
                write!(f, "{codec} level {level}: expected {lowest} to {highest}")?;
                if *codec == Codec::Gzip { f.write_str(", excluding 0") } else { Ok(()) }
            }
            EncodeError::NoLevels { codec, level } => {
                write!(
                    f,
                    "{codec} level {level}: expected no level, because this codec does not support compression levels"
                )
            }
            EncodeError::Codec { codec, what } => write!(f, "{codec}: {what}"),
            EncodeError::CodecDisabled { codec } => {
                write!(f, "{codec} support is disabled; enable the feature `{codec}` of kseg-format")
            }
            EncodeError::Damaged(_) => f.write_str("cannot modify a corrupt batch"),
        }
    }
}

impl Error for EncodeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            EncodeError::Damaged(error) => Some(error),
            _ => None,
        }
    }
}

impl From<DecodeError> for EncodeError {
    fn from(error: DecodeError) -> EncodeError {
        EncodeError::Damaged(error)
    }
}
