//! The report produced by opening a log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_segment::{Cut, CutReason};
use tracing::{error, info, warn};

use crate::files::unsynced_roll::UnsyncedRoll;
use crate::inspect::read_only::left_over::LEFT_OVER;
use crate::kafka::partition::replay_warnings::ProducerWarning;

/// The problems found and repairs made while opening a log.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LoadReport {
    /// The base offsets of the segments that recovery fully validated.
    pub recovered: Vec<Offset>,
    /// The truncations of `.log` files, with their reasons.
    pub cuts: Vec<Cut>,
    /// The `.cut` files holding segments removed from the log, either because they followed a corrupt batch
    /// or a lost write, or because the log ended below its start offset.
    pub set_aside: Vec<PathBuf>,
    /// The new paths of the files that were set aside because they are from another moment than the closed log, as after a copy
    /// over the folder.
    pub left_over: Vec<PathBuf>,
    /// Deleted files, such as leftovers of interrupted operations and indexes without a `.log` file.
    pub removed: Vec<PathBuf>,
    /// Files renamed to finish an interrupted segment swap.
    pub completed: Vec<PathBuf>,
    /// The base offsets of segments that were split because their offsets exceeded the range of an index.
    pub split: Vec<Offset>,
    /// The base offsets of segments whose missing index files were rebuilt.
    pub rebuilt: Vec<Offset>,
    /// The base offsets of segments whose transaction index was rebuilt, because it was invalid or was
    /// missing along with the offset index.
    pub aborted_rebuilt: Vec<Offset>,
    /// Unrecognized files, which were left in place.
    pub unknown: Vec<PathBuf>,
    /// Up to 100 warnings about batches and snapshots skipped while rebuilding producer state, ordered by
    /// offset.
    pub doubts: Vec<ProducerWarning>,
    /// The number of further warnings omitted from `doubts`.
    pub more_doubts: u64,
    /// Whether the log ended below its start offset and was reset to an empty log there. Its old segments are
    /// listed in `set_aside`.
    pub emptied: bool,
    /// The recovery point, if the log ends below it. This means that durable records were lost.
    pub missing_up_to: Option<Offset>,
    /// The recovery point, if the log ends above it despite a clean shutdown. The two should be equal.
    pub left_at: Option<Offset>,
    /// The number of records that were missing from the segments and restored from the data directory's journal.
    pub restored_records: u64,
    /// The `.cut` files holding journalled batches that could not be restored, because the log has other records at
    /// their offsets or ends before them.
    pub journal_conflicts: Vec<PathBuf>,
    /// The offsets of lost records that a replay of the journal covered with empty batches, so that they are not reused,
    /// or that lie before a store's first segment.
    pub lost_offsets: Vec<Range<Offset>>,
    /// The base offsets of sealed segments that have index files but no batches.
    pub missing_segments: BTreeSet<Offset>,
    /// The offsets that [`Log::open_replica`](crate::Log::open_replica) found above the stored high watermark after a crash. The text of the
    /// report names them, but [`is_quiet`](Self::is_quiet) ignores them, because they are routine for a replica.
    pub uncommitted: Range<Offset>,
    /// The offset after the last intact batch that recovery truncated, if it has checked.
    pub(crate) truncated_end: Option<Offset>,
    /// The offsets of the damage that recovery has left in place, by the base offset of its segment and its position.
    pub(crate) kept_damage: BTreeMap<(Offset, u64), Range<Offset>>,
    /// The base offsets of the segments with such damage, or with the marker of an earlier run.
    pub damaged_segments: BTreeSet<Offset>,
    /// Whether the folder has a `kseg-offloaded.json` file.
    #[doc(hidden)]
    pub is_offloaded: bool,
    /// Whether the folder has a `kseg-journal-pending` file.
    pub(crate) has_pending_file: bool,
    /// Whether the last claimed batch has wrong offsets, and the disk has no room for a repair.
    pub(crate) has_suspect_end: bool,
    /// Whether the folder has a `kseg-needs` file.
    pub(crate) has_needs: bool,
    /// Whether the folder has `partition.metadata`, so that a broker can use it.
    pub(super) has_topic_id: bool,
    /// The rolls whose segments may not have been synced.
    pub(crate) unsynced_rolls: BTreeSet<UnsyncedRoll>,
    /// The `.cut` files that had room for only the end of an invalid tail.
    pub(crate) moved_ends: Vec<PathBuf>,
}

