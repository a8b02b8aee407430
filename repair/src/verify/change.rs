//! The [rule for change](crate::inspect::read_only::snapshot) for the findings about one partition.
//!
//! A finding counts only if its files kept their identity, size and time. Otherwise the partition is checked again, at
//! most twice, and then gets K093.
//!
//! While a store is running, its manifest decides what is lost. Records that are not durable yet have no findings.
//! Neither do the indexes of the newest segment with durable records.
//!
//! A broker has no manifest. While it is running, the states between the steps of an append, a roll or a compaction have no findings.
//!
//! These are an empty snapshot of the active segment, a missing time index or abort entry for records above the checkpointed high
//! watermark, and an unexplained gap before the `.cleaned` file that the cleaner is writing.

use std::ffi::OsString;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition};
use kseg_log::internal::files::{Condition, TopicClaim};
use kseg_log::internal::inspect::{DirSnapshot, Stamp};
use kseg_segment::{FileKind, FileName, Suffix, file_name, parse_file_name};

use super::problem::Problem;
use super::report::{Finding, Severity};
use crate::folder_stamps::FolderStamps;

/// The state of a partition before and after its check.
pub(super) struct Change<'a> {
    pub(super) key: Option<&'a TopicPartition>,
    pub(super) snapshots: [&'a DirSnapshot; 2],
    pub(super) stamps: [&'a FolderStamps; 2],
}

fn file_of(finding: &Finding) -> Option<FileName> {
    parse_file_name(finding.path.file_name()?.to_str()?)
}

/// Returns the files of the segment at `base`, and the base offset of the next one.
fn segment_at(stamps: &FolderStamps, base: Offset) -> (Vec<(FileName, Stamp)>, Option<Offset>) {
    let from = OsString::from(format!("{:020}", base.get()));
    let mut files =
        stamps.0.range(from..).filter_map(|(name, stamp)| Some((parse_file_name(name.to_str()?)?, *stamp)));

    let own = files.clone().take_while(|(file, _)| file.offset == base).collect();
    let next = files
        .find(|(file, _)| file.offset > base && (file.kind, file.suffix) == (FileKind::Log, Suffix::None));
    (own, next.map(|(file, _)| file.offset))
}

/// Returns the base offset of the segment that the cleaner is writing.
fn being_cleaned(stamps: &FolderStamps) -> Option<Offset> {
    let mut files = stamps.0.keys().filter_map(|name| parse_file_name(name.to_str()?));
    files.rfind(|file| file.suffix == Suffix::Cleaned).map(|file| file.offset)
}

/// A snapshot is empty from its creation until its write, or until its removal on a full disk.
fn is_empty_snapshot(finding: &Finding) -> bool {
    finding.problem == Problem::Snapshot && finding.bytes.as_ref().is_none_or(|bytes| bytes.is_empty())
}

/// Returns whether a finding comes from comparing the segments with each other or with a checkpoint.
fn is_comparison(finding: &Finding) -> bool {
    matches!(
        finding.problem,
        Problem::OffsetGap | Problem::MissingLog | Problem::CheckpointOffset | Problem::SnapshotOffset
    )
}

impl Change<'_> {
    /// Returns whether the files of `finding` have kept their identity.
    pub(super) fn keeps(&self, finding: &Finding) -> bool {
        let [before, after] = self.stamps;
        let keeps_file = |name: &std::ffi::OsStr| before.get(name) == after.get(name);
        let keeps_partition = self.snapshots[0].has_same_close(self.snapshots[1])
            && keeps_file(PartitionMetadata::FILE_NAME.as_ref());
        if !keeps_partition || (is_comparison(finding) && !self.keeps_checkpoints()) {
            return false;
        }

        let Some(file) = file_of(finding) else {
            let is_about_contents = matches!(
                finding.problem,
                Problem::Content
                    | Problem::FileName
                    | Problem::Unreadable
                    | Problem::EpochOrder
                    | Problem::Offloaded
                    | Problem::RotatedSegment
            );
            return if is_about_contents {
                finding.path.file_name().is_some_and(keeps_file)
            } else {
                before == after
            };
        };

        // Appends to the active segment do not change the batches that were read.
        let log = file_name(file.offset, FileKind::Log, Suffix::None);
        let segment = segment_at(before, file.offset);
        let is_about_batch = file.kind == FileKind::Log
            && !is_comparison(finding)
            && !matches!(finding.problem, Problem::TornTail | Problem::PreallocTail);
        let was_extended = segment.1.is_none() && before.get(&log).is_continued_by(&after.get(&log));
        segment == segment_at(after, file.offset) || (is_about_batch && was_extended)
    }

    /// Returns whether the checkpoints still describe the same log. Its end may have grown.
    fn keeps_checkpoints(&self) -> bool {
        let entries = |name| self.snapshots.map(|snapshot| snapshot.checkpointed(name, self.key?));
        let is_same = |name| matches!(entries(name), [before, after] if before == after);
        is_same(LOG_STARTS)
            && is_same(CLEANER_OFFSETS)
            && entries(RECOVERY_POINTS).is_sorted()
            && entries(HIGH_WATERMARKS).is_sorted()
    }

    /// Returns whether a running broker causes `finding` while it is between two steps, however long that takes.
    ///
    /// `active` is the base offset of the last segment.
    pub(super) fn is_between_steps(&self, finding: &Finding, active: Offset) -> bool {
        let (Some(key), Some(file)) = (self.key, file_of(finding)) else { return false };
        let is_active = file.offset >= active;
        // The high watermark passes only finished appends.
        let finished = self.snapshots[0].checkpointed(HIGH_WATERMARKS, key).unwrap_or_default();
        let end = finding.offsets.as_ref().map(|offsets| offsets.end);

        match finding.problem {
            // An append writes its batches before the entries of their abort markers.
            Problem::TxnMissing => is_active && end > Some(finished),
            // The first append creates the time index after it has written its batches.
            Problem::MissingIndex => is_active && file.kind == FileKind::TimeIndex && finished <= active,
            Problem::Snapshot => is_active && is_empty_snapshot(finding),
            // The cleaner replaces groups of segments in ascending order, and updates its checkpoint after the last.
            Problem::OffsetGap if finding.severity < Severity::Error => {
                self.stamps.into_iter().filter_map(being_cleaned).any(|base| end <= Some(base))
            }
            _ => false,
        }
    }

    /// Returns whether `finding` is about work that a running store has not finished, however long that takes.
    ///
    /// Its manifest lists the finished segments. It also reveals each loss, whereas Kafka's checkpoints lag behind.
    pub(super) fn is_unfinished(&self, finding: &Finding) -> bool {
        // A full disk can leave a part of an entry, until the writer removes it.
        let is_partial_entry = matches!(finding.problem, Problem::IndexLength | Problem::TimeLength);
        if (is_empty_snapshot(finding) || is_partial_entry)
            && self.snapshots.iter().all(|snapshot| {
                snapshot.stored.manifest.is_store && snapshot.stored.condition != Condition::Current
            })
        {
            return true;
        }

        let (Some(key), true) =
            (self.key, self.snapshots.iter().any(|snapshot| snapshot.stored.condition == Condition::Current))
        else {
            return false;
        };
        let ids = self
            .snapshots
            .map(|snapshot| snapshot.stored.manifest.topics.get(&key.topic).map(TopicClaim::id));
        if is_comparison(finding) || finding.problem == Problem::EpochMismatch || ids[0] != ids[1] {
            return true;
        }
        let Some(file) = file_of(finding).filter(|_| finding.problem != Problem::Unreadable) else {
            return false;
        };

        self.snapshots.iter().any(|snapshot| {
            let Some(claim) = snapshot.claim(key) else { return true };
            let segment =
                claim.segments.iter().flatten().find(|segment| segment.offsets.start == file.offset);
            let Some(segment) = segment else { return true };

            // The side files of a segment are complete once a later record is durable.
            let is_synced = finding.offsets.as_ref().is_none_or(|offsets| offsets.start < claim.offsets.end)
                && finding.bytes.as_ref().is_some_and(|bytes| bytes.start < segment.size);
            segment.offsets.end == claim.offsets.end && !(file.kind == FileKind::Log && is_synced)
        })
    }
}
