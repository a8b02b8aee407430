//! Starting a consumer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use super::start::original_partitions;
use super::{Consumer, Member};
use crate::handles::store::{Shared, check_not_reserved};
use crate::sync::{block_on, note_drops};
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

note_drops!(Input);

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
    ///
    /// A partition that was added after the consumer's first start is read from its first record, also with
    /// [`start_at_time`](Self::start_at_time).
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
    /// If only lost offsets remain to be read, it saves the positions after them.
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
        for &index in self.partitions.as_ref().unwrap_or(&topic.state.slots.keys().copied().collect()) {
            members.insert(index, self.join(topic.partition_async(index).await?).await?);
        }
        if members.is_empty() {
            return Err(Error::invalid(format!("consumer {:?}: select at least one partition", self.name)));
        }

        let lacks_position = members.values().any(|member| member.saved.is_none());
        let original =
            if lacks_position { original_partitions(&topic, &self.name, members.len()).await? } else { 0 };
        let mut skipped = Vec::new();
        for (&index, member) in &mut members {
            if member.saved.is_some() {
                skipped.extend(pass_deleted_after_loss(member).map(|offsets| (index, offsets)));
            } else if u64::from(index) < original {
                member.done = self.first_offset(&member.partition).await?;
            } else if member.done > 0 && original > 0 {
                // The consumer had no position that could have kept these records.
                skipped.push((index, 0..member.done));
            }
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
            skips_deleted: false,
            skipped,
            topic,
        };
        consumer.pass_lost_tails().await;
        consumer.skips_deleted = self.skips_deleted;

        // Otherwise, a restart before the first commit would miss the records in between.
        consumer.commit_async().await?;

        for member in consumer.members.values() {
            consumer.topic.store.positions.clear_doubt(member.lease.key());
        }
        Ok(consumer)
    }

    async fn join(&self, partition: Partition) -> Result<Member> {
        let Shared { catalog, positions, .. } = &*partition.store;
        let lease = positions.owners.lease(&partition.position_key(&self.name)?, Access::Exclusive)?;

        // The previous owner's last change may still be running. If it fails, the position is unchanged.
        catalog.worker.after_cancelled(Lane::Short, lease.key()).await;
        let _ = pending_save(catalog, |saves| saves.contains(lease.key())).await;
        let saved = positions.get(lease.key())?;

        let done = saved.unwrap_or_else(|| partition.start_offset());
        Ok(Member { partition, lease, done, saved })
    }

    /// Returns the offset at which a new consumer starts.
    async fn first_offset(&self, partition: &Partition) -> Result<u64> {
        match self.start {
            Start::Beginning => Ok(partition.start_offset()),
            Start::End => Ok(partition.end_offset()),
            Start::Time(time) => {
                let searched = partition.clone();
                let search = move || searched.read_since(time).map(|reader| reader.next_offset());
                let lane = Lane::of(("search", partition.name()));
                let found = partition.store.catalog.worker.call_in(lane, search).await?;
                // The search also passes records that are written and not yet acknowledged.
                Ok(found.min(partition.end_offset()))
            }
        }
    }
}

/// Skips and returns the deleted offsets into which a loss may have moved the position back.
fn pass_deleted_after_loss(member: &mut Member) -> Option<Range<u64>> {
    let deleted = member.done..member.partition.start_offset();
    if deleted.is_empty() || !member.partition.store.positions.is_in_doubt(member.lease.key(), member.done) {
        return None;
    }

    member.done = deleted.end;
    Some(deleted)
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
