//! `kseg verify`: finds and locates damage.

use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::LOG_STARTS;
use kseg_io_backends::StdBackend;
use kseg_log::config::ConfigSources;
use kseg_log::internal::inspect::{DirSnapshot, is_closed_dir, left_over_in};
use kseg_repair::{Finding, Problem, Report, Severity, Verifier};
use serde_json::json;

use crate::config::newer_node;
use crate::error::{Error, Result};
use crate::json::{concat, write_line};
use crate::node::METADATA_FOLDER;
use crate::target::{self, Target};
use crate::targets::{PathArgs, Targets};
use crate::ui::{self, Tone};

const HELP: &str = "\
Checks batch checksums, offsets within and across segments, the offset, time and transaction
indexes, producer snapshots, leader epochs, checkpoints and partition.metadata. It continues
past damage, changes nothing and can run while the broker is running.

Exits with 0 if every path was checked and nothing is damaged or lost (warnings are allowed),
and with 1 otherwise. Each directory is checked on its own.

Examples:
  kseg verify /var/lib/kafka/data
  kseg verify /disk1/kafka /disk2/kafka
  kseg verify --server-properties config/server.properties
  kseg verify data/orders-0 --deep --json
  kseg verify data --closed          before copying a store's segments to a broker
  kseg repair data/orders-0          prints a plan to fix what verify found";

/// Finds and locates damage in files, partitions or data directories
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    paths: PathArgs,
    /// Also decompress and decode every record
    #[arg(long)]
    deep: bool,
    /// Also fail unless the data directory was shut down cleanly, and its segments have all records
    #[arg(long)]
    closed: bool,
    /// The number of segments to check at a time, at most 32 [default: the number of cores]
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Print one JSON object per finding, then a summary
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &VerifyArgs) -> Result<bool> {
    let mut targets = args.paths.resolve(&[])?;
    let (mut reports, mut total) = (Vec::new(), Report::default());
    let mut sources = ConfigSources::default();
    sources.metadata_dir = targets
        .found
        .iter()
        .map(Target::path)
        .find(|dir| dir.join(METADATA_FOLDER).is_dir())
        .map(Path::to_owned);
    for target in std::mem::take(&mut targets.found) {
        let Some(report) = targets.check(&target, verify(args, &target, &sources))? else { continue };
        total.add_counts(&report);
        reports.push((target, report));
    }
    ui::print_verdict(if args.json {
        json(&reports, &total, &targets)
    } else {
        text(&reports, &total, &targets, &repair_options(args)).into_bytes()
    })?;
    Ok(total.is_healthy() && targets.unchecked.is_empty())
}

fn verify(args: &VerifyArgs, target: &Target, sources: &ConfigSources) -> Result<Report> {
    if args.closed {
        check_closed(target.data_dir())?;
    }

    let (backend, bar) = (StdBackend::new(), ui::progress_bytes("verifying", 0));
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let threads = args.threads.or(std::thread::available_parallelism().ok()).map_or(1, NonZeroUsize::get);
    // The verifier finds a metadata log in the same directory by itself.
    let other = sources.metadata_dir.as_deref().filter(|dir| *dir != target.path());
    let config = other.and_then(|_| newer_node(target.data_dir(), sources));
    let verifier = Verifier::new(&backend).config(config.as_ref()).deep(args.deep).threads(threads);
    let verifier = if bar.is_hidden() { verifier } else { verifier.progress(&progress) };
    Ok(match target {
        Target::File(path) => verifier.file(path),
        // The checkpoints list a partition by name, which a path such as `.` hides.
        Target::Partition(partition) if partition.path.file_name().is_none() => {
            verifier.partition(&partition.path.join("..").join(&partition.name))
        }
        Target::Partition(partition) => verifier.partition(&partition.path),
        Target::DataDir { path, .. } => verifier.directory(path),
    }?)
}

/// Fails if a program that reads only Kafka's files would find other records in `dir` than kseg does.
fn check_closed(dir: &Path) -> Result<()> {
    let backend = StdBackend::new();
    let snapshot = DirSnapshot::load(&backend, dir)?;
    let needs_replay = !snapshot.has_spent_journal && kseg_journal::exists(&backend, dir)?;

    let cause = if !is_closed_dir(&backend, dir)? || needs_replay {
        "the directory is open, has crashed, or was last opened by a repair or a standalone log"
    } else if has_other_moment(&snapshot)? {
        "the directory has files of another moment"
    } else {
        return Ok(());
    };
    Err(Error::Source(format!("{}: {cause}; let its program open it and close it cleanly", ui::path(dir))))
}

