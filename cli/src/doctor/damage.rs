//! Runs the verifier within a read budget and groups its findings by partition.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::{IoError, StdBackend};
use kseg_log::directory::DirKind;
use kseg_log::internal::inspect::Offloaded;
use kseg_log::read::ReadWarning;
use kseg_repair::internal::single_file;
use kseg_repair::{Problem, Verifier};
use kseg_segment::FileKind;

use super::identity::restore_identity;
use super::report::{Example, Kind, Report, Severity, quote, some_of};
use super::survey::{CHECKPOINTS, Folder, PARTITION_FILES, Survey};
use crate::data_dir::Access;
use crate::error::Result;
use crate::target::{self, Target};
use crate::{read, ui};

/// The number of the verifier's findings kept per group.
const LINES_MAX: usize = 100;
/// The number of segments sampled per partition. The verifier lists the folder again for each one.
const SAMPLED_SEGMENTS: usize = 8;

/// The verifier's findings by folder and kind.
#[derive(Default)]
struct Damage {
    groups: BTreeMap<(PathBuf, Kind), Vec<Example>>,
    data_dir: Option<PathBuf>,
    /// The files of a newer format, by description.
    newer: BTreeMap<String, BTreeSet<String>>,
    /// The paths that were verified with any finding, and whose repair may therefore lose records.
    suspects: BTreeSet<PathBuf>,
    warnings: u64,
    omitted: u64,
}

/// Reports damage and returns the folders that contain it.
pub(super) fn check(
    target: &Target,
    survey: Option<&Survey<'_>>,
    budget: u64,
    report: &mut Report,
) -> Result<BTreeSet<PathBuf>> {
    let (backend, path) = (StdBackend::new(), target.path());
    let bar = ui::progress_bytes("verifying", 0);
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(4));
    let config = survey.and_then(|survey| survey.config.as_ref());
    let verifier = Verifier::new(&backend).config(config).threads(threads).progress(&progress);
    let data_dir = matches!(target, Target::DataDir { .. }).then(|| path.to_owned());
    let mut damage = Damage { data_dir, ..Damage::default() };
    // Like a broker, the verifier skips the `-delete` and `-stray` folders of a data directory.
    let loaded = |folder: &&Folder<'_>| {
        folder.path() == path || matches!(folder.partition.kind, DirKind::Current | DirKind::Future)
    };
    let folders: Vec<_> = survey.iter().flat_map(|survey| &survey.folders).filter(loaded).collect();
    report.verified_bytes = folders.iter().fold(0, |sum, folder| sum.saturating_add(folder.size));
    folders.iter().for_each(|folder| check_offloaded(folder, report));
    let misnamed: Vec<_> =
        folders.iter().flat_map(|folder| folder.misnamed.iter().map(|name| (folder.path(), name))).collect();
    match target {
        Target::File(_) => {
            let found = verifier.file(path)?;
            (report.log_bytes, report.verified_bytes) = (found.bytes, found.bytes);
            damage.add(path, Ok(found));
        }
        _ if report.verified_bytes > budget => {
            sample(&verifier, target, folders, budget, &mut damage, report)
        }
        Target::Partition(_) => damage.add(path, verifier.partition(path)),
        Target::DataDir { .. } => damage.add(path, verifier.directory(path)),
    }
    // The verifier has reported most of these, unless the partition was only sampled.
    for (folder, name) in misnamed {
        if report.is_newer_node {
            report.newer("the names of files, for which a newer Kafka may have other rules".to_owned());
            break;
        }
        let mut lines =
            damage.groups.iter().filter(|((path, _), _)| path == folder).flat_map(|(_, lines)| lines);
        if !lines.any(|line| line.whole_file.as_ref() == Some(name)) {
            report
                .add(Severity::Error, Kind::CorruptMetadata, folder, "a broker cannot load this folder")
                .evidence(format!("{name} is not named after an offset"))
                .action("move the file out of the folder");
        }
    }
    for (message, files) in &damage.newer {
        report.newer_folders.extend(files.iter().map(|file| target::parent(file.as_ref()).to_owned()));
        report.newer(format!("{}: {message}", some_of(files.iter().map(String::as_str))));
    }
    for ((folder, kind), lines) in &damage.groups {
        describe(folder, *kind, lines, survey, report);
    }
    if let Some(survey) = survey {
        damage.name_losses(survey, budget, report);
    }
    if damage.data_dir.is_some() && damage.groups.len() > 1 {
        report.note("repair-all", format!("to plan all repairs at once: {}", repair_command(path, survey)));
    }
    if damage.omitted > 0 {
        report.note(
            "verify-omitted",
            format!("{} more findings of the verifier are not included", damage.omitted),
        );
    }
    if damage.warnings > 0 {
        let warnings = ui::count(damage.warnings, "warning");
        report.note(
            "verify-warnings",
            format!("the verifier has {warnings}; see: kseg verify {}", quote(path)),
        );
    }
    Ok(damage
        .groups
        .into_keys()
        .filter(|(_, kind)| !matches!(kind, Kind::OffsetGap | Kind::RotatedSegment))
        .map(|(folder, _)| folder)
        .collect())
}

