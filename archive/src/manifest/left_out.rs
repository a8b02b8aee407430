//! The stored form of the partitions that an upload has left out.
//!
//! Their missing offsets are stored as a last gap. Its [mark](LeftOut) shows that the source has not lost the records.
//! A gap without the mark is an ordinary one, and remains until an upload fills it.

use std::collections::BTreeMap;

use kseg_format::Uuid;
use kseg_log::directory::check_topic_name;
use kseg_store::internal::{POSITIONS_TOPIC, TopicEntry};
use serde::{Deserialize, Serialize};

use super::{ArchiveManifest, Cause, Gap, Partition, Topic, topic_key};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LeftOut {
    /// The gap ends at the source's end offset.
    Failed,
    /// The source's end offset is unknown, so the gap has one offset.
    Unreadable,
    /// The same for a partition that is listed only to hold the gap.
    Unlisted,
}

impl Partition {
    fn add_marked_gap(&mut self, end: i64, mark: LeftOut) {
        let gap = Gap::new(self.end_with_gaps()..end, Cause::Missing);
        if gap.base < gap.end {
            self.gaps.push(Gap { left_out: Some(mark), ..gap });
        }
    }
}

/// Returns a topic that is listed only to hold gaps.
fn placeholder(name: &str) -> Topic {
    let entry = TopicEntry { id: Uuid::ZERO, partitions: 0, config: BTreeMap::new(), registered: false };
    Topic { name: name.to_owned(), entry, missing_since: None, logs: BTreeMap::new() }
}

impl ArchiveManifest {
    /// Returns whether the upload of this state has included every partition.
    pub(crate) fn is_complete(&self) -> bool {
        self.unreadable.iter().all(|(name, _)| name == POSITIONS_TOPIC)
            && self.partitions().all(|(.., log)| log.pending_end.is_none())
    }

    /// Converts `pending_end` and `unreadable` to gaps. The consumer positions and folders that are no partitions have none.
    pub(super) fn encode_left_out(&mut self) {
        for log in self.topics.values_mut().flat_map(|topic| topic.logs.values_mut()) {
            if let Some(end) = log.pending_end.take() {
                log.add_marked_gap(end, LeftOut::Failed);
            }
        }
        if self.unreadable.is_empty() {
            return;
        }

        let newest = self.by_name().into_iter();
        let keys = BTreeMap::from_iter(newest.map(|(name, (key, _))| (name.to_owned(), key.to_owned())));
        for (name, index) in std::mem::take(&mut self.unreadable) {
            let key = keys.get(&name).cloned().unwrap_or_else(|| topic_key(&name, Uuid::ZERO));
            let is_extra =
                |topic: &Topic| topic.entry.registered && index.unsigned_abs() >= topic.entry.partitions;
            if name == POSITIONS_TOPIC
                || check_topic_name(&name).is_err()
                || self.topics.get(&key).is_some_and(is_extra)
            {
                self.unreadable.insert((name, index));
                continue;
            }

            let logs = &mut self.topics.entry(key).or_insert_with(|| placeholder(&name)).logs;
            let mark = if logs.contains_key(&index) { LeftOut::Unreadable } else { LeftOut::Unlisted };
            let log = logs.entry(index).or_default();
            log.add_marked_gap(log.end_with_gaps().saturating_add(1), mark);
        }
    }

    /// Reverses [`encode_left_out`](Self::encode_left_out).
    pub(super) fn decode_left_out(&mut self) {
        self.topics.retain(|_, topic| {
            let count = topic.logs.len();
            topic.logs.retain(|&index, log| {
                let mut is_listed = true;
                while let Some(gap) = log.gaps.pop_if(|gap| gap.left_out.is_some()) {
                    if gap.left_out == Some(LeftOut::Failed) {
                        log.pending_end = Some(gap.end);
                    } else {
                        self.unreadable.insert((topic.name.clone(), index));
                    }
                    is_listed &= gap.left_out != Some(LeftOut::Unlisted);
                }
                is_listed
            });
            topic.logs.len() == count || *topic != placeholder(&topic.name)
        });
    }
}
