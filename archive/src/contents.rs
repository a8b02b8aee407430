//! Listing an archive.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::manifest::{Manifest, Partition};
use crate::{Archive, Result};

/// The contents of an archive, returned by [`Archive::contents`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// The time of the last change.
    pub updated: SystemTime,
    /// Whether the archive holds a Kafka broker's directory instead of a store.
    pub is_broker: bool,
    /// The topics, sorted by name. A name appears again for each time that the topic was recreated.
    pub topics: Vec<ArchivedTopic>,
}

/// A topic in an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchivedTopic {
    /// The topic's name.
    pub name: String,
    /// The topic id, which is also the name of its folder in the archive.
    pub id: String,
    /// Whether the source directory had the topic at the last upload.
    pub in_source: bool,
    /// The settings, by Kafka's keys.
    pub config: BTreeMap<String, String>,
    /// The partitions in index order.
    pub partitions: Vec<ArchivedPartition>,
}

/// A partition in an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchivedPartition {
    /// The index of the partition.
    pub index: u32,
    /// The first offset that has not been deleted.
    pub start_offset: u64,
    /// The offset after the last record.
    pub end_offset: u64,
    /// The number of segment objects.
    pub segments: usize,
    /// Their total size.
    pub bytes: u64,
    /// The positions of a store's consumers, by name.
    pub positions: BTreeMap<String, u64>,
}

impl ArchivedPartition {
    pub(crate) fn new(index: i32, partition: &Partition, positions: BTreeMap<String, u64>) -> Self {
        ArchivedPartition {
            index: index.unsigned_abs(),
            start_offset: partition.start.unsigned_abs(),
            end_offset: partition.end().unsigned_abs(),
            segments: partition.segments.len(),
            bytes: partition.size(),
            positions,
        }
    }
}

impl Contents {
    pub(crate) fn of(manifest: &Manifest) -> Contents {
        let topics = manifest.topics.iter().map(|(key, topic)| {
            let partitions = topic.logs.iter().map(|(&index, partition)| {
                let prefix = format!("{}:{}:{index}:", topic.name, topic.entry.id);
                let positions = manifest.positions.range(prefix.clone()..);
                let positions =
                    positions.map_while(|(key, &at)| Some((key.strip_prefix(&prefix)?.to_owned(), at)));
                ArchivedPartition::new(index, partition, positions.collect())
            });
            ArchivedTopic {
                name: topic.name.clone(),
                id: key.clone(),
                in_source: topic.missing_since.is_none(),
                config: topic.entry.config.clone(),
                partitions: partitions.collect(),
            }
        });
        let mut topics: Vec<_> = topics.collect();
        topics.sort_by(|a, b| (&a.name, a.in_source).cmp(&(&b.name, b.in_source)));
        let updated = UNIX_EPOCH + Duration::from_millis(manifest.written_ms.max(0).unsigned_abs());
        Contents { updated, is_broker: manifest.origin.broker, topics }
    }
}

impl Archive {
    /// Returns the topics, offsets, settings and consumer positions in the archive. Reads only its manifest.
    ///
    /// # Errors
    /// [`Error::InvalidInput`](crate::Error::InvalidInput) if nothing was ever uploaded to the URL.
    pub fn contents(&self) -> Result<Contents> {
        Ok(Contents::of(&Manifest::require(&self.bucket)?))
    }
}
