//! Recording the progress of a long upload.
//!
//! The state that a restore uses stays as it is, because a transaction can span a finished partition and one with a backlog.
//! The finished partitions are listed [ahead](super::ahead) of that state, and the other stored segments as staged.
//!
//! The upload starts with the smallest backlogs, and commits the finished partitions at most every 15 seconds. Once per upload
//! interval, at the end of a segment, it also uploads their newest records, as long as the backlog shrinks.

use std::collections::BTreeSet;
use std::time::Duration;

use super::local::Local;
use super::{Stop, Upload};
use crate::Result;
use crate::manifest::{ArchiveManifest, Partition, Topic, folder_of};
use crate::sync::Instant;

/// The time after which a long upload records its progress in the archive.
const STAGE_INTERVAL: Duration = Duration::from_secs(15);

/// A partition whose new records were read up to the end of a cut.
pub(super) struct Finished {
    pub(super) key: String,
    /// The topic without its partitions.
    pub(super) topic: Topic,
    pub(super) index: i32,
    pub(super) log: Partition,
}

impl Upload<'_> {
    /// Commits the stored segments, so that readers find the finished partitions and another process can resume. Waits for
    /// no transfer.
    pub(super) fn record_progress_if_due(&mut self) -> Result<()> {
        if self.last_commit.elapsed() < STAGE_INTERVAL / self.writer.head.bucket.wait_divisor {
            return Ok(());
        }
        let Some(current) = self.writer.manifest() else { return Ok(()) };
        self.transfers.poll()?;
        self.stage_stored();

        let busy = BTreeSet::from_iter(self.transfers.pending_names().filter_map(folder_of));
        let has_finished = self.finished.keys().any(|folder| !busy.contains(folder.as_str()));
        if !has_finished && self.writer.staged == current.staged {
            return Ok(());
        }

        let mut draft =
            ArchiveManifest { staged: self.writer.staged.clone(), ..ArchiveManifest::clone(&current) };
        for (folder, finished) in std::mem::take(&mut self.finished) {
            if busy.contains(folder.as_str()) {
                self.finished.insert(folder, finished);
            } else if !self.transfers.failed.contains_key(&folder) {
                list_ahead(&mut draft, finished);
            }
        }
        self.writer.head.publish_progress(draft)?;
        self.last_commit = Instant::now();
        Ok(())
    }

    /// Gives `draft` the history that the records of progress have left.
    pub(super) fn follow_history(&self, draft: &mut ArchiveManifest) {
        if let Some(current) = self.writer.head.manifest() {
            draft.history = current.history.clone();
        }
    }

    /// Asks for a new cut if a backlog has kept the other partitions waiting for an upload interval.
    ///
    /// `offset` is the end of the stored records of `local`. A backlog that has not shrunk since its last break gets no other
    /// one, so that the upload ends under any load.
    pub(super) fn take_break_if_due(&mut self, local: &Local<'_>, offset: i64) -> Result<(), Stop> {
        let interval = self.writer.interval.max(STAGE_INTERVAL / self.writer.head.bucket.wait_divisor);
        if self.last_cut.is_none_or(|time| time.elapsed() < interval) {
            return Ok(());
        }

        let backlog = local.bytes_from(offset);
        let previous = self.backlogs.entry(local.folder.clone()).or_insert(u64::MAX);
        let is_shrinking = backlog < *previous && backlog > self.writer.head.bucket.part_bytes as u64;
        *previous = if is_shrinking { backlog } else { 0 };
        if is_shrinking { Err(Stop::Break) } else { Ok(()) }
    }
}

/// Lists the new segments of a partition ahead of its state in `manifest`, if they simply continue that state.
fn list_ahead(manifest: &mut ArchiveManifest, Finished { key, topic, index, log }: Finished) {
    let empty = Partition { start: log.start, folder_id: log.folder_id, ..Partition::default() };
    let old = manifest.partition(&key, index).unwrap_or(&empty);
    let ahead = &log.segments[log.overlapping(&(old.end()..i64::MAX))];
    let Some(first) = ahead.first() else { return };

    let is_joined = first.base == old.end()
        || old.segments.iter().any(|one| one.base == first.base)
        || (old.segments.is_empty() && first.base < old.start);
    let replaces_topic = manifest.topics.iter().any(|(other, one)| *other != key && one.name == topic.name);
    let is_plain = old.gaps.is_empty() && log.gaps.is_empty() && old.folder_id == log.folder_id;
    if is_joined && is_plain && !replaces_topic {
        let logs = &mut manifest.topics.entry(key).or_insert(topic).logs;
        logs.entry(index).or_insert(empty).ahead = ahead.to_vec();
    }
}
