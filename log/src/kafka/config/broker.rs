//! Broker-level configuration: data directory settings and topic defaults.

use super::resolved::Settings;
use super::{ConfigError, LogConfig, at_least, key_table, read};
use crate::extensible::Extensible;

/// The configuration of a data directory, using Kafka's broker keys.
///
/// Only keys related to log storage are accepted. Broker-level synonyms of topic keys, such as
/// `log.segment.bytes`, set [`BrokerConfig::topic_defaults`].
///
/// Source: Kafka `AbstractKafkaConfig`, `ServerLogConfigs`, `ServerTopicConfigSynonyms`.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerConfig {
    /// The defaults for keys that a topic does not override.
    pub topic_defaults: LogConfig,
    /// Threads that load, recover and close the logs of one directory. Default: 2. Range: 1 and up.
    pub num_recovery_threads_per_data_dir: i32,
    /// The interval between retention checks, in ms. Default: 300000. Range: 1 and up.
    pub log_retention_check_interval_ms: i64,
    /// Kafka's interval between checks for logs to flush, in ms. Default: 9223372036854775807. Range: any.
    /// A log is flushed when its `flush.ms` has passed, whatever this value. As a property, it is also the default of `flush.ms`.
    pub log_flush_scheduler_interval_ms: i64,
    /// How often the recovery points are written, in ms. Default: 60000. Range: 0 and up.
    pub log_flush_offset_checkpoint_interval_ms: i32,
    /// How often the log start offsets are written, in ms. Default: 60000. Range: 0 and up.
    pub log_flush_start_offset_checkpoint_interval_ms: i32,
    /// How long after start the periodic tasks first run, in ms. Default: 30000. Range: 0 and up.
    pub log_initial_task_delay_ms: i64,
    /// How often the high watermarks are written, in ms. Default: 5000. Range: any.
    pub replica_high_watermark_checkpoint_interval_ms: i64,
    /// Has no effect and raises a warning if changed: a [`Scheduler`](crate::runtime::Scheduler) chooses its own threads.
    /// Default: 10. Range: 1 and up.
    pub background_threads: i32,
    /// The idle time after which a producer's state expires, in ms. Default: 1 day (86400000). Range: 1 and
    /// up.
    pub producer_id_expiration_ms: i32,
    /// The interval between checks for expired producers, in ms. Default: 600000. Range: 1 and up.
    pub producer_id_expiration_check_interval_ms: i32,
    /// The maximum duration of a transaction, in ms. A transaction open 5 minutes longer counts as late.
    /// Only a transaction coordinator enforces it, so changing it raises a warning. Default: 900000. Range: 1 and up.
    pub transaction_max_timeout_ms: i32,
    /// Whether a transaction must be verified with its coordinator before its first append. Default: true.
    pub transaction_partition_verification_enable: bool,
    /// Keeps a literal without `..` from compiling, so that releases can add fields.
    #[doc(hidden)]
    pub extensible: Extensible,
}

key_table! {
    BrokerConfig { topic_defaults, extensible }
    "num.recovery.threads.per.data.dir" => num_recovery_threads_per_data_dir = 2, at_least(1);
    "log.retention.check.interval.ms" => log_retention_check_interval_ms = 300_000, at_least(1);
    "log.flush.scheduler.interval.ms" => log_flush_scheduler_interval_ms = i64::MAX;
    "log.flush.offset.checkpoint.interval.ms" => log_flush_offset_checkpoint_interval_ms = 60_000, at_least(0);
    "log.flush.start.offset.checkpoint.interval.ms" => log_flush_start_offset_checkpoint_interval_ms = 60_000, at_least(0);
    "log.initial.task.delay.ms" => log_initial_task_delay_ms = 30_000, at_least(0);
    "replica.high.watermark.checkpoint.interval.ms" => replica_high_watermark_checkpoint_interval_ms = 5_000;
    "background.threads" => background_threads = 10, at_least(1);
    "producer.id.expiration.ms" => producer_id_expiration_ms = 86_400_000, at_least(1);
    "producer.id.expiration.check.interval.ms" => producer_id_expiration_check_interval_ms = 600_000, at_least(1);
    "transaction.max.timeout.ms" => transaction_max_timeout_ms = 900_000, at_least(1);
    "transaction.partition.verification.enable" => transaction_partition_verification_enable = true;
}

