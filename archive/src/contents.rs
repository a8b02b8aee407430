//! Listing an archive.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use crate::manifest::{ArchiveManifest, Partition, Stored};
use crate::report::{Findings, to_time};
use crate::{Archive, Gap, Result};

/// The contents of an archive, returned by [`Archive::contents`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// The time of the last change.
    pub updated: SystemTime,
    /// Whether the archive holds a Kafka broker's directory instead of a store.
    pub is_broker: bool,
    /// The id of the store, or `CLUSTER/NODE/DIRECTORY` for a broker.
    pub source_id: Option<String>,
    /// The topics, sorted by name. A name appears again for each time that the topic was recreated.
    pub topics: Vec<ArchivedTopic>,
    /// The offsets that the source had lost when they were to be uploaded.
    pub gaps: Vec<Gap>,
    /// Descriptions of an unreadable manifest, an unfinished first upload, and gaps that may not be losses.
    pub warnings: Vec<String>,
    /// Whether the latest upload has lost its manifest and the copy, so that this is an earlier state.
    pub is_outdated: bool,
    /// The earlier states, oldest first.
    pub restore_points: Vec<RestorePoint>,
    /// The time for which an earlier state is kept.
    pub grace_period: Duration,
    /// The bytes that only the earlier states need.
    pub history_bytes: u64,
    /// The current limit for those bytes.
    pub history_limit: u64,
}

/// An earlier state of an archive, which [`Restore::as_of`](crate::Restore::as_of) selects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The time of the upload.
    pub time: SystemTime,
    /// The time of the next upload that changed something.
    pub replaced: SystemTime,
    /// The size of all its objects, most of which other states share.
    pub bytes: u64,
    /// Whether it keeps all topics. The size limit and [`Archive::expire_history`] can take some.
    pub is_whole: bool,
    /// Whether its upload has included every partition. A restore of another state reports the missing offsets.
    pub is_complete: bool,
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
    /// The offsets of the objects that are kept because compaction does not explain why the source lacks some of their keys.
    /// A [forced](crate::Pusher::force) push replaces them.
    pub retained: Vec<Range<u64>>,
}

impl ArchivedPartition {
    pub(crate) fn new(index: i32, partition: &Partition, positions: BTreeMap<String, u64>) -> Self {
        let retained = partition.segments.iter().filter(|one| one.retained.is_some());
        ArchivedPartition {
            retained: retained
                .map(|one| one.base.max(partition.start).unsigned_abs()..one.end.unsigned_abs())
                .collect(),
            index: index.unsigned_abs(),
            start_offset: partition.start.unsigned_abs(),
            end_offset: partition.end().unsigned_abs(),
            segments: partition.segments.len(),
            bytes: partition.size(),
            positions,
        }
    }
}

impl ArchivedTopic {
    pub(crate) fn all(manifest: &ArchiveManifest) -> Vec<ArchivedTopic> {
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
        topics
    }
}

impl Archive {
    /// Returns the topics, offsets, settings, consumer positions and restore points in the archive. Reads only its manifest.
    ///
    /// # Errors
    /// [`Error::InvalidInput`](crate::Error::InvalidInput) if nothing was ever uploaded to the URL.
    pub fn contents(&self) -> Result<Contents> {
        let stored = Stored::require(&self.bucket)?;
        let (manifest, history) = (&*stored.manifest, &stored.manifest.history);
        let Findings { gaps, mut warnings } = Findings::of(manifest);
        warnings.extend(stored.warning());
        warnings.extend(manifest.unfinished.then(|| Stored::unfinished(&self.bucket).to_string()));
        let points = history.points.iter().map(|point| RestorePoint {
            time: to_time(point.from_ms),
            replaced: to_time(point.until_ms),
            bytes: point.bytes,
            is_whole: history.is_whole(point),
            is_complete: !point.incomplete,
        });
        Ok(Contents {
            updated: to_time(manifest.written_ms),
            is_broker: manifest.origin.broker,
            source_id: manifest.origin.id.clone(),
            topics: ArchivedTopic::all(manifest),
            gaps,
            warnings,
            is_outdated: stored.is_outdated(),
            restore_points: points.collect(),
            grace_period: Duration::from_millis(history.grace_ms.unsigned_abs()),
            history_bytes: history.bytes,
            history_limit: history.limit,
        })
    }
}
