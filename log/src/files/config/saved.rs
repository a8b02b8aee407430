//! `kseg-config.json`: configuration passed by callers that must still apply after a restart.
//!
//! The file is separate from `kseg-topics.json`, whose readers reject unknown fields. Kafka ignores both. Recent changes
//! to a file with many entries are in the [change log](super::topic_changes).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::Path;

use kseg_io_backends::Backend;
use serde::{Deserialize, Serialize};

use super::topic_changes::{ChangeLog, TOPIC_CHANGES};
use crate::error::{Error, Result};
use crate::file_limits;
use crate::kafka::config::LogConfig;
use crate::kafka::config::resolved::{
    COMPACTION_KEYS, KAFKA_RETENTION_MS, POLICY, RETENTION_KEYS, Settings, pairs,
};
use crate::own_files;

pub(crate) const CONFIG_FILE: &str = own_files::CONFIG;

/// The file of a new store. Without this default, a tool would apply Kafka's retention time.
pub const STORE_DEFAULTS: &str = r#"{"version":1,"defaults":{"retention.ms":"-1"}}"#;

/// The keys in which a partition follows its topic unless it sets them.
const ALWAYS_INHERITED: [&str; 4] = [
    "max.decompressed.message.bytes",
    "remote.copy.lag.ms",
    "remote.copy.lag.bytes",
    "errors.deadletterqueue.group.enable",
];
const VERSION: u32 = 1;
/// The shortest retention time that is saved among the directory defaults.
const SAVED_RETENTION_MS_MIN: i64 = 7 * 24 * 60 * 60 * 1000;

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SavedConfig {
    version: u32,
    /// Whether a partition's folder had [settings of its own](super::folder_settings) at the last open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_folder_settings: bool,
    /// The directory defaults that earlier opens have saved.
    pub defaults: Settings,
    /// Topics created in a broker's directory, with their ids. The cluster has no configuration for them.
    pub(crate) local_topics: BTreeMap<String, String>,
    /// Topics of `LogDir::create_partition`, with their ids. They become a broker's if the directory does.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) replicated_topics: BTreeMap<String, String>,
    /// Changes to a broker's topics.
    pub(crate) broker_topics: BTreeMap<String, Entry>,
    /// Configurations of single partitions, by folder name.
    pub(crate) partitions: BTreeMap<String, Entry>,
}

/// The saved settings of a topic or partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) config: Settings,
    /// For a partition, the keys that follow the topic. See [`Entry::partition_settings`] for the others.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) inherited: BTreeSet<String>,
    /// `None` if the topic did not belong to a broker when the entry was saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) broker: Option<BrokerState>,
}

/// The state of a broker's topic, recorded to detect later changes by the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BrokerState {
    pub(crate) topic_id: Option<String>,
    /// The topic's settings in the metadata log, if known.
    pub(crate) config: Option<Settings>,
}

impl Entry {
    /// Creates the entry for a partition's configuration.
    ///
    /// The retention limits follow the topic unless they are set. In a broker's topic, the other cleanup settings do too.
    pub(crate) fn for_partition(config: &LogConfig, broker: Option<BrokerState>) -> Entry {
        let config = config.explicit_settings();
        let mut keys = RETENTION_KEYS.to_vec();
        if let Some(state) = &broker {
            let has_policy = state.config.as_ref().is_some_and(|config| config.contains_key(POLICY));
            let sets_limit =
                RETENTION_KEYS.iter().any(|&key| config.get(key).is_some_and(|v| !v.starts_with('-')));
            keys.extend(COMPACTION_KEYS);
            keys.extend((has_policy || !sets_limit).then_some(POLICY));
        }

        let inherited =
            keys.into_iter().filter(|&key| !config.contains_key(key)).map(str::to_owned).collect();
        Entry { config, inherited, broker }
    }

    /// Creates the entry of a partition that has the settings `config`, and otherwise follows its topic.
    pub(crate) fn with_only(config: Settings) -> Entry {
        let others = LogConfig::KEYS.iter().filter(|&&key| !config.contains_key(key));
        let inherited = others.map(|&key| key.to_owned()).collect();
        Entry { config, inherited, broker: None }
    }

    /// Returns the settings of a partition. `local_topic` is its topic's configuration, unless that is a broker's.
    ///
    /// A key that is neither set nor inherited has its default, unless the topic's value keeps records longer.
    pub(crate) fn partition_settings(
        &self,
        local_topic: Option<&LogConfig>,
        now: Option<&BrokerState>,
    ) -> Settings {
        let mut base = LogConfig::default().settings();
        // The entries that 0.1.5 has stored do not list these keys as inherited, although they are.
        base.retain(|key, _| !ALWAYS_INHERITED.contains(&key.as_str()));
        if let Some(topic) = local_topic {
            base.retain(|key, _| !is_protective(key, topic));
            // Earlier releases did not list this key as inherited, and followed only a limit above Kafka's.
            if topic.retention_ms > KAFKA_RETENTION_MS {
                base.remove("retention.ms");
            }
        }
        self.settings(base, now)
    }

    /// Returns the entry's settings on top of `base`, without those that the cluster has superseded.
    pub(crate) fn settings(&self, mut base: Settings, now: Option<&BrokerState>) -> Settings {
        base.extend(self.config.clone());
        base.retain(|key, _| !self.inherited.contains(key));
        let Some(now) = now else { return base };
        // A broker has adopted or recreated the topic since the entry was saved.
        let Some(then) = self.broker.as_ref().filter(|then| then.topic_id == now.topic_id) else {
            return Settings::new();
        };
        if let Some(current) = &now.config {
            base.retain(|key, _| current.get(key) == then.config.as_ref().and_then(|config| config.get(key)));
        }
        base
    }
}

