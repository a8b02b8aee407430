//! The source for a Kafka broker's directory, which may be running.

use std::path::Path;

use kseg_format::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::{MetaProperties, Offset, TopicPartition, Uuid};
use kseg_log::{CLUSTER_METADATA_TOPIC, ClusterMetadata, OffsetCheckpoint};
use kseg_store::archive_parts::{Cut, Directory, Failure, Listing, Source};
use kseg_store::{Backend, Error, Result};

/// A directory whose records count as committed below the checkpointed high watermark.
pub(crate) struct Broker(pub(crate) Directory);

impl Source for Broker {
    fn backend(&self) -> &dyn Backend {
        self.0.backend()
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        // The metadata log is read last, so that it knows every topic of the cut.
        let committed = OffsetCheckpoint::new(self.path().join(HIGH_WATERMARKS)).read(self.backend().names());
        let (committed, mut cut) = (committed.map_err(Error::from)?, self.0.topics()?);
        for (partition, span) in &mut cut.partitions {
            span.start = self.list(partition, cut.topics[&partition.topic].id)?.start;
            // The metadata log has no checkpoint. A controller discards the records that its quorum has not committed.
            let is_metadata = partition.topic == CLUSTER_METADATA_TOPIC;
            let limit = if is_metadata {
                Offset::new(i64::MAX)
            } else {
                committed.get(partition).copied().unwrap_or_default()
            };
            span.end = self.0.end(partition, limit)?.0.min(limit).max(span.start);
            span.stored_end = span.end;
        }
        // The settings are only informative, because a restored broker takes them from the metadata log.
        if let Ok(Some(metadata)) = ClusterMetadata::read(self.backend(), self.path()) {
            for (name, topic) in cut.topics.iter_mut().filter(|(_, topic)| !topic.registered) {
                topic.config = metadata.topic_config(name).cloned().unwrap_or_default();
            }
        }
        Ok(cut)
    }

    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure> {
        self.0.list(partition, id)
    }

    fn sync(&self, partition: &TopicPartition, segment: &Path) -> Result<(), Failure> {
        self.0.sync(partition, segment)
    }

    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        self.0.find_compacted(partitions)
    }

    fn id(&self) -> Result<Option<String>> {
        let path = self.path().join(MetaProperties::FILE_NAME);
        let failed =
            |cause: &dyn std::fmt::Display| crate::Error::local(format!("{}: {cause}", path.display()));
        let Some(bytes) = self.backend().names().read(&path, 1 << 20).map_err(crate::Error::local)? else {
            return Ok(None);
        };
        let MetaProperties { cluster_id, node_id, directory_id, .. } =
            MetaProperties::parse(&bytes).map_err(|error| failed(&error))?;
        let (node, directory) = (node_id.unwrap_or(-1), directory_id.unwrap_or(Uuid::ZERO));
        Ok(Some(format!("{}/{node}/{directory}", cluster_id.unwrap_or_default())))
    }
}
