//! What the metadata log says about one node: its replicas and the ids of its directories.

use std::collections::BTreeMap;
use std::path::Path;

use kseg_format::internal_topics::{InternalRecord, Value};
use kseg_format::kraft::Voter;
use kseg_format::{NewerFormat, TopicPartition, Uuid};
use kseg_io_backends::Backend;

use super::image::Image;
use super::{log_folder, read_image};
use crate::error::Result;

/// The time that a broker may need to create or rename a folder after the metadata record, in ms.
const APPLY_MS: i64 = 3000;

/// The replicas and directories that a KRaft metadata log assigns to one node.
#[derive(Clone)]
pub struct NodeAssignment {
    /// The id of each topic in the cluster.
    pub topic_ids: BTreeMap<String, Uuid>,
    /// The number of partitions that each topic has in the whole cluster.
    pub partition_counts: BTreeMap<Uuid, u32>,
    /// The directory ids in the broker's latest registration. Kafka records them since 3.7.
    pub log_dirs: Vec<Uuid>,
    /// The `metadata.version` level. Every log of Kafka 3.3 or later starts with one.
    pub metadata_version: Option<i16>,
    /// The first sign that a newer Kafka wrote the log.
    pub newer: Option<NewerFormat>,
    /// The first record of a newer format that was skipped, and that could have changed the assignment.
    pub skipped: Option<NewerFormat>,
    /// The id that the node's metadata directory must have, if the node is a voter of a dynamic quorum.
    pub voter_directory: Option<Uuid>,
    topic_names: BTreeMap<Uuid, String>,
    state: NodeState,
}

/// A replica that is assigned to a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AssignedReplica {
    /// The topic name and partition number.
    pub partition: TopicPartition,
    /// The id of its log directory. The id is [reserved](Uuid::is_reserved) if the directory is unknown or lost.
    pub directory: Uuid,
    /// Whether the partition has no other replica.
    pub is_only_copy: bool,
    /// Whether the assignment is so close to the end of the log that the broker may not have created the folder yet.
    pub is_recent: bool,
    /// Whether the log shows an earlier replica of this name, to which the node's checkpoints may still refer.
    pub has_predecessor: bool,
}

impl NodeAssignment {
    /// Replays the metadata log in `dir` for node `node_id`. Returns `None` if `dir` has no metadata log.
    ///
    /// An incomplete last batch is ignored, because Kafka truncates it at start-up.
    ///
    /// # Errors
    /// The same as [`ClusterMetadata::read`](super::ClusterMetadata::read). It also fails at any record that Kafka cannot
    /// replay after the earlier ones, such as a change to an unregistered broker, unless a newer Kafka wrote the log.
    pub fn read(backend: &dyn Backend, dir: &Path, node_id: i32) -> Result<Option<NodeAssignment>> {
        let Some(image) = read_image(backend, &log_folder(dir), Some(node_id))? else { return Ok(None) };
        let Image { topic_ids, topic_names, node, metadata_version, newer, skipped, .. } = image;
        Ok(node.map(|mut state| NodeAssignment {
            topic_ids,
            partition_counts: std::mem::take(&mut state.partition_counts),
            log_dirs: std::mem::take(&mut state.log_dirs),
            metadata_version,
            newer,
            skipped,
            voter_directory: state.voter_directory,
            topic_names,
            state,
        }))
    }

    /// Returns the `metadata.version` level in a `bootstrap.checkpoint` file. Kafka does not start without one.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or damaged.
    pub fn bootstrap_version(backend: &dyn Backend, path: &Path) -> Result<Option<i16>> {
        Ok(super::files::read_bootstrap(backend, path)?.metadata_version)
    }

    /// Returns the node's replicas.
    pub fn replicas(&self) -> impl Iterator<Item = AssignedReplica> {
        self.state.replicas.iter().filter_map(|((topic, number), replica)| {
            let name = self.topic_names.get(topic)?;
            Some(AssignedReplica {
                partition: TopicPartition::new(name.as_str(), *number),
                has_predecessor: self.state.deleted_topics.contains_key(name)
                    || self.state.removed.contains_key(&(*topic, *number)),
                directory: replica.directory,
                is_only_copy: replica.count == 1,
                is_recent: replica.unconfirmed_since.is_some_and(|time| self.state.is_recent(time)),
            })
        })
    }

    /// Returns whether a replica was removed so close to the end of the log that its folder may still exist.
    pub fn is_recently_removed(&self, topic_id: Uuid, partition: i32) -> bool {
        self.state.removed.get(&(topic_id, partition)).is_some_and(|&time| self.state.is_recent(time))
    }

