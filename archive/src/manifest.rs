//! The manifest, which lists everything that an archive holds. `docs/archive.md` describes the layout.
//!
//! The name of an object is built from validated fields, so a manifest cannot name a path outside the archive or the
//! target of a restore.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kseg_format::{BatchHeader, Offset, Uuid};
use kseg_log::cleanup::{RetentionLimit, plan_retention};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use kseg_log::{CLUSTER_METADATA_TOPIC, LogConfig, SegmentFacts, check_topic_name};
use kseg_store::archive_parts::{CONFIG_FILE, TopicEntry};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::blocks::{BLOCK_BYTES, crc32c};
use crate::bucket::Bucket;
use crate::{Error, Result};

pub(crate) const MANIFESTS: &str = "manifests";
pub(crate) const TOPICS: &str = "topics";
pub(crate) const FILES: &str = "files";
/// The extensions of Kafka's index files.
pub(crate) const INDEXES: [&str; 3] = ["index", "timeindex", "txnindex"];
/// The extension of a segment's [block table](crate::blocks).
pub(crate) const BLOCKS: &str = "blocks";
/// The files in the root of a data directory that are archived as they are.
pub(crate) const ROOT_FILES: [&str; 3] = [CONFIG_FILE, "bootstrap.checkpoint", "meta.properties"];
const VERSION: u32 = 1;
const SIZE_MAX: u64 = 1 << 30;
/// The size limit of a file in the root of a data directory. A restore holds one in memory.
const ROOT_FILE_BYTES_MAX: u64 = 64 << 20;
/// The limit for the partitions of a topic that kseg has created. A restore creates each of them.
const PARTITIONS_MAX: u32 = 10_000;
/// The number of times that a reader starts again because a writer has replaced the manifest.
pub(crate) const RELOADS_MAX: usize = 100;

#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    version: u32,
    /// The checksum of the text of `contents`.
    crc32c: u32,
    #[serde(borrow)]
    contents: &'a RawValue,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) sequence: u64,
    /// A random number that identifies the process that wrote it.
    pub(crate) writer: u32,
    pub(crate) written_ms: i64,
    pub(crate) origin: Origin,
    /// The topics by [`topic_key`].
    pub(crate) topics: BTreeMap<String, Topic>,
    /// A store's consumer positions by `<topic>:<topic id>:<partition>:<consumer>`.
    pub(crate) positions: BTreeMap<String, u64>,
    /// Other files, by their path in the data directory.
    pub(crate) files: BTreeMap<String, File>,
    /// The segments of an unfinished upload, by [`folder`]. Only the next writer uses them.
    pub(crate) staged: BTreeMap<String, Vec<Segment>>,
}

/// The directory that is archived.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The id of the store, or the ids of the broker's cluster, node and directory.
    pub(crate) id: Option<String>,
    pub(crate) broker: bool,
    /// Whether the store uploads by itself.
    pub(crate) attached: bool,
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

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Partition {
    /// The first offset that has not been deleted.
    pub(crate) start: i64,
    /// The offset below which compaction may have removed records.
    pub(crate) compacted: i64,
    pub(crate) segments: Vec<Segment>,
}

/// A `.log` object: a whole segment, or consecutive batches of one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) upload: UploadId,
    pub(crate) base: i64,
    /// The offset at which the next segment starts.
    pub(crate) end: i64,
    #[serde(flatten)]
    pub(crate) log: Object,
    /// The largest timestamp, or the time of the upload if no batch has one.
    pub(crate) time_ms: i64,
    /// The first and the last batch, unless the segment is empty.
    pub(crate) bounds: Option<[BatchId; 2]>,
    /// Whether compaction has removed records.
    pub(crate) sparse: bool,
    /// The size of the source file, if the object reaches the end of a sealed segment.
    pub(crate) sealed_size: Option<u64>,
    /// The indexes and the block table, by extension.
    pub(crate) indexes: BTreeMap<String, Object>,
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
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct UploadId(pub(crate) u64, pub(crate) u32);

/// The last offset and the checksum of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BatchId(pub(crate) i64, pub(crate) u32);

impl BatchId {
    pub(crate) fn of(header: &BatchHeader) -> BatchId {
        BatchId(header.last_offset().get(), header.crc())
    }
}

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

/// Returns whether `name` in the folder of the metadata log is needed in addition to its segments.
pub(crate) fn is_quorum_file(name: &str) -> bool {
    let is_snapshot = |id: &str| id.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    name == "quorum-state" || name.strip_suffix(".checkpoint").is_some_and(is_snapshot)
}

pub(crate) fn manifest_name(sequence: u64) -> String {
    format!("{MANIFESTS}/{sequence:020}.json")
}

impl File {
    pub(crate) fn name(&self, path: &str) -> String {
        format!("{FILES}/{}/{path}", self.upload)
    }
}

impl Segment {
    /// Returns the name of the object with the given extension.
    pub(crate) fn name(&self, folder: &str, extension: &str) -> String {
        format!("{folder}/{}/{:020}.{extension}", self.upload, self.base)
    }

    /// Returns the name of the `.log` file in a partition's folder.
    pub(crate) fn file_name(&self) -> String {
        file_name(Offset::new(self.base), FileKind::Log, Suffix::None)
    }

    /// Returns the names and checksums of the segment's objects. An empty segment has no `.log` object.
    pub(crate) fn objects<'s>(&'s self, folder: &'s str) -> impl Iterator<Item = (String, Object)> + 's {
        let log = (self.log.size > 0).then_some(("log", self.log));
        let indexes = self.indexes.iter().map(|(extension, object)| (extension.as_str(), *object));
        log.into_iter().chain(indexes).map(move |(extension, object)| (self.name(folder, extension), object))
    }

