//! The source for a Kafka broker's directory, which may be running.
//!
//! If a compacted partition has rolled above its checkpointed high watermark, the upload waits for the next checkpoint.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, HIGH_WATERMARKS, RECOVERY_POINTS};
use kseg_format::metadata_files::MetaProperties;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;
use kseg_log::internal::cluster::ClusterMetadata;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::files::read_topic_id;
use kseg_store::internal::{Cut, Directory, Failure, Listing, Source, Span, TopicEntry};
use kseg_store::{Backend, Error, Result};

use crate::sync::{Instant, sleep};

/// The longest wait for the next checkpoint, which a broker writes every five seconds by default.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A directory whose records count as committed below the checkpointed high watermark while its broker runs.
///
/// A stopped broker never raises that checkpoint again, so all of its records are uploaded, and the checkpoint with them.
pub(crate) struct Broker(pub(crate) Directory);

impl Broker {
    fn checkpoint(&self, name: &str) -> Result<BTreeMap<TopicPartition, Offset>> {
        Ok(OffsetCheckpoint::new(self.path().join(name)).read(self.backend().names())?)
    }

    /// Returns the offsets below which the records are known to be committed.
    ///
    /// The cleaner follows the real high watermark. It can therefore remove a record because of a newer one above the
    /// checkpointed high watermark, and a cut between the two would lose their key.
    fn committed(&self, is_running: bool) -> Result<BTreeMap<TopicPartition, Offset>, Failure> {
        let (committed, mut cleaned) = (self.checkpoint(HIGH_WATERMARKS), self.checkpoint(CLEANER_OFFSETS)?);
        let mut committed = if is_running { committed? } else { committed.unwrap_or_default() };
        if is_running {
            let (sealed, deadline) =
                (self.cleanable_ends(&committed, &cleaned)?, Instant::now() + CHECKPOINT_WAIT);
            while sealed.iter().any(|(partition, end)| committed.get(partition) < Some(end))
                && Instant::now() < deadline
                && self.is_locked()
            {
                sleep(POLL_INTERVAL);
                committed = self.checkpoint(HIGH_WATERMARKS)?;
            }
            cleaned = self.checkpoint(CLEANER_OFFSETS)?;
        }
        for (partition, end) in &mut committed {
            *end = cleaned.get(partition).copied().unwrap_or_default().max(*end);
        }
        Ok(committed)
    }

    /// Returns the end of the sealed segments of each compacted partition for which it is above `committed`.
    fn cleanable_ends(
        &self,
        committed: &BTreeMap<TopicPartition, Offset>,
        cleaned: &BTreeMap<TopicPartition, Offset>,
    ) -> Result<Vec<(TopicPartition, Offset)>, Failure> {
        let (mut ends, mut resolver) = (Vec::new(), None);
        for (partition, &watermark) in
            committed.iter().filter(|(partition, _)| !self.0.is_left_out(partition))
        {
            let active = self.list(partition, Uuid::ZERO)?.segments.pop().map(|active| active.0);
            let Some(active) = active.filter(|&active| active > watermark) else { continue };
            let resolver = match &mut resolver {
                Some(resolver) => resolver,
                unset => unset.insert(
                    ConfigResolver::read(self.backend(), self.path(), &ConfigSources::default())
                        .map_err(Error::from)?,
                ),
            };
            if cleaned.contains_key(partition)
                || resolver.partition(partition).effective().cleanup_policy.compact
            {
                ends.push((partition.clone(), active));
            }
        }
        Ok(ends)
    }

    /// Returns the valid records of a partition below `limit`.
    fn span(&self, partition: &TopicPartition, id: Uuid, limit: Offset) -> Result<Span, Failure> {
        let start = self.list(partition, id)?.start;
        let end = self.0.end(partition, limit)?.min(limit).max(start);
        Ok(Span { start, stored_end: end, end, ..Span::default() })
    }

    /// Returns all records of a stopped broker's partition, and those that it has lost below `durable`.
    fn whole_span(&self, partition: &TopicPartition, id: Uuid, durable: Offset) -> Result<Span, Failure> {
        let start = self.list(partition, id)?.start;
        let end =
            self.0.end_after_damage(partition, self.0.end(partition, durable)?)?.max(durable).max(start);
        Ok(Span { start, stored_end: end, end, ..Span::default() })
    }

    /// Adds the whole metadata log, if the directory has it. A controller discards the records that its quorum has not
    /// committed.
    fn add_metadata_log(&self, cut: &mut Cut) -> Result<(), Failure> {
        let partition = TopicPartition::new(CLUSTER_METADATA_TOPIC, 0);
        if self.list(&partition, Uuid::ZERO)?.segments.is_empty() {
            return Ok(());
        }
        let id =
            read_topic_id(self.backend(), &self.path().join(partition.to_string())).map_err(Error::from)?;
        let entry = TopicEntry {
            id: id.unwrap_or(Uuid::ZERO),
            partitions: 1,
            config: BTreeMap::new(),
            registered: false,
        };
        cut.partitions.insert(partition.clone(), self.span(&partition, entry.id, Offset::new(i64::MAX))?);
        cut.topics.insert(partition.topic, entry);
        Ok(())
    }
}

impl Source for Broker {
    fn shared_backend(&self) -> &Arc<dyn Backend> {
        self.0.shared_backend()
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let is_running = self.is_locked();
        let (committed, flushed) =
            (self.committed(is_running)?, self.checkpoint(RECOVERY_POINTS).unwrap_or_default());
        let mut cut = self.0.topics()?;
        for (partition, span) in &mut cut.partitions {
            let limit = committed.get(partition).copied().unwrap_or_default();
            let (id, durable) =
                (cut.topics[&partition.topic].id, flushed.get(partition).copied().unwrap_or_default());
            *span = match is_running {
                true => Span { expected_end: limit, ..self.span(partition, id, limit)? },
                false => Span {
                    high_watermark: Some(limit),
                    ..self.whole_span(partition, id, durable.max(limit))?
                },
            };
        }
        // The metadata log is read last, so that it knows every topic and producer of the cut.
        self.add_metadata_log(&mut cut)?;
        // The settings are only informative, because a restored broker takes them from the metadata log.
        if let Ok(Some(metadata)) = ClusterMetadata::read(self.backend(), self.path()) {
            for (name, topic) in cut.topics.iter_mut().filter(|(_, topic)| !topic.registered) {
                topic.config = metadata.topic_config(name).cloned().unwrap_or_default();
            }
        }
        Ok(cut)
    }

    fn leave_out_unreadable(&mut self, includes_changing: bool) -> Result<bool> {
        let mut intact = self.checkpoint(HIGH_WATERMARKS).unwrap_or_default();
        if !self.is_locked() {
            for (partition, flushed) in self.checkpoint(RECOVERY_POINTS).unwrap_or_default() {
                let offset = intact.entry(partition).or_default();
                *offset = flushed.max(*offset);
            }
        }
        self.0.leave_out_unreadable_from(&intact, includes_changing)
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
