//! Reports of everything a command truncates, removes, rewrites or finds missing.
//!
//! Every command reports through [`Change`] or [`print_plan`]. No option suppresses a report.

use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_log::Log;
use kseg_log::diagnostics::CutReason;
use kseg_log::read::ReadWarning;
use kseg_repair::{Plan, Step, StepKind};
use kseg_segment::{FileKind, Suffix, file_name};
use serde_json::json;

use crate::data_dir::Access;
use crate::error::Result;
use crate::json::write_line;
use crate::stderr::errln;
use crate::ui::{self, Tone};

/// The category of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Recovery removed batches from the log.
    Truncated,
    /// Retention deleted segments.
    Retention,
    /// Records are missing from the disk.
    Missing,
    /// Offsets are missing, and the files do not show whether they were removed on purpose.
    UnexplainedGap,
    /// A change that loses no records, such as a rebuilt index or a roll.
    Maintenance,
    /// An inconsistency that was left as it is.
    Warning,
}

/// A change to a data directory, or a finding about it.
#[derive(Debug)]
pub(crate) struct Change {
    kind: Kind,
    path: PathBuf,
    message: String,
    /// The first affected offset, if known.
    from: Option<Offset>,
    /// The offset after the last affected one, if known.
    to: Option<Offset>,
}

impl Change {
    pub(crate) fn new(kind: Kind, path: &Path, message: impl Into<String>) -> Change {
        Change { kind, path: path.to_owned(), message: message.into(), from: None, to: None }
    }

    pub(crate) fn offsets(self, from: Offset, to: Option<Offset>) -> Change {
        Change { from: Some(from), to, ..self }
    }

    /// Returns whether records are known to be lost.
    pub(crate) fn is_loss(&self) -> bool {
        self.kind == Kind::Missing
    }

    /// Returns one line of text. Changes made under [`Access::ReadOnly`] never reach the disk and are marked as a dry run.
    pub(crate) fn text(&self, access: Access) -> String {
        let simulated = access == Access::ReadOnly
            && !matches!(self.kind, Kind::Missing | Kind::UnexplainedGap | Kind::Warning);
        let prefix = if simulated { "(dry run) " } else { "" };
        format!("{prefix}{}: {}", ui::path(&self.path), ui::escape(&self.message))
    }

    /// Prints the change on standard error.
    pub(crate) fn report(&self, access: Access) {
        errln!("kseg: {}", self.text(access));
    }

    /// Appends a JSON line to `out` if the change concerns records.
    pub(crate) fn write_json(&self, access: Access, out: &mut Vec<u8>) {
        let kind = match self.kind {
            Kind::Truncated => "truncated",
            Kind::Retention => "retention",
            Kind::Missing | Kind::UnexplainedGap => "missing",
            Kind::Maintenance | Kind::Warning => return,
        };
        let fields = json!({
            "kind": kind,
            "path": self.path.to_string_lossy(),
            "from": self.from.map(Offset::get),
            "to": self.to.map(Offset::get),
            "message": self.message,
            "dry_run": access == Access::ReadOnly,
        });
        write_line(out, "change", fields);
    }
}

/// Returns the `warnings` about gaps in `folder` that may be losses. Compaction would make them look legitimate.
pub(crate) fn unexplained_gaps(folder: &Path, warnings: &[ReadWarning]) -> Vec<Change> {
    let mut gaps = Vec::new();
    for warning in warnings {
        if let ReadWarning::UnexplainedGap(range) = warning {
            let gap = Change::new(Kind::UnexplainedGap, folder, warning.to_string());
            gaps.push(gap.offsets(range.start, Some(range.end)));
        }
    }
    gaps
}