/// Lists the offsets of a partition that are only in a store's archive.
fn check_offloaded(folder: &Folder<'_>, report: &mut Report) {
    let local_start =
        folder.segments.first().map(|first| first.base).max(folder.log_start).unwrap_or_default();
    if let Some(warning @ ReadWarning::Offloaded { .. }) = read::offloaded(folder.path(), local_start) {
        let name = &folder.partition.name;
        report.note("offloaded", format!("{name}: {warning} and were not checked; see: kseg archive verify"));
    }
}

/// Verifies the smallest partitions with half of the budget, and the most recently written segments with the rest.
fn sample(
    verifier: &Verifier<'_>,
    target: &Target,
    mut folders: Vec<&Folder<'_>>,
    budget: u64,
    damage: &mut Damage,
    report: &mut Report,
) {
    folders.sort_by_key(|folder| folder.size);
    let mut left = budget;
    folders.retain(|folder| {
        let fits = folder.size <= left - budget / 2;
        if fits {
            left -= folder.size;
            damage.add(folder.path(), verifier.partition(folder.path()));
        }
        !fits
    });
    let names =
        CHECKPOINTS.into_iter().chain([MetaProperties::FILE_NAME]).chain(kseg_journal::internal::FILE_NAMES);
    let mut files: Vec<_> = names.map(|name| target.path().join(name)).collect();
    let mut segments = Vec::new();
    for folder in &folders {
        damage.add(folder.path(), single_file::rotated_segments(&StdBackend::new(), folder.path()));
        files.extend(PARTITION_FILES.map(|name| folder.path().join(name)));
        files.push(folder.path().join("kseg-journal-pending"));
        files.extend(folder.latest_snapshot.map(|offset| folder.file(offset, FileKind::Snapshot)));
        if let Err(error) = Offloaded::read(&StdBackend::new(), folder.path()) {
            damage.push(folder.path(), Kind::CorruptMetadata, error.to_string());
        }
        if let Some(index) = &folder.suspect_index {
            damage.push(index, Kind::CorruptIndex, format!("{} ends inside an entry", index.display()));
        }
        segments.extend(folder.segments.iter().rev().take(SAMPLED_SEGMENTS).map(|segment| (folder, segment)));
    }
    segments.sort_by_key(|(_, segment)| Reverse((segment.modified, segment.base)));
    for (folder, segment) in segments {
        if segment.size <= left {
            left -= segment.size;
            files.push(folder.file(segment.base, FileKind::Log));
        }
    }
    for file in files.iter().filter(|file| file.exists()) {
        damage.add(file, verifier.file(file));
    }
    report.verified_bytes = budget - left;

    // The sample misses the files that no longer exist.
    match crate::losses::find(target, |_| true) {
        Ok(losses) if losses.is_empty() => {}
        Ok(losses) => {
            let finding =
                report.add(Severity::Error, Kind::LostRecords, target.path(), "records are missing");
            finding.examples(losses.iter().map(|loss| loss.text(Access::ReadOnly)));
        }
        Err(error) => report.note("losses-unknown", format!("lost records were not counted: {error}")),
    }
    let (unread, names) = (
        ui::size(report.log_bytes - report.verified_bytes),
        some_of(folders.iter().rev().map(|folder| folder.partition.name.as_str())),
    );
    let path = quote(target.path());
    report.note(
        "not-verified",
        format!("--max-read left {unread} in {names} unverified; to check everything: kseg verify {path}"),
    );
}

