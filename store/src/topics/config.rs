//! Typed topic settings and their translation to Kafka's keys.

use std::collections::BTreeMap;
use std::time::Duration;

use kseg_log::LogConfig;
use kseg_log::internal::store::LOST_SETTINGS;

use crate::{Codec, Error, Result};

/// Values by Kafka topic key.
pub(crate) type Settings = BTreeMap<String, String>;

const FLUSH_MS: &str = "flush.ms";
const POLICY: &str = "cleanup.policy";

/// The point at which an append is acknowledged and becomes visible to readers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// After the record is synced to disk. A crash loses no acknowledged record.
    #[default]
    Sync,
    /// After the record is written. A sync starts within the interval. A zero interval means `Sync`.
    Interval(Duration),
    /// After the record is written. It is synced by a flush, a segment roll or closing the store. Writes
    /// wait for the sync of a roll.
    Buffered,
}

impl Durability {
    pub(crate) fn of(settings: &Settings) -> Durability {
        match settings.get(FLUSH_MS).and_then(|ms| ms.trim().parse::<i64>().ok()) {
            None | Some(..=0) => Durability::Sync,
            Some(i64::MAX) => Durability::Buffered,
            Some(ms) => Durability::Interval(Duration::from_millis(ms.unsigned_abs())),
        }
    }
}

/// Settings to apply with [`Store::topic_with`](crate::Store::topic_with), which also validates them.
///
/// A setting that is not named keeps its current value, or gets its default in a new topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct TopicConfig {
    partitions: Option<u32>,
    compacted: Option<bool>,
    /// Whether a typed retention limit was set, which requires `delete` in the cleanup policy.
    limits_retention: bool,
    /// `None` removes a key.
    changes: BTreeMap<String, Option<String>>,
}

/// Returns whether a repair has put `settings` in the place of lost ones.
pub(crate) fn are_lost(settings: &Settings) -> bool {
    settings.get(LOST_SETTINGS.0).is_some_and(|value| value == LOST_SETTINGS.1)
}

impl TopicConfig {
    /// The most partitions that a new topic can have.
    pub const MAX_PARTITIONS: u32 = 10_000;

    /// Creates a configuration that names no settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the number of partitions, from 1 to 10,000. Default: 1.
    ///
    /// An open store cannot change it. `kseg topics alter --partitions` adds partitions to a closed one.
    pub fn partitions(mut self, count: u32) -> Self {
        self.partitions = Some(count);
        self
    }

    /// Deletes records whose timestamp is older than `age`, in whole segments. Default: no limit.
    pub fn retention(mut self, age: Duration) -> Self {
        self.limits_retention = true;
        self.set("retention.ms", millis(age))
    }

    /// Deletes the oldest segments of each partition as long as at least `bytes` remain. Default: no limit.
    pub fn retention_bytes(mut self, bytes: u64) -> Self {
        self.limits_retention = true;
        self.set("retention.bytes", i64::try_from(bytes).unwrap_or(i64::MAX))
    }

    /// Deletes segments from the disk once they are [archived](crate::StoreBuilder::archive) and their records are older
    /// than `age`. Readers then get them from the archive. Default: no limit.
    ///
    /// It has no effect on a compacted topic, or in a store without an archive.
    pub fn local_retention(self, age: Duration) -> Self {
        self.set("local.retention.ms", millis(age))
    }

    /// Works like [`local_retention`](Self::local_retention) for the oldest segments of each partition, as long as at least
    /// `bytes` remain on disk. Default: no limit.
    ///
    /// If the disk is almost full and uploads make progress, appends wait for them.
    pub fn local_retention_bytes(self, bytes: u64) -> Self {
        self.set("local.retention.bytes", i64::try_from(bytes).unwrap_or(i64::MAX))
    }

