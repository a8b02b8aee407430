//! Checks of the journal, and of the records that a replay restores.
//!
//! Each partition with records that had not reached their segment gets K090. A torn or missing tail that the journal
//! restores gets no other finding, and the indexes of that segment are checked only after the replay.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_io_backends::Backend;
use kseg_log::internal::files::dir_lock::is_locked;
use kseg_log::internal::files::has_broker_files;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::internal::inspect::journal::{Missing, PendingFile, Summary, locate};
use kseg_log::internal::inspect::only_in_journal;
use kseg_segment::{FileKind, parse_file_name};

use super::problem::Problem;
use super::report::{Finding, Report};

/// Reports damage to the journal in `root`.
pub(super) fn damage(backend: &dyn Backend, root: &Path, report: &mut Report) {
    let Some(summary) = report.readable(Summary::of_idle(backend, root)).flatten() else { return };
    for damage in &summary.damage {
        let message = match damage.may_be_torn {
            true => {
                "the last frame of the journal is invalid, so its records may be lost; the next open or `kseg repair` saves it to a .cut file"
            }
            false => {
                "the journal is damaged, so acknowledged records may be lost; `kseg repair` replays the rest"
            }
        };
        let bytes = damage.position.map(|position| position..position);
        let finding = Finding { bytes, ..Finding::new(Problem::JournalDamage, &damage.path, message) };
        // A power loss can tear the last frame before it is acknowledged.
        report.add(finding.error_if(!damage.may_be_torn || damage.is_measured));
    }
}

/// Reports the partitions in `root` that have journalled records and no folder.
pub(super) fn lost_folders(backend: &dyn Backend, root: &Path, report: &mut Report) {
    let Ok(Some(summary)) = Summary::of_idle(backend, root) else { return };
    for (folder, coverage) in summary.lost_folders(backend, root) {
        let offsets = coverage.offsets();
        let message =
            "the folder is missing, and the journal has records for it; put it back, or run `kseg repair`";
        report.add(
            Finding::new(Problem::MissingLog, &folder, message)
                .covering(offsets.start.get()..offsets.end.get()),
        );
    }
}

/// Reports the folders that the next open completes, in place of the findings about them so far, and returns them.
pub(super) fn awaited_folders(
    backend: &dyn Backend,
    snapshot: &DirSnapshot,
    report: &mut Report,
) -> BTreeSet<PathBuf> {
    let root = snapshot.root();
    let awaited = snapshot.awaited_folders(backend).into_iter();
    let folders = BTreeSet::from_iter(awaited.map(|partition| root.join(partition.to_string())));
    report.retain(|finding| !folders.contains(&finding.path));

    if !is_locked(backend.names(), root) {
        let message = format!(
            "this new topic is only in the journal; to replay it, run `kseg repair {} --write`",
            root.display()
        );
        folders.iter().for_each(|folder| report.add(Finding::new(Problem::ReplayNeeded, folder, &message)));
    }
    folders
}

/// Reports the records of `folder` that wait for a replay, and removes the findings that the replay fixes.
pub(super) fn backlog(backend: &dyn Backend, folder: &Path, report: &mut Report) {
    let Some((root, _)) = locate(folder) else { return };
    let pending = report.readable(PendingFile::read(backend, folder)).flatten();
    let missing = match (&pending, Summary::of_idle(backend, &root)) {
        (Some(pending), _) => pending.missing(backend, folder),
        (None, Ok(Some(summary))) => summary.missing(backend, folder),
        (None, Ok(None)) => return waiting(backend, folder, report),
        // `damage` reports an unreadable journal.
        (None, Err(_)) => return,
    };
    let missing = report.readable(missing).flatten();
    if let Some(missing) = &missing {
        report.retain(|finding| !is_fixed_by_replay(finding, missing));
    }
    let (path, offsets, message) = match (&pending, missing) {
        (Some(PendingFile { path, salvaged: Some((position, _)), .. }), _) => {
            let message =
                "the file is damaged, so acknowledged records may be lost; `kseg repair` replays the rest";
            return report.add(Finding::new(Problem::JournalDamage, path, message).at(*position..*position));
        }
        (Some(PendingFile { path, coverage, .. }), _)
            if is_applied_by_open(backend, folder, &root, report) =>
        {
            let (message, offsets) =
                ("these records wait here until the log is opened again", coverage.offsets());
            let finding = Finding::new(Problem::ReplayNeeded, path, message).error_if(false);
            return report.add(finding.covering(offsets.start.get()..offsets.end.get()));
        }
        (Some(PendingFile { path, coverage, .. }), _) => (
            &**path,
            coverage.offsets(),
            "these journalled records wait here because the log could not be opened",
        ),
        (None, Some(missing)) => (folder, missing.offsets, "these records are only in the journal"),
        (None, None) => return,
    };
    let message = format!("{message}; to replay them, run `kseg repair {} --write`", root.display());
    report.add(
        Finding::new(Problem::ReplayNeeded, path, message).covering(offsets.start.get()..offsets.end.get()),
    );
}

/// Returns whether the next open applies the pending file in `folder` without a loss. A broker would ignore the file.
fn is_applied_by_open(backend: &dyn Backend, folder: &Path, root: &Path, report: &Report) -> bool {
    report.is_healthy()
        && matches!(has_broker_files(backend, root), Ok(false))
        && matches!(PendingFile::read_continuation(backend, folder), Ok(Some(_)))
}

/// Notes the records that a running store has not yet written to `folder`.
fn waiting(backend: &dyn Backend, folder: &Path, report: &mut Report) {
    // The other checks report unreadable segments.
    if let Ok(Some(offsets)) = only_in_journal(backend, folder) {
        let message = "these records are only in the journal of the running store, and were not checked";
        let finding = Finding::new(Problem::ReplayNeeded, folder, message).error_if(false);
        report.add(finding.covering(offsets.start.get()..offsets.end.get()));
    }
}

/// Returns whether a finding about a partition disappears when its `missing` records are restored.
pub(crate) fn is_fixed_by_replay(finding: &Finding, missing: &Missing) -> bool {
    let file = finding.path.file_name().and_then(|name| parse_file_name(name.to_str()?));
    match (finding.problem, file) {
        (Problem::Unreadable | Problem::FileName, _) => false,
        (Problem::CheckpointOffset | Problem::EpochMismatch, _) => true,
        (_, Some(file)) if file.offset < missing.segment => false,
        (_, Some(file)) if file.kind == FileKind::Log => missing
            .position
            .is_some_and(|position| finding.bytes.as_ref().is_none_or(|bytes| bytes.start >= position)),
        // Recovery rebuilds the side files of the active segment.
        (_, Some(_)) => true,
        (_, None) => finding.offsets.as_ref().is_some_and(|offsets| offsets.start >= missing.offsets.start),
    }
}
