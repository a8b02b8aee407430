//! Names the records that a repair would report as lost, by making its plan.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_repair::{Repair, Step, StepKind};

use super::report::{Kind, Report, Severity, quote};
use super::survey::Survey;
use crate::target;

/// Reports the losses in the plan for `path`. `is_damaged` says whether the verifier has found an error in a folder.
pub(super) fn check(
    path: &Path,
    survey: &Survey<'_>,
    is_damaged: impl Fn(&Path) -> bool,
    report: &mut Report,
) {
    let mut repair = Repair::new(Arc::new(StdBackend::new()));
    repair.dry_run = true;
    repair.sources = survey.sources.clone();
    let plan = match repair.plan(path) {
        Ok(plan) => plan,
        Err(error) => {
            return report.note("losses-unknown", format!("lost records were not counted: {error}"));
        }
    };

    let mut by_folder: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
    for step in plan.steps().iter().filter(|step| step.kind == StepKind::Lost) {
        by_folder.entry(folder_of(&step.path, &survey.dir).to_owned()).or_default().push(describe(step));
    }

    for (folder, lines) in by_folder {
        // Without an error, a crash explains the loss, or a running writer has not finished.
        let (severity, message) = match is_damaged(&folder) {
            true => (Severity::Error, "records are missing"),
            false if survey.process.is_some() => continue,
            false => {
                (Severity::Warning, "records are missing that a crash may have caught before their sync")
            }
        };
        let finding = report.add(severity, Kind::LostRecords, &folder, message);
        for line in lines {
            finding.evidence(line);
        }
        finding.command(
            "restore the files from a replica or a backup, or preview the repair that accepts the loss",
            survey.with_sources(format!("kseg repair {}", quote(path))),
        );
    }
}

/// Returns the partition folder that is or contains `path`, or else the data directory `root`.
fn folder_of<'p>(path: &'p Path, root: &'p Path) -> &'p Path {
    let is_partition = |path: &&Path| path.is_dir() || target::Partition::at(path).id.is_some();
    path.ancestors().take(2).find(is_partition).unwrap_or(root)
}

fn describe(step: &Step) -> String {
    match &step.offsets {
        Some(offsets) => format!("offsets {} to {}: {}", offsets.start, offsets.end.get() - 1, step.message),
        None => step.message.clone(),
    }
}
