//! The settings of a new topic, and the warnings about those of an existing one.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::cluster::Config;

/// The settings that decide which records a topic accepts and keeps. The others tune a disk, and services reject them.
const COPIED: [&str; 12] = [
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
    "segment.ms",
];
/// The smallest `segment.bytes` that a broker accepts.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Returns the settings for the copy of a topic. They leave nothing that can drop records to the broker's defaults.
pub(crate) fn settings(source: &Config) -> Config {
    let mut config = source.clone();
    config.retain(|key, value| COPIED.contains(&key.as_str()) && !value.is_empty());
    if limit(&config, "segment.bytes").is_some_and(|bytes| bytes < SEGMENT_BYTES_MIN) {
        config.insert("segment.bytes".to_owned(), SEGMENT_BYTES_MIN.to_string());
    }
    for (key, value) in [
        ("cleanup.policy", "delete"),
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
        ("message.timestamp.type", "CreateTime"),
    ] {
        config.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    config
}

/// Returns a setting that is a number and not -1.
pub(crate) fn limit(config: &Config, key: &str) -> Option<u64> {
    config.get(key)?.trim().parse().ok()
}

pub(crate) fn has_policy(config: &Config, policy: &str) -> bool {
    config.get("cleanup.policy").is_some_and(|all| all.split(',').any(|one| one.trim() == policy))
}

/// Describes how the topic `target` would drop or change records. `oldest_ms` is the time of the oldest unsent one.
pub(crate) fn risks(source: &Config, target: &Config, oldest_ms: Option<u64>) -> Vec<String> {
    let source = settings(source);
    let kept = |config: &Config, key| limit(config, key).filter(|_| has_policy(config, "delete"));
    let is_lower = |key| kept(target, key).filter(|&own| kept(&source, key).is_none_or(|other| own < other));
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
    let mut risks = Vec::new();
    match (kept(target, "retention.ms"), is_lower("retention.ms")) {
        (Some(ms), _) if oldest_ms.is_some_and(|oldest| oldest.saturating_add(ms) < now_ms) => risks.push(format!(
            "some records are older than retention.ms={ms}, so the cluster will delete them within minutes"
        )),
        (_, Some(ms)) => risks.push(format!("with retention.ms={ms}, the cluster deletes records earlier than the source")),
        _ => {}
    }
    if let Some(bytes) = is_lower("retention.bytes") {
        risks.push(format!("with retention.bytes={bytes}, the cluster keeps fewer records than the source"));
    }
    if has_policy(target, "compact") && !has_policy(&source, "compact") {
        risks.push("the cluster compacts the topic, so it keeps only the last record of each key".to_owned());
    }
    if target.get("message.timestamp.type").is_some_and(|kind| kind == "LogAppendTime") {
        risks.push(
            "with message.timestamp.type=LogAppendTime, the cluster replaces the timestamps".to_owned(),
        );
    }
    risks
}
