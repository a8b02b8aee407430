//! Applying the [stored state](crate::files::state) of a standalone log to the options of an open.

use std::path::Path;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::metadata_files::CleanShutdown;
use kseg_io_backends::internal::SlotFile;
use kseg_io_backends::{Backend, Entry};
use kseg_segment::FileKind;

use super::{LoadReport, OpenOptions, Place, StoredState};
use crate::embedded::hooks;
use crate::error::Result;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::files::state::{LogState, files_among};
use crate::inspect::read_only::left_over::ClosedFolder;
use crate::own_files::STATE;

impl LogState {
    /// Completes `options` for a standalone log. A clean shutdown is only assumed if the checkpoint confirms it.
    ///
    /// The manifest of its data directory has shown that the records below `durable_end` were durable.
    pub(super) fn load(
        place: Place<'_>,
        durable_end: Offset,
        entries: &mut Vec<Entry>,
        options: &mut OpenOptions,
        report: &mut LoadReport,
    ) -> Result<StoredState> {
        let Place { dir, partition, data_dir } = place;
        let backend = &*options.backend;
        let mut file = SlotFile::new(options.backend.clone(), dir.join(STATE));
        let stored = LogState::of_slots(file.load()?, dir.join(STATE))?;
        let closed =
            stored.map(|stored| ClosedFolder::of_log(backend, dir, &stored, entries)).transpose()?.flatten();
        if let Some(closed) = &closed {
            let paths = closed.take_all(backend, dir, stored, entries)?;
            report.left_over.extend(hooks::set_aside(backend, &paths)?);
        }

        let last_segment = files_among(backend, dir, entries, FileKind::Log)?.pop();
        let from_data_dir = |name| -> Result<Option<Offset>> {
            let Some(root) = data_dir else { return Ok(None) };
            Ok(OffsetCheckpoint::new(root.join(name)).read(backend.names())?.remove(partition))
        };
        let mut checkpoint = match (stored, last_segment) {
            (Some(mut stored), _) => {
                stored.drop_outdated_claim(backend, dir, last_segment, data_dir)?;
                stored
            }
            (None, None) => LogState::EMPTY,
            (None, Some((base, _))) => {
                // A snapshot inside the last segment was written by a close or a recovery, which covered the others.
                let last_snapshot = files_among(backend, dir, entries, FileKind::Snapshot)?.pop();
                let covered = last_snapshot.filter(|&(offset, _)| offset > base).map(|_| base);
                let recovery_point = from_data_dir(RECOVERY_POINTS)?.or(covered).unwrap_or(Offset::ZERO);
                LogState { recovery_point, indexed_end: recovery_point, ..LogState::EMPTY }
            }
        };
        checkpoint.recovery_point = checkpoint.recovery_point.max(durable_end);
        if last_segment.is_some() {
            // A broker notes its deletions only there.
            checkpoint.log_start =
                checkpoint.log_start.max(from_data_dir(LOG_STARTS)?.unwrap_or(Offset::ZERO));
        }

        options.log_start_offset = options.log_start_offset.max(checkpoint.log_start);
        if options.clean && options.recovery_point == Offset::ZERO {
            options.recovery_point = checkpoint.recovery_point;
        }
        options.clean &= checkpoint.closed_at == last_segment;

        let is_contiguous = closed.is_some_and(|closed| closed.is_contiguous);
        Ok(StoredState {
            checkpoint: Some(checkpoint),
            state_file: Some(file),
            is_contiguous,
            settings: None,
        })
    }

    /// Withdraws the claims of a closed log whose next writer does not maintain them.
    pub(super) fn withdraw(backend: &dyn Backend, dir: &Path) -> Result<()> {
        // The caller does not rely on the file, so its damage is no error.
        let Ok(Some(stored)) = LogState::read(backend, dir) else { return Ok(()) };
        if stored.closed_at.is_some() {
            backend.names().replace(&dir.join(STATE), &stored.changed_to(stored.recovery_point))?;
        }
        Ok(())
    }

    /// Merges the checkpoint of a formerly standalone log, if there is one, into the `options` from a data directory.
    pub(super) fn adopt(dir: &Path, options: &mut OpenOptions) -> Result<Option<LogState>> {
        Ok(LogState::read_current(&*options.backend, dir)?.inspect(|stored| {
            options.log_start_offset = options.log_start_offset.max(stored.log_start);
            if !options.clean {
                // The directory's recovery point does not reflect what happened while the log was open on its own.
                options.recovery_point = stored.recovery_point;
            }
        }))
    }
}

/// Removes the clean shutdown marker of the data directory `root`. It stops being true once a standalone log writes there.
pub(super) fn remove_marker(backend: &dyn Backend, root: &Path, report: &mut LoadReport) -> Result<()> {
    let (names, marker) = (backend.names(), root.join(CleanShutdown::FILE_NAME));
    let had_marker = names.stat(&marker)?.is_some() && names.remove(&marker)?;
    // A killed process may have removed the marker of a data directory without a sync.
    if had_marker || names.stat(&root.join(RECOVERY_POINTS))?.is_some() {
        names.sync_dir(root)?;
    }
    report.removed.extend(had_marker.then_some(marker));
    Ok(())
}
