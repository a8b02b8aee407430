//! The manifest, which lists everything that an archive holds. `docs/on-disk-format.md` describes the layout.
//!
//! The name of an object is built from validated fields, so a manifest cannot name a path outside the archive or the
//! target of a restore.
//!
//! - Manifests are numbered and created, not overwritten. Every object store can refuse to replace an object, and a local
//!   directory can too.
//! - The newest manifest is stored twice, because an older one lacks the offloaded records. If both are lost, its [`receipt`]
//!   shows that it existed.

mod history;
mod left_out;
mod partition;
mod receipt;
mod stored;

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::Uuid;
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, check_topic_name};
use kseg_log::internal::own_files;
use kseg_store::internal::{CONFIG_FILE, TopicEntry};
use serde::{Deserialize, Serialize};

pub(crate) use self::history::{History, POINTS_MAX, Pin, Point};
pub(crate) use self::partition::{BatchId, Cause, Gap, Partition, Segment, overlaps};
pub(crate) use self::receipt::{RECEIPTS, receipt_name, receipt_sequence};
pub(crate) use self::stored::{Listed, RELOADS_MAX, Stored, copy_name, manifest_name};

pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const TOPICS: &str = "topics";
pub(crate) const FILES: &str = "files";
/// The file name of an object that only tests the server. No manifest lists it.
pub(crate) const PROBE: &str = "probe";
/// The extensions of Kafka's index files.
pub(crate) const INDEXES: [&str; 3] = ["index", "timeindex", "txnindex"];
/// The extension of a segment's [block table](crate::blocks).
pub(crate) const BLOCKS: &str = "blocks";
/// The files in the root of a data directory that are archived as they are.
pub(crate) const ROOT_FILES: [&str; 3] = [CONFIG_FILE, "bootstrap.checkpoint", "meta.properties"];
/// The file in which a restore names the last batch of each partition. It shows later that the directory once had them.
pub(crate) const RESTORED_FILE: &str = own_files::RESTORED;
/// The size limit of a file in the root of a data directory. A restore holds one in memory.
const ROOT_FILE_BYTES_MAX: u64 = 64 << 20;
/// The limit for the partitions of a topic that kseg has created. A restore creates each of them.
const PARTITIONS_MAX: u32 = 10_000;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ArchiveManifest {
    /// The version of the envelope, repeated so that the checksum covers it.
    #[serde(default)]
    pub(crate) version: u32,
    /// A random number that identifies the archive, or 0 before the first manifest of version 2.
    #[serde(default)]
    pub(crate) archive: u32,
    pub(crate) sequence: u64,
    /// A random number that identifies the process that uploaded last.
    pub(crate) writer: u32,
    /// The sequence number of that process's manifest. Commands that remove data leave both unchanged.
    #[serde(default)]
    pub(crate) uploaded: u64,
    /// The time since which the topics, positions and files are as listed.
    pub(crate) written_ms: i64,
    /// Whether the first upload has not finished.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) unfinished: bool,
    /// The time at which a topic was last removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) topic_removed_ms: i64,
    pub(crate) origin: Origin,
    /// The topics by [`topic_key`].
    pub(crate) topics: BTreeMap<String, Topic>,
    /// The topic name and index of each partition that the last upload could not read. Their end offsets are unknown.
    /// Most are [stored as gaps](left_out).
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) unreadable: BTreeSet<(String, i32)>,
    /// A store's consumer positions by `<topic>:<topic id>:<partition>:<consumer>`.
    pub(crate) positions: BTreeMap<String, u64>,
    /// Other files, by their path in the data directory.
    pub(crate) files: BTreeMap<String, File>,
    /// The segments of an unfinished upload, by [`folder`]. Only the next writer uses them.
    pub(crate) staged: BTreeMap<String, Vec<Segment>>,
    #[serde(default)]
    pub(crate) history: History,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The directory that is archived.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The id of the store, or the ids of the broker's cluster, node and directory.
    pub(crate) id: Option<String>,
    pub(crate) broker: bool,
    /// Whether the store uploads by itself.
    pub(crate) attached: bool,
    /// For a store without an id, a hash of the inode and the creation time of its directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) folder_id: Option<u32>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Topic {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) entry: TopicEntry,
    /// The sequence number of the first manifest for which the directory no longer had the topic.
    pub(crate) missing_since: Option<u64>,
    pub(crate) logs: BTreeMap<i32, Partition>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) size: u64,
    pub(crate) crc32c: u32,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) upload: UploadId,
    #[serde(flatten)]
    pub(crate) object: Object,
}