/// Returns whether a closed store has left-over files, or a checkpoint of log starts that lacks a deletion.
fn has_other_moment(snapshot: &DirSnapshot) -> Result<bool> {
    for partition in snapshot.stored.manifest.partitions.keys() {
        let Some(claim) = snapshot.final_claim(partition) else { continue };
        let first = claim.segments.iter().flatten().next().map(|segment| segment.offsets.start);
        let shown = snapshot.checkpointed(LOG_STARTS, partition).max(first);
        let is_lagging = shown.is_some_and(|start| start < claim.offsets.start);

        let folder = snapshot.root().join(partition.to_string());
        if is_lagging || !left_over_in(&StdBackend::new(), &folder, Some(&claim))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(!snapshot.left_over_names().is_empty())
}

fn json(reports: &[(Target, Report)], total: &Report, targets: &Targets) -> Vec<u8> {
    let mut out = Vec::new();
    for (target, finding) in findings(reports) {
        let (bytes, offsets) = (finding.bytes.as_ref(), finding.offsets.as_ref());
        let dir = targets.label(target).map(|dir| json!({"dir": dir}));
        let fields = json!({
            "level": finding.severity.as_str(),
            "code": finding.problem.code(),
            "name": finding.problem.name(),
            "path": finding.path.to_string_lossy(),
            "pos": bytes.map(|bytes| bytes.start),
            "end": bytes.map(|bytes| bytes.end),
            "line": finding.line,
            "first_offset": offsets.map(|offsets| offsets.start.get()),
            "last_offset": offsets.map(|offsets| offsets.end.get() - 1),
            "message": finding.message,
        });
        write_line(&mut out, "finding", concat(dir, fields));
    }
    for (path, error) in &targets.unchecked {
        let fields = json!({"dir": path.to_string_lossy(), "reason": error.to_string()});
        write_line(&mut out, "unchecked", fields);
    }

    let dirs = json!({"checked": reports.len(), "unchecked": targets.unchecked.len()});
    let fields = json!({
        "healthy": total.is_healthy() && targets.unchecked.is_empty(),
        "errors": total.errors,
        "warnings": total.warnings,
        "omitted": total.omitted,
        "partitions": total.partitions,
        "segments": total.segments,
        "batches": total.batches,
        "records": total.records,
        "bytes": total.bytes,
    });
    write_line(&mut out, "summary", concat(targets.several.then_some(dirs), fields));
    out
}

fn findings(reports: &[(Target, Report)]) -> impl Iterator<Item = (&Target, &Finding)> {
    reports.iter().flat_map(|(target, report)| report.findings.iter().map(move |finding| (target, finding)))
}

/// Formats a finding as its code and location, followed by an indented message.
pub(crate) fn describe(finding: &Finding) -> String {
    let tone = if finding.severity == Severity::Error { Tone::Bad } else { Tone::Warning };
    let label =
        format!("{} {} {}", finding.severity.as_str(), finding.problem.code(), finding.problem.name());
    let range = |unit, start: i128, end: i128| match end - start {
        ..=1 => format!(", {unit} {start}"),
        _ => format!(", {unit}s {start} to {}", end - 1),
    };
    let mut place = ui::path(&finding.path);
    place.extend(finding.bytes.as_ref().map(|bytes| range("byte", bytes.start.into(), bytes.end.into())));
    place.extend(finding.line.map(|line| format!(", line {line}")));
    place.extend(
        finding
            .offsets
            .as_ref()
            .map(|offsets| range("offset", offsets.start.get().into(), offsets.end.get().into())),
    );
    format!("{}: {place}\n  {}\n", ui::paint(tone, label), ui::escape(&finding.message))
}

/// Returns the options with which `kseg repair` finds what this run has found.
fn repair_options(args: &VerifyArgs) -> String {
    let mut options = String::new();
    if args.deep {
        options += " --deep";
    }
    if let Some(file) = &args.paths.server_properties {
        let _ = write!(options, " --server-properties {}", ui::shell_word(file));
    }
    options
}

fn text(reports: &[(Target, Report)], total: &Report, targets: &Targets, repair_options: &str) -> String {
    let mut out: String = findings(reports).map(|(_, finding)| describe(finding)).collect();
    if total.omitted > 0 {
        let _ = writeln!(out, "{} not shown", ui::count(total.omitted, "more finding"));
    }
    let replays = findings(reports).filter(|(_, finding)| finding.problem == Problem::ReplayNeeded).count();
    let verdict = match total.errors {
        0 if !targets.unchecked.is_empty() => ui::paint(Tone::Warning, "incomplete"),
        0 => ui::paint(Tone::Good, "healthy"),
        errors if errors == replays as u64 => ui::paint(Tone::Warning, "replay needed"),
        _ => ui::paint(Tone::Bad, "damaged"),
    };
    let _ = write!(
        out,
        "{verdict}: {}, {}",
        ui::count(total.errors, "error"),
        ui::count(total.warnings, "warning")
    );
    let totals = [
        (if targets.several { reports.len() as u64 } else { 0 }, "path"),
        (total.partitions, "partition"),
        (total.segments, "segment"),
        (total.batches, "valid batch"),
        (total.records, "record"),
    ];
    let mut totals: Vec<_> =
        totals.iter().filter(|(n, _)| *n > 0).map(|(n, noun)| ui::count(*n, noun)).collect();
    totals.extend((total.bytes > 0).then(|| ui::size(total.bytes)));
    if !totals.is_empty() {
        let _ = write!(out, " ({})", totals.join(", "));
    }
    out.push('\n');
    for (_, error) in &targets.unchecked {
        let _ = writeln!(out, "Not checked: {}", ui::escape(error.to_string()));
    }
    for (target, report) in reports {
        let folder = if let Target::File(path) = target { target::parent(path) } else { target.path() };
        let dir = ui::shell_word(folder);
        if report.findings.iter().any(|finding| finding.problem == Problem::Unreadable) {
            let _ =
                writeln!(out, "Some files could not be read. To check their owners, run: kseg doctor {dir}");
        } else if !report.is_healthy() && Target::resolve(folder).is_ok() {
            let _ = writeln!(out, "To see a repair plan, run: kseg repair {dir}{repair_options}");
        }
    }
    out
}