/// Returns the changes and findings from opening `log`, and those of the earlier `gaps` that they do not cover.
pub(crate) fn from_recovery(log: &Log, mut gaps: Vec<Change>) -> Vec<Change> {
    let (report, dir) = (log.load_report(), log.dir());
    let segment = |base: &Offset| dir.join(file_name(*base, FileKind::Log, Suffix::None));
    let mut changes = Vec::new();
    for cut in &report.cuts {
        let kind =
            if matches!(cut.reason, CutReason::ZeroTail) { Kind::Maintenance } else { Kind::Truncated };
        let kept =
            cut.kept.as_ref().map_or_else(String::new, |kept| format!("; saved to {}", kept.display()));
        let message = format!(
            "truncated {} bytes at position {} (offset {}): {}{kept}",
            cut.len, cut.position, cut.offset, cut.reason
        );
        changes.push(Change::new(kind, &cut.path, message).offsets(cut.offset, None));
    }
    for &base in &report.missing_segments {
        let message = "segment is missing: found index files but no batches";
        changes.push(Change::new(Kind::Missing, &segment(&base), message).offsets(base, None));
    }
    for lost in &report.lost_offsets {
        let message = format!("the records at offsets {} to {} are lost", lost.start, lost.end.get() - 1);
        changes.push(Change::new(Kind::Missing, dir, message).offsets(lost.start, Some(lost.end)));
    }
    if let Some(durable) = report.missing_up_to {
        let end = log.log_end_offset();
        let message =
            format!("records are missing: the log ends at offset {end} but was durable up to {durable}");
        changes.push(Change::new(Kind::Missing, dir, message).offsets(end, Some(durable)));
    }
    for (kind, paths, message) in [
        (
            Kind::Truncated,
            &report.set_aside,
            "removed a whole segment from the log and saved it in this file",
        ),
        (Kind::Warning, &report.left_over, "set aside a file from another moment than the closed log"),
        (Kind::Maintenance, &report.removed, "removed a leftover file"),
        (
            Kind::Truncated,
            &report.journal_conflicts,
            "saved journalled records in this file, because the log has other records at their offsets or ends before them",
        ),
        (Kind::Maintenance, &report.completed, "completed an interrupted segment replacement"),
        (Kind::Warning, &report.unknown, "unrecognized file, ignored"),
    ] {
        changes.extend(paths.iter().map(|path| Change::new(kind, path, message)));
    }
    for (bases, message) in [
        (&report.split, "split the segment because its offsets overflow the index"),
        (&report.rebuilt, "rebuilt missing index files"),
        (&report.aborted_rebuilt, "rebuilt a missing or invalid transaction index"),
    ] {
        changes.extend(bases.iter().map(|base| Change::new(Kind::Maintenance, &segment(base), message)));
    }
    let mut add = |kind, message| changes.push(Change::new(kind, dir, message));
    if let Some(first) = report.recovered.first() {
        add(Kind::Maintenance, format!("recovery checked and reindexed the segments from offset {first}"));
    }
    if report.restored_records > 0 {
        add(
            Kind::Maintenance,
            format!("restored {} from the journal", ui::count(report.restored_records, "record")),
        );
    }
    if report.emptied {
        let start = log.log_start_offset();
        add(Kind::Truncated, format!("emptied the log because it ended below its start offset {start}"));
    }
    if let Some(point) = report.left_at {
        add(Kind::Warning, format!("the log ends above its recovery point {point} despite a clean shutdown"));
    }
    for doubt in &report.doubts {
        add(Kind::Warning, doubt.to_string());
    }
    if report.more_doubts > 0 {
        add(Kind::Warning, format!("{} more producer state inconsistencies", report.more_doubts));
    }
    gaps.retain(|gap| changes.iter().all(|change| change.from != gap.from));
    changes.extend(gaps);
    changes
}

/// Prints the steps of a repair or trim.
pub(crate) fn print_plan(plan: &Plan, json: bool) -> Result<()> {
    if !json && !plan.is_empty() {
        ui::print_verdict(b"Plan:\n")?;
    }
    print_steps(plan.steps(), json)
}

/// Prints one line for each step.
pub(crate) fn print_steps(steps: &[Step], json: bool) -> Result<()> {
    let mut out = Vec::new();
    for step in steps {
        let offsets = step.offsets.as_ref().map(|range| (range.start.get(), range.end.get() - 1));
        if json {
            let fields = json!({
                "kind": step.kind.as_str(),
                "path": step.path.to_string_lossy(),
                "first_offset": offsets.map(|(first, _)| first),
                "last_offset": offsets.map(|(_, last)| last),
                "message": step.message,
            });
            write_line(&mut out, "step", fields);
            continue;
        }
        let tone = match step.kind {
            StepKind::Lost | StepKind::Aborted | StepKind::Refused => Tone::Bad,
            StepKind::Delete | StepKind::Advice => Tone::Warning,
            _ => Tone::Bold,
        };
        let kind = ui::paint(tone, format!("{:9}", step.kind.as_str().replace('_', " ")));
        let offsets = offsets
            .map(|(first, last)| {
                if first == last {
                    format!("offset {first}: ")
                } else {
                    format!("offsets {first} to {last}: ")
                }
            })
            .unwrap_or_default();
        out.extend(
            format!("{kind} {}: {offsets}{}\n", ui::path(&step.path), ui::escape(&step.message)).bytes(),
        );
    }
    ui::print_verdict(out)
}
