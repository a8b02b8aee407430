//! The settings of a new topic, and the limits and risks that follow from those of an existing one.

use std::time::UNIX_EPOCH;

use crate::client::Config;
use crate::settings::Settings;
use crate::sync::now;

/// The settings that decide which records a topic accepts and how long it keeps them. Managed services allow these.
const ESSENTIAL: [&str; 5] =
    ["cleanup.policy", "max.message.bytes", "message.timestamp.type", "retention.bytes", "retention.ms"];
/// The other settings that are copied. The rest tune a disk.
const OPTIONAL: [&str; 8] = [
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "message.timestamp.after.max.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "segment.bytes",
    "segment.ms",
];
/// The smallest `segment.bytes` that a broker accepts.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Returns the source's settings that apply to its copy. They leave nothing that can drop records to the cluster.
fn copied(source: &Config, settings: &Settings) -> Config {
    let mut config = source.clone();
    config.retain(|key, value| {
        (ESSENTIAL.contains(&key.as_str()) || OPTIONAL.contains(&key.as_str())) && !value.is_empty()
    });
    if settings.delete_sent {
        // These bound the buffer. The cluster has the only copy.
        config.retain(|key, _| !key.starts_with("retention."));
    }
    if limit(&config, "retention.bytes").is_none() {
        // Any negative size means no limit, but a service may accept only -1.
        config.remove("retention.bytes");
    }
    if limit(&config, "segment.bytes").is_some_and(|bytes| bytes < SEGMENT_BYTES_MIN) {
        config.insert("segment.bytes".to_owned(), SEGMENT_BYTES_MIN.to_string());
    }

    for (key, value) in [("cleanup.policy", "delete"), ("retention.ms", "-1"), ("retention.bytes", "-1")] {
        config.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    config.insert("message.timestamp.type".to_owned(), "CreateTime".to_owned());
    config
}

/// Returns the settings for the copy of a topic, and then fewer of them in case the cluster refuses.
pub(crate) fn attempts(source: &Config, settings: &Settings) -> Vec<Config> {
    let mut all = copied(source, settings);
    all.extend(settings.topic_config.clone());
    all.retain(|_, value| !value.is_empty());

    let mut essential = all.clone();
    essential.retain(|key, _| ESSENTIAL.contains(&key.as_str()) || settings.topic_config.contains_key(key));

    let mut attempts = vec![all, essential];
    attempts.dedup();
    attempts
}

/// Works like [`attempts`] for a progress topic. Small segments are compacted sooner.
pub(crate) fn progress_attempts(is_shared: bool, settings: &Settings) -> Vec<Config> {
    let mut essential = Config::from([("cleanup.policy".to_owned(), "compact".to_owned())]);
    for key in ["min.insync.replicas", "unclean.leader.election.enable"] {
        let value = settings.topic_config.get(key).filter(|value| !value.is_empty());
        essential.extend(value.map(|value| (key.to_owned(), value.clone())));
    }

    let segment_bytes = if is_shared { 8 * SEGMENT_BYTES_MIN } else { SEGMENT_BYTES_MIN };
    let mut all = essential.clone();
    // Commit markers are kept for `delete.retention.ms`.
    for (key, value) in
        [("segment.bytes", segment_bytes), ("segment.index.bytes", 65_536), ("delete.retention.ms", 600_000)]
    {
        all.insert(key.to_owned(), value.to_string());
    }
    vec![all, essential]
}

pub(crate) fn now_ms() -> u64 {
    now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}

/// Returns a setting that is a number and not -1.
pub(crate) fn limit(config: &Config, key: &str) -> Option<u64> {
    config.get(key)?.trim().parse().ok()
}

pub(crate) fn has_policy(config: &Config, policy: &str) -> bool {
    config.get("cleanup.policy").is_some_and(|all| all.split(',').any(|one| one.trim() == policy))
}

/// Returns a limit of a topic's retention, unless the topic deletes nothing by it.
pub(crate) fn kept(config: &Config, key: &str) -> Option<u64> {
    if has_policy(config, "delete") { limit(config, key) } else { None }
}

pub(crate) fn has_append_time(config: &Config) -> bool {
    config.get("message.timestamp.type").is_some_and(|kind| kind == "LogAppendTime")
}

/// The oldest and the newest timestamp that a topic accepts.
pub(crate) struct TimestampLimits {
    oldest_ms: u64,
    newest_ms: u64,
}

impl TimestampLimits {
    pub(crate) fn new(config: &Config, now_ms: u64) -> TimestampLimits {
        if has_append_time(config) {
            return TimestampLimits { oldest_ms: 0, newest_ms: u64::MAX };
        }

        // Before Kafka 3.6, one setting limits both directions. Until 4.0, it applies where the new one has no limit.
        let distance = |key| {
            let own = limit(config, key).filter(|&ms| ms < i64::MAX.cast_unsigned());
            own.or(limit(config, "message.timestamp.difference.max.ms")).unwrap_or(u64::MAX)
        };
        TimestampLimits {
            oldest_ms: now_ms.saturating_sub(distance("message.timestamp.before.max.ms")),
            newest_ms: now_ms.saturating_add(distance("message.timestamp.after.max.ms")),
        }
    }

    /// Returns the cause if the topic rejects `timestamp`. A record without one always passes.
    pub(crate) fn flaw(&self, timestamp: i64) -> Option<&'static str> {
        let time_ms = u64::try_from(timestamp).ok()?;
        if time_ms < self.oldest_ms {
            return Some("the timestamp is older than message.timestamp.before.max.ms allows");
        }
        (time_ms > self.newest_ms).then_some("the timestamp exceeds message.timestamp.after.max.ms")
    }
}

