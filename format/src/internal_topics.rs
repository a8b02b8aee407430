//! Decoders for the records of `__consumer_offsets`, `__transaction_state` and `__cluster_metadata`.
//!
//! Every record type and version of Kafka 4.4.0 is supported. Field names match the output of `kafka-dump-log`.
//!
//! ```
//! use kseg_format::internal_topics::InternalTopic;
//!
//! let key = b"\0\x01\0\x07billing\0\x06orders\0\0\0\x03";
//! let value = b"\0\0\0\0\0\0\0\0\0\x2a\0\0\0\0\0\0\0\0\0\0";
//! let record = InternalTopic::ConsumerOffsets.decode(Some(key), Some(value))?;
//! assert_eq!(record.name, "OffsetCommit");
//! assert_eq!(record.key.text("group"), Some("billing"));
//! assert_eq!(record.value.int("offset"), Some(42));
//! # Ok::<(), kseg_format::internal_topics::InternalRecordError>(())
//! ```

mod decoder;
mod schema;
#[rustfmt::skip]
mod tables;
mod value;

use std::fmt;

use crate::error::{DecodeError, debug_as_message};
use crate::kraft::wire::Reader;
use crate::newer::NewerFormat;
use schema::RecordType;
pub use value::Value;

type Result<T, E = InternalRecordError> = std::result::Result<T, E>;

/// A topic whose records are written by Kafka itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InternalTopic {
    /// `__consumer_offsets`: committed offsets and group membership.
    ConsumerOffsets,
    /// `__transaction_state`: the state of each transactional id.
    TransactionState,
    /// `__cluster_metadata`: the KRaft metadata log and its snapshots.
    ClusterMetadata,
}

/// A decoded record of an internal topic.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct InternalRecord<'a> {
    /// The numeric record type.
    pub type_id: i16,
    /// The name of the record type, such as `OffsetCommit` or `PartitionChange`.
    pub name: &'static str,
    /// The key's fields, or [`Value::Null`] for cluster metadata.
    pub key: Value<'a>,
    /// The value's version, or `None` for a tombstone.
    pub version: Option<i16>,
    /// The value's fields, or [`Value::Null`] for a tombstone.
    pub value: Value<'a>,
}

impl InternalTopic {
    /// Returns the internal topic with this name.
    pub fn from_name(topic: &str) -> Option<InternalTopic> {
        match topic {
            "__consumer_offsets" => Some(Self::ConsumerOffsets),
            "__transaction_state" => Some(Self::TransactionState),
            "__cluster_metadata" => Some(Self::ClusterMetadata),
            _ => None,
        }
    }

    /// Decodes a data record. Unknown tagged fields are skipped.
    ///
    /// # Errors
    /// Fails if the type or version is unknown, or if the record is malformed or holds more than 2^21 values.
    pub fn decode<'a>(self, key: Option<&'a [u8]>, value: Option<&'a [u8]>) -> Result<InternalRecord<'a>> {
        if self == Self::ClusterMetadata {
            return metadata(value.unwrap_or_default(), false);
        }
        let prefix = |reader: &mut Reader<'_>, field, part| {
            reader
                .i16(field)
                .map_err(|error| malformed(error, format!("Could not read version from {part}'s buffer.")))
        };
        let failed = |fault: decoder::Fault, version, part| {
            fault.into_error(|cause| {
                format!("Could not read record with version {version} from {part}'s buffer due to: {cause}.")
            })
        };
        let reader = &mut Reader::for_key(key.ok_or(InternalRecordError::MissingKey)?);
        let kind = self.record_type(prefix(reader, "record type", "key")?)?;
        let key = decoder::key(reader, kind).map_err(|fault| failed(fault, kind.id, "key"))?;
        let mut record =
            InternalRecord { type_id: kind.id, name: kind.name, key, version: None, value: Value::Null };
        if let Some(reader) = &mut value.map(Reader::for_value) {
            let version = known_version(kind, prefix(reader, "record version", "value")?)?;
            record.version = Some(version);
            record.value =
                decoder::value(reader, kind, version).map_err(|fault| failed(fault, version, "value"))?;
        }
        Ok(record)
    }

    /// Decodes like [`decode`](Self::decode), but tries the latest known layout on cluster metadata of a newer
    /// version, as `kafka-dump-log` does. The fields of such a record may be wrong.
    ///
    /// # Errors
    /// See [`decode`](Self::decode).
    pub fn decode_lenient<'a>(
        self,
        key: Option<&'a [u8]>,
        value: Option<&'a [u8]>,
    ) -> Result<InternalRecord<'a>> {
        match self {
            Self::ClusterMetadata => metadata(value.unwrap_or_default(), true),
            _ => self.decode(key, value),
        }
    }

    fn record_type(self, type_id: i16) -> Result<&'static RecordType> {
        let types = match self {
            Self::ConsumerOffsets => tables::CONSUMER_OFFSETS,
            Self::TransactionState => tables::TRANSACTION_STATE,
            Self::ClusterMetadata => tables::CLUSTER_METADATA,
        };
        types.iter().find(|kind| kind.id == type_id).ok_or(InternalRecordError::UnknownType { type_id })
    }

    /// Returns the latest version of a record type, or `None` if the type is unknown.
    pub(crate) fn latest_version(self, type_id: u32) -> Option<u32> {
        self.record_type(type_id.try_into().ok()?).ok()?.latest.try_into().ok()
    }
}

