//! [`LogConfig`], and the other settings of topics and data directories.

mod broker;
mod cluster;
mod folder_ids;
pub(crate) mod folders;
pub(crate) mod resolved;
mod resolver;
mod sources;
mod tiering;
mod unique_ids;
mod value;

use kseg_format::TimestampType;

pub use broker::BrokerConfig;
pub use cluster::{AssignedReplica, ClusterMetadata, NodeAssignment};
pub(crate) use resolved::pairs;
pub use resolved::{ConfigOrigin, ResolvedConfig};
pub(crate) use resolver::ConfigFiles;
pub use resolver::ConfigResolver;
pub use sources::ConfigSources;
pub use sources::has_broker_files;
pub(crate) use sources::{claim_broker_epoch, is_broker_dir};
pub use value::{CleanupPolicy, CompressionType, ThrottledReplicas};

use value::Value;

use crate::error::ConfigError;

/// The topic-level configuration of a log.
///
/// Replication keys and the limits of tiered storage have no effect, but are preserved so that a topic's
/// configuration round-trips.
///
/// # Keys that are set
/// A key that is set replaces a saved value, and one that is not set leaves it in force. [`from_pairs`](Self::from_pairs) and
/// [`with_pairs`](Self::with_pairs) set a key to any value. Assigning a field sets its key too, unless the field already had
/// that value: use `with_pairs` to restore a default such as `cleanup.policy=delete`. The two retention limits start as
/// [`UNSET`](Self::UNSET), so assigning -1 always removes a saved limit.
///
/// Two configurations are equal if they have the same effect, whichever keys are set.
///
/// Source: Kafka `LogConfig`, `TopicConfig`.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The segment size in bytes that triggers a roll. Also the limit for one append and the preallocation
    /// size. Default: 1 GiB (1073741824). Range: 1048576 and up.
    pub segment_bytes: i32,
    /// An override for `segment_bytes` that allows smaller segments in tests. Default: unset. Range: any.
    pub internal_segment_bytes: Option<i32>,
    /// The segment age in ms that triggers a roll, measured by batch timestamps. Default: 7 days (604800000).
    /// Range: 1 and up.
    pub segment_ms: i64,
    /// The maximum random amount subtracted from `segment_ms`, in ms, so that logs do not roll together.
    /// Default: 0. Range: 0 and up.
    pub segment_jitter_ms: i64,
    /// The bytes preallocated for each index of the active segment. Default: 10485760. Range: 12 and up.
    ///
    /// Below 24 the time index is always full. Kafka accepts 4 and up, but fails at the first roll below 12.
    pub segment_index_bytes: i32,
    /// The number of log bytes between index entries. Default: 4096. Range: 0 and up.
    pub index_interval_bytes: i32,
    /// The number of unflushed records at which an append flushes the log. Default: never
    /// (9223372036854775807). Range: 1 and up.
    pub flush_messages: i64,
    /// The longest time from an append to the start of a flush, in ms. Default: never
    /// (9223372036854775807). Range: 0 and up.
    pub flush_ms: i64,
    /// The log size in bytes above which the oldest segments are deleted. Default: [`UNSET`](Self::UNSET).
    /// Range: any; below 0 is no limit.
    pub retention_bytes: i64,
    /// Age above which segments are removed, in ms. Default: [`UNSET`](Self::UNSET), unlike Kafka's seven days.
    /// Range: -1 and up; -1 is no limit.
    pub retention_ms: i64,
    /// Whether old records are removed by retention, compaction, both or neither. Default: delete.
    pub cleanup_policy: CleanupPolicy,
    /// How long compaction keeps tombstones and markers, in ms. Default: 1 day (86400000). Range: 0 and up.
    pub delete_retention_ms: i64,
    /// Age below which records are not compacted, in ms. Default: 0. Range: 0 to `max_compaction_lag_ms`.
    pub min_compaction_lag_ms: i64,
    /// The record age in ms at which compaction becomes due, rolling the active segment if necessary. Without replicas, that
    /// roll counts from the arrival of the segment's first record.
    /// Default: never (9223372036854775807). Range: 1 and up.
    pub max_compaction_lag_ms: i64,
    /// The fraction of uncompacted bytes above which a log is eligible for compaction. Default: 0.5. Range: 0
    /// to 1.
    pub min_cleanable_dirty_ratio: f64,
    /// The delay between renaming a segment's files to `.deleted` and removing them, in ms. Default: 60000.
    /// Range: 0 and up. A lack of space ends it.
    pub file_delete_delay_ms: i64,
    /// The largest batch a leader accepts, in bytes including the header. Default: 1048588 (1 MiB + 12).
    /// Range: 0 and up.
    pub max_message_bytes: i32,
    /// The codec used to store client batches. Default: producer. Range: uncompressed, zstd, lz4, snappy,
    /// gzip, producer.
    pub compression_type: CompressionType,
    /// The gzip compression level. Default: -1, the library's default. Range: -1, or 1 to 9.
    pub compression_gzip_level: i32,
    /// lz4 level. Default: 9. Range: 1 to 17.
    pub compression_lz4_level: i32,
    /// zstd level. Default: 3. Range: -131072 to 22.
    pub compression_zstd_level: i32,
    /// Whether new segment files are preallocated to their full size. Default: false.
    pub preallocate: bool,
    /// Whether record timestamps are set by the producer or by the log on append. Default: CreateTime. Range:
    /// CreateTime, LogAppendTime.
    pub message_timestamp_type: TimestampType,
    /// How far in the past a client's timestamp may be, in ms. Default: any (9223372036854775807). Range: 0
    /// and up.
    pub message_timestamp_before_max_ms: i64,
    /// How far in the future a client's timestamp may be, in ms. Default: 1 h (3600000). Range: 0 and up.
    pub message_timestamp_after_max_ms: i64,
    /// The number of replicas that must acknowledge a write. Has no effect in kseg. Default: 1. Range: 1 and
    /// up.
    pub min_insync_replicas: i32,
    /// Whether an out-of-sync replica may become leader. Has no effect in kseg. Default: false.
    pub unclean_leader_election_enable: bool,
    /// Whether a broker moves the topic's segments to remote storage. Default: false.
    ///
    /// kseg cannot upload segments, so [`validate`](Self::validate) rejects `true` for a new setting.
    /// [`ConfigResolver`] sets it for a broker's tiered topic, and [`Log::open_replica`](crate::Log::open_replica) accepts it. Such a log
    /// has no retention or compaction, and refuses to change its log start or earlier leader epochs.
    pub remote_storage_enable: bool,
    /// The local retention time with tiered storage or a store's archive. Default: -2 (use `retention_ms`).
    /// Range: -2 and up.
    pub local_retention_ms: i64,
    /// The local retention size with tiered storage or a store's archive. Default: -2 (use
    /// `retention_bytes`). Range: -2 and up.
    pub local_retention_bytes: i64,
    /// Whether uploads to tiered storage are disabled. Has no effect in kseg. Default: false.
    pub remote_log_copy_disable: bool,
    /// Whether remote data is deleted when tiered storage is disabled. Has no effect in kseg. Default: false.
    pub remote_log_delete_on_disable: bool,
    /// The replicas throttled on the leader. Has no effect in kseg. Default: empty.
    pub leader_replication_throttled_replicas: ThrottledReplicas,
    /// The replicas throttled on the follower. Has no effect in kseg. Default: empty.
    pub follower_replication_throttled_replicas: ThrottledReplicas,
    /// The largest record that a leader accepts in a compressed batch, in bytes. A lower value makes it decompress each such batch
    /// once more. Default: 2147483639. Range: 1 to 2147483639.
    pub max_decompressed_message_bytes: i32,
    /// The delay of uploads to tiered storage, in ms. Has no effect in kseg. Default: 0. Range: -1 and up.
    pub remote_copy_lag_ms: i64,
    /// The delay of uploads to tiered storage, in bytes. Has no effect in kseg. Default: -1. Range: -1 and up.
    pub remote_copy_lag_bytes: i64,
    /// Whether share groups may use the topic as a dead-letter queue. Has no effect in kseg. Default: false.
    pub errors_deadletterqueue_group_enable: bool,
    /// What the other fields cannot show. It is public only so that `..LogConfig::default()` compiles.
    #[doc(hidden)]
    pub marks: KeyMarks,
}