impl Default for SavedConfig {
    fn default() -> Self {
        SavedConfig {
            version: VERSION,
            has_folder_settings: false,
            defaults: Settings::new(),
            local_topics: BTreeMap::new(),
            replicated_topics: BTreeMap::new(),
            broker_topics: BTreeMap::new(),
            partitions: BTreeMap::new(),
        }
    }
}

/// Returns the contents of `kseg-config.json` for a copy of the data directory `dir`, including the logged changes.
///
/// # Errors
/// Fails if a file cannot be read, or if there are logged changes and a file is malformed.
pub fn read_config_file(backend: &dyn Backend, dir: &Path) -> Result<Option<Vec<u8>>> {
    // A writer replaces the file before it removes the log, so this order misses no change.
    let changes = file_limits::TOPICS.read(backend.names(), &dir.join(TOPIC_CHANGES))?;
    let logged = ChangeLog::parse_saved(&changes.unwrap_or_default(), dir)?;
    if logged.is_empty() {
        return Ok(file_limits::TOPICS.read(backend.names(), &dir.join(CONFIG_FILE))?);
    }

    let mut saved = SavedConfig::read(backend, dir)?;
    logged.apply_to(&mut saved);
    saved.to_bytes(dir).map(Some)
}

/// Validates the settings of the entry `name`.
pub(super) fn check_entry(name: &str, settings: &Settings) -> Result<(), String> {
    LogConfig::from_pairs(pairs(settings)).map(drop).map_err(|error| format!("{name:?}: {error}"))
}

impl SavedConfig {
    /// Reads the file alone. The change log can have newer entries, but no defaults.
    pub fn read(backend: &dyn Backend, dir: &Path) -> Result<Self> {
        let path = dir.join(CONFIG_FILE);
        let Some(bytes) = file_limits::TOPICS.read(backend.names(), &path)? else {
            return Ok(Self::default());
        };
        let invalid = |what| Error::Topics { path: path.clone(), what };
        let saved: Self = serde_json::from_slice(&bytes).map_err(|error| {
            invalid(format!(
                "invalid JSON: {error}; restore the file, or run `kseg repair` if this is a store"
            ))
        })?;
        if saved.version != VERSION {
            return Err(invalid(format!("unsupported version {}", saved.version)));
        }
        let entries = saved.broker_topics.iter().chain(&saved.partitions);
        let entries = entries.map(|(name, entry)| (name.as_str(), &entry.config));
        for (name, settings) in entries.chain([("defaults", &saved.defaults)]) {
            check_entry(name, settings).map_err(invalid)?;
        }
        Ok(saved)
    }

    /// Replaces the file atomically and durably.
    pub(crate) fn write(&self, backend: &dyn Backend, dir: &Path) -> Result<()> {
        Ok(backend.names().replace(&dir.join(CONFIG_FILE), &self.to_bytes(dir)?)?)
    }

    /// Returns the contents of the file in `dir`, unless they exceed its limit.
    pub(super) fn to_bytes(&self, dir: &Path) -> Result<Vec<u8>> {
        let mut text = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::Topics { path: dir.join(CONFIG_FILE), what: error.to_string() })?;
        text.push(b'\n');

        file_limits::TOPICS.check(&dir.join(CONFIG_FILE), text.len() as u64)?;
        Ok(text)
    }

    /// Returns the number of entries for topics and partitions.
    pub(crate) fn len(&self) -> usize {
        self.local_topics.len()
            + self.replicated_topics.len()
            + self.broker_topics.len()
            + self.partitions.len()
    }

    /// Returns the entries of a topic's partitions, by folder name.
    pub(crate) fn partitions_of(&self, topic: &str) -> Vec<(String, Entry)> {
        // A colon is the character after the digits.
        let (first, end) = (format!("{topic}-0"), format!("{topic}-:"));
        let near = self.partitions.range::<str, _>((Bound::Included(&*first), Bound::Excluded(&*end)));

        let own = near.filter(|(folder, _)| folder.rsplit_once('-').is_some_and(|(name, _)| name == topic));
        own.map(|(folder, entry)| (folder.clone(), entry.clone())).collect()
    }

    /// Copies the topic entries of `other`, but not its partitions or defaults.
    pub(crate) fn copy_topics_from(&mut self, other: &Self) {
        self.local_topics.clone_from(&other.local_topics);
        self.broker_topics.clone_from(&other.broker_topics);
    }

    /// Replaces the saved defaults for which the caller has `passed` another value.
    ///
    /// Only values that protect records are saved, and a retention time of a week or more. A tighter limit would keep deleting
    /// recent records after the caller stopped passing it.
    pub(crate) fn update_defaults(&mut self, passed: &Settings) {
        for (key, value) in passed {
            if self.defaults.get(key) == Some(value) {
                continue;
            }
            self.defaults.remove(key);

            let Ok(config) = LogConfig::from_pairs([(key.as_str(), value.as_str())]) else { continue };
            let is_long_limit = key == "retention.ms" && config.retention_ms >= SAVED_RETENTION_MS_MIN;
            if is_long_limit || is_protective(key, &config) {
                // Compaction removes records too, so only the absence of retention is saved.
                let value = if key == POLICY { "" } else { value };
                self.defaults.insert(key.clone(), value.to_owned());
            }
        }
    }
}

/// Returns whether the value of `key` in `config` protects records from retention or compaction.
fn is_protective(key: &str, config: &LogConfig) -> bool {
    match key {
        POLICY => !config.cleanup_policy.delete,
        "retention.ms" => config.retention_age_ms_max().is_none(),
        "delete.retention.ms" => config.delete_retention_ms > LogConfig::default().delete_retention_ms,
        "min.compaction.lag.ms" => config.min_compaction_lag_ms > 0,
        _ => false,
    }
}
