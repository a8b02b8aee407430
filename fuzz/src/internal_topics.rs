//! Targets for the records of Kafka's internal topics.

use kseg_format::internal_topics::InternalTopic::{self, ClusterMetadata};
use kseg_format::internal_topics::{InternalRecord, InternalRecordError, Value};
use kseg_format::kraft::MetadataRecord;

use crate::Seeds;

/// Checks that the strict, lenient and configuration-only decoders agree on a metadata record.
pub(crate) fn metadata(bytes: &[u8]) {
    let lenient = ClusterMetadata.decode_lenient(None, Some(bytes));
    let config = MetadataRecord::parse(bytes);
    let Ok(record) = ClusterMetadata.decode(None, Some(bytes)).map_err(|error| error.to_string()) else {
        return;
    };
    assert_eq!(lenient.unwrap().name, record.name);
    assert!(ClusterMetadata.decode(None, Some(&bytes[..bytes.len() - 1])).is_err());
    match config {
        Ok(MetadataRecord::Topic { id, .. } | MetadataRecord::RemoveTopic { id }) => {
            assert_eq!(record.value.get("topicId"), Some(&Value::Uuid(id)))
        }
        Ok(
            MetadataRecord::TopicConfig { topic: name, key, value }
            | MetadataRecord::BrokerConfig { broker: name, key, value },
        ) => {
            assert_eq!(
                ["resourceName", "name", "value"].map(|field| record.value.text(field)),
                [Some(&*name), Some(&*key), value.as_deref()]
            );
        }
        _ => {}
    }
}

/// Checks that a record and its tombstone have the same key. The input is a key length, the key and the value.
pub(crate) fn keyed(topic: InternalTopic, bytes: &[u8]) {
    if let Ok(record) = decode(topic, bytes, false).map_err(|error| error.to_string()) {
        let tombstone = decode(topic, bytes, true).unwrap();
        assert_eq!((tombstone.key, tombstone.value), (record.key, Value::Null));
    }
}

fn decode(
    topic: InternalTopic,
    bytes: &[u8],
    tombstone: bool,
) -> Result<InternalRecord<'_>, InternalRecordError> {
    let (key, value) = bytes.split_first().and_then(|(&len, rest)| rest.split_at_checked(len.into())).unzip();
    topic.decode(key, value.filter(|_| !tombstone))
}

/// Returns seeds for each known type and version. Small bytes are plausible lengths and counts.
fn seeds(prefix: impl Fn(u8, u8) -> Vec<u8>, error: impl Fn(&[u8]) -> Option<InternalRecordError>) -> Seeds {
    let prefixes = (0..40)
        .flat_map(|id| (0..8).map(move |version| (id, version)))
        .map(|(id, version)| prefix(id, version));
    let known =
        prefixes.filter(|prefix| matches!(error(prefix), Some(InternalRecordError::Malformed { .. })));
    known.flat_map(|prefix| [0, 1, 2].map(|byte| [&prefix[..], &[byte; 160]].concat())).collect()
}

pub(crate) fn metadata_seeds() -> Seeds {
    let mut seeds =
        seeds(|id, version| vec![1, id, version], |bytes| ClusterMetadata.decode(None, Some(bytes)).err());
    seeds.extend(CONFIG_RECORDS.map(<[u8]>::to_vec));
    seeds
}

pub(crate) fn keyed_seeds(topic: InternalTopic) -> Seeds {
    let prefix = |id, version| vec![10, 0, id, 0, 0, 0, 0, 0, 0, 0, 0, 0, version];
    let mut seeds = seeds(prefix, |bytes| decode(topic, bytes, false).err());
    // A classic group with one member, whose subscription and assignment are embedded messages.
    let embedded = [&[0u8, 0, 0, 24][..], &[0; 24]].concat();
    seeds.push(
        [&prefix(2, 0)[..], b"\0\x08consumer", &[0; 11], &[1], &[0; 10], &embedded, &embedded].concat(),
    );
    seeds
}

/// One metadata record of each type that affects topic configuration.
pub(crate) const CONFIG_RECORDS: [&[u8]; 8] = [
    b"\x01\x02\x00\x02t0123456789abcdef\x00",
    b"\x01\x17\x00\x00",
    b"\x01\x04\x00\x02\x02t\x0dretention.ms\x03-1\x00",
    b"\x01\x04\x00\x04\x01\x11log.retention.ms\x025\x00",
    b"\x01\x18\x00\x00",
    b"\x01\x17\x00\x00",
    b"\x01\x09\x000123456789abcdef\x00",
    b"\x01\x19\x00\x00",
];
