//! The overview of a closed store, which lets the next open leave the rows of the manifest unparsed.
//!
//! A close records one if all topics are *plain*: `kseg-topics.json` has exactly the claimed entries, none has lost its settings, and
//! each partition has an exact claim and the state of its clean shutdown. The overview applies if that file and the names of the folders
//! still have its checksum. The directory's tables then derive each row from the manifest on first use.
//!
//! A run that has only appended checks the partitions that it has opened, and keeps the checksum.

use kseg_format::{TopicPartition, Uuid};

use crate::embedded::dir_shared::resume::{ClosedLog, Entry};
use crate::files::config::topics_file::{LOST_SETTINGS, Topic};
use crate::files::manifest::{Manifest, Overview, TopicClaim};
use crate::files::rows::{Field, Rows};
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir::DirInner;

impl DirInner {
    /// Returns the overview of the last close, if it applied at the open and this run has only appended.
    pub(crate) fn overview(&self) -> Option<Overview> {
        let overview = self.store.overview?;
        let has_only_appended = self.shared.store.manifest.has_only_extended();
        has_only_appended.then_some(overview)
    }

    /// Returns the result of `describe` for each topic and its partitions. Call it while the [`overview`](Self::overview) applies.
    pub(crate) fn closed_topics<T: Field>(
        &self,
        describe: fn(&Topic, Vec<ClosedLog>) -> T,
    ) -> Rows<String, T> {
        let rows = self.shared.store.manifest.read(|manifest| manifest.resume_points.clone());
        self.config.lock().topics.0.derive(move |_, topic| {
            let log = |index| Some(Entry::decode(rows.get(&(topic.id, index))?)?.closed?.1);
            Some(describe(topic, (0..topic.partitions).map(log).collect::<Option<_>>()?))
        })
    }

    /// Returns the overview for the record of a close, if the store has supplied its part and all topics are plain.
    pub(super) fn closing_overview(&self) -> Option<Overview> {
        let upkeep = (*self.store.upkeep.lock())?;
        let stored = self.overview();
        let opened = self.open_logs();

        let config = self.config.lock();
        let checksum = self.shared.store.manifest.read(|manifest| {
            let Some(stored) = stored else { return checksum_if_plain(manifest, &config) };
            let is_plain =
                |partition| config.folder_id(partition).is_some_and(|id| is_closed(manifest, partition, id));
            opened.iter().all(|(partition, _)| is_plain(partition)).then_some(stored.checksum)
        })?;
        Some(Overview { checksum, upkeep })
    }
}

/// Returns the checksum of an overview, if all topics are plain.
fn checksum_if_plain(manifest: &Manifest, config: &ConfigResolver) -> Option<u64> {
    let log = &config.change_log;
    if log.in_doubt || log.needs_merge() || manifest.topics.len() != config.topics.0.len() {
        return None;
    }

    let mut folders = Vec::new();
    for (name, topic) in &config.topics.0 {
        let id = config.required_id(name)?;
        let is_claimed = manifest.topics.get(name).and_then(TopicClaim::exact) == Some(topic);
        if !is_claimed || topic.config.get(LOST_SETTINGS.0).is_some_and(|value| value == LOST_SETTINGS.1) {
            return None;
        }

        for partition in (0..topic.partitions).map(|index| TopicPartition::new(name, index)) {
            if !is_closed(manifest, &partition, id) {
                return None;
            }
            folders.push(partition.to_string());
        }
    }

    let has_others = folders.len() != manifest.partitions.len() || config.saved.has_folder_settings;
    (!has_others).then(|| Overview::checksum_of(log.checksum(), folders.iter().map(String::as_bytes)))
}

/// Returns whether the claim and the resume row of a partition describe the same clean shutdown.
fn is_closed(manifest: &Manifest, partition: &TopicPartition, id: Uuid) -> bool {
    let row = manifest.resume_points.get(&(id, partition.partition));
    let closed = row.and_then(|row| Entry::decode(row)?.closed);
    !manifest.unresolved.contains_key(partition)
        && closed.is_some_and(|(_, log)| log.is_claimed_in(manifest, partition))
}
