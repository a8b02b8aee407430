//! The source for a store that this process has open. It holds no files, so an archive retries after a change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::Isolation;
use kseg_log::internal::inspect::Offloaded;
use kseg_log::internal::own_files::STORE_ID;
use kseg_log::internal::store::{Frozen, StoreLog};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};

use super::Failure;
use super::cut::{Cut, Listing, Source, Span};
use super::manifest::TopicEntry;
use crate::handles::store::Shared;
use crate::space::reserve::Permit;
use crate::sync::random;
use crate::topics::catalog::{Catalog, TopicState};
use crate::topics::positions;
use crate::topics::positions::Overflow;
use crate::write::queue::Queue;
use crate::{Backend, Error, Result};

/// A store that this process has open. It does not keep the store from closing.
pub struct OpenStore {
    pub(crate) catalog: Arc<Catalog>,
    overflow: Arc<Overflow>,
}

/// The topics of a store at one moment, with the offsets of their partitions in order.
struct Offsets {
    topics: Vec<Arc<TopicState>>,
    starts: Vec<(Offset, Option<Offloaded>)>,
    overflow: BTreeMap<String, u64>,
    ends: Vec<Offset>,
    /// The records before each end that were not in a segment.
    tails: Vec<Frozen>,
}

impl std::fmt::Debug for OpenStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OpenStore").field(&self.path()).finish()
    }
}

impl OpenStore {
    pub(crate) fn new(store: &Shared) -> OpenStore {
        OpenStore { catalog: store.catalog.clone(), overflow: store.overflow.clone() }
    }

    fn log(&self, partition: &TopicPartition) -> Option<(Uuid, StoreLog)> {
        let topic = self.catalog.get(&partition.topic)?;
        Some((topic.id, topic.queue(partition.partition.unsigned_abs())?.log().clone()))
    }

    fn changed(&self, partition: &TopicPartition) -> Failure {
        Failure::Changed(self.path().join(partition.to_string()))
    }

    /// Returns the base offset and path of each segment, in order.
    pub(super) fn segments(log: &StoreLog) -> kseg_log::Result<Vec<(Offset, PathBuf)>> {
        let (sealed, active) = log.sealed_segments()?;
        let mut segments: Vec<_> =
            sealed.iter().map(|one| (one.base_offset(), one.segment().path())).collect();
        segments.push((active, log.dir().join(file_name(active, FileKind::Log, Suffix::None))));
        Ok(segments)
    }

    /// Returns the topics, offsets and positions at one moment.
    ///
    /// The caller must hold the catalog's `closed` lock, so that no topic is created meanwhile.
    pub(super) fn read_cut(&self) -> Cut {
        self.cut_of(&self.read_offsets())
    }

    fn read_offsets(&self) -> Offsets {
        let topics = self.catalog.topics.lock();
        assert!(
            topics.dormant.keys().all(|name| topics.failed.contains_key(name)),
            "a cut must have all topics"
        );
        drop(topics);

        let read = || {
            let mut topics = self.catalog.topics();
            // The caller has tried to open all partitions, and reports a topic in which one has failed.
            topics.retain(|topic| topic.is_whole());
            let queues = || topics.iter().flat_map(|topic| topic.queues()).map(|queue| &**queue);
            // Deletions can bypass the queues, as the overflow table does, so each value is read before those that it depends
            // on: a deletion follows a position, which follows its records.
            let (starts, overflow, (ends, tails)) = Queue::while_frozen(queues(), || {
                let starts = queues().map(start_of).collect();
                let overflow = self.overflow.table();
                let cut = |log: &StoreLog| (log.readable_end(Isolation::HighWatermark), log.cut_tail());
                (starts, overflow, queues().map(|queue| cut(queue.log())).unzip())
            });
            Offsets { topics, starts, overflow, ends, tails }
        };
        self.catalog.dir.between_commits(read)
    }

    /// Writes the tails to their segments. One that cannot be written, as on a full disk, is copied into the cut.
    fn cut_of(&self, Offsets { topics, starts, overflow, ends, tails }: &Offsets) -> Cut {
        let mut cut = Cut { overflow: overflow.clone(), ..Cut::default() };
        for (index, log) in topics.iter().flat_map(|topic| topic.logs()).enumerate() {
            let (start, offloaded) = starts[index].clone();
            let end = ends[index].max(start);
            let is_stored = tails[index].end().is_none() || log.write_tail().is_ok();
            let stored_end = if is_stored { end } else { log.high_watermark().min(end) };
            let journalled =
                tails[index].batches_from(stored_end).flat_map(|batch| batch.as_bytes()).copied().collect();
            cut.partitions.insert(
                log.partition().clone(),
                Span { start, stored_end, journalled, end, offloaded, ..Span::default() },
            );
        }
        let resolver = self.catalog.dir.resolver();
        for topic in topics {
            let config = topic.settings.lock().clone();
            let registered =
                !config.is_empty() || (topic.id != Uuid::ZERO && !resolver.is_broker_topic(&topic.name));
            let entry =
                TopicEntry { id: topic.id, partitions: topic.partitioner.count(), config, registered };
            cut.topics.insert(topic.name.clone(), entry);
        }
        cut
    }

