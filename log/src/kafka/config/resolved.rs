//! The configuration of one topic or partition, with the origin of every known value.

use std::collections::BTreeMap;
use std::fmt;

use super::{CleanupPolicy, LogConfig};

/// Configuration values by topic key.
pub(crate) type Settings = BTreeMap<String, String>;

pub(crate) const POLICY: &str = "cleanup.policy";
pub(super) const TIERED: &str = "remote.storage.enable";
/// The keys that decide which segments retention deletes.
pub(crate) const RETENTION_KEYS: [&str; 2] = ["retention.ms", "retention.bytes"];
/// The keys that decide which records compaction removes.
pub(crate) const COMPACTION_KEYS: [&str; 2] = ["min.compaction.lag.ms", "delete.retention.ms"];

/// The source of a configuration value. Each variant takes precedence over those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ConfigOrigin {
    /// Kafka's built-in default. That of `retention.ms` applies only to a broker's topic: any other has no limit.
    Default,
    /// The broker's `server.properties`.
    ServerProperties,
    /// The defaults passed in [`LogDirOptions`](crate::LogDirOptions) or to
    /// [`start_background`](crate::LogDir::start_background).
    Directory,
    /// A dynamic broker setting in the metadata log.
    ClusterBroker,
    /// A topic setting in the metadata log.
    ClusterTopic,
    /// A setting that a [`Log`](crate::Log) without a data directory has saved in its folder.
    Log,
    /// A setting passed when the topic was created or altered through this crate.
    Topic,
    /// The configuration passed to [`get_or_create`](crate::LogDir::get_or_create).
    Partition,
    /// An entry of [`ConfigSources::overrides`](crate::config::ConfigSources::overrides).
    Override,
}

impl fmt::Display for ConfigOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Default => "default",
            Self::ServerProperties => "server.properties",
            Self::Directory => "directory",
            Self::ClusterBroker => "metadata log (broker)",
            Self::ClusterTopic => "metadata log (topic)",
            Self::Log => "log",
            Self::Topic => "topic",
            Self::Partition => "partition",
            Self::Override => "override",
        })
    }
}

/// The configuration of a topic or partition, as determined by a [`ConfigResolver`](crate::config::ConfigResolver).
#[derive(Clone, Debug, PartialEq)]
pub struct ResolvedConfig {
    known: BTreeMap<&'static str, (String, ConfigOrigin)>,
    effective: LogConfig,
    missing: Vec<&'static str>,
    rejected: Vec<String>,
    withheld: Option<String>,
}

/// Kafka's default of `retention.ms`.
pub(crate) const KAFKA_RETENTION_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// The default of every topic key.
pub(super) static DEFAULTS: std::sync::LazyLock<Settings> =
    std::sync::LazyLock::new(|| LogConfig::default().settings());

/// The defaults of a broker's topics, which also limit the age of records.
pub(super) static BROKER_DEFAULTS: std::sync::LazyLock<Settings> = std::sync::LazyLock::new(|| {
    let mut settings = DEFAULTS.clone();
    settings.insert("retention.ms".to_owned(), KAFKA_RETENTION_MS.to_string());
    settings
});

/// The settings from one source if it has any, their origin, and whether every source that could override them is available.
type Layer<'a> = (Option<&'a Settings>, ConfigOrigin, bool);

