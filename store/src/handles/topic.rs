//! The topic handle.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kseg_log::LogConfig;

use crate::handles::partition::Unavailable;
use crate::handles::store::Shared;
use crate::sync::{block_on, note_drops};
use crate::tasks::worker::Lane;
use crate::topics::catalog::TopicState;
use crate::topics::config::base_config;
use crate::topics::slot::PartitionSlot;
use crate::write::queue::Queue;
use crate::{Ack, Durability, Error, Partition, Record, Result};

/// A named set of partitions with one configuration. The handle keeps the store open.
#[derive(Clone)]
pub struct Topic {
    pub(crate) state: Arc<TopicState>,
    pub(crate) store: Arc<Shared>,
}

note_drops!(Topic);

impl Topic {
    /// Returns the topic's name.
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Returns a partition. Indexes start at 0.
    ///
    /// The first use of a partition can open its files, unless the topic comes from [`Store::topic_async`](crate::Store::topic_async).
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the partition does not exist. Otherwise those of [`Store::topic`](crate::Store::topic).
    pub fn partition(&self, index: u32) -> Result<Partition> {
        self.queue(index).map(|queue| self.handle(queue))
    }

    /// Opens all partitions, and returns them in index order.
    ///
    /// If one cannot be opened, its handle has the offsets of the last shutdown, and its calls return that error.
    pub fn partitions(&self) -> Vec<Partition> {
        let opened = self.store.catalog.open_partitions(&self.state);

        let handle = |(&index, slot): (&u32, &PartitionSlot)| match slot.queue() {
            Some(queue) => self.handle(queue),
            None => {
                let error =
                    slot.failure().or(opened.clone().err()).expect("only an error leaves a partition closed");
                let unavailable =
                    Unavailable { partition: self.state.partition(index), log: slot.closed, error };
                Partition { queue: Err(Arc::new(unavailable)), store: self.store.clone() }
            }
        };
        self.state.slots.iter().map(handle).collect()
    }

    /// Returns the index of the partition for `key`. Kafka's Java client selects the same one.
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> u32 {
        self.state.partitioner.select(Some(key.as_ref()))
    }

    /// Appends a record to the partition for its key. Records without a key go to each partition in turn.
    ///
    /// # Errors
    /// The same as [`Partition::append`], which also describes the back-pressure.
    pub fn append(&self, record: Record<'_>) -> Result<Ack> {
        self.queue(self.state.partitioner.select(record.key_bytes()))?.append(&record)
    }

    /// Appends like [`append`](Self::append) without blocking the thread.
    ///
    /// # Errors
    /// The same as [`Partition::append`].
    pub async fn append_async(&self, record: Record<'_>) -> Result<Ack> {
        let queue = self.queue_async(self.state.partitioner.select(record.key_bytes())).await?;
        queue.append_async(&record).await
    }

    /// Appends like [`append`](Self::append), but waits for room like [`Partition::append_timeout`].
    ///
    /// # Errors
    /// The same as [`Partition::append_timeout`].
    pub fn append_timeout(&self, record: Record<'_>, timeout: Duration) -> Result<Ack> {
        block_on(self.append_timeout_async(record, timeout))
    }

    /// Appends like [`append_timeout`](Self::append_timeout) without blocking the thread.
    ///
    /// # Errors
    /// The same as [`Partition::append_timeout`].
    pub async fn append_timeout_async(&self, record: Record<'_>, timeout: Duration) -> Result<Ack> {
        let queue = self.queue_async(self.state.partitioner.select(record.key_bytes())).await?;
        queue.append_timeout(&record, timeout).await
    }

    /// Returns when appends to this topic are acknowledged.
    pub fn durability(&self) -> Durability {
        Durability::of(&self.state.settings.lock())
    }

    /// Returns the topic's settings as Kafka keys, for `kafka-topics.sh --config`.
    pub fn kafka_config(&self) -> BTreeMap<String, String> {
        let defaults = base_config().to_pairs();
        let effective = self.state.logs().take(1).flat_map(|log| {
            // The store derives this value from the retention limit.
            LogConfig { internal_segment_bytes: None, ..LogConfig::clone(&log.config()) }.to_pairs()
        });
        // Without `retention.ms`, a broker would delete records after seven days.
        let inherited = effective.filter(|pair| pair.0 == "retention.ms" || !defaults.contains(pair));
        let mut own = self.state.settings.lock().clone();
        own.remove(LogConfig::STORE_MAX_BYTES);
        inherited.map(|(key, value)| (key.to_owned(), value)).chain(own).collect()
    }

    /// Works like [`partition`](Self::partition) without blocking the thread.
    pub(crate) async fn partition_async(&self, index: u32) -> Result<Partition> {
        self.queue_async(index).await.map(|queue| self.handle(queue))
    }

    #[inline]
    fn queue(&self, index: u32) -> Result<&Arc<Queue>> {
        self.state.queue(index).map_or_else(|| self.open_queue(index), Ok)
    }

    async fn queue_async(&self, index: u32) -> Result<&Arc<Queue>> {
        if let Some(queue) = self.state.queue(index) {
            return Ok(queue);
        }

        self.check_index(index)?;
        let (catalog, topic) = (Arc::clone(&self.store.catalog), Arc::clone(&self.state));
        let open = move || catalog.open_partition(&topic, index).map(drop);
        Box::pin(self.store.catalog.worker.call_in(Lane::Topics, open)).await?;
        self.queue(index)
    }

    #[cold]
    fn open_queue(&self, index: u32) -> Result<&Arc<Queue>> {
        self.check_index(index)?;
        self.store.catalog.open_partition(&self.state, index)
    }

    fn check_index(&self, index: u32) -> Result<()> {
        if self.state.slots.contains_key(&index) {
            return Ok(());
        }

        let (name, last) = (self.name(), self.state.partitioner.count() - 1);
        Err(Error::invalid(format!("topic {name}: partition {index} does not exist; the last one is {last}")))
    }

    fn handle(&self, queue: &Arc<Queue>) -> Partition {
        Partition { queue: Ok(queue.clone()), store: self.store.clone() }
    }
}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topic").field("name", &self.name()).finish_non_exhaustive()
    }
}