/// Topic keys and their broker synonyms in order of precedence, each with the factor that converts it to the
/// topic key's unit.
const SYNONYMS: &[(&str, &[(&str, i64)])] = &[
    ("segment.bytes", &[("log.segment.bytes", 1)]),
    ("segment.ms", &[("log.roll.ms", 1), ("log.roll.hours", HOUR_MS)]),
    ("segment.jitter.ms", &[("log.roll.jitter.ms", 1), ("log.roll.jitter.hours", HOUR_MS)]),
    ("segment.index.bytes", &[("log.index.size.max.bytes", 1)]),
    ("index.interval.bytes", &[("log.index.interval.bytes", 1)]),
    ("flush.messages", &[("log.flush.interval.messages", 1)]),
    ("flush.ms", &[("log.flush.interval.ms", 1), ("log.flush.scheduler.interval.ms", 1)]),
    ("retention.bytes", &[("log.retention.bytes", 1)]),
    (
        "retention.ms",
        &[("log.retention.ms", 1), ("log.retention.minutes", 60_000), ("log.retention.hours", HOUR_MS)],
    ),
    ("cleanup.policy", &[("log.cleanup.policy", 1)]),
    ("delete.retention.ms", &[("log.cleaner.delete.retention.ms", 1)]),
    ("min.compaction.lag.ms", &[("log.cleaner.min.compaction.lag.ms", 1)]),
    ("max.compaction.lag.ms", &[("log.cleaner.max.compaction.lag.ms", 1)]),
    ("min.cleanable.dirty.ratio", &[("log.cleaner.min.cleanable.ratio", 1)]),
    ("file.delete.delay.ms", &[("log.segment.delete.delay.ms", 1)]),
    ("max.message.bytes", &[("message.max.bytes", 1)]),
    ("compression.type", &[("compression.type", 1)]),
    ("compression.gzip.level", &[("compression.gzip.level", 1)]),
    ("compression.lz4.level", &[("compression.lz4.level", 1)]),
    ("compression.zstd.level", &[("compression.zstd.level", 1)]),
    ("preallocate", &[("log.preallocate", 1)]),
    ("message.timestamp.type", &[("log.message.timestamp.type", 1)]),
    ("message.timestamp.before.max.ms", &[("log.message.timestamp.before.max.ms", 1)]),
    ("message.timestamp.after.max.ms", &[("log.message.timestamp.after.max.ms", 1)]),
    ("min.insync.replicas", &[("min.insync.replicas", 1)]),
    ("unclean.leader.election.enable", &[("unclean.leader.election.enable", 1)]),
    ("local.retention.ms", &[("log.local.retention.ms", 1)]),
    ("local.retention.bytes", &[("log.local.retention.bytes", 1)]),
    ("max.decompressed.message.bytes", &[("max.decompressed.message.bytes", 1)]),
    ("remote.copy.lag.ms", &[("log.remote.copy.lag.ms", 1)]),
    ("remote.copy.lag.bytes", &[("log.remote.copy.lag.bytes", 1)]),
];

const HOUR_MS: i64 = 60 * 60 * 1000;

/// Returns a hint that names the topic key, if `key` is a broker's synonym for one.
pub(super) fn topic_key_hint(key: &str) -> Option<String> {
    SYNONYMS.iter().find_map(|(topic_key, synonyms)| {
        let (_, factor) = synonyms.iter().find(|(synonym, _)| *synonym == key)?;
        let unit = if *factor == 1 { "" } else { ", in milliseconds" };
        Some(format!("it is a broker setting, and the topic setting is {topic_key}{unit}"))
    })
}

impl BrokerConfig {
    /// Parses a configuration from key-value pairs. Missing keys keep their defaults.
    ///
    /// Among synonyms the finer unit wins, so `log.roll.ms` overrides `log.roll.hours`. A negative retention
    /// time means unlimited.
    ///
    /// # Errors
    /// Fails on the first unsupported key, invalid value or conflict between keys. The error names the key as
    /// given.
    pub fn from_pairs<'a>(
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<BrokerConfig, ConfigError> {
        let mut config = BrokerConfig::default();
        let mut given: Vec<(&str, &str)> = Vec::new();
        for (key, value) in pairs {
            let own = config.parse_field(key, value)?;
            if !own && !Self::is_synonym(key) {
                return Err(ConfigError::UnknownKey {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    allowed: "not a broker setting used by log storage".to_owned(),
                });
            }
            given.push((key, value));
        }

        let mut names = Vec::new();
        for (topic_key, synonyms) in SYNONYMS {
            // Use the last value of the highest-precedence synonym.
            let chosen = synonyms.iter().find_map(|(name, unit)| {
                given.iter().rev().find(|(key, _)| key == name).map(|(_, value)| (*name, *unit, *value))
            });
            if let Some((name, unit, value)) = chosen {
                config.set_topic_default(topic_key, name, unit, value)?;
                names.push((*topic_key, name));
            }
        }
        config.check_ranges()?;
        config.topic_defaults.validate().map_err(|error| {
            let name = names.iter().find(|(topic_key, _)| *topic_key == error.key()).map(|(_, name)| *name);
            match name {
                Some(name) => error.renamed(name),
                None => error,
            }
        })?;
        Ok(config)
    }

    /// Checks value ranges and cross-key rules, including those of the topic defaults.
    ///
    /// # Errors
    /// Returns an error for the first invalid key. Topic defaults are reported under their topic-level names.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_ranges()?;
        self.topic_defaults.validate()
    }

    fn set_topic_default(
        &mut self,
        topic_key: &str,
        name: &str,
        unit: i64,
        value: &str,
    ) -> Result<(), ConfigError> {
        if topic_key == "retention.ms" {
            let given: i64 = read(name, value)?;
            if given == 0 {
                return Err(ConfigError::invalid(name, value, "1 and up, or -1 for no limit"));
            }
            self.topic_defaults.retention_ms = if given < 0 { -1 } else { given.saturating_mul(unit) };
            return Ok(());
        }
        if unit == 1 {
            return self.topic_defaults.set(topic_key, value).map_err(|error| error.renamed(name));
        }
        let given: i32 = read(name, value)?;
        let scaled = i64::from(given) * unit;
        self.topic_defaults.set(topic_key, &scaled.to_string()).map_err(|error| error.renamed(name))
    }

    /// Translates a broker's properties to topic keys. Unrelated properties are ignored.
    pub(super) fn topic_settings(properties: &Settings) -> Result<Settings, ConfigError> {
        let mut config = BrokerConfig::default();
        for &(key, synonyms) in SYNONYMS {
            let found = synonyms.iter().find_map(|&(name, unit)| Some((name, unit, properties.get(name)?)));
            if let Some((name, unit, value)) = found {
                config.set_topic_default(key, name, unit, value.trim())?;
            }
        }
        Ok(config.topic_defaults.explicit_settings())
    }

    fn is_synonym(key: &str) -> bool {
        SYNONYMS.iter().any(|(_, names)| names.iter().any(|(name, _)| *name == key))
    }
}