    /// Returns whether `topic` was created or deleted after `earlier` was read from the same log, or deleted just before.
    ///
    /// The folders of such a topic can disagree with `earlier` and with each other.
    pub fn has_changed_since(&self, earlier: &NodeAssignment, topic: &str) -> bool {
        self.topic_ids.get(topic) != earlier.topic_ids.get(topic)
            || self.state.deleted_topics.get(topic).is_some_and(|&time| earlier.state.is_recent(time))
    }
}

/// Omits the topics, of which there can be very many.
impl std::fmt::Debug for NodeAssignment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeAssignment").field("node_id", &self.state.id).finish_non_exhaustive()
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct NodeState {
    id: i32,
    /// The timestamp of the latest batch.
    pub(super) now: i64,
    log_dirs: Vec<Uuid>,
    voter_directory: Option<Uuid>,
    replicas: BTreeMap<(Uuid, i32), Replica>,
    partition_counts: BTreeMap<Uuid, u32>,
    /// The time at which each former replica was removed.
    removed: BTreeMap<(Uuid, i32), i64>,
    /// The time at which a topic of each name was last deleted.
    pub(super) deleted_topics: BTreeMap<String, i64>,
}

#[derive(Clone, PartialEq, Eq)]
struct Replica {
    /// The node's position in the partition's replica list, and the length of that list.
    index: usize,
    count: usize,
    directory: Uuid,
    /// The time of the assignment, until the broker reports the replica's directory.
    unconfirmed_since: Option<i64>,
}

impl NodeState {
    pub(super) fn new(id: i32) -> NodeState {
        NodeState { id, ..NodeState::default() }
    }

    fn is_recent(&self, time: i64) -> bool {
        self.now.saturating_sub(time) < APPLY_MS
    }

    pub(super) fn set_voters(&mut self, voters: &[Voter]) {
        let own = voters.iter().find(|voter| voter.id == self.id);
        self.voter_directory = own.map(|voter| voter.directory_id).filter(|id| !id.is_reserved());
    }

    /// Applies a data record.
    pub(super) fn apply(&mut self, record: &InternalRecord<'_>) {
        let fields = &record.value;
        let topic = fields.get("topicId").and_then(uuid).unwrap_or(Uuid::ZERO);
        match record.name {
            "RegisterBroker" if fields.int("brokerId") == Some(self.id.into()) => {
                self.log_dirs = array(fields, "logDirs").iter().filter_map(uuid).collect();
            }
            "Partition" | "PartitionChange" => {
                let index = fields.int("partitionId").unwrap_or(-1) as i32;
                let count = self.partition_counts.entry(topic).or_default();
                *count = u32::try_from(index).map_or(0, |index| index + 1).max(*count);
                self.assign((topic, index), fields);
            }
            "RemoveTopic" => {
                self.partition_counts.remove(&topic);
                let replicas = self.replicas.range((topic, i32::MIN)..=(topic, i32::MAX));
                for key in replicas.map(|(key, _)| *key).collect::<Vec<_>>() {
                    self.remove(key);
                }
            }
            _ => {}
        }
    }

    fn assign(&mut self, key: (Uuid, i32), fields: &Value<'_>) {
        let (nodes, directories) = (array(fields, "replicas"), array(fields, "directories"));
        if !nodes.is_empty() {
            let Some(index) = nodes.iter().position(|node| *node == Value::Int(self.id.into())) else {
                return self.remove(key);
            };
            let unconfirmed_since =
                self.replicas.get(&key).map_or(Some(self.now), |old| old.unconfirmed_since);
            let directory = self.replicas.get(&key).map_or(Uuid::ZERO, |old| old.directory);
            self.replicas.insert(key, Replica { index, count: nodes.len(), directory, unconfirmed_since });
        }
        if let Some(replica) = self.replicas.get_mut(&key)
            && let Some(directory) = directories.get(replica.index).and_then(uuid)
        {
            if nodes.is_empty() && directory != replica.directory {
                replica.unconfirmed_since = None;
            }
            replica.directory = directory;
        }
    }

    fn remove(&mut self, key: (Uuid, i32)) {
        if self.replicas.remove(&key).is_some() {
            self.removed.insert(key, self.now);
        }
    }
}

pub(super) fn array<'v, 'a>(fields: &'v Value<'a>, name: &str) -> &'v [Value<'a>] {
    if let Some(Value::Array(items)) = fields.get(name) { items } else { &[] }
}

pub(super) fn uuid(value: &Value<'_>) -> Option<Uuid> {
    if let Value::Uuid(id) = value { Some(*id) } else { None }
}
