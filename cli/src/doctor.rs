//! `kseg doctor`: a ranked diagnosis of a node or one of its directories.
//!
//! These findings have thresholds:
//!
//! | Finding | Severity | Condition |
//! |---|---|---|
//! | `metadata-version` | error; warning if running | Below 3.3-IV3, or below 3.7-IV2 on a stopped broker with several log directories |
//! | `descriptor-limit`, `mmap-limit` | warning | 80% of the limit is needed |
//! | `hanging-transaction` | warning | An open transaction has been idle for 20 minutes |
//! | `future-timestamp` | warning | An indexed timestamp is over an hour ahead |
//! | `retention`, `compaction` | warning | The work is an hour overdue. The retention of tiered topics is not checked |
//! | `retention` | advice | A segment spans twice `retention.ms` |
//! | `compaction` | advice | Half of a log, and at least 256 MiB, is waiting for compaction |
//! | `unused-folder` | advice | A `-stray` folder, or a `-delete` folder older than an hour |
//! | `slow-start` | advice | The next start recovers 1 GiB or 500 segments |
//! | `small-segments` | advice | 500 or more segments average under 1 MiB |
//! | `tiny-batches` | advice | 1,000 or more recent batches average under 256 bytes |
//!
//! These errors are only warnings in some cases:
//!
//! | Finding | A warning if |
//! |---|---|
//! | `server-properties` | It concerns the file's encoding or a ZooKeeper broker |
//! | `file-owner` | The broker's user is uncertain, or the file is `server.properties` |
//! | `stray-folder` | The directory is not a broker's |
//! | `node-identity` | Only `directory.id` is missing |
//! | `missing-partition` | The partition has other replicas and no recovery point |
//! | `lost-records` | A crash explains the missing records |

mod assignment;
mod changing;
mod checkpoints;
mod cleanup;
mod damage;
mod headers;
mod identity;
mod losses;
mod owners;
pub(crate) mod process;
mod producers;
mod quorum;
mod report;
mod resources;
mod settings;
mod startup;
mod survey;
mod timestamps;
mod unused;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::internal::units::parse_size;
use kseg_log::config::ConfigSources;
use kseg_log::internal::cluster::NodeAssignment;

use crate::config::{ConfigOption, KnownSources, SourceArgs};
use crate::error::{Error, Result};
use crate::node::{self, Node};
use crate::target::{self, Target};
use crate::ui;
use identity::{BOOTSTRAP, Ensemble};
use owners::{Owners, User};
use report::{Kind, Report, Severity, quote, some_of};
use survey::Survey;

/// The allowance for background tasks and clock skew: one hour.
const GRACE_MS: i64 = 60 * 60 * 1000;

/// Diagnoses a broker that does not start or a disk that is filling, and suggests the next command
///
/// Lists findings, most urgent first: damaged logs and indexes, lost records, stray folders, wrong file owners, a filling disk,
/// descriptor and mmap limits, hanging transactions, timestamps in seconds, retention that does not delete, compaction
/// that does not shrink, slow starts and tiny batches.
/// It also repeats the storage checks of Kafka 4.4.0 at start-up: storage settings, locks, the
/// identity of each directory, the quorum state, the metadata log, and each folder against its assignment.
///
/// It does not check networking, security or other settings, which can still stop a broker. The summary says which storage
/// checks could not run.
///
/// Changes nothing and works next to a running broker. In suggested commands, $BROKER is a broker's HOST:PORT.
///
/// Exit codes: 0 healthy or only warnings and advice, 1 damage, a loss or another error, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorArgs {
    /// Data directories of one node, partition folders or files [default: all directories in --server-properties]
    #[arg(value_name = "PATH", required_unless_present = "server_properties")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Assume a topic setting, such as retention.ms=86400000; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Log data to verify at most; the checks of transactions and timestamps may each read as much again
    #[arg(long, value_name = "SIZE", default_value = "4GiB", value_parser = parse_size::<u64>)]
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
  kseg doctor --server-properties server.properties         check the whole node, with retention and compaction
  kseg doctor /disk1/kafka /disk2/kafka                     check several directories together
  kseg doctor data/orders-0 --max-read 100GiB               examine one large partition";

