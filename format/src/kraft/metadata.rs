//! Decoding of the data records in the KRaft metadata log and its snapshots.
//!
//! A record value starts with three unsigned varints: frame version, record type and record version. The message
//! follows in Kafka's flexible encoding.

use super::wire::Reader;
use crate::error::{DecodeError, Expected, Found};
use crate::internal_topics::InternalTopic;
use crate::uuid::Uuid;

const FRAME_VERSION: u32 = 1;

// Record types.
const TOPIC: u32 = 2;
const CONFIG: u32 = 4;
const REMOVE_TOPIC: u32 = 9;
const BEGIN_TRANSACTION: u32 = 23;
const END_TRANSACTION: u32 = 24;
const ABORT_TRANSACTION: u32 = 25;

// Resource types of a config record.
const TOPIC_RESOURCE: u8 = 2;
const BROKER_RESOURCE: u8 = 4;

/// A data record of the KRaft metadata log. Only records that affect topic configuration are decoded in full.
///
/// ```
/// use kseg_format::kraft::MetadataRecord;
///
/// let record = MetadataRecord::parse(b"\x01\x04\x00\x02\x07orders\x0dretention.ms\x03-1\x00")?;
/// let (topic, key, value) = ("orders".into(), "retention.ms".into(), Some("-1".into()));
/// assert_eq!(record, MetadataRecord::TopicConfig { topic, key, value });
/// # Ok::<(), kseg_format::DecodeError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum MetadataRecord {
    /// A topic was created.
    Topic {
        /// The topic name.
        name: String,
        /// The topic id.
        id: Uuid,
    },
    /// A topic was deleted, together with its configuration.
    RemoveTopic {
        /// The topic id.
        id: Uuid,
    },
    /// A topic configuration key was set or deleted.
    TopicConfig {
        /// The topic name.
        topic: String,
        /// The configuration key.
        key: String,
        /// The new value, or `None` if the key was deleted.
        value: Option<String>,
    },
    /// A dynamic broker configuration key was set or deleted.
    BrokerConfig {
        /// The broker's node id in decimal, or an empty string for the cluster-wide default.
        broker: String,
        /// The configuration key.
        key: String,
        /// The new value, or `None` if the key was deleted.
        value: Option<String>,
    },
    /// The start of a metadata transaction. The following records take effect only if it is committed.
    BeginTransaction,
    /// The open transaction was committed.
    EndTransaction,
    /// The open transaction was aborted.
    AbortTransaction,
    /// A record of a known type that does not affect topic configuration.
    Other,
}

impl MetadataRecord {
    /// Decodes a record value.
    ///
    /// # Errors
    /// [`DecodeError::InvalidRecord`] if the value is malformed, or has a type or version that Kafka 4.4 does not define.
    pub fn parse(value: &[u8]) -> Result<MetadataRecord, DecodeError> {
        let mut reader = Reader::for_value(value);
        reader.unsigned_in("metadata frame version", FRAME_VERSION, FRAME_VERSION)?;
        let at_type = reader.clone();
        let record_type = reader.unsigned("metadata record type")?;
        let latest = InternalTopic::ClusterMetadata.latest_version(record_type).ok_or_else(|| {
            let expected = Expected::Words("a type defined by Kafka 4.4");
            at_type.invalid("metadata record type", expected, Found::Value(record_type.into()))
        })?;
        reader.unsigned_in("metadata record version", 0, latest)?;
        let record = match record_type {
            TOPIC => MetadataRecord::Topic {
                name: reader.string("topic name")?,
                id: Uuid::from_bytes(reader.take("topic id")?),
            },
            REMOVE_TOPIC => MetadataRecord::RemoveTopic { id: Uuid::from_bytes(reader.take("topic id")?) },
            CONFIG => config_record(&mut reader)?,
            BEGIN_TRANSACTION => MetadataRecord::BeginTransaction,
            END_TRANSACTION => MetadataRecord::EndTransaction,
            ABORT_TRANSACTION => MetadataRecord::AbortTransaction,
            _ => return Ok(MetadataRecord::Other),
        };
        reader.tagged_fields()?;
        reader.finish()?;
        Ok(record)
    }
}

fn config_record(reader: &mut Reader<'_>) -> Result<MetadataRecord, DecodeError> {
    let [resource_type] = reader.take("resource type")?;
    let name = reader.string("resource name")?;
    let key = reader.string("configuration key")?;
    let value = reader.nullable_string("configuration value")?;
    Ok(match resource_type {
        TOPIC_RESOURCE => MetadataRecord::TopicConfig { topic: name, key, value },
        BROKER_RESOURCE => MetadataRecord::BrokerConfig { broker: name, key, value },
        _ => MetadataRecord::Other,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_decode_and_every_truncation_is_rejected() {
        let id = Uuid::from_bytes(*b"0123456789abcdef");
        let broker = |value| MetadataRecord::BrokerConfig { broker: String::new(), key: "k".into(), value };
        let cases: [(&[u8], _); 9] = [
            (b"\x01\x02\x00\x02t0123456789abcdef\x00", MetadataRecord::Topic { name: "t".into(), id }),
            (b"\x01\x09\x000123456789abcdef\x00", MetadataRecord::RemoveTopic { id }),
            (b"\x01\x04\x00\x04\x01\x02k\x00\x00", broker(None)),
            (b"\x01\x04\x00\x04\x01\x02k\x01\x00", broker(Some(String::new()))),
            // Java replaces an encoded surrogate with one character, not three.
            (b"\x01\x04\x00\x04\x01\x02k\x04\xed\xa0\x80\x00", broker(Some("\u{fffd}".into()))),
            // A consumer group's configuration.
            (b"\x01\x04\x00\x20\x02g\x02k\x02v\x00", MetadataRecord::Other),
            // The transaction's name is a tagged field.
            (b"\x01\x17\x00\x01\x00\x02\x02n", MetadataRecord::BeginTransaction),
            (b"\x01\x18\x00\x00", MetadataRecord::EndTransaction),
            (b"\x01\x19\x00\x00", MetadataRecord::AbortTransaction),
        ];
        for (bytes, record) in cases {
            assert_eq!(MetadataRecord::parse(bytes), Ok(record));
            for len in 0..bytes.len() {
                assert!(MetadataRecord::parse(&bytes[..len]).is_err(), "{len} bytes of {bytes:?}");
            }
        }
    }

    #[test]
    fn unknown_layouts_are_rejected() {
        let cases: [(&[u8], _); 5] = [
            (
                b"\x02\x18\x00\x00",
                "metadata frame version at byte 0 of the record value: expected 1, found 2",
            ),
            (b"\x01\x63\x00\x00", "metadata record type at byte 1"),
            (
                b"\x01\x04\x01\x00",
                "metadata record version at byte 2 of the record value: expected 0, found 1",
            ),
            (b"\x01\x18\x00\x00\x00", "trailing data at byte 4"),
            (b"\x01\x02\x00\xff\xff\xff\xff\x0f", "topic name"),
        ];
        for (bytes, message) in cases {
            let error = MetadataRecord::parse(bytes).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