    fn is_valid(&self) -> bool {
        (0..self.end).contains(&self.base)
            && self.log.size <= u32::MAX.into()
            && self.indexes.iter().all(|(extension, object)| match extension.as_str() {
                BLOCKS => object.size <= (self.log.size / BLOCK_BYTES + 1) * 24,
                other => INDEXES.contains(&other) && object.size <= u32::MAX.into(),
            })
    }
}

impl Partition {
    /// Returns the offset after the archived records.
    pub(crate) fn end(&self) -> i64 {
        self.segments.last().map_or(self.start, |last| last.end)
    }

    pub(crate) fn size(&self) -> u64 {
        self.segments.iter().map(|segment| segment.log.size).sum()
    }

    pub(crate) fn delete_before(&mut self, offset: i64) {
        self.start = self.start.max(offset);
        self.segments.retain(|segment| segment.end > self.start);
    }

    /// Returns the start offset after `retention.bytes` and `retention.ms` are applied.
    pub(crate) fn retained_from(&self, config: &LogConfig, now_ms: i64) -> i64 {
        let limits = [
            RetentionLimit::Size { total: self.size(), limit: config.retention_bytes },
            RetentionLimit::Time { now_ms, limit_ms: config.retention_ms },
        ];
        let expired = limits.into_iter().filter(|_| config.cleanup_policy.delete).map(|limit| {
            let facts = self.segments.iter().map(|segment| {
                let (base_offset, end_offset) = (Offset::new(segment.base), Offset::new(segment.end));
                let (size, time_ms) = (segment.log.size, segment.time_ms);
                Ok::<_, std::convert::Infallible>(SegmentFacts {
                    base_offset,
                    end_offset,
                    size,
                    last: false,
                    time_ms,
                })
            });
            let Ok(decision) = plan_retention(facts, Offset::new(i64::MAX), limit);
            decision.count
        });
        self.segments[..expired.max().unwrap_or(0)].last().map_or(self.start, |last| last.end)
    }
}

impl Manifest {
    /// Returns the sequence numbers of the stored manifests.
    pub(crate) fn list(bucket: &Bucket) -> Result<BTreeSet<u64>> {
        let parse = |name: &String| {
            let sequence =
                name.strip_prefix(MANIFESTS)?.strip_prefix('/')?.strip_suffix(".json")?.parse().ok()?;
            (manifest_name(sequence) == *name).then_some(sequence)
        };
        Ok(bucket.list(MANIFESTS)?.iter().filter_map(parse).collect())
    }

    /// Reads the newest manifest, if there is one.
    pub(crate) fn latest(bucket: &Bucket) -> Result<Option<Manifest>> {
        let mut result = Ok(None);
        for _ in 0..RELOADS_MAX {
            // A listing that is not atomic can miss both the old and the new manifest.
            let mut listed = Manifest::list(bucket)?;
            if listed.is_empty() {
                listed = Manifest::list(bucket)?;
            }
            let Some(sequence) = listed.pop_last() else { return Ok(None) };
            let name = manifest_name(sequence);
            let parse = |bytes: Bytes| {
                Manifest::parse(&bytes, sequence).map_err(|cause| bucket.location.damaged(&name, cause))
            };
            result = bucket.get(&name, SIZE_MAX).and_then(parse).map(Some);
            if !matches!(result, Err(Error::Missing { .. })) {
                break;
            }
        }
        result
    }

    /// Reads the newest manifest of an archive that must exist.
    pub(crate) fn require(bucket: &Bucket) -> Result<Manifest> {
        Manifest::latest(bucket)?.ok_or_else(|| {
            Error::invalid(format!("{}: no archive found: there is no object in {MANIFESTS}/", bucket.url()))
        })
    }

    pub(crate) fn to_bytes(&self) -> Result<Bytes> {
        // No reader would accept it.
        self.validate().map_err(|cause| Error::local(format!("cannot archive the directory: {cause}")))?;
        let contents = serde_json::value::to_raw_value(self).map_err(Error::local)?;
        let envelope =
            Envelope { version: VERSION, crc32c: crc32c(contents.get().as_bytes()), contents: &contents };
        Ok(serde_json::to_vec(&envelope).map_err(Error::local)?.into())
    }

    fn parse(bytes: &[u8], sequence: u64) -> Result<Manifest, String> {
        let Envelope { version, crc32c: expected, contents } =
            serde_json::from_slice(bytes).map_err(|error| format!("invalid JSON: {error}"))?;
        if version != VERSION {
            return Err(format!("version {version} is not supported; upgrade kseg"));
        }
        if crc32c(contents.get().as_bytes()) != expected {
            return Err("the checksum does not match".to_owned());
        }
        let manifest: Manifest = serde_json::from_str(contents.get()).map_err(|error| error.to_string())?;
        if manifest.sequence != sequence || sequence >= i64::MAX.cast_unsigned() {
            return Err(format!("expected the sequence number {sequence}, found {}", manifest.sequence));
        }
        manifest.validate().map(|()| manifest)
    }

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
                let segments = &partition.segments;
                let is_ordered = segments.windows(2).all(|pair| pair[0].end <= pair[1].base);
                let is_in_range =
                    (0..=partition.end()).contains(&partition.start) && partition.compacted >= 0;
                if index < 0 || !is_ordered || !is_in_range || !segments.iter().all(Segment::is_valid) {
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
        Ok(())
    }

    pub(crate) fn partition(&self, topic_key: &str, index: i32) -> Option<&Partition> {
        self.topics.get(topic_key)?.logs.get(&index)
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
        for (key, topic) in &self.topics {
            for (&index, partition) in &topic.logs {
                let folder = folder(key, index);
                objects.extend(partition.segments.iter().flat_map(|segment| segment.objects(&folder)));
            }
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