/// Describes how the topic `target` would drop or change records.
pub(crate) fn risks(source: &Config, target: &Config, settings: &Settings) -> Vec<String> {
    let source = copied(source, settings);
    let is_chosen =
        |key: &str| settings.topic_config.get(key).is_some_and(|value| target.get(key) == Some(value));
    let is_lower = |key| {
        kept(target, key).filter(|&own| !is_chosen(key) && kept(&source, key).is_none_or(|other| own < other))
    };
    let only_copy = "the cluster deletes the only copy of old records";

    let mut risks = Vec::new();
    if let Some(ms) = is_lower("retention.ms") {
        let effect = if settings.delete_sent {
            only_copy
        } else {
            "the cluster deletes records earlier than the source"
        };
        risks.push(format!("with retention.ms={ms}, {effect}"));
    }
    if let Some(bytes) = is_lower("retention.bytes") {
        let effect =
            if settings.delete_sent { only_copy } else { "the cluster keeps fewer records than the source" };
        risks.push(format!("with retention.bytes={bytes}, {effect}"));
    }

    if has_policy(target, "compact") && !has_policy(&source, "compact") && !is_chosen("cleanup.policy") {
        risks.push("the cluster compacts the topic, so it keeps only the last record of each key".to_owned());
    }
    if has_append_time(target) {
        risks.push(
            "with message.timestamp.type=LogAppendTime, the cluster replaces the timestamps".to_owned(),
        );
    }
    risks
}

/// Describes how a broker's failure could lose acknowledged records of a topic whose source has deleted them.
pub(crate) fn durability_risk(target: &Config, replicas: u16, brokers: usize) -> Option<String> {
    let setting = if replicas == 1 {
        (brokers > 1).then_some("one replica")
    } else if target.get("unclean.leader.election.enable").is_some_and(|value| value == "true") {
        Some("unclean.leader.election.enable=true")
    } else {
        (limit(target, "min.insync.replicas") == Some(1)).then_some("min.insync.replicas=1")
    };
    setting.map(|setting| {
        format!("with {setting}, the failure of one broker can lose records that the store has deleted")
    })
}
