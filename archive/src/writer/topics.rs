//! Following the topics of the directory, and their settings.

use std::collections::BTreeSet;

use kseg_log::LogConfig;
use kseg_store::internal::{CONFIG_FILE, Cut, POSITIONS_TOPIC, PositionKey};

use super::Upload;
use super::outcome::Severity;
use crate::manifest::{ArchiveManifest, Topic, topic_key};

/// Takes the topics and their settings from `cut`, and marks the others as missing. Those may be lost, so they stay.
pub(super) fn update(draft: &mut ArchiveManifest, cut: &Cut, sequence: u64) {
    // A topic whose id cannot be read is not missing.
    let mut unidentified = BTreeSet::from_iter(cut.unreadable.keys().map(|partition| &partition.topic));
    unidentified.retain(|name| !cut.topics.contains_key(*name));
    for topic in draft.topics.values_mut().filter(|topic| !unidentified.contains(&topic.name)) {
        topic.missing_since.get_or_insert(sequence);
    }
    for (name, entry) in cut.topics.iter().filter(|(name, _)| *name != POSITIONS_TOPIC) {
        let key = topic_key(name, entry.id);
        let old = draft.topics.remove(&key);
        // Without its registration, which may be lost, a topic has only the partitions of its folders and no settings.
        let entry = old
            .as_ref()
            .map(|old| &old.entry)
            .filter(|old| old.registered && !entry.registered)
            .unwrap_or(entry)
            .clone();
        let logs = old.map(|old| old.logs).unwrap_or_default();
        draft.topics.insert(key, Topic { name: name.clone(), entry, missing_since: None, logs });
    }
}

impl Upload<'_> {
    /// Removes the topics that were deleted on request, or that a forced upload lacks, and notes changes of retention.
    pub(super) fn finish_topics(&mut self, cut: &Cut, draft: &mut ArchiveManifest, requests: &[String]) {
        let Some(previous) = self.writer.head.manifest().cloned() else { return };
        requests.iter().for_each(|key| draft.remove_topic(key, self.now_ms));
        let is_present =
            |key: &String| draft.topics.get(key).is_some_and(|topic| topic.missing_since.is_none());
        // A directory that takes the archive over from another one says nothing about that one's topics.
        let is_same_source = match &previous.origin.id {
            Some(_) => previous.origin.id == draft.origin.id,
            None => {
                previous.topics.keys().any(is_present)
                    || previous.origin.folder_id.is_some_and(|id| Some(id) == draft.origin.folder_id)
            }
        };
        let unreadable = BTreeSet::from_iter(cut.unreadable.keys().map(|partition| &partition.topic));
        let is_gone = |topic: &Topic| topic.missing_since.is_some() && !unreadable.contains(&topic.name);
        let missing =
            draft.topics.iter().filter(|(_, topic)| is_gone(topic) && self.writer.force && is_same_source);
        for (key, topic) in Vec::from_iter(missing.map(|(key, topic)| (key.clone(), topic.clone()))) {
            draft.remove_topic(&key, self.now_ms);
            if is_expired(&topic, self.now_ms) {
                draft.history.expired.insert(key, previous.sequence);
            }
            self.outcome.add(
                Severity::Warning,
                format!("removed the topic {}, which the directory no longer has", topic.name),
            );
        }
        let ids: BTreeSet<_> = draft.topics.values().map(|topic| topic.entry.id.to_string()).collect();
        draft
            .positions
            .retain(|key, _| PositionKey::parse(key).is_some_and(|key| ids.contains(key.topic_id)));
        let defaults = |manifest: &ArchiveManifest| manifest.files.get(CONFIG_FILE).map(|file| file.object);
        let has_new_defaults = defaults(&previous) != defaults(draft);
        for (key, topic) in &mut draft.topics {
            let differs = |old: &Topic, key| old.entry.config.get(key) != topic.entry.config.get(key);
            let is_changed = |old: &Topic| {
                ["retention.ms", "retention.bytes", "cleanup.policy"].into_iter().any(|key| differs(old, key))
            };
            if previous.topics.get(key).is_some_and(|old| has_new_defaults || is_changed(old)) {
                topic.logs.values_mut().for_each(|log| log.deleted_ms = self.now_ms);
            }
        }
    }
}

/// Returns whether all records of a topic are older than its own `retention.ms`, so that no history needs them.
fn is_expired(topic: &Topic, now_ms: i64) -> bool {
    let config =
        LogConfig::default().with_pairs(topic.entry.config.iter().map(|(key, value)| (&**key, &**value)));
    let config = config.ok().filter(|_| topic.entry.config.contains_key("retention.ms"));
    config.is_some_and(|config| {
        let config = LogConfig { retention_bytes: -1, ..config };
        topic.logs.values().all(|log| log.retained_from(&config, now_ms) >= log.end())
    })
}
