//! Applying the [stored state](crate::files::state) of a standalone log to the options of an open.

use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;
use kseg_segment::FileKind;

use super::{LoadReport, OpenOptions};
use crate::error::Result;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::files::state::{Checkpoint, files_of};

impl Checkpoint {
    /// Completes `options` for a standalone log. A clean shutdown is only assumed if the checkpoint confirms it.
    ///
    /// A manifest next to the folder has shown that the records below `durable_end` were durable.
    pub(super) fn load(
        dir: &Path,
        partition: &TopicPartition,
        durable_end: Offset,
        options: &mut OpenOptions,
    ) -> Result<Checkpoint> {
        let names = options.backend.names();
        let stored = Checkpoint::read(&*options.backend, dir)?;
        let last_segment = files_of(&*options.backend, dir, FileKind::Log)?.pop();

        let mut checkpoint = match (stored, last_segment) {
            (Some(mut stored), _) => {
                stored.drop_outdated_claim(&*options.backend, dir, last_segment)?;
                stored
            }
            (None, None) => Checkpoint::EMPTY,
            (None, Some((base, _))) => {
                let from_parent = |name| -> Result<Option<Offset>> {
                    Ok(OffsetCheckpoint::new(dir.with_file_name(name)).read(names)?.remove(partition))
                };
                // A snapshot inside the last segment was written by a close or a recovery, which covered the others.
                let last_snapshot = files_of(&*options.backend, dir, FileKind::Snapshot)?.pop();
                let covered = last_snapshot.filter(|&(offset, _)| offset > base).map(|_| base);
                Checkpoint {
                    log_start: from_parent(LOG_STARTS)?.unwrap_or(Offset::ZERO),
                    recovery_point: from_parent(RECOVERY_POINTS)?.or(covered).unwrap_or(Offset::ZERO),
                    ..Checkpoint::EMPTY
                }
            }
        };
        checkpoint.recovery_point = checkpoint.recovery_point.max(durable_end);

        options.log_start_offset = options.log_start_offset.max(checkpoint.log_start);
        if options.clean && options.recovery_point == Offset::ZERO {
            options.recovery_point = checkpoint.recovery_point;
        }
        options.clean &= checkpoint.closed_at == last_segment;
        Ok(checkpoint)
    }

    /// Merges the checkpoint of a formerly standalone log, if there is one, into the `options` from a data directory.
    pub(super) fn adopt(dir: &Path, options: &mut OpenOptions) -> Result<Option<Checkpoint>> {
        Ok(Checkpoint::read_current(&*options.backend, dir)?.inspect(|stored| {
            options.log_start_offset = options.log_start_offset.max(stored.log_start);
            if !options.clean {
                // The directory's recovery point does not reflect what happened while the log was open on its own.
                options.recovery_point = stored.recovery_point;
            }
        }))
    }
}

/// Removes the parent's clean-shutdown marker, which stops being true once a standalone log writes below it.
pub(super) fn remove_parent_marker(backend: &dyn Backend, dir: &Path, report: &mut LoadReport) -> Result<()> {
    let (names, marker) = (backend.names(), dir.with_file_name(CleanShutdown::FILE_NAME));
    let had_marker = names.stat(&marker)?.is_some() && names.remove(&marker)?;
    // A killed process may have removed the marker of a data directory without a sync.
    if had_marker || names.stat(&dir.with_file_name(RECOVERY_POINTS))?.is_some() {
        names.sync_dir(dir.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new(".")))?;
    }
    report.removed.extend(had_marker.then_some(marker));
    Ok(())
}
