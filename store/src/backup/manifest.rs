//! `kseg-backup.json`: the contents of a finished backup. `docs/on-disk-format.md` describes it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use kseg_format::{Offset, Uuid};
use kseg_log::directory::{DirKind, Topic, check_topic_name, parse_dir_name};
use kseg_log::internal::files;
use kseg_log::internal::own_files;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::read_file;
use super::segment::SegmentCopy;
use crate::{Backend, Error, Result};

pub(super) const FILE_NAME: &str = own_files::BACKUP_MANIFEST;
pub(super) const VERSION: u32 = 1;

pub(super) type Topics = BTreeMap<String, TopicEntry>;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    pub(super) version: u32,
    /// The id of the source, if it has one.
    pub(super) store: Option<String>,
    /// The identity of the source's directory. It distinguishes a store that has lost its id from a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) directory: Option<u64>,
    pub(super) topics: Topics,
    /// The partitions by folder name.
    pub(super) partitions: BTreeMap<String, PartitionCopy>,
    /// The partitions that the previous backup lacked, with the numbers of their staged folders.
    pub(super) new_folders: BTreeMap<String, usize>,
    /// The positions in the overflow table.
    pub(super) overflow: BTreeMap<String, u64>,
    /// The number of topics that the source had deleted, if its manifest knew all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deletions: Option<u64>,
}

/// The identity and settings of a topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopicEntry {
    /// The topic id, or zero if the topic has none.
    #[serde(serialize_with = "print_id", deserialize_with = "parse_id")]
    pub id: Uuid,
    /// The number of partitions.
    pub partitions: u32,
    /// The settings that differ from the defaults.
    pub config: BTreeMap<String, String>,
    /// Whether `kseg-topics.json` lists the topic. Other tools can create folders without an entry.
    pub registered: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PartitionCopy {
    #[serde(serialize_with = "print_id", deserialize_with = "parse_id")]
    pub(super) id: Uuid,
    pub(super) start: i64,
    pub(super) end: i64,
    /// Whether the records before `start` are in an archive, so that the folder has the file that names it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) offloaded: bool,
    /// The offsets that the source had already given up in repairs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) lost: Vec<Range<i64>>,
    /// The offset up to which the source was compacted before its segments were opened.
    #[serde(skip)]
    pub(super) compacted: Option<Offset>,
    /// The segments by base offset.
    pub(super) segments: BTreeMap<i64, SegmentCopy>,
    /// Whether this backup has found that the segments hold the records from `start` to `end`.
    #[serde(skip)]
    pub(super) complete: bool,
}

impl Default for PartitionCopy {
    fn default() -> Self {
        PartitionCopy {
            id: Uuid::ZERO,
            start: 0,
            end: 0,
            offloaded: false,
            lost: Vec::new(),
            segments: BTreeMap::new(),
            compacted: None,
            complete: false,
        }
    }
}

impl PartitionCopy {
    /// Returns the gaps above the cleaner's checkpoint. For a gap inside a segment, returns only the last offset.
    pub(super) fn gaps(&self) -> Vec<Range<Offset>> {
        let explained = self.compacted.unwrap_or_default().get().max(self.start);
        let (mut next, mut gaps) = (self.start, Vec::new());
        for (&base, segment) in &self.segments {
            gaps.extend([next..segment.first.unwrap_or(base), segment.gap_end - 1..segment.gap_end]);
            next = segment.next.max(base);
        }
        gaps.retain(|gap| gap.end > explained.max(gap.start));
        gaps.into_iter().map(|gap| Offset::new(gap.start)..Offset::new(gap.end)).collect()
    }
}

impl BackupManifest {
    pub(super) fn read(backend: &dyn Backend, dir: &Path) -> Result<Option<BackupManifest>> {
        let path = dir.join(FILE_NAME);
        let Some(bytes) = read_file(backend, &path)? else { return Ok(None) };
        let invalid = |cause: &dyn std::fmt::Display| {
            Error::with_kind(
                crate::ErrorKind::Corrupt,
                format!("{}: {cause}; back up to a new directory", path.display()),
            )
        };
        let manifest: BackupManifest = serde_json::from_slice(&bytes).map_err(|error| invalid(&error))?;
        if manifest.version != VERSION {
            return Err(invalid(&format_args!("unsupported version {}", manifest.version)));
        }
        if let Some(name) =
            manifest.partitions.keys().chain(manifest.new_folders.keys()).find(|name| !is_partition(name))
        {
            return Err(invalid(&format_args!("{name:?} is not a partition")));
        }
        Ok(Some(manifest))
    }
}

/// Returns whether `name` is the folder name of a partition.
pub(super) fn is_partition(name: &str) -> bool {
    matches!(parse_dir_name(name), Ok((partition, DirKind::Current)) if check_topic_name(&partition.topic).is_ok())
}

/// Returns the entries of `kseg-topics.json`.
pub fn registered_topics(topics: &Topics) -> files::Topics {
    let entries = topics.iter().filter(|(_, topic)| topic.registered).map(|(name, topic)| {
        (name.clone(), Topic::from_parts(topic.id, topic.partitions.cast_signed(), topic.config.clone()))
    });
    files::Topics(entries.collect())
}

fn print_id<S: Serializer>(id: &Uuid, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

fn parse_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Uuid, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}