impl LoadReport {
    /// Logs the report for operators.
    pub(super) fn log_events(&self, dir: &Path) {
        let dir = dir.display();
        for base in &self.recovered {
            info!(%dir, base = base.get(), "unflushed segment recovered");
        }
        for path in &self.completed {
            info!(file = %path.display(), "interrupted replacement completed");
        }
        for base in &self.rebuilt {
            error!(%dir, base = base.get(), "index files of a flushed segment were missing; rebuilt");
        }
        for line in self.to_string().lines() {
            warn!("{line}");
        }
    }

    /// Returns the truncations, except those of preallocated space after a crash.
    fn damage(&self) -> impl Iterator<Item = &Cut> {
        let routine = !self.recovered.is_empty() && self.set_aside.is_empty() && self.missing_up_to.is_none();
        self.cuts.iter().filter(move |cut| !(routine && matches!(cut.reason, CutReason::ZeroTail)))
    }

    /// Returns whether the open has neither changed a file nor found a problem.
    pub(crate) fn has_no_changes(&self) -> bool {
        self.is_quiet()
            && self.recovered.is_empty()
            && self.cuts.is_empty()
            && self.removed.is_empty()
            && self.completed.is_empty()
            && self.rebuilt.is_empty()
    }

    /// Returns `true` if the report has no warnings. Routine recovery, file cleanup, and rebuilt offset or
    /// time indexes are not warnings.
    pub fn is_quiet(&self) -> bool {
        let mut warnings = String::new();
        self.write_warnings(&mut warnings).is_ok() && warnings.is_empty()
    }

    /// Writes one line per warning.
    fn write_warnings(&self, f: &mut dyn fmt::Write) -> fmt::Result {
        for cut in self.damage() {
            writeln!(f, "{cut}")?;
        }
        for path in &self.set_aside {
            writeln!(f, "{}: segment removed from the log and saved in this file", path.display())?;
        }
        for path in &self.left_over {
            writeln!(f, "{}: set aside, because {LEFT_OVER}", path.display())?;
        }
        for path in &self.journal_conflicts {
            let cause = "the log has other records at their offsets, or ends before them";
            writeln!(f, "{}: journalled records are saved in this file, because {cause}", path.display())?;
        }
        for Range { start, end } in &self.lost_offsets {
            writeln!(f, "the records at offsets {start} to {} are lost", end.get() - 1)?;
        }
        for base in &self.missing_segments {
            writeln!(f, "segment {base}: found index files but no batches, so its records may be lost")?;
        }
        for ((base, position), offsets) in &self.kept_damage {
            writeln!(
                f,
                "segment {base}: kept the invalid data at position {position} (offset {}), because the disk has no \
                 room to repair or save it",
                offsets.start
            )?;
        }
        for path in &self.moved_ends {
            writeln!(f, "{}: the end of the segment was truncated and saved in this file", path.display())?;
        }
        for base in &self.aborted_rebuilt {
            writeln!(f, "segment {base}: rebuilt the missing or invalid transaction index")?;
        }
        for path in &self.unknown {
            writeln!(f, "{}: ignoring unrecognized file", path.display())?;
        }
        for base in &self.split {
            writeln!(f, "segment {base}: split because its offsets exceeded the range of an index")?;
        }
        for doubt in &self.doubts {
            writeln!(f, "{doubt}")?;
        }
        if self.more_doubts > 0 {
            writeln!(f, "{} more producer state warnings omitted", self.more_doubts)?;
        }
        if self.emptied {
            writeln!(f, "the log ended below its start offset and was reset to an empty log")?;
        }
        if let Some(offset) = self.missing_up_to {
            writeln!(
                f,
                "durable records are missing: the log ends below offset {offset}, its recovery point"
            )?;
        }
        if let Some(offset) = self.left_at {
            writeln!(
                f,
                "the log ends above its recovery point {offset} despite a clean shutdown: the checkpoint does \
                 not match this log, or the last offsets are corrupt"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for LoadReport {
    /// Writes one line per warning.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_warnings(f)?;
        if !self.uncommitted.is_empty() {
            writeln!(
                f,
                "offsets {} to {} are hidden from committed reads until the high watermark advances",
                self.uncommitted.start,
                self.uncommitted.end.get() - 1
            )?;
        }
        Ok(())
    }
}