impl ResolvedConfig {
    /// Merges `layers`, which are in ascending order of precedence.
    pub(super) fn merge<'a>(layers: &[Layer<'a>]) -> Self {
        let mut resolved = ResolvedConfig {
            known: BTreeMap::new(),
            effective: LogConfig::default().without_unset(),
            missing: Vec::new(),
            rejected: Vec::new(),
            withheld: None,
        };
        for &key in LogConfig::KEYS {
            let in_layer =
                |&(settings, origin, is_known): &Layer<'a>| Some((settings?.get(key)?, origin, is_known));
            let Some((value, origin, is_known)) = layers.iter().rev().find_map(in_layer) else { continue };
            // Most keys have the value that `effective` starts with, and need no parsing.
            if DEFAULTS.get(key) != Some(value) {
                // A broker may accept values that this crate does not.
                match resolved.effective.clone().with_pairs([(key, value.as_str())]) {
                    Ok(config) => resolved.effective = config,
                    Err(_) if key == TIERED => {}
                    Err(error) => {
                        resolved.rejected.push(error.to_string());
                        if key == POLICY || RETENTION_KEYS.contains(&key) || COMPACTION_KEYS.contains(&key) {
                            continue;
                        }
                    }
                }
            }
            if is_known {
                resolved.known.insert(key, (value.clone(), origin));
            }
        }
        resolved.disable_unknown_cleanup();
        resolved
    }

    /// Marks the topic as tiered, whatever the layers say. `origin` is `None` if only its files show this.
    pub(super) fn set_tiered(&mut self, origin: Option<ConfigOrigin>) {
        self.effective.set_tiered();
        match origin {
            Some(origin) => self.known.insert(TIERED, ("true".to_owned(), origin)),
            None => self.known.remove(TIERED),
        };
    }

    /// Disables the cleanup that the caller has not configured. The values stay available for display.
    pub(super) fn withhold_cleanup(&mut self, cause: String) {
        let all = self.known.clone();
        self.known.retain(|&key, (_, origin)| key == POLICY || *origin >= ConfigOrigin::Log);
        self.missing.clear();
        self.disable_unknown_cleanup();

        self.known = all;
        self.withheld = Some(cause).filter(|_| !self.missing.is_empty());
    }

    fn disable_unknown_cleanup(&mut self) {
        let Self { known, effective, missing, .. } = self;
        let unknown = |key: &&str| !known.contains_key(key);
        // Regardless of the policy, because callers derive new configurations from the effective one.
        if unknown(&"retention.ms") {
            effective.retention_ms = -1;
        }
        if unknown(&"retention.bytes") {
            effective.retention_bytes = -1;
        }
        let Some(&(_, origin)) = known.get(POLICY) else {
            effective.cleanup_policy = CleanupPolicy::NONE;
            missing.push(POLICY);
            return;
        };
        if effective.cleanup_policy.delete {
            missing.extend(RETENTION_KEYS.into_iter().filter(unknown));
        }
        let requested_by_caller = origin >= ConfigOrigin::Log;
        if effective.cleanup_policy.compact && !requested_by_caller && COMPACTION_KEYS.iter().any(unknown) {
            missing.extend(COMPACTION_KEYS.into_iter().filter(unknown));
            // The policy stays, so that appends still require keys.
            effective.min_compaction_lag_ms = i64::MAX;
            effective.max_compaction_lag_ms = i64::MAX;
        }
    }

    /// Returns the value of a topic key and its origin, or `None` if the value is unknown.
    pub fn get(&self, key: &str) -> Option<(&str, ConfigOrigin)> {
        self.known.get(key).map(|(value, origin)| (value.as_str(), *origin))
    }

    /// Returns the configuration that the log runs with. Use [`get`](Self::get) to display values.
    ///
    /// | unknown key | effect |
    /// |---|---|
    /// | `cleanup.policy` | no retention and no compaction |
    /// | `retention.ms`, `retention.bytes` | no limit |
    /// | `min.compaction.lag.ms`, `delete.retention.ms` | no compaction, unless the caller set the topic's policy |
    /// | `remote.storage.enable` | `true` if the files of a broker's topic show tiered storage |
    /// | any other | the directory's default |
    pub fn effective(&self) -> &LogConfig {
        &self.effective
    }

    /// Returns the unknown keys that disable some or all of retention and compaction.
    pub fn missing_for_cleanup(&self) -> &[&'static str] {
        &self.missing
    }

    /// Describes the key or metadata record of a newer Kafka that disables cleanup, although the values may be known.
    ///
    /// Cleanup runs again once the caller sets the keys in [`missing_for_cleanup`](Self::missing_for_cleanup).
    pub fn withheld(&self) -> Option<&str> {
        self.withheld.as_deref()
    }

    /// Returns whether the policy includes compaction and no unknown key disables it.
    pub fn compacts(&self) -> bool {
        self.effective.cleanup_policy.compact && !COMPACTION_KEYS.iter().any(|key| self.missing.contains(key))
    }

    /// Describes disabled cleanup and settings that have no effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        const UNUSED_KEYS: [&str; 8] = [
            "min.insync.replicas",
            "unclean.leader.election.enable",
            "local.retention.ms",
            "local.retention.bytes",
            "remote.log.copy.disable",
            "remote.log.delete.on.disable",
            "leader.replication.throttled.replicas",
            "follower.replication.throttled.replicas",
        ];
        let mut warnings: Vec<_> =
            self.rejected.iter().map(|error| format!("setting ignored: {error}")).collect();
        if self.effective.remote_storage_enable {
            let cause = match self.get(TIERED) {
                Some(_) => "remote.storage.enable is true",
                None => "the files suggest tiered storage (provide the metadata log to confirm)",
            };
            warnings.push(format!("{cause}: retention and compaction are left to the broker"));
        } else if let Some(cause) = &self.withheld {
            warnings.push(format!("{cause}: cleanup is disabled unless you set {}", self.missing.join(", ")));
        } else if !self.missing.is_empty() {
            warnings.push(format!(
                "unknown {}: the retention or compaction that depends on it is disabled; \
                 provide the metadata log and server.properties, or set the values",
                self.missing.join(", ")
            ));
        }
        for key in UNUSED_KEYS.into_iter().filter(|key| self.effective.is_set(key)) {
            if self
                .get(key)
                .is_some_and(|(_, from)| from == ConfigOrigin::Directory || from >= ConfigOrigin::Log)
            {
                warnings.push(format!("{key} has no effect: kseg has no replication or remote storage"));
            }
        }
        for key in ["remote.copy.lag.ms", "remote.copy.lag.bytes", "errors.deadletterqueue.group.enable"] {
            if self
                .get(key)
                .is_some_and(|(value, from)| value != DEFAULTS[key] && from >= ConfigOrigin::Topic)
            {
                warnings.push(format!("{key} has no effect: only a broker uses it"));
            }
        }
        warnings
    }
}

impl LogConfig {
    /// Returns every key that has a value.
    pub(crate) fn settings(&self) -> Settings {
        self.to_pairs().into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Returns the keys that the caller has set, except `remote.storage.enable`, which only a broker can set.
    pub(crate) fn explicit_settings(&self) -> Settings {
        let pairs = self.pairs_where(|key| key != TIERED && self.is_set(key));
        pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Borrows settings in the form that [`LogConfig::with_pairs`] takes.
pub(crate) fn pairs(settings: &Settings) -> impl Iterator<Item = (&str, &str)> {
    settings.iter().map(|(key, value)| (key.as_str(), value.as_str()))
}