    /// Treats the error of a deleted topic as a change.
    fn failure(&self, log: &StoreLog, error: kseg_log::Error) -> Failure {
        match self.catalog.topic_of(log) {
            Some(_) => Failure::Fatal(error.into()),
            None => self.changed(log.partition()),
        }
    }
}

/// Returns the first local offset of a partition, and the state of its offloaded records.
fn start_of(queue: &Queue) -> (Offset, Option<Offloaded>) {
    let start = queue.log().readable_start();
    (start, queue.offload.as_ref().and_then(|offload| offload.offloaded()))
}

impl Source for OpenStore {
    fn shared_backend(&self) -> &Arc<dyn Backend> {
        &self.catalog.backend
    }

    fn path(&self) -> &Path {
        self.catalog.dir.path()
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let catalog = &self.catalog;
        drop(catalog.lock_open()?);
        // An archive keeps the topics that a cut lacks.
        let damage = catalog.wake_available()?;
        let offsets = self.read_offsets();
        // A drain of the overflow table may have created the internal topic meanwhile.
        if offsets.topics.iter().all(|topic| topic.name != positions::TOPIC)
            && catalog.get(positions::TOPIC).is_some()
        {
            return Err(Failure::Changed(self.path().to_owned()));
        }
        Ok(Cut { damage, ..self.cut_of(&offsets) })
    }

    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure> {
        let (_, log) =
            self.log(partition).filter(|log| log.0 == id).ok_or_else(|| self.changed(partition))?;
        let segments = Self::segments(&log).map_err(|error| self.failure(&log, error))?;
        Ok(Listing { start: log.readable_start(), segments })
    }

    fn sync(&self, partition: &TopicPartition, _: &Path) -> Result<(), Failure> {
        // With direct I/O, this also moves the records from memory to the file.
        let (_, log) = self.log(partition).ok_or_else(|| self.changed(partition))?;
        log.ensure_durable().map_err(|error| self.failure(&log, error))
    }

    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        let compacts =
            |partition| self.log(partition).is_none_or(|(_, log)| log.config().cleanup_policy.compact);
        Ok(partitions.iter().copied().find(|partition| compacts(partition)))
    }

    fn ensure_id(&self) -> Result<Option<String>> {
        // The lock keeps out other backups, and a shutdown that would release the directory.
        let _closed = self.catalog.lock_open()?;
        if let Some(id) = self.id()? {
            return Ok(Some(id));
        }

        let _permit = Permit::new();
        let id = format!("{:016x}{:016x}\n", random(), random());
        let written = self.backend().names().replace(&self.path().join(STORE_ID), id.as_bytes());
        self.catalog.unless_disk_full(written.map_err(Error::storage))?;
        self.id()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_sample::size;
    use crate::{Durability, Record, Store, TopicConfig};

    /// A cut makes no backend call at which a test could stop it, so this one takes many cuts during appends.
    #[test]
    fn a_cut_has_no_record_without_those_acknowledged_before_it() {
        let store = Store::builder().backend("memory").open("/store").unwrap();
        let topic = |name, config: TopicConfig| {
            store.topic_with(name, config.set("segment.index.bytes", 1200)).unwrap().partition(0).unwrap()
        };
        let with = |name, durability| topic(name, TopicConfig::new().durability(durability));
        let (a, b) = (with("a", Durability::Sync), with("b", Durability::Buffered));
        topic("idle", TopicConfig::new().partitions(size(100, 500)));
        let y = with("y", Durability::Interval(Duration::from_secs(3600)));
        let z = with("z", Durability::Buffered);
        a.save_position("consumer", 0).unwrap();
        let source = OpenStore::new(&store.shared);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for round in 1..=size(100, 1000) {
                    for partition in [&b, &y] {
                        partition.append(Record::new("")).unwrap().wait().unwrap();
                    }
                    let mut transaction = store.transaction();
                    transaction.append(&a, Record::new("")).unwrap();
                    transaction.save_position(&b, "consumer", round).unwrap();
                    transaction.commit().unwrap().wait().unwrap();
                    z.append(Record::new("")).unwrap().wait().unwrap();
                }
            });
            while !writer.is_finished() {
                let ends = Vec::from_iter(source.read_offsets().ends.into_iter().map(Offset::get));
                let [positions, a, b, .., y, z] = ends[..] else { panic!("too few partitions") };
                assert!([z + 1, b, y, a, z].is_sorted_by(|x, y| x >= y), "{b} {y} {a} {z}");
                assert_eq!(positions, a + 1);
                std::thread::yield_now();
            }
        });
    }
}
