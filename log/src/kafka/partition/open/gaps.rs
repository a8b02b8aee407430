//! Finds the segments that a [log without replicas](crate::Log::open_unreplicated) or a [`RollingLog`] has lost.
//!
//! Each open fails until a repair has accepted the loss.
//!
//! | Lost segment | Evidence |
//! |---|---|
//! | Any sealed one | Its indexes |
//! | The first | The stored log start and the first leader epoch, which can both lag after a crash |
//! | One between others | The end of its predecessor, unless the log is compacted |
//! | The last | The recovery point. Its indexes alone cause a warning, because a crash during a roll can leave them. |

use std::ops::Range;
use std::path::Path;

use kseg_format::checkpoint_files::{CLEANER_OFFSETS, LEADER_EPOCHS};
use kseg_format::{Offset, PartitionMetadata};
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, RollingLog};

use super::{Loading, SegmentFile};
use crate::error::{Error, Result};
use crate::kafka::partition::offset_checkpoint::OffsetCheckpoint;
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
        let mut checkpoint = OffsetCheckpoint::new(log.dir.with_file_name(CLEANER_OFFSETS));
        Ok(checkpoint.read(log.backend.names())?.remove(&log.partition).unwrap_or(Offset::ZERO))
    }

    /// Checks the listing, before the indexes without a segment are removed.
    pub(super) fn check_files_of_unreplicated(&mut self, files: &[SegmentFile]) -> Result<()> {
        let log = self.log;
        // An interrupted restart leaves the epochs and the log start of the earlier records.
        let has_swapped = !self.report.completed.is_empty();
        if !log.is_alone() || log.is_tiered() || has_swapped {
            return Ok(());
        }

        let bases =
            files.iter().filter(|(_, file, _)| file.kind == FileKind::Log).map(|(_, file, _)| file.offset);
        for base in self.missing_segments(files) {
            if let Some(next) = bases.clone().filter(|&next| next > base).min() {
                return Err(self.loss(base.max(self.log_start)..next));
            }
        }

        let Some(first_epoch) = log.epochs.read().entries().first().copied() else { return Ok(()) };
        let start = self.log_start.max(first_epoch.start_offset);
        match bases.min() {
            Some(first) if first <= start || log.config().cleanup_policy.compact => {}
            Some(first) if self.clean => return Err(self.loss(start..first)),
            Some(first) => self.report.lost_offsets.push(start..first),
            None => _ = self.report.missing_segments.insert(start),
        }
        Ok(())
    }

    /// Checks the recovered segments, which reach `end` if there are any.
    pub(super) fn check_offsets_of_unreplicated(&self, end: Option<Offset>) -> Result<()> {
        let log = self.log;
        if !log.is_alone() {
            return Ok(());
        }

        let end = end.unwrap_or(self.log_start);
        if end < self.recovery_point {
            // After a crash, the log may have had more records than its checkpoint shows.
            let later = if self.clean { "" } else { ", and so are any later ones" };
            return Err(self.loss_with(end..self.recovery_point, later));
        }
        if log.config().cleanup_policy.compact {
            return Ok(());
        }

        // The log may have had another cleanup policy.
        let start = self.cleaned_end()?.max(self.log_start);

        for pair in log.segments().as_slice().windows(2).filter(|pair| pair[1].base_offset() > start) {
            let reached = pair[0].next_offset().map_err(|error| log.wrap(error))?;
            pair[0].release_file();
            if reached < pair[1].base_offset() {
                return Err(self.loss(reached.max(start)..pair[1].base_offset()));
            }
        }
        Ok(())
    }

    fn loss(&self, offsets: Range<Offset>) -> Error {
        self.loss_with(offsets, "")
    }

    fn loss_with(&self, offsets: Range<Offset>, addition: &str) -> Error {
        let cause = format!(
            "offsets {} to {} are lost{addition}; restore their segment, run `kseg repair` on this folder, or read the other records \
             with `Log::open_replica`",
            offsets.start,
            offsets.end.get() - 1
        );
        Error::Lost { path: self.log.dir.clone(), cause }
    }
}
