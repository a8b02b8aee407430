//! Broker-level configuration: data directory settings and topic defaults.

use std::collections::BTreeMap;

use super::resolved::Settings;
use super::{ConfigError, LogConfig, SYNONYMS, at_least, key_table, read};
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

/// Returns the factor that converts the value of a broker's `synonym` to the topic key's unit.
fn unit_of(synonym: &str) -> i64 {
    match synonym.rsplit('.').next() {
        Some("hours") => 60 * 60 * 1000,
        Some("minutes") => 60 * 1000,
        _ => 1,
    }
}

/// Returns a hint that names the topic key, if `key` is a broker's synonym for one.
pub(super) fn topic_key_hint(key: &str) -> Option<String> {
    let (topic_key, _) = SYNONYMS.iter().find(|(_, synonyms)| synonyms.contains(&key))?;
    let unit = if unit_of(key) == 1 { "" } else { ", in milliseconds" };
    Some(format!("it is a broker setting, and the topic setting is {topic_key}{unit}"))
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
        let mut given = BTreeMap::new();
        for (key, value) in pairs {
            let own = config.parse_field(key, value)?;
            if !own && topic_key_hint(key).is_none() {
                return Err(ConfigError::UnknownKey {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    allowed: "not a broker setting used by log storage".to_owned(),
                });
            }
            given.insert(key, value);
        }

        let names = config.set_topic_defaults(|name| given.get(name).copied())?;
        config.check_ranges()?;
        config.topic_defaults.validate().map_err(|error| match names.get(error.key()) {
            Some(name) => error.renamed(name),
            None => error,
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

    /// Sets each topic default from its highest-precedence synonym that has a value. Returns those synonyms by topic key.
    fn set_topic_defaults<'a>(
        &mut self,
        value_of: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<BTreeMap<&'static str, &'static str>, ConfigError> {
        let mut names = BTreeMap::new();
        for &(topic_key, synonyms) in SYNONYMS {
            if let Some((name, value)) = synonyms.iter().find_map(|&name| Some((name, value_of(name)?))) {
                self.set_topic_default(topic_key, name, value)?;
                names.insert(topic_key, name);
            }
        }
        Ok(names)
    }

    fn set_topic_default(&mut self, topic_key: &str, name: &str, value: &str) -> Result<(), ConfigError> {
        let unit = unit_of(name);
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
        config.set_topic_defaults(|name| properties.get(name).map(|value| value.trim()))?;
        Ok(config.topic_defaults.explicit_settings())
    }
}
