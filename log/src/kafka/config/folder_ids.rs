//! The topic ids in the folders of a data directory. No lookup visits other topics or all partitions of one.

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::{TopicPartition, Uuid};

use crate::files::config::topics_file::Topics;
use crate::files::rows::Rows;
use crate::sync::PureCell;

/// The id in each folder. An unreadable id is [`Uuid::ZERO`], which matches no topic.
#[derive(Clone, Debug, Default)]
pub(super) struct FolderIds {
    topics: Rows<String, TopicFolders>,
    /// The topics that have a folder with each id.
    owners: IdOwners,
    len: usize,
}

#[derive(Clone, Debug, Default)]
struct TopicFolders {
    by_index: BTreeMap<i32, Option<Uuid>>,
    by_id: BTreeMap<Uuid, BTreeSet<i32>>,
}

impl FolderIds {
    /// Returns the ids for a directory whose `len` folders are exactly the partitions of `topics`.
    pub(super) fn of_topics(topics: &Topics, len: usize) -> FolderIds {
        let topics = topics.0.derive(|_, topic| {
            let by_index = (0..topic.partitions).map(|index| (index, Some(topic.id))).collect();
            Some(TopicFolders { by_index, by_id: [(topic.id, (0..topic.partitions).collect())].into() })
        });
        FolderIds { topics, owners: IdOwners::deferred(), len }
    }

    /// Returns the number of folders.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.topics.contains_key(topic)
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &str> {
        self.topics.iter().map(|(topic, _)| topic.as_str())
    }

    /// Returns the topics that equal `name` or collide with it.
    pub(super) fn topics_like(&self, name: &str) -> Vec<&str> {
        crate::files::config::topics_file::colliding(&self.topics, name)
    }

    /// Returns the topic, partition index and id of each folder, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, i32, Option<Uuid>)> {
        self.topics.iter().flat_map(|(topic, folders)| {
            folders.by_index.iter().map(move |(&index, &id)| (topic.as_str(), index, id))
        })
    }

    /// Returns the id in a partition's folder, or `None` if there is no such folder.
    pub(super) fn get(&self, partition: &TopicPartition) -> Option<Option<Uuid>> {
        self.topics.get(&partition.topic)?.by_index.get(&partition.partition).copied()
    }

    pub(super) fn indexes_of(&self, topic: &str) -> impl Iterator<Item = i32> {
        self.topics.get(topic).into_iter().flat_map(|folders| folders.by_index.keys()).copied()
    }

    /// Returns each id of a topic's folders once.
    pub(super) fn ids_of(&self, topic: &str) -> impl Iterator<Item = Uuid> {
        self.topics.get(topic).into_iter().flat_map(|folders| folders.by_id.keys()).copied()
    }

    /// Returns the lowest partition index of a topic that has an id, with that id.
    pub(super) fn first_id(&self, topic: &str) -> Option<(i32, Uuid)> {
        let by_id = &self.topics.get(topic)?.by_id;
        by_id.iter().filter_map(|(&id, indexes)| Some((*indexes.first()?, id))).min()
    }

    /// Returns the topics that have a folder with `id`, each with the lowest such partition index.
    pub(super) fn with_id(&self, id: Uuid) -> impl Iterator<Item = (&str, i32)> {
        let first = move |topic| self.topics.get(topic)?.by_id.get(&id)?.first().copied();
        let all = self.iter().filter_map(|(topic, _, id)| Some((id?, topic)));
        self.owners.of(id, all).filter_map(move |topic| Some((topic, first(topic)?)))
    }

    pub(super) fn insert(&mut self, partition: &TopicPartition, id: Option<Uuid>) {
        if self.get(partition) == Some(id) {
            return;
        }
        self.remove(partition);

        let folders = self.topics.entry(partition.topic.clone()).or_default();
        folders.by_index.insert(partition.partition, id);
        self.len += 1;

        if let Some(id) = id {
            folders.by_id.entry(id).or_default().insert(partition.partition);
            self.owners.insert(id, &partition.topic);
        }
    }

    pub(super) fn remove(&mut self, partition: &TopicPartition) {
        let Some(folders) = self.topics.get_mut(&partition.topic) else { return };
        let Some(id) = folders.by_index.remove(&partition.partition) else { return };
        self.len -= 1;

        if let Some(id) = id
            && let Some(indexes) = folders.by_id.get_mut(&id)
        {
            indexes.remove(&partition.partition);
            if indexes.is_empty() {
                folders.by_id.remove(&id);
                self.owners.remove(id, &partition.topic);
            }
        }

        if folders.by_index.is_empty() {
            debug_assert!(folders.by_id.is_empty(), "an id outlived its folders");
            self.topics.remove(&partition.topic);
        }
    }

    pub(super) fn remove_topic(&mut self, topic: &str) {
        let indexes: Vec<_> = self.indexes_of(topic).collect();
        for index in indexes {
            self.remove(&TopicPartition::new(topic, index));
        }
    }
}

/// An index of topics by id.
#[derive(Clone, Debug)]
pub(super) struct IdOwners(PureCell<BTreeSet<(Uuid, String)>>);

impl Default for IdOwners {
    fn default() -> Self {
        IdOwners(BTreeSet::new().into())
    }
}

impl IdOwners {
    /// Returns an index that its first lookup builds.
    pub(super) fn deferred() -> IdOwners {
        IdOwners(PureCell::new())
    }

    /// Returns the topics that have `id`. `all` has the present id of each topic.
    pub(super) fn of<'t>(
        &self,
        id: Uuid,
        all: impl Iterator<Item = (Uuid, &'t str)>,
    ) -> impl Iterator<Item = &str> {
        let index = self.0.get_or_init(|| all.map(|(id, topic)| (id, topic.to_owned())).collect());
        let later = index.range((id, String::new())..);
        later.take_while(move |(other, _)| *other == id).map(|(_, topic)| topic.as_str())
    }

    pub(super) fn insert(&mut self, id: Uuid, topic: &str) {
        if let Some(index) = self.0.get_mut() {
            index.insert((id, topic.to_owned()));
        }
    }

    pub(super) fn remove(&mut self, id: Uuid, topic: &str) {
        if let Some(index) = self.0.get_mut() {
            index.remove(&(id, topic.to_owned()));
        }
    }
}
