//! `kseg-topics.json`: the topics of a standalone data directory.
//!
//! ```json
//! { "version": 2,
//!   "topics": { "orders": { "id": "Vb0Tcq3IRd2gqDXp4Fh9zA", "partitions": 3, "config": { "cleanup.policy": "compact" } } },
//!   "manifest_sequence": 12,
//!   "crc32c": "5d1c02aa" }
//! ```
//!
//! The file is replaced atomically and durably. Kafka ignores it and uses the metadata log instead. Recent changes to a
//! directory with many topics are in a [change log](super::topic_changes).
//!
//! `manifest_sequence` is a number that the manifest of a store has durably reached, which reveals a lost or an older one. `crc32c`
//! covers the bytes before its line.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use kseg_format::Uuid;
use kseg_io_backends::Backend;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::saved_change::SavedChange;
use super::topic_changes::{self, ChangeLog};
use crate::error::{Error, Result, TopicProblem};
use crate::file_limits;
use crate::files::config::topic_lines::TopicLines;
use crate::files::legacy;
use crate::files::rows::Rows;
use crate::kafka::config::LogConfig;
use crate::kafka::topic_name::{check_topic_name, topic_names_collide};
use crate::own_files;
use crate::runtime::random::unique;

/// The file's name.
pub(crate) const TOPICS: &str = own_files::TOPICS;
const VERSION: u32 = 2;

/// The setting that marks a topic whose own settings are lost. To Kafka, it means no limit.
pub const LOST_SETTINGS: (&str, &str) = ("retention.bytes", "-404");
/// The longest value of a new setting in bytes, as in Kafka.
const VALUE_LEN_MAX: usize = i16::MAX as usize;
/// The largest new partition count. The checkpoints of a directory have room for that many, whatever their name.
const PARTITIONS_MAX: i32 = 200_000;

/// The id, partition count and configuration of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topic {
    /// The id in the `partition.metadata` of its partitions, or [`Uuid::ZERO`] if they have none.
    pub id: Uuid,
    /// The number of partitions, which are numbered from 0.
    pub partitions: i32,
    /// The topic's configuration overrides. Other keys use the directory's defaults.
    pub config: BTreeMap<String, String>,
}

impl Topic {
    /// Creates a topic from its parts, without checking them.
    #[doc(hidden)]
    pub fn from_parts(id: Uuid, partitions: i32, config: BTreeMap<String, String>) -> Topic {
        Topic { id, partitions, config }
    }

    /// Creates a topic with a random id. Fails if `partitions` is out of range or a value is too long.
    pub(crate) fn new<'a>(
        name: &str,
        partitions: i32,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Topic> {
        if partitions < 1 {
            return Err(problem(name, TopicProblem::Partitions { asked: partitions, at_least: 1 }));
        }
        check_partition_count(name, partitions)?;

        let config = copy_settings(name, config)?;
        Ok(Topic { id: new_id(), partitions, config })
    }

    /// Returns `defaults` with the topic's overrides applied.
    ///
    /// # Errors
    /// [`Error::Config`] if the resulting configuration is invalid.
    pub(crate) fn log_config(&self, defaults: &LogConfig) -> Result<LogConfig> {
        let pairs = self.config.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        Ok(defaults.clone().with_pairs(pairs)?.without_unset())
    }

    /// Applies `set` and then removes the keys in `unset`. Fails if such a key is not set or the result is
    /// invalid.
    pub(crate) fn changed<'a>(
        mut self,
        name: &str,
        set: impl IntoIterator<Item = (&'a str, &'a str)>,
        unset: impl IntoIterator<Item = &'a str>,
        defaults: &LogConfig,
    ) -> Result<Topic> {
        self.config.extend(copy_settings(name, set)?);
        for key in unset {
            if self.config.remove(key).is_none() {
                return Err(problem(name, TopicProblem::NoSuchKey { key: key.to_owned() }));
            }
        }
        self.log_config(defaults)?;
        Ok(self)
    }
}

/// Fails if the topic `name` may not get `count` partitions. A count that is already saved is not checked.
pub(crate) fn check_partition_count(name: &str, count: i32) -> Result<()> {
    if count > PARTITIONS_MAX {
        let what = format!("topic {name}: expected at most {PARTITIONS_MAX} partitions, found {count}");
        return Err(Error::InvalidArgument { what });
    }
    Ok(())
}