/// The sequence number of the manifest that an object was uploaded for, and a random number. No name is written twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UploadId(pub(crate) u64, pub(crate) u32);

impl std::fmt::Display for UploadId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:08x}", self.0, self.1)
    }
}

impl UploadId {
    /// Returns the upload that a path below the archive's prefix belongs to, or `None` if this crate did not create it.
    pub(crate) fn of_path(path: &str) -> Option<UploadId> {
        let parts: Vec<_> = path.split('/').collect();
        let ([TOPICS, _, _, folder, ..] | [FILES, folder, ..]) = parts[..] else { return None };
        let (sequence, random) = folder.split_once('-')?;
        Some(UploadId(sequence.parse().ok()?, u32::from_str_radix(random, 16).ok()?))
            .filter(|id| id.to_string() == folder)
    }
}

/// Returns the name of a topic's folder: its id, or its name if it has no id.
pub(crate) fn topic_key(name: &str, id: Uuid) -> String {
    if id == Uuid::ZERO { format!("no-id.{name}") } else { id.to_string() }
}

/// Returns the folder of a partition's objects.
pub(crate) fn folder(topic_key: &str, index: i32) -> String {
    format!("{TOPICS}/{topic_key}/{index}")
}

/// Returns the folder of the partition that an object belongs to.
pub(crate) fn folder_of(object: &str) -> Option<&str> {
    let (end, _) = object.match_indices('/').nth(2)?;
    topic_of(object).map(|_| &object[..end])
}

/// Returns a new name for a [probe](PROBE) that belongs to no topic.
pub(crate) fn probe_name() -> String {
    format!("{FILES}/{}/{PROBE}", UploadId(0, crate::sync::rng().u32(..)))
}

/// Returns the key of the topic that an object belongs to.
pub(crate) fn topic_of(object: &str) -> Option<&str> {
    object.strip_prefix(TOPICS)?.split('/').nth(1)
}

/// Returns whether `name` in the folder of the metadata log is needed in addition to its segments.
pub(crate) fn is_quorum_file(name: &str) -> bool {
    let is_snapshot = |id: &str| id.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    name == "quorum-state" || name.strip_suffix(".checkpoint").is_some_and(is_snapshot)
}

impl File {
    pub(crate) fn name(&self, path: &str) -> String {
        format!("{FILES}/{}/{path}", self.upload)
    }
}

impl ArchiveManifest {
    fn validate(&self) -> Result<(), String> {
        for (key, Topic { name, entry, logs, .. }) in &self.topics {
            let is_legal =
                check_topic_name(name).is_ok() || (self.origin.broker && name == CLUSTER_METADATA_TOPIC);
            if !is_legal || *key != topic_key(name, entry.id) {
                return Err(format!("{name:?} in {key:?} is not a valid topic"));
            }
            if entry.registered && entry.partitions > PARTITIONS_MAX {
                return Err(format!("the number of partitions of {name} is not valid"));
            }
            for (&index, partition) in logs {
                if index < 0 || !partition.is_valid() {
                    return Err(format!("the segments of {name}-{index} are not valid"));
                }
            }
        }
        let quorum = format!("{CLUSTER_METADATA_TOPIC}-0/");
        let is_valid = |path: &str, size| match path.strip_prefix(&quorum) {
            Some(name) => is_quorum_file(name) && size <= 1 << 40,
            None => ROOT_FILES.contains(&path) && size <= ROOT_FILE_BYTES_MAX,
        };
        if let Some((path, _)) = self.files.iter().find(|(path, file)| !is_valid(path, file.object.size)) {
            return Err(format!("{path:?} is not a file of a data directory"));
        }
        let is_folder = |path: &String| {
            matches!(path.split('/').collect::<Vec<_>>()[..], [TOPICS, key, index]
                if !key.starts_with('.') && index.parse::<u32>().is_ok())
        };
        if !self.staged.keys().all(is_folder) || !self.staged.values().flatten().all(Segment::is_valid) {
            return Err("a staged segment is not valid".to_owned());
        }
        if !self.history.is_valid(self.sequence) {
            return Err("the history is not valid".to_owned());
        }
        Ok(())
    }