/// Decodes a frame version, a record type, a record version and a flexible message.
fn metadata(value: &[u8], lenient: bool) -> Result<InternalRecord<'_>> {
    let mut reader = Reader::for_value(value);
    let mut prefix = |field| {
        let read = reader.clone().unsigned(field);
        read.map_err(|error| malformed(error, format!("Error while reading {field}")))?;
        let number = reader.unsigned_in(field, 0, 0x7fff).map(|number| number as i16);
        number.map_err(|error| malformed(error, format!("Value for {field} was too large.")))
    };
    let frame = prefix("frame version")?;
    if frame != 1 {
        return Err(InternalRecordError::UnknownFrame { version: frame });
    }
    let (type_id, version) = (prefix("type")?, prefix("version")?);
    let kind = InternalTopic::ClusterMetadata.record_type(type_id)?;
    let version = if lenient { version } else { known_version(kind, version)? };
    let value = decoder::value(&mut reader, kind, version)
        .map_err(|fault| fault.into_error(|_| format!("Failed to deserialize record with type {type_id}")))?;
    let left = reader.remaining();
    reader
        .finish()
        .map_err(|error| malformed(error, format!("Found {left} byte(s) of garbage after {type_id}")))?;
    Ok(InternalRecord { type_id, name: kind.name, key: Value::Null, version: Some(version), value })
}

fn known_version(kind: &RecordType, version: i16) -> Result<i16> {
    let unknown = InternalRecordError::UnknownVersion { type_id: kind.id, version };
    (0..=kind.latest).contains(&version).then_some(version).ok_or(unknown)
}

fn malformed(source: DecodeError, kafka_message: String) -> InternalRecordError {
    InternalRecordError::Malformed { source, kafka_message }
}

/// An error from [`InternalTopic::decode`]. Unknown types and versions usually come from a newer Kafka release.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum InternalRecordError {
    /// The topic requires a key, but the record has none.
    MissingKey,
    /// A cluster metadata record has a frame version other than 1.
    UnknownFrame {
        /// The frame version.
        version: i16,
    },
    /// The record type is unknown.
    UnknownType {
        /// The record type.
        type_id: i16,
    },
    /// The value's version is unknown.
    UnknownVersion {
        /// The record type.
        type_id: i16,
        /// The version.
        version: i16,
    },
    /// The key or value does not match its schema.
    Malformed {
        /// The field and its position.
        source: DecodeError,
        /// The message that Kafka reports for this record.
        kafka_message: String,
    },
}

debug_as_message!(InternalRecordError);

impl InternalRecordError {
    /// Returns the unknown value if a newer Kafka probably wrote the record.
    #[doc(hidden)]
    pub fn newer(&self) -> Option<NewerFormat> {
        match *self {
            Self::UnknownFrame { version: version @ 2.. } => Some(NewerFormat::new("frame version", version)),
            Self::UnknownType { type_id: id @ 0.. } => Some(NewerFormat::new("record type", id)),
            Self::UnknownVersion { version: version @ 0.., .. } => {
                Some(NewerFormat::new("record version", version))
            }
            _ => None,
        }
    }
}

impl fmt::Display for InternalRecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingKey => f.write_str("the record has no key"),
            Self::UnknownFrame { version } => write!(f, "unknown frame version {version}"),
            Self::UnknownType { type_id } => write!(f, "unknown record type {type_id}"),
            Self::UnknownVersion { type_id, version } => {
                write!(f, "unknown version {version} of record type {type_id}")
            }
            Self::Malformed { source, .. } => source.fmt(f),
        }
    }
}

impl std::error::Error for InternalRecordError {}