pub(crate) fn run(args: &DoctorArgs) -> Result<bool> {
    args.paths.iter().try_for_each(|path| refuse_configuration(path))?;

    let sources = args.sources.sources(&args.settings)?;
    let (mut targets, mut dirs) = (Vec::new(), Vec::new());
    for (index, path) in args.paths.iter().enumerate() {
        if node::contains(&args.paths[..index], path) {
            continue;
        }
        // A directory that has lost its files is still part of the node.
        let is_emptied = path.join(BOOTSTRAP).exists()
            || args.paths.len() > 1 && path.read_dir().is_ok_and(|mut names| names.next().is_none());
        let dir = match Target::resolve(path) {
            Err(_) if is_emptied => Some(path.clone()),
            target => {
                targets.push(target?);
                targets.last().and_then(data_dir)
            }
        };
        dirs.extend(dir.filter(|dir| !node::contains(&dirs, dir)));
    }
    let mut report = Report::default();
    // Files are checked without the node's configuration.
    let of_node =
        if dirs.is_empty() && !args.paths.is_empty() { &ConfigSources::default() } else { &sources };
    let node = Node::new(of_node, &dirs)?;
    let configured = node.dirs.iter().flat_map(|dirs| dirs.all()).collect::<Vec<_>>();
    if args.paths.is_empty() {
        // The identity check reports the others.
        let found = configured.iter().filter_map(|dir| Target::resolve(dir).ok());
        targets.extend(found.filter(|target| matches!(target, Target::DataDir { .. })));
    }
    let properties = of_node.server_properties.as_deref();
    let is_invalid = properties.is_some_and(|path| settings::check(&node, path, &mut report));
    let sources_of = |target| {
        let Some(dir) = data_dir(target) else { return Ok(sources.clone()) };
        let mut usable = sources.clone();
        // A mistake in the node's own file is a finding, so the diagnosis continues without the file's defaults.
        let id = node::identity(&dir).and_then(|meta| meta.node_id);
        let has_wrong_id = node.dirs.is_some() && node.id().zip(id).is_some_and(|(a, b)| a != b);
        usable.server_properties.take_if(|path| {
            (is_invalid || has_wrong_id) && ConfigOption::ServerProperties.mistake(path, &dir).is_some()
        });
        node.sources(&usable, &dir)
    };
    let target_sources = targets.iter().map(sources_of).collect::<Result<Vec<_>>>()?;

    let mut ensemble = Ensemble::read(&node, &sources, &dirs);
    if let Some(mixed) = ensemble.take_if(|ensemble| ensemble.spans_several_nodes()) {
        mixed.report_several_nodes(&mut report);
    }
    let is_zookeeper = ensemble.as_ref().is_some_and(|ensemble| ensemble.is_zookeeper);
    let log = ensemble.as_ref().and_then(|ensemble| check_node(ensemble, &targets, args, &mut report));
    let metadata_log = sources.metadata_dir.is_some()
        || ensemble.iter().flat_map(|ensemble| &ensemble.dirs).any(|dir| dir.has(node::METADATA_FOLDER));
    let (server_properties, overrides) = (sources.server_properties.is_some(), !sources.overrides.is_empty());
    let known = KnownSources { is_zookeeper, metadata_log, server_properties, overrides };
    let mut owners = Vec::new();
    for (index, (target, mut sources)) in targets.iter().zip(target_sources).enumerate() {
        if let Some(ensemble) =
            ensemble.as_ref().filter(|_| sources.metadata_dir.is_none() && dirs.len() > 1 && !is_zookeeper)
        {
            sources.metadata_dir = ensemble.metadata.map(|index| ensemble.dirs[index].path.clone());
        }
        let hint = if server_properties && sources.server_properties.is_none() {
            "correct server.properties or the directory's identity first".to_owned()
        } else {
            known.hint(true)
        };
        let mut part = Report::default();
        part.is_newer_node = report.is_newer_node;
        // Each target gets an equal share of what the earlier ones left.
        let budget = args.max_read.saturating_sub(report.verified_bytes) / (targets.len() - index) as u64;
        owners.extend(check_target(target, sources, &node, budget, &hint, args, &mut part)?);
        report.merge(part);
    }
    // One user runs a Kafka node, whereas stores are independent of each other.
    for owners in owners.chunks(if ensemble.is_some() { owners.len().max(1) } else { 1 }) {
        let Some(user) = User::of(owners) else { continue };
        owners.iter().for_each(|owners| owners.check(&user, &mut report));
        if let Some(path) = properties.filter(|_| ensemble.is_some() && node.dirs.is_some()) {
            user.check_settings(path, &mut report);
            configured.iter().for_each(|dir| user.check_parents(dir, &mut report));
        }
    }
    if let Some((ensemble, log)) = ensemble.as_ref().zip(log) {
        changing::withdraw(ensemble, &log, &mut report);
    }
    if report.is_newer_node {
        report.doubt(&[Kind::ServerProperties, Kind::StrayFolder]);
        if report.has_unknown_files() {
            report.doubt(&[Kind::MissingPartition]);
        }
    }
    report.rank();
    ui::print_verdict(if args.json { report.json() } else { report.text(args.all).into_bytes() })?;
    Ok(report.count(Severity::Error) == 0)
}

/// Refuses a node's configuration file as a PATH, and names the option that takes it.
fn refuse_configuration(path: &Path) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if path.is_file() && name.contains(".properties") && !name.starts_with(MetaProperties::FILE_NAME) {
        let cause =
            format!("it is a configuration file; run `kseg doctor --server-properties {}`", quote(path));
        return Err(Error::invalid(path, cause));
    }
    Ok(())
}

