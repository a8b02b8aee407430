//! The hook through which `kseg-archive` attaches to a store.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::Offset;

use super::OpenStore;
use crate::space::offload::Offload;
use crate::space::remote::{Key, Remote};
use crate::tasks::worker::Worker;
use crate::write::queue::Queue;
use crate::{Error, Result, Store};

/// An archive that [`StoreBuilder::archive`](crate::StoreBuilder::archive) accepts. Only `kseg_archive::Archive`
/// implements it.
pub trait ArchiveHook: Debug + Send + Sync + 'static {
    /// Creates the state for one store, without I/O.
    #[doc(hidden)]
    fn connect(&self) -> Arc<dyn Attached>;
}

/// An archive that is connected to one store.
pub trait Attached: Remote {
    /// Starts the uploads. Fails if the archive is reachable and refuses the store.
    fn start(self: Arc<Self>, store: OpenStore) -> Result<()>;
}

impl Store {
    /// Uploads all records appended so far to the store's [archive](crate::StoreBuilder::archive), with the topics'
    /// settings and the consumer positions. They can be restored from it when the call returns.
    ///
    /// # Errors
    /// [`ErrorKind::Archive`](crate::ErrorKind::Archive) if the upload fails, and [`Error::InvalidInput`] if the store
    /// has no archive.
    pub fn flush_archive(&self) -> Result<()> {
        let catalog = &self.shared.catalog;
        let Some(archive) = &catalog.archive else {
            let problem = "the store has no archive; open it with StoreBuilder::archive";
            return Err(Error::invalid_at(self.path(), problem));
        };
        catalog.commit_queued();
        archive.flush()
    }

    /// Works like [`flush_archive`](Self::flush_archive) on a thread of its own.
    ///
    /// # Errors
    /// The same as [`flush_archive`](Self::flush_archive).
    pub async fn flush_archive_async(&self) -> Result<()> {
        let store = self.clone();
        Worker::default().call(move || store.flush_archive()).await
    }
}

/// A partition of an open store, as its archive sees it.
#[derive(Debug)]
pub struct Tier<'s> {
    /// The topic id and the partition number.
    pub key: Key,
    store: &'s OpenStore,
    queue: Arc<Queue>,
    offload: Arc<Offload>,
}

impl OpenStore {
    /// Returns the partitions that the archive may delete records from.
    pub fn tiers(&self) -> Vec<Tier<'_>> {
        let topics = self.catalog.topics();
        let queues = topics.iter().flat_map(|topic| topic.queues());
        queues
            .filter_map(|queue| {
                let offload = queue.offload.clone()?;
                Some(Tier { key: offload.key, store: self, queue: queue.clone(), offload })
            })
            .collect()
    }
}

impl Tier<'_> {
    /// Returns the partition's settings.
    pub fn config(&self) -> Arc<kseg_log::LogConfig> {
        self.queue.log().config()
    }

    /// Returns whether an upload would let `local.retention.bytes` delete a segment.
    pub fn is_over_limit(&self) -> bool {
        self.offload.is_over_limit()
    }

    /// Makes the store examine an offset that an upload could not read, so that it reports or repairs the damage.
    pub fn examine(&self, offset: Offset) {
        // After an error, the next upload asks again.
        drop(self.queue.damage.at(self.queue.log(), offset));
    }

    /// Deletes the records below `offset`, also from the archive.
    pub fn delete_before(&self, offset: Offset) -> Result<()> {
        self.unless_deleted(crate::upkeep::deletion::delete_before(
            &self.store.catalog,
            &self.queue,
            offset.get().cast_unsigned(),
        ))
    }

    /// Returns the offsets of the local segments below `archived` that exceed a local limit, if there are any.
    pub fn offloadable(&self, archived: Offset) -> Result<Option<Range<Offset>>> {
        self.unless_deleted(self.offload.offloadable(archived))
    }

    /// Deletes the local segments below `end`. The caller guarantees that the archive holds their records.
    pub fn offload(&self, end: Offset) -> Result<()> {
        let _reclaiming = self.queue.reclaiming.lock();
        let offloaded = self.offload.delete_local(end);
        self.store.catalog.free_space(self.queue.log());
        self.unless_deleted(offloaded)
    }

    fn unless_deleted<T: Default>(&self, result: Result<T>) -> Result<T> {
        if self.store.catalog.topic_of(self.queue.log()).is_some() { result } else { Ok(T::default()) }
    }
}
