//! Finds the data that a [log without replicas](crate::Log::open) or a [`RollingLog`] has lost.
//!
//! Each open fails until a repair has accepted the loss.
//!
//! | Lost | Evidence |
//! |---|---|
//! | Any segment, or the end of one | The claim in the [checkpoint](super::checkpoint), and its recovery point |
//! | The snapshot of deleted producers | [`kseg-needs`](crate::kafka::partition::needs) |
//!
//! A log of an earlier release, of a replica or of Kafka has no claim in its first open. Kafka's files then decide:
//!
//! | Lost segment | Evidence |
//! |---|---|
//! | Any sealed one | Its indexes |
//! | The first | The stored log start and the first leader epoch, which can both lag after a crash |
//! | One between others | The end of its predecessor, unless the log is compacted |

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, RollingLog};

use super::{Loading, SegmentFile};
use crate::error::{Error, Result};
use crate::inspect::read_only::lone::own_cleaned_end;
use crate::own_files;

/// Fails if `dir` is the folder of a [`RollingLog`] that has lost records.
///
/// Call it before creating any state of a partition there, which makes the checkpoint of that log obsolete.
pub(crate) fn check_end_of_rolling_log(backend: &dyn Backend, dir: &Path) -> Result<()> {
    let exists = |name| backend.names().stat(&dir.join(name)).map(|stat| stat.is_some());
    if !exists(own_files::ROLLING_CHECKPOINT)? {
        return Ok(());
    }
    for name in [LEADER_EPOCHS, own_files::STATE, PartitionMetadata::FILE_NAME] {
        if exists(name)? {
            return Ok(());
        }
    }

    RollingLog::check(backend, dir).map_err(|source| match source {
        kseg_segment::Error::Io(error) => Error::Io(error),
        kseg_segment::Error::Lost { path, cause, .. } => Error::Lost { path, cause },
        source => Error::Segment { dir: dir.to_owned(), source },
    })
}

impl Loading<'_> {
    /// Returns the offset below which compaction may have removed records.
    pub(super) fn cleaned_end(&self) -> Result<Offset> {
        let log = self.log;
        Ok(own_cleaned_end(&*log.backend, &log.dir)?.unwrap_or(Offset::ZERO))
    }

    /// Checks the listing, before any file is changed.
    pub(super) fn check_listed_segments(&mut self, files: &[SegmentFile]) -> Result<()> {
        let log = self.log;
        if !log.recorder.has_own_evidence() || log.is_tiered() {
            return Ok(());
        }
        let bases = bases_of(files);

        for base in self.missing_segments(files) {
            let end = bases.range(base.next()..).next().copied().unwrap_or(self.recovery_point);
            if end > base.max(self.log_start) {
                return Err(self.loss(base.max(self.log_start)..end));
            }
        }

        let Some(&first) = bases.first() else {
            let lost = self.log_start..self.recovery_point;
            return if lost.is_empty() { Ok(()) } else { Err(self.loss(lost)) };
        };
        let first_epoch_start = log.epochs.read().entries().first().map(|entry| entry.start_offset);
        let claimed = self.checkpoint.and_then(|stored| stored.claimed_start());
        let Some(start) = claimed.max(first_epoch_start).map(|start| start.max(self.log_start)) else {
            return Ok(());
        };
        if first <= start {
            return Ok(());
        }

        // An interrupted restart leaves the epochs and the log start of the earlier records.
        let is_explained = log.config().cleanup_policy.compact || !self.report.completed.is_empty();
        match claimed {
            None if is_explained => {}
            None if !self.clean => self.report.lost_offsets.push(start..first),
            _ => return Err(self.loss(start..first)),
        }
        Ok(())
    }

    /// Fails if the snapshot that knows the producers of deleted segments is lost.
    pub(super) fn check_needed_snapshot(&self, files: &[SegmentFile]) -> Result<()> {
        let log = self.log;
        if !self.report.has_needs {
            return Ok(());
        }
        let needs = log.load_needs()?;
        let was_visited = self.checkpoint.is_some_and(|stored| stored.complete_from.is_none())
            && log.recorder.has_own_evidence();
        if !log.guards_snapshot() || was_visited {
            return Ok(());
        }

        // Recovery rebuilds the snapshots after the segment at which it starts.
        let bases = bases_of(files);
        let base_at = |offset: Offset| bases.range(..=offset).next_back().or(bases.first()).copied();
        let Some(first) = base_at(self.log_start) else { return Ok(()) };
        let recovered_from = base_at(self.recovery_point).filter(|_| !self.clean);
        let last_usable = recovered_from.map_or(Offset::new(i64::MAX), |base| base.max(first));

        match needs.lost_snapshot(&*log.backend, &log.dir, first, last_usable)? {
            Some(offset) => Err(log.snapshot_loss(offset)),
            None => Ok(()),
        }
    }

    /// Checks the recovered segments, which reach `end` if there are any, and finds the offset from which they are complete.
    pub(super) fn check_recovered_segments(&mut self, end: Option<Offset>) -> Result<()> {
        let log = self.log;
        if !log.recorder.has_own_evidence() {
            return Ok(());
        }

        let end = end.unwrap_or(self.log_start);
        if end < self.recovery_point {
            return Err(self.loss(end..self.recovery_point));
        }

        let segments = log.segments();
        let first = segments.first_base().unwrap_or(self.log_start);
        self.complete_from = Some(first);
        if self.is_contiguous && self.clean {
            return Ok(());
        }

        let stored_pairs =
            segments.as_slice().windows(2).filter(|pair| pair[1].base_offset() > self.log_start);
        for pair in stored_pairs.rev() {
            let reached = pair[0].next_offset().map_err(|error| log.wrap(error))?;
            pair[0].release_file();

            let gap = reached.max(self.log_start)..pair[1].base_offset();
            if gap.is_empty() {
                continue;
            }
            if self.is_lost(&gap)? {
                return Err(self.loss(gap));
            }
            self.complete_from = Some(gap.end);
            break;
        }
        Ok(())
    }

    /// Returns whether a gap between two segments had records.
    fn is_lost(&self, gap: &Range<Offset>) -> Result<bool> {
        let log = self.log;
        match self.checkpoint.filter(|stored| stored.complete_from.is_some()) {
            Some(stored) => stored.claims(&*log.backend, &log.dir, gap),
            // The log may have had another cleanup policy.
            None => Ok(!log.config().cleanup_policy.compact && gap.end > self.cleaned_end()?),
        }
    }

    fn loss(&self, offsets: Range<Offset>) -> Error {
        let cause = format!(
            "offsets {} to {} are lost; restore their segment, or accept the loss with `kseg repair --write` on this folder",
            offsets.start,
            offsets.end.get() - 1
        );
        Error::Lost { path: self.log.dir.clone(), cause }
    }
}

fn bases_of(files: &[SegmentFile]) -> BTreeSet<Offset> {
    files.iter().filter(|(_, file, _)| file.kind == FileKind::Log).map(|(_, file, _)| file.offset).collect()
}