/// Returns the data directory of a target, unless the target is a file.
fn data_dir(target: &Target) -> Option<PathBuf> {
    match target {
        Target::File(_) => None,
        Target::DataDir { path, .. } => Some(path.clone()),
        _ if target.path().file_name().is_some() => Some(target::parent(target.path()).to_owned()),
        _ => Some(target.path().join("..")),
    }
}

/// Runs the checks that Kafka runs at start-up. Returns the node's assignment if it is known.
fn check_node(
    ensemble: &Ensemble<'_>,
    targets: &[Target],
    args: &DoctorArgs,
    report: &mut Report,
) -> Option<NodeAssignment> {
    let paths: Vec<_> = targets.iter().map(|target| target.path().to_owned()).collect();
    ensemble.check(&paths, report);
    let log = quorum::check(ensemble, report);
    assignment::check(ensemble, log.as_ref(), report);
    let log = log.map(|(log, _)| log);
    if log.as_ref().is_some_and(|log| log.skipped.is_some()) {
        report.doubt(&[
            Kind::TopicId,
            Kind::MissingPartition,
            Kind::UnassignedPartition,
            Kind::MisplacedPartition,
        ]);
    }
    if !targets.is_empty() && !targets.iter().any(|target| matches!(target, Target::DataDir { .. })) {
        report.retain(|finding| {
            Some(&finding.path) == ensemble.sources.server_properties.as_ref()
                || finding.path.ancestors().take(2).any(|path| node::contains(&paths, path))
        });
        report
            .unchecked("other-partitions", format!("the rest of the node; {}", ensemble.whole_node_advice()));
        return log;
    }
    let is_skipped = |path: &&Path| !args.paths.is_empty() && !node::contains(&args.paths, path);
    for path in ensemble.dirs.iter().map(|dir| dir.path.as_path()).filter(is_skipped) {
        report.unchecked(
            "other-files",
            format!("the segments and checkpoints in {}, which was not given as a PATH", path.display()),
        );
    }
    log
}

/// Checks one target, and returns the owners of its files unless it is a single file.
fn check_target(
    target: &Target,
    sources: ConfigSources,
    node: &Node,
    budget: u64,
    hint: &str,
    args: &DoctorArgs,
    report: &mut Report,
) -> Result<Option<Owners>> {
    let Some(dir) = data_dir(target) else {
        damage::check(target, None, budget, report)?;
        report.note(
            "file-only",
            "a file is checked only for damage; pass its data directory for a full diagnosis",
        );
        return Ok(None);
    };
    let survey = Survey::take(target, dir, sources, args.pid, report)?;
    report.partitions = survey.folders.len() as u64;
    report.log_bytes = survey.folders.iter().fold(0, |sum, folder| sum.saturating_add(folder.size));
    let damaged = damage::check(target, Some(&survey), budget, report)?;
    if survey.whole_dir {
        if node.loads(&survey.dir) {
            startup::blockers(&survey, report);
        }
        startup::recovery(&survey, report);
        resources::disk(&survey, args.disk_threshold, report);
        resources::limits(&survey, report);
    }
    if survey.is_broker && survey.process.is_none() {
        for folder in
            survey.folders.iter().filter(|folder| folder.is_served() && !damaged.contains(folder.path()))
        {
            checkpoints::check(folder, report);
        }
    }
    check_partitions(&survey, &damaged, budget, hint, report);
    Ok(Some(survey.owners))
}

fn check_partitions(
    survey: &Survey<'_>,
    damaged: &BTreeSet<PathBuf>,
    mut budget: u64,
    hint: &str,
    report: &mut Report,
) {
    let mut folders: Vec<_> =
        survey.folders.iter().filter(|folder| folder.is_served() && folder.size > 0).collect();
    // Spend the budget first where a transaction was open at the last snapshot.
    folders.sort_by_cached_key(|folder| {
        (producers::snapshot(folder).is_none_or(|open| open.is_empty()), folder.size)
    });
    let timestamp_budget =
        if report.log_bytes <= budget { budget } else { budget / folders.len().max(1) as u64 };
    let (mut skipped, mut unread, mut unknown) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for folder in ui::progress("diagnosing", folders.len() as u64).wrap_iter(folders.into_iter()) {
        let name = folder.partition.name.as_str();
        if damaged.contains(folder.path()) {
            skipped.insert(name);
            continue;
        }
        let open = producers::open_transactions(folder, &mut budget).unwrap_or_else(|| {
            if report.newer_folders.iter().any(|newer| newer == folder.path()) {
                report.newer("the open transactions of partitions with unknown files".to_owned());
            } else {
                unread.insert(name);
            }
            producers::Transactions::new()
        });
        producers::hanging(survey, folder, &open, report);
        producers::tiny_batches(folder, report);
        startup::small_segments(survey, folder, report);
        let first_open = open.values().map(|&(start, _)| start).min();
        if !cleanup::check(survey, folder, first_open, timestamp_budget, report) {
            unknown.insert(folder.partition.topic());
        }
    }
    let hint = format!("retention and compaction were not fully checked; {hint}");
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
