//! The calls for `kseg-forward`. Not part of the stable API.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_io_backends::internal::FileLimit;
use kseg_log::TopicPartition;
use kseg_log::internal::files::read_topic_id;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::internal::own_files::FORWARDED;

use crate::backup::{OpenStore, Source};
use crate::handles::consumers::resolve;
use crate::tasks::worker::Lane;
use crate::topics::positions::{Key, Overflow, Replay, Slot, Snapshot, TOPIC};
use crate::{Error, Partition, ReadOnlyPartition, ReadOnlyStore, Result, Store, Topic};

/// The name and position of each consumer, by topic and partition.
type Positions = BTreeMap<(String, u32), Vec<(String, u64)>>;

const FORWARDED_LIMIT: FileLimit = FileLimit::new(256 << 20, 16);

#[doc(hidden)]
impl Store {
    /// Returns whether both handles refer to the same open store.
    pub fn is_same(&self, other: &Store) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Returns the contents of the forwarders' file.
    pub fn read_forwarded(&self) -> Result<Option<Vec<u8>>> {
        let names = self.shared.catalog.backend.names();
        FORWARDED_LIMIT.read(names, &self.path().join(FORWARDED)).map_err(Error::storage)
    }

    /// Replaces the forwarders' file, atomically and durably.
    pub fn write_forwarded(&self, contents: &[u8]) -> Result<()> {
        // The lock keeps out a shutdown, which would release the directory.
        let _closed = self.shared.catalog.lock_open()?;

        let names = self.shared.catalog.backend.names();
        FORWARDED_LIMIT.replace(names, &self.path().join(FORWARDED), contents).map_err(Error::storage)
    }

    /// Returns the store's id. Fails if the store is closed.
    pub fn id(&self) -> Result<Option<String>> {
        OpenStore::new(&self.shared).ensure_id()
    }

    /// Returns a topic without creating it.
    pub fn find_topic(&self, name: &str) -> Result<Option<Topic>> {
        let catalog = &self.shared.catalog;
        catalog.worker.wait_for_cancelled(Lane::Topics, name);
        if catalog.get(name).is_none_or(|topic| !topic.is_whole()) {
            catalog.wake(name)?;
        }
        Ok(catalog.get(name).map(|state| Topic { state, store: self.shared.clone() }))
    }

    /// Returns all saved positions.
    pub fn saved_positions(&self) -> Result<Positions> {
        // The table is empty if the internal topic is unreadable.
        self.shared.positions.get("")?;
        let mut positions = Positions::new();
        for (key, position) in self.shared.positions.all() {
            if let Some((id, _, name)) = resolve(&self.shared, &key) {
                positions
                    .entry((id.topic, id.partition.unsigned_abs()))
                    .or_default()
                    .push((name.to_owned(), position));
            }
        }
        Ok(positions)
    }
}

#[doc(hidden)]
impl ReadOnlyStore {
    /// Returns the contents of the forwarders' file.
    pub fn read_forwarded(&self) -> Result<Option<Vec<u8>>> {
        FORWARDED_LIMIT.read(self.backend.names(), &self.path.join(FORWARDED)).map_err(Error::storage)
    }

    /// Returns all saved positions.
    pub fn saved_positions(&self) -> Result<Positions> {
        let topics = self.list("")?;
        let find =
            |topic: &str, index| topics.get(topic)?.iter().find(|partition| partition.index() == index);

        // The records come last, so that the second copy of a running store is not ahead of them.
        let snapshot = DirSnapshot::load(&*self.backend, &self.path)?;
        let copy = Snapshot::read(&*self.backend, &self.path)?;
        let mut replay = Replay::new(copy);
        replay.add_losses(snapshot.accepted_losses(&TopicPartition::new(TOPIC, 0)));
        if let Some(internal) = find(TOPIC, 0) {
            replay.read(internal.read_all()?)?;
        }

        let start_of =
            |id: &TopicPartition| find(&id.topic, id.partition.unsigned_abs())?.start_offset().ok();
        let mut table = replay.positions(&start_of).table;
        table.extend(Overflow::read(self.backend.clone(), &self.path)?);

        // A partition keeps its positions while its folder or its id is lost.
        let id_of =
            |topic: &str, partition: &ReadOnlyPartition| match read_topic_id(&*self.backend, &partition.path)
            {
                Ok(None) => snapshot.topics().map(|topics| topics.get(topic).map(|entry| entry.id)),
                stored => stored,
            };

        let mut positions = Positions::new();
        for (key, position) in table {
            if let Some(Key { topic, topic_id, slot: Slot::Partition(index), consumer }) = Key::parse(&key)
                && let Some(partition) = find(topic, index)
                && let found = id_of(topic, partition)?
                && found.unwrap_or(kseg_log::directory::Uuid::ZERO).to_string() == topic_id
            {
                positions.entry((topic.to_owned(), index)).or_default().push((consumer.to_owned(), position));
            }
        }
        Ok(positions)
    }
}

#[doc(hidden)]
impl Topic {
    /// Returns the topic id.
    pub fn id(&self) -> String {
        self.state.id.to_string()
    }
}

#[doc(hidden)]
impl Partition {
    /// Waits for the queued records. Unlike a flush, it leaves their failures to the caller that has appended them.
    pub fn commit_queued(&self) {
        self.queue.iter().for_each(|queue| queue.commit_queued());
    }
}

impl ReadOnlyStore {
    /// Returns the positions that the consumer `name` has saved for `topic`, by partition index. Reads all saved positions.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or the positions cannot be read.
    pub fn positions(&self, topic: &str, name: &str) -> Result<BTreeMap<u32, u64>> {
        self.topic(topic)?;
        let of_topic = self.saved_positions()?.into_iter().filter(|((other, _), _)| other == topic);
        Ok(of_topic
            .filter_map(|((_, index), all)| Some((index, all.iter().find(|(other, _)| other == name)?.1)))
            .collect())
    }
}
