//! The source for [`Store::backup`](crate::Store::backup): a cut of an open store whose segments are held.
//!
//! The store may then delete, compact or replace anything, and the backup still copies the files of its cut.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, RawFile};
use kseg_log::internal::store::{StoreLog, ensure_all_durable};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};

use super::Failure;
use super::cut::{Cut, Listing, Source};
use super::open_store::OpenStore;
use crate::handles::store::Shared;
use crate::space::holds::Hold;
use crate::sync::Mutex;
use crate::upkeep::maintenance::Maintenance;
use crate::{Backend, Result};

pub(super) struct Snapshot<'s> {
    store: OpenStore,
    maintenance: &'s Maintenance,
    /// The log of each partition, and its files at the cut.
    partitions: BTreeMap<TopicPartition, (StoreLog, Listing)>,
    /// The cleaner's checkpoint at the cut.
    compacted: BTreeMap<TopicPartition, Offset>,
    /// The files that have not been opened yet, by their path at the cut.
    holds: Mutex<BTreeMap<PathBuf, Hold>>,
}

impl<'s> Snapshot<'s> {
    pub(super) fn new(store: &'s Shared) -> Self {
        let (partitions, compacted, holds) = Default::default();
        Snapshot {
            store: OpenStore::new(store),
            maintenance: &store.maintenance,
            partitions,
            compacted,
            holds,
        }
    }

    /// Takes a cut and holds its files. Maintenance must be paused.
    fn take(&mut self) -> Result<Cut, Failure> {
        // These locks exclude the other calls that remove segments: changes of topics, deletions and offloading.
        let catalog = self.store.catalog.clone();
        catalog.wake_all()?;
        let _closed = catalog.lock_open()?;
        self.compacted = self.store.compacted()?;
        let topics = catalog.topics();
        let queues = || topics.iter().flat_map(|topic| topic.queues());
        let _reclaiming: Vec<_> = queues().map(|queue| queue.reclaiming.lock()).collect();
        let cut = self.store.read_cut();
        let mut holds = self.holds.lock();
        for queue in queues() {
            let (log, partition) = (queue.log(), queue.log().partition());
            let Some(span) = cut.partitions.get(partition) else { continue };
            let mut segments = OpenStore::segments(log).map_err(crate::Error::from)?;
            segments.retain(|(base, _)| *base <= span.stored_end);
            for (n, (base, path)) in segments.iter().enumerate() {
                let next = segments.get(n + 1).map_or(span.stored_end, |next| next.0);
                if next > span.start.max(*base) {
                    let aborts = log.dir().join(file_name(*base, FileKind::TxnIndex, Suffix::None));
                    for path in [path.clone(), aborts] {
                        let hold = catalog.reserve.holds.hold(&catalog.backend, &path);
                        holds.insert(path, hold);
                    }
                }
            }
            self.partitions.insert(partition.clone(), (log.clone(), Listing { start: span.start, segments }));
        }
        Ok(cut)
    }

    fn partition(&self, partition: &TopicPartition) -> Result<&(StoreLog, Listing), Failure> {
        self.partitions
            .get(partition)
            .ok_or_else(|| Failure::Changed(self.path().join(partition.to_string())))
    }
}

impl Source for Snapshot<'_> {
    fn shared_backend(&self) -> &Arc<dyn Backend> {
        self.store.shared_backend()
    }

    fn path(&self) -> &Path {
        self.store.path()
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let cut = self.maintenance.while_paused(|| self.take())?;

        // `sync` repeats a flush that fails, and reports its error.
        drop(ensure_all_durable(self.partitions.values().map(|(log, _)| log)));
        Ok(cut)
    }

    fn compacted(&self) -> Result<BTreeMap<TopicPartition, Offset>> {
        Ok(self.compacted.clone())
    }

    fn list(&self, partition: &TopicPartition, _: Uuid) -> Result<Listing, Failure> {
        Ok(self.partition(partition)?.1.clone())
    }

    /// Opens a file of the cut. This works once for each file, so that its space is freed as soon as it is copied.
    fn open(&self, file: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        let hold = self.holds.lock().remove(file);
        hold.ok_or_else(|| IoError::new("open", file, ErrorKind::NotFound.into()))?.open(file)
    }

    fn sync(&self, partition: &TopicPartition, _: &Path) -> Result<(), Failure> {
        let log = &self.partition(partition)?.0;
        // With direct I/O, this also moves the records from memory to the file. The deletion of a topic has done so.
        match log.ensure_durable() {
            Err(error) if self.store.catalog.topic_of(log).is_some() => Err(Failure::Fatal(error.into())),
            _ => Ok(()),
        }
    }

    fn find_compacted<'p>(&self, _: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        // Compaction does not change held files.
        Ok(None)
    }

    fn ensure_id(&self) -> Result<Option<String>> {
        self.store.ensure_id()
    }
}