/// Two sets of [`LogConfig::KEYS`], with one bit for each key.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyMarks {
    /// The keys that were set by name.
    named: u64,
    /// The limits in which -1 has replaced [`LogConfig::UNSET`].
    filled: u64,
}

const _: () = assert!(LogConfig::KEYS.len() <= u64::BITS as usize);

/// Returns the bit of `key` in [`KeyMarks`], or 0 if it is unknown.
fn bit(key: &str) -> u64 {
    LogConfig::KEYS.iter().position(|known| *known == key).map_or(0, |index| 1 << index)
}

/// The default of `message.timestamp.after.max.ms`.
pub(crate) const FUTURE_LIMIT_MS: i64 = 60 * 60 * 1000;

/// The default and the largest value of `max.decompressed.message.bytes`. It is the size limit of a Java array.
const RECORD_SIZE_MAX: i32 = i32::MAX - 8;

impl LogConfig {
    /// The value of `retention_ms` and `retention_bytes` until they are set. A saved limit then applies, or else none.
    ///
    /// It is never printed or parsed, and the configuration of an open log has -1 instead.
    pub const UNSET: i64 = -2;

    /// The key of a topic's size cap in `kseg-store`. Parsing checks its value and ignores it. Kafka does not know it.
    pub const STORE_MAX_BYTES: &'static str = "kseg.max.bytes";