/// Copies new settings of the topic `name`, unless one is too long.
fn copy_settings<'a>(
    name: &str,
    pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<BTreeMap<String, String>> {
    let mut settings = BTreeMap::new();
    for (key, value) in pairs {
        let len = key.len().max(value.len());
        if len > VALUE_LEN_MAX {
            let what = format!(
                "topic {name}: the setting {key:.80} has {len} bytes, which exceeds the limit of {VALUE_LEN_MAX}"
            );
            return Err(Error::InvalidArgument { what });
        }
        settings.insert(key.to_owned(), value.to_owned());
    }
    Ok(settings)
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    version: u32,
    topics: BTreeMap<String, Entry>,
    manifest_sequence: Option<u64>,
    #[serde(default, skip_serializing, rename = "crc32c")]
    _checksum: Option<IgnoredAny>,
}

/// Returns the end of a file that starts with `text`.
fn checksum_field(text: &[u8]) -> String {
    format!("  \"crc32c\": \"{:08x}\"\n}}\n", crc32c::crc32c(text))
}

/// Returns the text before the checksum, if that matches.
fn checked_text(file: &[u8]) -> Option<&[u8]> {
    let (text, field) = file.split_at(file.len().checked_sub(checksum_field(&[]).len())?);
    (checksum_field(text).as_bytes() == field).then_some(text)
}

/// Returns whether kseg has written `file`, and something else has changed it.
pub(crate) fn is_altered(file: &[u8]) -> bool {
    let has_version = || serde_json::from_slice::<File>(file).is_ok_and(|file| file.version == VERSION);
    let has_field = |name: &[u8]| file.windows(name.len()).any(|bytes| bytes == name);
    checked_text(file).is_none()
        && (legacy::has_wrong_checksum(file) || has_field(b"\"crc32c\":") || has_version())
}

