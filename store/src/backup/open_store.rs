//! The source for a store that this process has open.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use kseg_format::{TopicPartition, Uuid};
use kseg_log::Log;
use kseg_log::file_scan::image::{Offloaded, deleted_before};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};

use super::Failure;
use super::cut::{Cut, ID_FILE, Listing, Source, Span};
use super::manifest::TopicEntry;
use crate::catalog::Catalog;
use crate::positions::Overflow;
use crate::queue::Queue;
use crate::reserve::Permit;
use crate::store::Shared;
use crate::{Backend, Error, Result, positions};

/// A store that this process has open. It does not keep the store from closing.
pub struct OpenStore {
    pub(crate) catalog: Arc<Catalog>,
    overflow: Arc<Overflow>,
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

    fn log(&self, partition: &TopicPartition) -> Option<(Uuid, Arc<Log>)> {
        let topic = self.catalog.get(&partition.topic)?;
        Some((topic.id, topic.queues.get(&partition.partition.unsigned_abs())?.log().clone()))
    }

    fn changed(&self, partition: &TopicPartition) -> Failure {
        Failure::Changed(self.path().join(partition.to_string()))
    }

    /// Returns the state of a partition's offloaded records. Read its log start offset first.
    fn offloaded(&self, queue: &Queue) -> Result<Option<Offloaded>, Failure> {
        let Some(offloaded) = queue.offload.as_ref().and_then(|one| one.offloaded()) else { return Ok(None) };
        // A deletion raises the log's start before it is noted in memory, and must not look like offloading.
        let deleted = deleted_before(self.backend(), queue.log().dir());
        let start = offloaded.start.max(deleted.map_err(|error| self.failure(queue.log(), error))?);
        Ok(Some(Offloaded { start, ..offloaded }))
    }

    /// Treats the error of a deleted topic as a change.
    fn failure(&self, log: &Arc<Log>, error: kseg_log::Error) -> Failure {
        match self.catalog.topic_of(log) {
            Some(_) => Failure::Fatal(error.into()),
            None => self.changed(log.partition()),
        }
    }
}

impl Source for OpenStore {
    fn backend(&self) -> &dyn Backend {
        &*self.catalog.backend
    }

    fn path(&self) -> &Path {
        self.catalog.dir.path()
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let catalog = &self.catalog;
        if *catalog.closed.lock() {
            return Err(catalog.closed_error().into());
        }
        // Each value is read before those that it depends on: a deletion follows a position, which follows its records.
        // The start of offloaded records takes I/O, which must not hold up transactions.
        let mut early = BTreeMap::new();
        for queue in catalog.topics().iter().flat_map(|topic| topic.queues.values()) {
            let start = queue.log().log_start_offset();
            early.extend(self.offloaded(queue)?.map(|one| (Arc::as_ptr(queue), (queue.clone(), start, one))));
        }
        let read = || {
            let mut topics = catalog.topics();
            topics.sort_by_key(|topic| topic.name != positions::TOPIC);
            let logs = || topics.iter().flat_map(|topic| topic.logs());
            let starts: Vec<_> = logs().map(|log| log.log_start_offset()).collect();
            let overflow = self.overflow.table();
            let ends: Vec<_> = logs().map(|log| log.high_watermark()).collect();
            (topics, starts, overflow, ends)
        };
        let (topics, starts, overflow, ends) =
            catalog.committer.as_ref().map_or_else(read, |committer| committer.between_transactions(read));
        // A drain of the overflow table may have created the internal topic meanwhile.
        if topics.first().is_none_or(|first| first.name != positions::TOPIC)
            && catalog.get(positions::TOPIC).is_some()
        {
            return Err(Failure::Changed(self.path().to_owned()));
        }
        let mut cut = Cut { overflow, ..Cut::default() };
        let queues = topics.iter().flat_map(|topic| topic.queues.values());
        for (queue, (start, end)) in queues.zip(starts.into_iter().zip(ends)) {
            let (start, offloaded) = match early.remove(&Arc::as_ptr(queue)) {
                Some((_, start, offloaded)) => (start, Some(offloaded)),
                None => (start, self.offloaded(queue)?),
            };
            let end = end.max(start);
            let span = Span { start, stored_end: end, end, offloaded, ..Span::default() };
            cut.partitions.insert(queue.log().partition().clone(), span);
        }
        let resolver = catalog.dir.resolver();
        for topic in topics {
            let config = topic.settings.lock().clone();
            let registered =
                !config.is_empty() || (topic.id != Uuid::ZERO && !resolver.is_broker_topic(&topic.name));
            let entry =
                TopicEntry { id: topic.id, partitions: topic.partitioner.count(), config, registered };
            cut.topics.insert(topic.name.clone(), entry);
        }
        Ok(cut)
    }

    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure> {
        let (_, log) =
            self.log(partition).filter(|log| log.0 == id).ok_or_else(|| self.changed(partition))?;
        let (sealed, active) = log.sealed_segments().map_err(|error| self.failure(&log, error))?;
        let mut segments: Vec<_> =
            sealed.iter().map(|one| (one.base_offset(), one.segment().path())).collect();
        segments.push((active, log.dir().join(file_name(active, FileKind::Log, Suffix::None))));
        Ok(Listing { start: log.log_start_offset(), segments })
    }

    fn sync(&self, partition: &TopicPartition, _: &Path) -> Result<(), Failure> {
        // With direct I/O, this also moves the records from memory to the file.
        let (_, log) = self.log(partition).ok_or_else(|| self.changed(partition))?;
        log.flush(false).map_err(|error| self.failure(&log, error))
    }

    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        let compacts =
            |partition| self.log(partition).is_none_or(|(_, log)| log.config().cleanup_policy.compact);
        Ok(partitions.iter().copied().find(|partition| compacts(partition)))
    }

    fn ensure_id(&self) -> Result<Option<String>> {
        // The lock keeps out other backups, and a shutdown that would release the directory.
        let closed = self.catalog.closed.lock();
        if *closed {
            return Err(self.catalog.closed_error());
        }
        if self.id()?.is_none() {
            let ([high, low], _permit) =
                ([0, 1].map(|part| RandomState::new().hash_one(part)), Permit::new());
            let id = format!("{high:016x}{low:016x}\n");
            let written = self.backend().names().replace(&self.path().join(ID_FILE), id.as_bytes());
            self.catalog.unless_disk_full(written.map_err(Error::storage))?;
        }
        self.id()
    }
}
