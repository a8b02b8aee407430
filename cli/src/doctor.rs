//! `kseg doctor`: a ranked diagnosis of a data directory.

mod cleanup;
mod damage;
mod headers;
mod owners;
pub(crate) mod process;
mod producers;
mod report;
mod resources;
mod startup;
mod survey;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;

use crate::config::SourceArgs;
use crate::error::Result;
use crate::target::Target;
use crate::ui;
use report::{Report, Severity, some_of};
use survey::Survey;

/// The allowance for background tasks and clock skew: one hour.
const GRACE_MS: i64 = 60 * 60 * 1000;

/// Diagnoses a broker that does not start or a disk that is filling, and suggests the next command
///
/// Lists findings, most urgent first: damaged logs and indexes, stray folders, wrong file owners, a filling disk,
/// descriptor and mmap limits, hanging transactions, retention that does not delete, compaction that does not shrink,
/// slow starts and tiny batches. Notes at the end say what was not checked.
///
/// Changes nothing and works next to a running broker. In suggested commands, $BROKER is a broker's HOST:PORT.
///
/// Exit codes: 0 healthy or only warnings and advice, 1 damage or a broker cannot start, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorArgs {
    /// A data directory (one entry of log.dirs), a partition folder or a file
    path: PathBuf,
    #[command(flatten)]
    sources: SourceArgs,
    /// Assume a topic setting, such as retention.ms=86400000; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Log data to verify at most; the search for open transactions may read as much again
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = |text: &str| parse_size::parse_size(text))]
    max_read: u64,
    /// Report the disk when this share of its space or inodes is used
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u64).range(..=100))]
    disk_threshold: u64,
    /// The broker's process, for its user and limits [default: the holder of the directory's lock]
    #[arg(long)]
    pid: Option<u32>,
    /// List every finding instead of three of each kind
    #[arg(long)]
    all: bool,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  kseg doctor /var/lib/kafka/data
  kseg doctor data --server-properties server.properties    also check retention and compaction
  kseg doctor data/orders-0 --max-read 100GiB               examine one large partition";

pub(crate) fn run(args: &DoctorArgs) -> Result<bool> {
    let sources = args.sources.sources(&args.settings)?;
    let target = Target::resolve(&args.path)?;
    let mut report = Report::default();
    if let Target::File(_) = target {
        damage::check(&target, &[], args.max_read, &mut report)?;
        report.note(
            "file-only",
            "a file is checked only for damage; pass its data directory for a full diagnosis",
        );
    } else {
        let survey = Survey::take(&target, sources, args.pid, &mut report)?;
        report.partitions = survey.folders.len() as u64;
        report.log_bytes = survey.folders.iter().fold(0, |sum, folder| sum.saturating_add(folder.size));
        let damaged = damage::check(&target, &survey.folders, args.max_read, &mut report)?;
        survey.owners.check(&survey.dir, target.path(), survey.process.as_ref(), &mut report);
        if survey.whole_dir {
            startup::blockers(&survey, &mut report);
            startup::recovery(&survey, &mut report);
            resources::disk(&survey, args.disk_threshold, &mut report);
            resources::limits(&survey, &mut report);
        }
        check_partitions(&survey, &damaged, args, &mut report);
    }
    report.rank();
    ui::print_verdict(if args.json { report.json() } else { report.text(args.all) })?;
    Ok(report.count(Severity::Error) == 0)
}

fn check_partitions(
    survey: &Survey<'_>,
    damaged: &BTreeSet<PathBuf>,
    args: &DoctorArgs,
    report: &mut Report,
) {
    let mut budget = args.max_read;
    let mut folders: Vec<_> =
        survey.folders.iter().filter(|folder| folder.is_served() && folder.size > 0).collect();
    // Spend the budget first where a transaction was open at the last snapshot.
    folders.sort_by_cached_key(|folder| {
        (producers::snapshot(folder).is_none_or(|open| open.is_empty()), folder.size)
    });
    let (mut skipped, mut unread, mut unknown) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for folder in ui::progress("diagnosing", folders.len() as u64).wrap_iter(folders.into_iter()) {
        let name = folder.partition.name.as_str();
        if damaged.contains(folder.path()) {
            skipped.insert(name);
            continue;
        }
        let open = producers::open_transactions(folder, &mut budget).unwrap_or_else(|| {
            unread.insert(name);
            producers::Transactions::new()
        });
        producers::hanging(survey, folder, &open, report);
        producers::tiny_batches(folder, report);
        startup::small_segments(survey, folder, report);
        if !cleanup::check(survey, folder, open.values().map(|&(start, _)| start).min(), report) {
            unknown.insert(folder.partition.topic());
        }
    }
    let hint = format!("retention and compaction were not fully checked; {}", args.sources.unknown_hint());
    for (note, names, before, after) in [
        ("damaged-skipped", skipped, "only damage was checked in", "run doctor again after the repair"),
        (
            "transactions-not-read",
            unread,
            "open transactions were not checked in",
            "raise --max-read or pass one partition",
        ),
        ("config-unknown", unknown, "the configuration is unknown for", &hint),
    ] {
        if !names.is_empty() {
            report.note(note, format!("{before} {}: {after}", some_of(names.into_iter())));
        }
    }
}