/// Returns the `manifest_sequence` of an unaltered `file`, without parsing its topics.
pub(crate) fn manifest_sequence(file: &[u8]) -> Option<u64> {
    let number = checked_text(file)?.strip_suffix(b",\n")?.rsplit(|&byte| byte == b' ').next()?;
    serde_json::from_slice(number).ok()
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Entry {
    id: String,
    partitions: i32,
    #[serde(default)]
    config: BTreeMap<String, String>,
}

impl Entry {
    pub(super) fn of(topic: &Topic) -> Entry {
        Entry { id: topic.id.to_string(), partitions: topic.partitions, config: topic.config.clone() }
    }

    /// Validates an entry that was read from a file.
    pub(super) fn into_topic(self, name: &str, defaults: &LogConfig) -> Result<Topic, String> {
        let refuse = |what: String| format!("topic {name}: {what}");
        check_topic_name(name).map_err(|e| refuse(e.to_string()))?;
        let id =
            self.id.parse().map_err(|e: kseg_format::metadata_files::UuidError| refuse(e.to_string()))?;
        if self.partitions < 1 {
            return Err(refuse(format!("{} partitions: expected at least 1", self.partitions)));
        }
        let topic = Topic { id, partitions: self.partitions, config: self.config };
        topic.log_config(defaults).map_err(|e| refuse(e.to_string()))?;
        Ok(topic)
    }
}

/// The file's content, by topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topics(pub Rows<String, Topic>);

impl Topics {
    /// Reads the file, and applies the journal's `lines` and the change log.
    pub(crate) fn read(backend: &dyn Backend, dir: &Path, lines: &TopicLines) -> Result<Topics> {
        // A writer replaces the file before it removes the log, so this order misses no change.

        let changes = file_limits::TOPICS.read(backend.names(), &dir.join(topic_changes::TOPIC_CHANGES))?;
        let file = file_limits::TOPICS.read(backend.names(), &dir.join(TOPICS))?;
        Ok(Topics::parse_with_saved(file.as_deref(), changes.as_deref(), lines, dir, &LogConfig::default())?
            .0)
    }

    /// Returns whether the file in `root` is missing or malformed. One with a later version is neither.
    pub fn is_unusable(backend: &dyn Backend, root: &Path) -> Result<bool> {
        let Some(bytes) = file_limits::TOPICS.read(backend.names(), &root.join(TOPICS))? else {
            return Ok(true);
        };
        let is_newer = serde_json::from_slice::<serde_json::Value>(&bytes)
            .is_ok_and(|file| file["version"].as_u64() > Some(VERSION.into()));
        Ok(!is_newer
            && matches!(Topics::read(backend, root, &TopicLines::default()), Err(Error::Topics { .. })))
    }

    /// Parses the contents of both files in `dir`, either of which may be missing, and applies the journal's `lines`.
    pub(crate) fn parse_with_saved(
        file: Option<&[u8]>,
        changes: Option<&[u8]>,
        lines: &TopicLines,
        dir: &Path,
        defaults: &LogConfig,
    ) -> Result<(Topics, ChangeLog, SavedChange)> {
        let path = dir.join(TOPICS);
        let mut topics = match &file {
            Some(bytes) => Self::parse(bytes, &path, defaults)?,
            None => Topics::default(),
        };

        let (log, saved) = ChangeLog::apply(changes, lines, file, &mut topics, dir, defaults)?;
        if file.is_none() && changes.is_some() && log.has_lines() {
            let what =
                format!("the file is missing, but {} exists; restore it", topic_changes::TOPIC_CHANGES);
            return Err(Error::Topics { path, what });
        }
        Ok((topics, log, saved))
    }

    pub(crate) fn parse(bytes: &[u8], path: &Path, defaults: &LogConfig) -> Result<Topics> {
        let refuse = |what: String| Error::Topics { path: path.to_path_buf(), what };
        let file: File = serde_json::from_slice(bytes).map_err(|error| {
            // An unfinished backup or restore leaves a notice as the only key.
            let notice = serde_json::from_slice::<BTreeMap<String, bool>>(bytes)
                .ok()
                .and_then(|mut keys| keys.pop_first());
            refuse(
                notice
                    .filter(|(text, _)| text.starts_with("this "))
                    .map_or(error.to_string(), |(text, _)| text.escape_debug().to_string()),
            )
        })?;
        if ![VERSION, legacy::TOPICS_VERSION].contains(&file.version) {
            return Err(refuse(format!("unsupported version {}: expected {VERSION}", file.version)));
        }
        let mut topics = BTreeMap::new();
        for (name, entry) in file.topics {
            let topic = entry.into_topic(&name, defaults).map_err(refuse)?;
            topics.insert(name, topic);
        }
        Ok(Topics(topics.into()))
    }

    /// Returns the contents of the file in `dir`, unless they exceed its limit.
    pub fn to_bytes(&self, dir: &Path, manifest_sequence: Option<u64>) -> Result<Vec<u8>> {
        let topics =
            self.0.iter().map(|(name, topic)| (name.clone(), Entry::of(topic))).collect::<BTreeMap<_, _>>();
        let path = dir.join(TOPICS);
        let file = File { version: VERSION, topics, manifest_sequence, _checksum: None };
        let mut text = serde_json::to_vec_pretty(&file)
            .map_err(|e| Error::Topics { path: path.clone(), what: e.to_string() })?;

        text.truncate(text.len() - "\n}".len());
        text.extend(b",\n");
        text.extend(checksum_field(&text).into_bytes());

        file_limits::TOPICS.check(&path, text.len() as u64)?;
        Ok(text)
    }

    /// Checks that `name` is valid and collides with neither a registered topic nor one in `others`.
    pub(crate) fn check_new<'a>(&'a self, name: &str, others: impl Iterator<Item = &'a str>) -> Result<()> {
        check_topic_name(name).map_err(|source| Error::TopicName { topic: name.to_owned(), source })?;
        for other in colliding(&self.0, name).into_iter().chain(others) {
            if other == name {
                return Err(problem(name, TopicProblem::Exists));
            }
            if topic_names_collide(name, other) {
                return Err(problem(name, TopicProblem::Collides { with: other.to_owned() }));
            }
        }
        Ok(())
    }
}