    /// Parses a configuration from key-value pairs. Missing keys keep their defaults, and the last value of a
    /// repeated key wins.
    ///
    /// # Errors
    /// Fails on the first unknown key, invalid value or conflict between keys.
    pub fn from_pairs<'a>(
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<LogConfig, ConfigError> {
        LogConfig::default().with_pairs(pairs)
    }

    /// Returns this configuration with the given keys overridden.
    ///
    /// # Errors
    /// Those of [`LogConfig::from_pairs`]. Validation applies to the merged configuration.
    pub fn with_pairs<'a>(
        mut self,
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<LogConfig, ConfigError> {
        let was_tiered = self.remote_storage_enable;
        for (key, value) in pairs {
            self.set(key, value)?;
        }
        self.validate_if_tiered(was_tiered)?;
        Ok(self)
    }

    /// Returns all keys that have a value, in the order of Kafka's documentation. [`LogConfig::from_pairs`]
    /// parses the result back into an equal configuration.
    pub fn to_pairs(&self) -> Vec<(&'static str, String)> {
        self.pairs_where(|_| true)
    }

    /// Replaces [`UNSET`](Self::UNSET) with -1, once no other source can supply a limit. The keys still count as not set.
    pub(crate) fn without_unset(mut self) -> LogConfig {
        for (key, limit) in
            [("retention.ms", &mut self.retention_ms), ("retention.bytes", &mut self.retention_bytes)]
        {
            if *limit == Self::UNSET {
                *limit = -1;
                self.marks.filled |= bit(key);
            }
        }
        self
    }

    /// Returns whether the caller has set `key`, by its name or through its field.
    pub(crate) fn is_set(&self, key: &str) -> bool {
        let is_given = |limit| match limit {
            Self::UNSET => false,
            -1 => self.marks.filled & bit(key) == 0,
            _ => true,
        };
        match key {
            "retention.ms" => is_given(self.retention_ms),
            "retention.bytes" => is_given(self.retention_bytes),
            _ => self.marks.named & bit(key) != 0 || self.is_assigned(key),
        }
    }

    /// Parses and sets one key. The ranges are checked later, except that no text stands for [`UNSET`](Self::UNSET).
    fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        if key == Self::STORE_MAX_BYTES {
            return at_least(key, read::<i64>(key, value)?, -1);
        }
        if !self.parse_field(key, value)? {
            return Err(Self::unknown(key, value));
        }
        self.marks.named |= bit(key);
        self.marks.filled &= !bit(key);