impl Damage {
    /// Plans the repair of each suspect path that fits in the `budget`, and reports its losses.
    fn name_losses(&self, survey: &Survey<'_>, mut budget: u64, report: &mut Report) {
        let is_damaged = |folder: &Path| {
            let is_near = |path: &Path| path == folder || path == survey.dir;
            self.groups.keys().any(|(path, kind)| is_near(path) && severity(*kind) == Severity::Error)
        };

        for path in &self.suspects {
            let folders = survey.folders.iter().filter(|folder| folder.path().starts_with(path));
            let size = folders.fold(0, |sum: u64, folder| sum.saturating_add(folder.size));
            if size <= budget {
                budget -= size;
                super::losses::check(path, survey, is_damaged, report);
            } else {
                let command = repair_command(path, Some(survey));
                report.note(
                    "losses-unknown",
                    format!("--max-read left lost records uncounted; see: {command}"),
                );
            }
        }
    }

    fn add(&mut self, path: &Path, result: Result<kseg_repair::Report, IoError>) {
        let found = match result {
            Ok(found) => found,
            // A running broker deleted it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
            Err(error) => return self.push(path, Kind::Unreadable, error.to_string()),
        };
        let is_error = |finding: &kseg_repair::Finding| finding.severity == kseg_repair::Severity::Error;
        if found.errors > 0 && !found.findings.iter().any(is_error) {
            self.push(path, Kind::CorruptLog, format!("{} errors exceed the verifier's list", found.errors));
        }
        if found.errors + found.warnings > 0 {
            self.suspects.insert(if path.is_dir() { path } else { target::parent(path) }.to_owned());
        }
        self.omitted += found.omitted;
        for finding in found.findings.iter().filter(|finding| finding.problem != Problem::Offloaded) {
            if finding.problem.is_newer() {
                self.newer
                    .entry(finding.message.clone())
                    .or_default()
                    .insert(finding.path.display().to_string());
                continue;
            }
            // The startup check reports stray folders.
            if finding.problem == Problem::FileName
                && finding.path.is_dir()
                && finding.path.parent() == self.data_dir.as_deref()
            {
                continue;
            }
            if !is_error(finding)
                && !matches!(
                    finding.problem,
                    Problem::OffsetGap | Problem::MissingLog | Problem::RotatedSegment
                )
            {
                self.warnings += 1;
                continue;
            }
            let name = finding.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let kind = match name.rsplit('.').next() {
                _ if finding.problem == Problem::Unreadable => Kind::Unreadable,
                _ if finding.problem == Problem::RotatedSegment && is_error(finding) => {
                    Kind::DisplacedSegment
                }
                _ if finding.problem == Problem::RotatedSegment => Kind::RotatedSegment,
                _ if finding.problem == Problem::JournalDamage => Kind::CorruptJournal,
                _ if finding.problem == Problem::ReplayNeeded => Kind::ReplayNeeded,
                _ if finding.problem == Problem::MissingLog && is_missing_folder(finding) => {
                    Kind::MissingPartition
                }
                _ if !is_error(finding) => Kind::OffsetGap,
                _ if name == MetaProperties::FILE_NAME => Kind::NodeIdentity,
                Some("log") => Kind::CorruptLog,
                _ if finding.problem == Problem::MissingLog && !finding.path.exists() => Kind::CorruptLog,
                Some("index" | "timeindex" | "txnindex") => Kind::CorruptIndex,
                _ => Kind::CorruptMetadata,
            };
            self.push(&finding.path, kind, example(finding, name));
        }
    }

    fn push(&mut self, path: &Path, kind: Kind, line: impl Into<Example>) {
        let line = line.into();
        let folder = if path.is_dir() { path } else { target::parent(path) };
        let lines = self.groups.entry((folder.to_owned(), kind)).or_default();
        // Each sampled partition and file repeats the findings about the journal.
        if lines.contains(&line) {
            return;
        }
        if lines.len() < LINES_MAX { lines.push(line) } else { self.omitted += 1 }
    }
}