    pub(crate) fn partition(&self, topic_key: &str, index: i32) -> Option<&Partition> {
        self.topics.get(topic_key)?.logs.get(&index)
    }

    /// Returns each partition with the key and the entry of its topic, and its index.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (&str, &Topic, i32, &Partition)> {
        let topics = self.topics.iter();
        topics
            .flat_map(|(key, topic)| topic.logs.iter().map(move |(&index, log)| (&**key, topic, index, log)))
    }

    /// Returns whether both manifests restore to the same directory.
    pub(crate) fn has_same_state(&self, other: &ArchiveManifest) -> bool {
        let same_logs = |a: &Topic, b: &Topic| {
            a.logs.keys().eq(b.logs.keys())
                && a.logs.values().zip(b.logs.values()).all(|(a, b)| a.has_same_state(b))
        };
        let same_topic = |(a, b): (&Topic, &Topic)| {
            a.entry == b.entry && a.missing_since == b.missing_since && same_logs(a, b)
        };
        (self.unfinished, &self.positions, &self.files) == (other.unfinished, &other.positions, &other.files)
            && self.unreadable == other.unreadable
            && self.topics.keys().eq(other.topics.keys())
            && self.topics.values().zip(other.topics.values()).all(same_topic)
    }

    /// Removes a topic with its consumer positions.
    pub(crate) fn remove_topic(&mut self, key: &str, now_ms: i64) {
        if let Some(topic) = self.topics.remove(key) {
            let prefix = format!("{}:{}:", topic.name, topic.entry.id);
            self.positions.retain(|position, _| !position.starts_with(&prefix));
            if self.topics.values().all(|other| other.name != topic.name) {
                self.unreadable.retain(|(name, _)| *name != topic.name);
            }
            self.topic_removed_ms = now_ms;
        }
    }

    /// Returns the newest topic of each name, with its key.
    pub(crate) fn by_name(&self) -> BTreeMap<&str, (&str, &Topic)> {
        let mut topics: Vec<_> = self.topics.iter().collect();
        topics.sort_by_key(|(_, topic)| topic.missing_since.unwrap_or(u64::MAX));
        topics.into_iter().map(|(key, topic)| (topic.name.as_str(), (key.as_str(), topic))).collect()
    }

    /// Returns the objects that readers need.
    pub(crate) fn objects(&self) -> BTreeMap<String, Object> {
        let mut objects: BTreeMap<_, _> =
            self.files.iter().map(|(path, file)| (file.name(path), file.object)).collect();
        for (key, _, index, log) in self.partitions() {
            let folder = folder(key, index);
            objects
                .extend(log.segments.iter().chain(&log.ahead).flat_map(|segment| segment.objects(&folder)));
        }
        objects
    }

    /// Returns the names of the objects that must not be removed.
    pub(crate) fn referenced(&self) -> BTreeSet<String> {
        let staged = self
            .staged
            .iter()
            .flat_map(|(folder, segments)| segments.iter().flat_map(|one| one.objects(folder)));
        self.objects().into_keys().chain(staged.map(|(name, _)| name)).collect()
    }
}