        match key {
            "retention.ms" => at_least(key, self.retention_ms, -1)?,
            "retention.bytes" if self.retention_bytes == Self::UNSET => self.retention_bytes = -1,
            _ => {}
        }
        Ok(())
    }

    /// Checks value ranges and cross-key rules.
    ///
    /// # Errors
    /// Returns an error for the first invalid key.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_if_tiered(false)
    }

    /// Like [`validate`](Self::validate), but accepts `remote_storage_enable` if the topic is already `tiered`.
    pub(crate) fn validate_if_tiered(&self, tiered: bool) -> Result<(), ConfigError> {
        self.check_ranges()?;
        if self.remote_storage_enable && !tiered {
            return Err(ConfigError::invalid(
                "remote.storage.enable",
                true,
                "false (tiered storage is not supported)",
            ));
        }
        if self.min_compaction_lag_ms > self.max_compaction_lag_ms {
            return Err(ConfigError::Conflict {
                key: "min.compaction.lag.ms".to_owned(),
                value: self.min_compaction_lag_ms.to_string(),
                allowed: format!("it must not exceed max.compaction.lag.ms={}", self.max_compaction_lag_ms),
            });
        }
        Ok(())
    }

    /// Marks the topic as tiered. Kafka does not compact such topics.
    pub(crate) fn set_tiered(&mut self) {
        self.remote_storage_enable = true;
        self.cleanup_policy.compact = false;
    }

    /// Returns the size at which segments roll: `internal_segment_bytes` if set, otherwise `segment_bytes`.
    #[doc(hidden)]
    pub fn segment_size_max(&self) -> i32 {
        self.internal_segment_bytes.unwrap_or(self.segment_bytes)
    }

    /// Returns `max_decompressed_message_bytes`, unless it has its default.
    pub(crate) fn record_size_max(&self) -> Option<usize> {
        let bytes = self.max_decompressed_message_bytes;
        usize::try_from(bytes).ok().filter(|_| bytes < RECORD_SIZE_MAX)
    }

    /// Returns the retention size limit in bytes, or `None` if unlimited.
    pub fn retention_size_max(&self) -> Option<u64> {
        u64::try_from(self.retention_bytes).ok()
    }

    /// Returns the retention time in ms, or `None` if unlimited.
    pub fn retention_age_ms_max(&self) -> Option<i64> {
        (self.retention_ms >= 0).then_some(self.retention_ms)
    }

    /// Maps `random` to the jitter in ms that a new segment subtracts from `segment_ms`. The result is 0, or
    /// less than both `segment_jitter_ms` and `segment_ms`.
    pub(crate) fn segment_jitter(&self, random: u32) -> i64 {
        let bound = self.segment_jitter_ms.min(self.segment_ms);
        if bound <= 0 { 0 } else { i64::from(random >> 1) % bound }
    }

    /// The keys that Kafka 4.0 removed.
    const REMOVED_KEYS: [&str; 3] =
        ["message.timestamp.difference.max.ms", "message.format.version", "message.downconversion.enable"];

    fn unknown(key: &str, value: &str) -> ConfigError {
        let allowed = if Self::REMOVED_KEYS.contains(&key) {
            "Kafka 4.0 removed it".to_owned()
        } else {
            broker::topic_key_hint(key).unwrap_or_else(|| nearest(key, Self::KEYS))
        };
        ConfigError::UnknownKey { key: key.to_owned(), value: value.to_owned(), allowed }
    }
}

/// Returns a hint that lists the keys most similar to a misspelled one.
fn nearest(key: &str, keys: &[&str]) -> String {
    const SHOWN: usize = 3;
    let key = key.to_ascii_lowercase().replace('_', ".");
    let mut near: Vec<(usize, &str)> = Vec::new();
    for known in keys {
        let distance = distance(&key, known);
        let part = key.len() > 3 && (known.starts_with(&key) || known.ends_with(&key));
        if part || (distance <= 3 && 2 * distance < key.len()) {
            near.push((distance, known));
        }
    }
    // Ties keep the table order.
    near.sort_by_key(|(distance, _)| *distance);
    let shown = if near.first().is_some_and(|(distance, _)| *distance == 0) { 1 } else { SHOWN };
    let near: Vec<&str> = near.into_iter().take(shown).map(|(_, known)| known).collect();
    if near.is_empty() {
        "no similar key exists".to_owned()
    } else {
        format!("did you mean {}?", near.join(" or "))
    }
}

/// Returns the Levenshtein distance between `a` and `b`.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.bytes().enumerate() {
            let changed = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

fn at_least<T: PartialOrd + std::fmt::Display>(key: &str, value: T, least: T) -> Result<(), ConfigError> {
    if value >= least { Ok(()) } else { Err(ConfigError::invalid(key, value, format!("{least} and up"))) }
}