/// Describes a finding about the file or folder `name`.
fn example(finding: &kseg_repair::Finding, name: String) -> Example {
    let mut place = String::new();
    place.extend(finding.bytes.iter().map(|bytes| format!(" at position {}", bytes.start)));
    place.extend(finding.line.map(|number| format!(" at line {number}")));
    if let Some(offsets) = finding.offsets.as_ref().filter(|offsets| !offsets.is_empty()) {
        let _ = write!(place, " (offsets {} to {})", offsets.start, offsets.end.get() - 1);
    }

    Example {
        text: format!("{name}{place}: {} {}", finding.problem.code(), finding.message),
        problem: Some(finding.problem),
        whole_file: place.is_empty().then_some(name),
        entry_topic: finding.entry_topic.clone(),
    }
}

/// Returns the command that plans the repair of `path` with the configuration of this run.
fn repair_command(path: &Path, survey: Option<&Survey<'_>>) -> String {
    let command = format!("kseg repair {}", quote(path));
    match survey {
        Some(survey) => survey.with_sources(command),
        None => command,
    }
}

fn is_missing_folder(finding: &kseg_repair::Finding) -> bool {
    target::Partition::at(&finding.path).id.is_some() && !finding.path.exists()
}

fn severity(kind: Kind) -> Severity {
    if matches!(kind, Kind::OffsetGap | Kind::RotatedSegment) { Severity::Warning } else { Severity::Error }
}

fn describe(folder: &Path, kind: Kind, lines: &[Example], survey: Option<&Survey<'_>>, report: &mut Report) {
    let message = match kind {
        Kind::Unreadable => "some files cannot be read",
        Kind::NodeIdentity => "a broker does not start with an invalid meta.properties",
        Kind::OffsetGap => "offsets are missing, so records are lost unless the topic is compacted",
        Kind::MissingPartition => "partition folders are missing",
        Kind::CorruptJournal => "the journal is damaged, so acknowledged records may be lost",
        Kind::ReplayNeeded => "acknowledged records are only in the journal, and a replay restores them",
        Kind::DisplacedSegment | Kind::RotatedSegment => "another program has renamed or compressed segments",
        Kind::CorruptLog => "the log is damaged",
        Kind::CorruptIndex => "indexes are damaged or missing, and can be rebuilt from the log",
        _ => "checkpoints, snapshots or metadata files are damaged",
    };
    let is_newer = !target::is_marked(folder) && report.newer_folders.iter().any(|newer| newer == folder);
    let finding = report.add(severity(kind), kind, folder, message).examples(lines.iter().cloned());
    let repair = repair_command(folder, survey);
    let folder = quote(folder);
    let is_zookeeper =
        survey.and_then(|survey| survey.config.as_ref()).is_some_and(|config| config.is_zookeeper_dir());
    match kind {
        Kind::Unreadable => finding.command(
            "check the permissions, run kseg as the broker's user, and look for disk errors in dmesg",
            format!("ls -la {folder}"),
        ),
        Kind::DisplacedSegment | Kind::RotatedSegment => finding.action("restore the files whose records are missing before any repair, and move the others out of the data directory"),
        _ if is_newer => finding.action("repair it with a newer kseg, because the folder also has data of a newer Kafka"),
        Kind::OffsetGap if is_zookeeper => finding.command("look up the topic's cleanup.policy with kafka-configs.sh, and preview the repair", repair),
        Kind::OffsetGap => finding.command(
            "check whether the topic is compacted, and preview the repair",
            repair,
        ),
        Kind::MissingPartition => finding.command("restore them under their original names; if they were moved or deleted on purpose, or another broker has a replica, preview the repair that accepts that", repair),
        Kind::ReplayNeeded => finding.command(
            "replay the journal before a broker opens the directory",
            format!("{repair} --write"),
        ),
        Kind::NodeIdentity => finding.action(restore_identity(survey.is_some_and(Survey::has_server_properties))),
        _ => finding.command(
            "preview the repair, then stop the broker and add --write",
            repair,
        ),
    };
    if kind == Kind::CorruptLog {
        finding.action("if another broker has an in-sync replica, re-replicate instead: that also restores the damaged records");
    }
}
