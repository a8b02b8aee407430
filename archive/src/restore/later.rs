//! Finding records from before a time that were uploaded after the restored state.

use std::collections::BTreeSet;

use kseg_format::{Offset, Timestamp};
use kseg_log::directory::CLUSTER_METADATA_TOPIC;

use super::{Restore, State};
use crate::Result;
use crate::manifest::{ArchiveManifest, Partition, Stored, folder};
use crate::read::Scan;

impl Restore {
    /// Returns the partitions that continue `restored` with a record up to `until` in a later state, and the time of the first
    /// state that has one for each. `settled` has the folders that are known to continue with a newer record.
    pub(super) fn find_later(
        &self,
        state: &State,
        restored: &ArchiveManifest,
        mut settled: BTreeSet<String>,
        until: i64,
    ) -> Result<Option<(Vec<String>, i64)>> {
        let (bucket, latest, mut found, mut time) = (&self.archive.bucket, &state.latest, Vec::new(), 0);
        let points = latest.history.points.iter().map(|point| point.sequence).chain([latest.sequence]);
        for sequence in points.filter(|&sequence| sequence > state.manifest.sequence) {
            let later = match (sequence < latest.sequence).then(|| Stored::read(bucket, sequence)) {
                None => latest.clone(),
                Some(Err(error)) if error.lost_object().is_some() => continue,
                Some(stored) => stored?.manifest,
            };
            for (key, topic, index, log) in later.partitions() {
                let is_new = self.topics.is_empty() && !state.manifest.topics.contains_key(key);
                let (folder, is_wanted) = (folder(key, index), is_new || restored.topics.contains_key(key));
                let end = state.manifest.partition(key, index).map_or(0, Partition::end_with_gaps);
                if !is_wanted
                    || topic.name == CLUSTER_METADATA_TOPIC
                    || log.end() <= end
                    || settled.contains(&folder)
                {
                    continue;
                }
                let find = |time| {
                    Scan::find_time(bucket, &folder, &log.segments, Offset::new(end), Timestamp::new(time))
                };
                let is_older = match find(0).and_then(|first| Ok((first, find(until.saturating_add(1))?))) {
                    Ok((None, _)) => continue,
                    Ok((first, newer)) => first != newer,
                    // The history may have given up the topic.
                    Err(error) if error.lost_object().is_some() => continue,
                    Err(error) => return Err(error),
                };
                settled.insert(folder);
                if is_older {
                    found.push(format!("{}-{index} from offset {end}", topic.name));
                    time = later.written_ms;
                }
            }
        }
        Ok((!found.is_empty()).then_some((found, time)))
    }
}