fn between(key: &str, value: i32, least: i32, most: i32) -> Result<(), ConfigError> {
    if (least..=most).contains(&value) {
        Ok(())
    } else {
        Err(ConfigError::invalid(key, value, format!("{least} to {most}")))
    }
}

fn unset_or_at_least(key: &str, value: i64, least: i64) -> Result<(), ConfigError> {
    if value == LogConfig::UNSET { Ok(()) } else { at_least(key, value, least) }
}

fn fraction(key: &str, value: f64) -> Result<(), ConfigError> {
    if (0.0..=1.0).contains(&value) {
        Ok(())
    } else {
        Err(ConfigError::invalid(key, value, "a number from 0 to 1"))
    }
}

fn gzip_level(key: &str, value: i32) -> Result<(), ConfigError> {
    match value {
        -1 | 1..=9 => Ok(()),
        _ => Err(ConfigError::invalid(key, value, "-1, or a level from 1 to 9")),
    }
}

/// Generates the defaults, parsing and range checks of `$config` from rows of the form `"key" => field = default, check(limits);`.
macro_rules! key_table {
    (
        $config:ident { $($other:ident),* }
        $($key:literal => $field:ident = $default:expr $(, $check:ident($($limit:expr),*))?;)*
    ) => {
        impl Default for $config {
            fn default() -> $config {
                $config { $($field: $default,)* $($other: Default::default(),)* }
            }
        }

        impl $config {
            /// Sets the field of `key`. Returns `false` if the table has no such key.
            fn parse_field(&mut self, key: &str, value: &str) -> Result<bool, ConfigError> {
                match key {
                    $($key => self.$field = read(key, value)?,)*
                    _ => return Ok(false),
                }
                Ok(true)
            }

            /// Fails for the first field that is out of range.
            fn check_ranges(&self) -> Result<(), ConfigError> {
                $($($check($key, self.$field $(, $limit)*)?;)?)*
                Ok(())
            }
        }
    };
}
use key_table;

/// Works like [`key_table`] for topic keys, and also generates their printing and comparison. A key can be followed by its
/// broker synonyms in brackets.
macro_rules! topic_keys {
    ($($key:literal $([$($synonym:literal),*])? => $field:ident = $default:expr $(, $check:ident $limits:tt)?;)*) => {
        key_table! { LogConfig { marks } $($key => $field = $default $(, $check $limits)?;)* }

        /// Topic keys and their broker synonyms in order of precedence.
        const SYNONYMS: &[(&str, &[&str])] = &[$(($key, &[$($($synonym),*)?])),*];

        impl LogConfig {
            /// The names of all keys, in the order of Kafka's documentation.
            pub const KEYS: &'static [&'static str] = &[$($key),*];

            /// Works like [`to_pairs`](Self::to_pairs) for the keys that `selects` accepts.
            fn pairs_where(&self, selects: impl Fn(&str) -> bool) -> Vec<(&'static str, String)> {
                let config = self.clone().without_unset();
                let mut pairs = Vec::new();
                $(if selects($key) && let Some(value) = config.$field.print() { pairs.push(($key, value)); })*
                pairs
            }

            /// Returns whether the field of `key` has changed since [`LogConfig::default`]. An assignment leaves no other trace.
            fn is_assigned(&self, key: &str) -> bool {
                let initial = LogConfig::default();
                match key {
                    $($key => self.$field != initial.$field,)*
                    _ => false,
                }
            }
        }

        impl PartialEq for LogConfig {
            fn eq(&self, other: &Self) -> bool {
                let (left, right) = (self.clone().without_unset(), other.clone().without_unset());
                $(left.$field == right.$field)&&*
            }
        }
    };
}

fn read<T: Value>(key: &str, value: &str) -> Result<T, ConfigError> {
    T::read(value).ok_or_else(|| ConfigError::invalid(key, value, T::SHAPE))
}

