//! Starting a consumer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;

use super::{Consumer, Member};
use crate::handles::store::{Shared, check_not_reserved};
use crate::sync::block_on;
use crate::tasks::worker::Lane;
use crate::topics::positions::{Access, pending_save};
use crate::{Error, Partition, Result, Store, Topic};

impl Store {
    /// Returns the options for the consumer `name` of an existing `topic`. Opening it never creates the topic.
    pub fn consumer(&self, name: &str, topic: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(name, Input::Named(Arc::clone(&self.shared), topic.to_owned()))
    }
}

impl Topic {
    /// Returns the options for the consumer `name` of this topic.
    pub fn consumer(&self, name: &str) -> ConsumerBuilder {
        ConsumerBuilder::new(name, Input::Open(self.clone()))
    }
}

/// Options for opening a [`Consumer`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ConsumerBuilder {
    name: String,
    input: Input,
    partitions: Option<BTreeSet<u32>>,
    start: Start,
    skips_deleted: bool,
}

#[derive(Clone, Debug)]
enum Input {
    Named(Arc<Shared>, String),
    Open(Topic),
}

/// The place at which a partition without a position is read.
#[derive(Clone, Copy, Debug)]
enum Start {
    Beginning,
    End,
    Time(SystemTime),
}

impl ConsumerBuilder {
    fn new(name: &str, input: Input) -> Self {
        ConsumerBuilder {
            name: name.to_owned(),
            input,
            partitions: None,
            start: Start::Beginning,
            skips_deleted: false,
        }
    }

    /// Selects some partitions, so that several workers can share a name. Default: all.
    pub fn partitions(mut self, indexes: impl IntoIterator<Item = u32>) -> Self {
        self.partitions = Some(indexes.into_iter().collect());
        self
    }

    /// Starts each partition without a saved position at its end. Default: at its first record.
    pub fn start_at_end(mut self) -> Self {
        self.start = Start::End;
        self
    }

    /// Starts each partition without a saved position at the first record whose timestamp is at least `time`, or else at its end.
    pub fn start_at_time(mut self, time: SystemTime) -> Self {
        self.start = Start::Time(time);
        self
    }

    /// Continues after records that retention or a deletion has removed before they were read. Default: `false`, which fails.
    ///
    /// [`Consumer::take_skipped`] returns their offsets, which are also logged.
    pub fn skip_deleted(mut self, skip: bool) -> Self {
        self.skips_deleted = skip;
        self
    }

    /// Takes the name in the selected partitions, and durably saves the start of those that have no position.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if the topic or a partition does not exist. The kind [`Locked`](crate::ErrorKind::Locked) if one
    /// of the positions has another owner. Also those of [`Partition::save_position`].
    pub fn open(self) -> Result<Consumer> {
        block_on(self.open_async())
    }

    /// Works like [`open`](Self::open) without blocking the thread.
    ///
    /// # Errors
    ///
    /// The same as [`open`](Self::open).
    pub async fn open_async(self) -> Result<Consumer> {
        let topic = match &self.input {
            Input::Named(store, name) => find_topic(store, name).await?,
            Input::Open(topic) => topic.clone(),
        };

        let mut members = BTreeMap::new();
        for &index in self.partitions.as_ref().unwrap_or(&topic.state.queues.keys().copied().collect()) {
            members.insert(index, self.join(topic.partition(index)?).await?);
        }
        if members.is_empty() {
            return Err(Error::invalid(format!("consumer {:?}: select at least one partition", self.name)));
        }

        let mut consumer = Consumer {
            name: self.name,
            running: None,
            members,
            buffer: VecDeque::new(),
            buffer_bytes: 0,
            stream: None,
            seeks: 0,
            failed_partition: None,
            skips_deleted: self.skips_deleted,
            skipped: Vec::new(),
            topic,
        };
        // Otherwise, a restart before the first commit would miss the records in between.
        consumer.commit_async().await?;
        Ok(consumer)
    }

    async fn join(&self, partition: Partition) -> Result<Member> {
        let Shared { catalog, positions, .. } = &*partition.store;
        let lease = positions.owners.lease(&partition.position_key(&self.name)?, Access::Exclusive)?;

        // The previous owner's last change may still be running. If it fails, the position is unchanged.
        catalog.worker.after_cancelled(Lane::Short, lease.key()).await;
        let _ = pending_save(catalog, |save| save.key() == lease.key()).await;
        let saved = positions.get(lease.key())?;

        let done = match (saved, self.start) {
            (Some(position), _) => position,
            (None, Start::Beginning) => partition.start_offset(),
            (None, Start::End) => partition.end_offset(),
            (None, Start::Time(time)) => {
                let partition = partition.clone();
                let search = move || partition.read_since(time).map(|reader| reader.next_offset());
                catalog.worker.call_in(Lane::Maintenance, search).await?
            }
        };
        Ok(Member { partition, _lease: lease, done, saved })
    }
}

async fn find_topic(store: &Arc<Shared>, name: &str) -> Result<Topic> {
    check_not_reserved(name)?;
    store.catalog.worker.after_cancelled(Lane::Topics, name).await;
    if store.catalog.get(name).is_none() {
        let (catalog, name) = (Arc::clone(&store.catalog), name.to_owned());
        store.catalog.worker.call_in(Lane::Topics, move || catalog.wake(&name)).await?;
    }

    let missing =
        || Error::invalid(format!("topic {name:?} does not exist; create it before its consumers start"));
    Ok(Topic { state: store.catalog.get(name).ok_or_else(missing)?, store: Arc::clone(store) })
}