/// Returns the keys that equal `name` if `.` and `_` count as the same character, without visiting the others.
pub(crate) fn colliding<'m, T>(map: &'m BTreeMap<String, T>, name: &str) -> Vec<&'m str> {
    let first_from = |prefix: &str| {
        map.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).next().map(|(key, _)| key.as_str())
    };
    let mut parts = name.split(['.', '_']);
    let mut prefixes = vec![parts.next().unwrap_or_default().to_owned()];
    for part in parts {
        let longer =
            prefixes.iter().flat_map(|prefix| ['.', '_'].map(|mark| format!("{prefix}{mark}{part}")));
        prefixes =
            longer.filter(|prefix| first_from(prefix).is_some_and(|key| key.starts_with(prefix))).collect();
    }
    prefixes.iter().filter_map(|prefix| first_from(prefix).filter(|key| key == prefix)).collect()
}

/// Returns a random id that is not reserved and does not start with a dash, which tools would parse as an
/// option.
///
/// Source: Kafka `Uuid.randomUuid`.
pub fn new_id() -> Uuid {
    loop {
        let id = Uuid::from_bytes(unique().to_be_bytes());
        if !id.is_reserved() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}

pub(crate) fn problem(topic: &str, problem: TopicProblem) -> Error {
    Error::Topic { topic: topic.to_owned(), problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Topics> {
        Topics::parse(text.as_bytes(), Path::new("/d/kseg-topics.json"), &LogConfig::default())
    }

    #[test]
    fn topics_file_round_trips() {
        let backend = kseg_io_backends::open("memory").expect("memory");
        let topic = Topic {
            id: Uuid::from_bytes([7; 16]),
            partitions: 3,
            config: BTreeMap::from([("cleanup.policy".to_owned(), "compact".to_owned())]),
        };
        let topics = Topics(Rows::from_iter([("orders".to_owned(), topic)]));
        let bytes = topics.to_bytes(Path::new("/"), Some(12)).expect("encoded");
        backend.names().write(&Path::new("/").join(TOPICS), &bytes, false).expect("written");
        assert_eq!((is_altered(&bytes), manifest_sequence(&bytes)), (false, Some(12)));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let is_found = is_altered(&damaged)
                || Topics::parse(&damaged, Path::new("/"), &LogConfig::default()).is_err();
            assert!(is_found && manifest_sequence(&damaged).is_none(), "byte {at}");
        }

        let read = Topics::read(&*backend, Path::new("/"), &TopicLines::default()).expect("read");
        assert_eq!(read, topics);
        assert!(read.0["orders"].log_config(&LogConfig::default()).expect("config").cleanup_policy.compact);
    }

    #[test]
    fn corrupt_file_error_has_the_location() {
        let id = Uuid::from_bytes([7; 16]);
        let one = |entry: &str| format!(r#"{{"version":1,"topics":{{"t":{entry}}}}}"#);
        for (text, expected) in [
            ("".to_owned(), "EOF"),
            ("{\"version\":1,\n\"topics\":[]}".to_owned(), "line 2"),
            (r#"{"version":3,"topics":{}}"#.to_owned(), "version 3: expected 2"),
            (r#"{"version":1,"topics":{},"more":1}"#.to_owned(), "more"),
            (one(r#"{"id":"short","partitions":1}"#), "topic t: "),
            (one(&format!(r#"{{"id":"{id}","partitions":0}}"#)), "0 partitions: expected at least 1"),
            (
                one(&format!(r#"{{"id":"{id}","partitions":1,"config":{{"segment.bytes":"x"}}}}"#)),
                "segment.bytes",
            ),
        ] {
            let error = parse(&text).expect_err("refused").to_string();
            assert!(error.contains(expected) && error.contains("/d/kseg-topics.json"), "{text}: {error}");
        }
    }

    #[test]
    fn names_that_collide_are_refused() {
        let topics = Topics(Rows::from_iter([(
            "a.b".to_owned(),
            Topic { id: Uuid::ZERO, partitions: 1, config: BTreeMap::new() },
        )]));
        let name = |topic: &str, others: &[&str]| {
            topics.check_new(topic, others.iter().copied()).map_err(|e| e.kafka_name())
        };
        assert_eq!(name("a.b", &[]), Err("TopicExistsException"));
        assert_eq!(name("a_b", &[]), Err("InvalidTopicException"));
        assert_eq!(name("c", &["c"]), Err("TopicExistsException"));
        assert_eq!(name("a/b", &[]), Err("InvalidTopicException"));
        assert_eq!(name("c", &["d"]), Ok(()));
    }
}