    /// Caps the size of each partition. At the cap, appends fail with [`Error::PartitionFull`] and nothing is deleted.
    /// `u64::MAX` removes the cap. Default: no cap. A compacted topic cannot have one.
    ///
    /// Stored batches count with their size on disk, and queued records with their size before compression.
    /// [`Partition::delete_before`](crate::Partition::delete_before) makes room as soon as it has deleted a whole batch.
    ///
    /// Deleted records do not count, also after a crash or a restore. A [size limit](Self::retention_bytes) must leave room below
    /// the cap: `max.message.bytes` or an eighth of the cap, whichever is less.
    ///
    /// If an append has failed at the cap, retention deletes the oldest batch that blocks it, even if less than the size limit
    /// remains.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        let value = i64::try_from(bytes).ok().map(|bytes| bytes.to_string());
        self.changes.insert(LogConfig::STORE_MAX_BYTES.to_owned(), value);
        self
    }

    /// Removes both retention limits. Compaction is not affected.
    pub fn keep_forever(self) -> Self {
        self.set("retention.ms", -1).set("retention.bytes", -1)
    }

    /// Sets the maximum size of a segment file, at least 1 MiB and less than 2 GiB. Default: 1 GiB.
    pub fn segment_bytes(self, bytes: u64) -> Self {
        self.set("segment.bytes", bytes)
    }

    /// Sets whether a record may be removed once a later one has the same key. Default: false.
    ///
    /// A compacted topic rejects records without a key. Retention limits still apply.
    pub fn compacted(mut self, compacted: bool) -> Self {
        self.changes.remove(POLICY);
        self.compacted = Some(compacted);
        self
    }

    /// Sets the compression of new batches. Default: none.
    pub fn codec(self, codec: Codec) -> Self {
        self.set("compression.type", if codec == Codec::None { "uncompressed" } else { codec.name() })
    }

    /// Sets when appends are acknowledged. Default: [`Durability::Sync`].
    pub fn durability(mut self, durability: Durability) -> Self {
        let flush_ms = match durability {
            Durability::Sync | Durability::Interval(Duration::ZERO) => None,
            Durability::Interval(interval) => Some(millis(interval)),
            Durability::Buffered => Some(i64::MAX),
        };
        self.changes.insert(FLUSH_MS.to_owned(), flush_ms.map(|ms| ms.to_string()));
        self
    }

    /// Sets a Kafka topic key, such as `max.message.bytes`. Setting `flush.ms` selects
    /// [`Durability::Interval`].
    pub fn set(mut self, key: impl Into<String>, value: impl ToString) -> Self {
        self.changes.insert(key.into(), Some(value.to_string()));
        self
    }

    /// Returns whether the saved count of `entry` tells which partitions it has. Otherwise only their folders do.
    ///
    /// Release 0.1.5 of the tool saved any count before it began to create the folders.
    pub(crate) fn owns_all_partitions(entry: &kseg_log::directory::Topic) -> bool {
        entry.id != kseg_format::Uuid::ZERO && entry.partitions.unsigned_abs() <= Self::MAX_PARTITIONS
    }

    /// Returns the validated partition count. `current` is the count of an existing topic.
    pub(crate) fn partition_count(&self, topic: &str, current: Option<u32>) -> Result<i32> {
        let count = self.partitions.or(current).unwrap_or(1);
        match current {
            Some(current) if current != count => Err(Error::invalid(format!(
                "topic {topic}: cannot change the partition count from {current} to {count}, because keys \
                 would move to other partitions; create a new topic"
            ))),
            None if !(1..=Self::MAX_PARTITIONS).contains(&count) => Err(Error::invalid(format!(
                "topic {topic}: expected 1 to {} partitions, found {count}",
                Self::MAX_PARTITIONS
            ))),
            _ => Ok(count.cast_signed()),
        }
    }

    /// Applies this configuration to a topic's settings and validates the result.
    pub(crate) fn merge(
        &self,
        topic: &str,
        mut settings: Settings,
        inherits_compaction: impl FnOnce() -> bool,
    ) -> Result<Settings> {
        let names_settings = self.compacted.is_some() || !self.changes.is_empty();
        if names_settings && are_lost(&settings) {
            settings.remove(LOST_SETTINGS.0);
        }
        for (key, value) in &self.changes {
            match value {
                Some(value) => settings.insert(key.clone(), value.clone()),
                None => settings.remove(key),
            };
        }
        let merged = LogConfig::from_pairs(pairs(&settings))
            .map_err(|error| Error::invalid(format!("topic {topic}: {error}")))?;
        if self.changes.contains_key("compression.type")
            && let Some(codec) = merged.compression_type.codec().filter(|codec| !codec.is_enabled())
        {
            return Err(Error::invalid(format!("topic {topic}: enable the `{codec}` feature of kseg-store")));
        }
        let policy = merged.cleanup_policy;
        if !self.changes.contains_key(POLICY)
            && (self.compacted.is_some() || (self.limits_retention && !policy.delete))
        {
            let has_limit = merged.retention_ms >= 0 || merged.retention_bytes >= 0;
            let policy = match self.compacted.unwrap_or(policy.compact) {
                false => "delete",
                true if has_limit && (self.limits_retention || policy.delete) => "compact,delete",
                true => "compact",
            };
            // Readers accept gaps once the key exists, because the topic may have been compacted.
            if policy != "delete" || settings.contains_key(POLICY) || inherits_compaction() {
                settings.insert(POLICY.to_owned(), policy.to_owned());
            }
        }
        if cap(&settings).is_some() && settings.get(POLICY).is_some_and(|policy| policy.contains("compact")) {
            return Err(Error::invalid(format!(
                "topic {topic}: a compacted topic cannot have max_bytes, because it could not accept the records \
                 that let compaction make room"
            )));
        }
        let sets_sizes =
            [LogConfig::STORE_MAX_BYTES, "retention.bytes"].iter().any(|key| self.changes.contains_key(*key));
        if let (true, Some(cap), Some(limit)) = (sets_sizes, cap(&settings), merged.retention_size_max()) {
            let limit_max = cap - (cap / 8).min(merged.max_message_bytes.unsigned_abs().into());
            if limit > limit_max {
                return Err(Error::invalid(format!(
                    "topic {topic}: retention_bytes of {limit} could not make room below max_bytes of {cap}; \
                     set it to at most {limit_max}, or remove one of the two"
                )));
            }
        }
        Ok(settings)
    }
}

/// Returns Kafka's defaults with a denser index, which makes `Partition::get` read fewer bytes. The deletion delay
/// applies to other tools that open the directory.
pub(crate) fn base_config() -> LogConfig {
    LogConfig { file_delete_delay_ms: 1000, index_interval_bytes: 1024, ..LogConfig::default() }
}

/// Returns the size cap of each partition.
pub(crate) fn cap(settings: &Settings) -> Option<u64> {
    settings.get(LogConfig::STORE_MAX_BYTES)?.trim().parse().ok()
}

/// Converts to milliseconds, rounding up and saturating.
pub(crate) fn millis(duration: Duration) -> i64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(i64::MAX)
}

pub(crate) fn pairs(settings: &Settings) -> impl Iterator<Item = (&str, &str)> {
    settings.iter().map(|(key, value)| (key.as_str(), value.as_str()))
}
