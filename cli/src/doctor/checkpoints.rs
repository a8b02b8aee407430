//! Finds logs that are valid in themselves, but are not the logs that a stopped broker checkpointed.

use kseg_log::read::ReadEvent;

use super::report::{Kind, Report, Severity};
use super::survey::Folder;
use crate::read::open_log;

pub(super) fn check(folder: &Folder<'_>, report: &mut Report) {
    // The plan of a repair has already named the missing offsets, unless `--max-read` has left the folder out.
    if report.has(Kind::LostRecords, folder.path()) {
        return;
    }

    if let Some((message, evidence)) = mismatch(folder) {
        report
            .add(Severity::Warning, Kind::CheckpointMismatch, folder.path(), message)
            .evidence(evidence)
            .action("compare it with another replica or a backup using `kseg diff`; a follower fetches missing records again");
    }
}

/// Returns a message and its evidence. An unreadable log is left to the damage check.
fn mismatch(folder: &Folder<'_>) -> Option<(&'static str, String)> {
    let mut reader = open_log(folder.path()).ok()?;
    let end = reader.log_end_offset().ok()?;
    if let Some(committed) = folder.high_watermark.filter(|&committed| committed > end) {
        return Some((
            "committed records are missing at the end of the log",
            format!("the high watermark is {committed}, but the log ends at {end}"),
        ));
    }
    // A recovery point is a former log end, unless a log start offset has raised it.
    let point = folder.recovery_point.filter(|&point| Some(point) > folder.log_start && point < end)?;
    reader.seek(point).ok()?;
    let ReadEvent::Batch { batch, .. } = reader.next_event().ok()?? else { return None };
    (batch.base_offset()? < point).then(|| {
        (
            "the folder may be a copy of another partition",
            format!("its recovery point, {point}, is inside a batch"),
        )
    })
}