topic_keys! {
    "segment.bytes" ["log.segment.bytes"] => segment_bytes = 1024 * 1024 * 1024, at_least(1024 * 1024);
    "internal.segment.bytes" => internal_segment_bytes = None;
    "segment.ms" ["log.roll.ms", "log.roll.hours"] => segment_ms = 7 * 24 * 60 * 60 * 1000, at_least(1);
    "segment.jitter.ms" ["log.roll.jitter.ms", "log.roll.jitter.hours"] => segment_jitter_ms = 0, at_least(0);
    "segment.index.bytes" ["log.index.size.max.bytes"] => segment_index_bytes = 10 * 1024 * 1024, at_least(12);
    "index.interval.bytes" ["log.index.interval.bytes"] => index_interval_bytes = 4096, at_least(0);
    "flush.messages" ["log.flush.interval.messages"] => flush_messages = i64::MAX, at_least(1);
    "flush.ms" ["log.flush.interval.ms", "log.flush.scheduler.interval.ms"] => flush_ms = i64::MAX, at_least(0);
    "retention.bytes" ["log.retention.bytes"] => retention_bytes = LogConfig::UNSET;
    "retention.ms" ["log.retention.ms", "log.retention.minutes", "log.retention.hours"]
        => retention_ms = LogConfig::UNSET, unset_or_at_least(-1);
    "cleanup.policy" ["log.cleanup.policy"] => cleanup_policy = CleanupPolicy::DELETE;
    "delete.retention.ms" ["log.cleaner.delete.retention.ms"] => delete_retention_ms = 24 * 60 * 60 * 1000, at_least(0);
    "min.compaction.lag.ms" ["log.cleaner.min.compaction.lag.ms"] => min_compaction_lag_ms = 0, at_least(0);
    "max.compaction.lag.ms" ["log.cleaner.max.compaction.lag.ms"] => max_compaction_lag_ms = i64::MAX, at_least(1);
    "min.cleanable.dirty.ratio" ["log.cleaner.min.cleanable.ratio"] => min_cleanable_dirty_ratio = 0.5, fraction();
    "file.delete.delay.ms" ["log.segment.delete.delay.ms"] => file_delete_delay_ms = 60_000, at_least(0);
    "max.message.bytes" ["message.max.bytes"] => max_message_bytes = 1024 * 1024 + 12, at_least(0);
    "compression.type" ["compression.type"] => compression_type = CompressionType::Producer;
    "compression.gzip.level" ["compression.gzip.level"] => compression_gzip_level = -1, gzip_level();
    "compression.lz4.level" ["compression.lz4.level"] => compression_lz4_level = 9, between(1, 17);
    "compression.zstd.level" ["compression.zstd.level"] => compression_zstd_level = 3, between(-131_072, 22);
    "preallocate" ["log.preallocate"] => preallocate = false;
    "message.timestamp.type" ["log.message.timestamp.type"] => message_timestamp_type = TimestampType::CreateTime;
    "message.timestamp.before.max.ms" ["log.message.timestamp.before.max.ms"]
        => message_timestamp_before_max_ms = i64::MAX, at_least(0);
    "message.timestamp.after.max.ms" ["log.message.timestamp.after.max.ms"]
        => message_timestamp_after_max_ms = FUTURE_LIMIT_MS, at_least(0);
    "min.insync.replicas" ["min.insync.replicas"] => min_insync_replicas = 1, at_least(1);
    "unclean.leader.election.enable" ["unclean.leader.election.enable"] => unclean_leader_election_enable = false;
    "remote.storage.enable" => remote_storage_enable = false;
    "local.retention.ms" ["log.local.retention.ms"] => local_retention_ms = -2, at_least(-2);
    "local.retention.bytes" ["log.local.retention.bytes"] => local_retention_bytes = -2, at_least(-2);
    "remote.log.copy.disable" => remote_log_copy_disable = false;
    "remote.log.delete.on.disable" => remote_log_delete_on_disable = false;
    "leader.replication.throttled.replicas" => leader_replication_throttled_replicas = Default::default();
    "follower.replication.throttled.replicas" => follower_replication_throttled_replicas = Default::default();
    "max.decompressed.message.bytes" ["max.decompressed.message.bytes"]
        => max_decompressed_message_bytes = RECORD_SIZE_MAX, between(1, RECORD_SIZE_MAX);
    "remote.copy.lag.ms" ["log.remote.copy.lag.ms"] => remote_copy_lag_ms = 0, at_least(-1);
    "remote.copy.lag.bytes" ["log.remote.copy.lag.bytes"] => remote_copy_lag_bytes = -1, at_least(-1);
    "errors.deadletterqueue.group.enable" => errors_deadletterqueue_group_enable = false;
}

#[cfg(test)]
mod tests;
