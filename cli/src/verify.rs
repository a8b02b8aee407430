//! `kseg verify`: finds and locates damage.

use std::fmt::Write as _;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use kseg_io_backends::StdBackend;
use kseg_log::verify::{Finding, Problem, Report, Severity, Verifier};

use crate::error::Result;
use crate::json::Line;
use crate::target::{self, Target};
use crate::ui::{self, Tone};

const HELP: &str = "\
Checks batch checksums, offsets within and across segments, the offset, time and transaction
indexes, producer snapshots, leader epochs, checkpoints and partition.metadata. It continues
past damage, changes nothing and can run while the broker is running.

Exits with 0 if there is no damage (warnings are allowed) and with 1 otherwise.

Examples:
  kseg verify /var/lib/kafka/data
  kseg verify data/orders-0 --deep --json
  kseg repair data/orders-0          prints a plan to fix what verify found";

/// Finds and locates damage in a file, partition or data directory
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct VerifyArgs {
    /// A data directory, a partition folder or one of their files
    path: PathBuf,
    /// Also decompress and decode every record
    #[arg(long)]
    deep: bool,
    /// The number of segments to check at a time, at most 32 [default: the number of cores]
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Print one JSON object per finding, then a summary
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &VerifyArgs) -> Result<bool> {
    let target = Target::resolve(&args.path)?;
    let report = verify(args, &target)?;
    ui::print_verdict(if args.json { json(&report) } else { text(&report, &target).into_bytes() })?;
    Ok(report.is_healthy())
}

fn verify(args: &VerifyArgs, target: &Target) -> Result<Report> {
    let (backend, bar) = (StdBackend::new(), ui::progress_bytes("verifying", 0));
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let threads = args.threads.or(std::thread::available_parallelism().ok()).map_or(1, NonZeroUsize::get);
    let verifier = Verifier::new(&backend).deep(args.deep).threads(threads);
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

fn json(report: &Report) -> Vec<u8> {
    let mut out = Vec::new();
    for finding in &report.findings {
        let (bytes, offsets) = (finding.bytes.as_ref(), finding.offsets.as_ref());
        Line::new(&mut out, "finding")
            .text("level", finding.severity.as_str())
            .text("code", finding.problem.code())
            .text("name", finding.problem.name())
            .text("path", &finding.path.to_string_lossy())
            .maybe("pos", bytes.map(|bytes| bytes.start))
            .maybe("end", bytes.map(|bytes| bytes.end))
            .maybe("line", finding.line)
            .maybe("first_offset", offsets.map(|offsets| offsets.start.get()))
            .maybe("last_offset", offsets.map(|offsets| offsets.end.get() - 1))
            .text("message", &finding.message)
            .end();
    }
    Line::new(&mut out, "summary")
        .flag("healthy", report.is_healthy())
        .number("errors", report.errors)
        .number("warnings", report.warnings)
        .number("omitted", report.omitted)
        .number("partitions", report.partitions)
        .number("segments", report.segments)
        .number("batches", report.batches)
        .number("records", report.records)
        .number("bytes", report.bytes)
        .end();
    out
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

fn text(report: &Report, target: &Target) -> String {
    let mut out: String = report.findings.iter().map(describe).collect();
    if report.omitted > 0 {
        let _ = writeln!(out, "{} not shown", ui::count(report.omitted, "more finding"));
    }
    let replays = report.findings.iter().filter(|finding| finding.problem == Problem::ReplayNeeded).count();
    let verdict = match report.errors {
        0 => ui::paint(Tone::Good, "healthy"),
        errors if errors == replays as u64 => ui::paint(Tone::Warning, "replay needed"),
        _ => ui::paint(Tone::Bad, "damaged"),
    };
    let _ = write!(
        out,
        "{verdict}: {}, {}",
        ui::count(report.errors, "error"),
        ui::count(report.warnings, "warning")
    );
    let totals = [
        (report.partitions, "partition"),
        (report.segments, "segment"),
        (report.batches, "valid batch"),
        (report.records, "record"),
    ];
    let mut totals: Vec<_> =
        totals.iter().filter(|(n, _)| *n > 0).map(|(n, noun)| ui::count(*n, noun)).collect();
    totals.extend((report.bytes > 0).then(|| ui::size(report.bytes)));
    if !totals.is_empty() {
        let _ = write!(out, " ({})", totals.join(", "));
    }
    out.push('\n');
    let dir =
        ui::shell_word(if let Target::File(path) = target { target::parent(path) } else { target.path() });
    if report.findings.iter().any(|finding| finding.problem == Problem::Unreadable) {
        let _ = writeln!(out, "Some files could not be read. To check their owners, run: kseg doctor {dir}");
    } else if !report.is_healthy() {
        let _ = writeln!(out, "To see a repair plan, run: kseg repair {dir}");
    }
    out
}
