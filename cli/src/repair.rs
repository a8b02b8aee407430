//! `kseg repair`: plans and applies an offline repair.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use kseg_io_backends::{Backend, StdBackend};
use kseg_repair::{Plan, Repair, Severity, Step, StepKind, Verifier};
use serde_json::json;

use crate::changes::{print_plan, print_steps};
use crate::config::{SourceArgs, newer_node};
use crate::data_dir::offline_target;
use crate::doctor::process::lock_holder;
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::node::{Node, is_same};
use crate::stderr::errln;
use crate::target::{Target, parent};
use crate::ui::{self, Tone};

/// Repairs a damaged partition or data directory
///
/// Prints a plan and changes nothing without --write. Stop the broker first. If records are lost and another broker has an
/// in-sync replica, re-replicate instead: move the partition folder out of the data directory and start the broker.
///
/// Rebuilds indexes, snapshots and checkpoints. Removes only the damaged batches. Lost offsets are reused only at the end
/// of a log, and the plan says so. A transaction whose marker may be lost is aborted.
///
/// Restores a lost topic id or directory.id if the metadata log proves it. With --server-properties, also rebuilds a lost
/// meta.properties from the node's other directories.
///
/// Replays the journal of a crashed store first, for the whole data directory, and then plans the rest.
///
/// Originals are saved as .cut or .damaged files, which a broker ignores.
/// Rewriting a segment needs twice its size in free space. If a repair is interrupted, run it again before starting the broker.
///
/// Exit codes: 0 the data is healthy now, 1 damage remains, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kseg repair /var/lib/kafka/data            Print the plan
  kseg repair /var/lib/kafka/data --write    Apply it and verify the result")]
pub(crate) struct RepairArgs {
    /// A data directory or partition folder
    path: PathBuf,
    /// Lock the data directory and apply the plan
    #[arg(long)]
    write: bool,
    /// Drop everything after a partition's first damage, as Kafka does; new records reuse the dropped offsets
    #[arg(long)]
    truncate: bool,
    /// Also remove batches whose records cannot be decoded
    #[arg(long)]
    deep: bool,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    sources: SourceArgs,
}

pub(crate) fn run(args: &RepairArgs) -> Result<bool> {
    let target = offline_target(&args.path)?;
    // An overlay would freeze file lengths, so that a concurrent append would look like damage.
    let backend = Arc::new(StdBackend::new());
    let mut repair = Repair::new(backend.clone());
    (repair.truncate, repair.deep, repair.dry_run) = (args.truncate, args.deep, !args.write);
    let (sources, dir) = (args.sources.sources(&[])?, target.data_dir());
    let node = Node::new(&sources, &[dir.to_owned()])?;
    repair.sources = node.sources(&sources, dir)?;
    repair.other_dirs =
        node.dirs.iter().flat_map(|dirs| dirs.all()).filter(|other| !is_same(other, dir)).collect();

    let mut steps = Vec::new();
    let mut has_changes = false;
    for log in target.lone_logs() {
        let (_, changes_log) = run_passes(args, &repair, &Target::Partition(log), &mut steps)?;
        has_changes |= changes_log;
    }
    let (plan, changes_target) = run_passes(args, &repair, &target, &mut steps)?;
    has_changes |= changes_target;
    let is_finished = plan.is_empty() && (args.write || !has_changes);

    let written = args.write && has_changes;
    let of_kind = |kind| steps.iter().filter(move |step| step.kind == kind);
    let lost = count_offsets(of_kind(StepKind::Lost));
    let mut healthy = is_finished && of_kind(StepKind::Refused).next().is_none();
    if is_finished {
        let bar = ui::progress_bytes("verifying", 0);
        let progress = |done, total| {
            bar.set_length(total);
            bar.set_position(done);
        };
        let config = newer_node(dir, &repair.sources);
        let verifier = Verifier::new(&*backend).config(config.as_ref()).deep(args.deep).progress(&progress);
        let report = match &target {
            Target::DataDir { path, .. } => verifier.directory(path),
            _ => verifier.partition(target.path()),
        };
        bar.finish_and_clear();
        let report = report.map_err(kseg_log::Error::from)?;
        for finding in report.findings.iter().filter(|finding| finding.severity == Severity::Error) {
            errln!("kseg: not repaired: {}: {}", ui::path(&finding.path), finding.message);
        }
        healthy &= report.is_healthy();
    }
    let mut out = Vec::new();
    if args.json {
        let fields = json!({
            "written": written,
            "healthy": healthy,
            "lost_offsets": lost,
            "aborted_transactions": of_kind(StepKind::Aborted).count(),
        });
        write_line(&mut out, "summary", fields);
    } else {
        let unknown = of_kind(StepKind::Lost).any(|step| step.offsets.is_none());
        let lost = ui::count(lost, "offset") + if unknown { " or more" } else { "" };
        let (tone, text) = match (healthy, has_changes) {
            (true, true) => (Tone::Good, format!("Repaired and verified: {lost} lost.")),
            (true, false) => (Tone::Good, "Nothing to repair.".to_owned()),
            (false, true) if !written => (
                Tone::Warning,
                format!(
                    "Nothing was changed. The plan loses {lost}. Stop the broker and add --write to apply it."
                ),
            ),
            (false, _) => (Tone::Bad, "Damage remains: see the messages above.".to_owned()),
        };
        out = format!("{}{}\n", caveats(&steps), ui::paint(tone, text)).into_bytes();
    }
    ui::print_verdict(out)?;
    Ok(healthy)
}

/// Counts the distinct offsets of `steps`. Both plans of a repair with a replay can name the same ones.
fn count_offsets<'s>(steps: impl Iterator<Item = &'s kseg_repair::Step>) -> u64 {
    // The path of a lost segment or folder may not exist.
    let is_file =
        |path: &Path| path.is_file() || path.extension().is_some_and(|extension| extension == "log");
    let folder = |path: &'s Path| path.parent().filter(|_| is_file(path)).unwrap_or(path);
    let mut ranges: Vec<_> = steps
        .flat_map(|step| step.offsets.iter().map(move |range| (folder(&step.path), range.start, range.end)))
        .collect();
    ranges.sort();
    let mut counted = None;
    let new_offsets = ranges.into_iter().map(|(folder, start, end)| {
        let start =
            counted.filter(|&(last, _)| last == folder).map_or(start, |(_, reached)| start.max(reached));
        counted = Some((folder, end.max(start)));
        end.max(start).get().abs_diff(start.get())
    });
    new_offsets.sum()
}

/// Runs the passes that `target` needs, and collects their `steps`. Returns the last plan, and whether there were changes.
fn run_passes(
    args: &RepairArgs,
    repair: &Repair,
    target: &Target,
    steps: &mut Vec<Step>,
) -> Result<(Plan, bool)> {
    let (mut plan, has_changes) = run_pass(args, repair, target)?;
    steps.extend_from_slice(plan.steps());
    // A replay and the room for a restored segment each take a pass of their own.
    for _ in 0..2 {
        if !args.write || !plan.needs_second_pass() {
            break;
        }

        drop(plan);
        (plan, _) = run_pass(args, repair, target)?;
        steps.extend_from_slice(plan.steps());
    }
    Ok((plan, has_changes))
}

/// Makes and prints a plan, and applies it with `--write`. Also returns whether it had changes.
fn run_pass(args: &RepairArgs, repair: &Repair, target: &Target) -> Result<(Plan, bool)> {
    let bar = ui::progress("checking", target.partitions().len() as u64);
    let mut plan = repair.plan_with_progress(target.path(), |done, _| bar.set_position(done as u64))?;
    drop(bar);
    match check_space(target.path(), plan.required_bytes()) {
        Err(error) if args.write => return Err(error),
        Err(error) => errln!("kseg: warning: {error}"),
        Ok(()) => {}
    }
    print_plan(&plan, args.json)?;
    if !args.write
        && !plan.steps().is_empty()
        && let Some(pid) = [target.path(), parent(target.path())].into_iter().find_map(lock_holder)
    {
        errln!(
            "kseg: warning: process {pid} is using the directory, so the plan may include its unfinished writes"
        );
    }

    let (has_changes, printed) = (!plan.is_empty(), plan.steps().len());
    if args.write && has_changes {
        plan.apply_pass().inspect_err(|_| {
            errln!(
                "kseg: the repair is incomplete; fix the cause (for a full disk, see kseg trim --help) and run it again before starting the broker"
            )
        })?;
        print_steps(&plan.steps()[printed..], args.json)?;
    }
    Ok((plan, has_changes))
}

/// Summarizes the consequences other than lost offsets.
fn caveats(steps: &[Step]) -> String {
    [(StepKind::Aborted, "aborts", "transaction"), (StepKind::Advice, "leaves", "unexplained offset gap")]
        .into_iter()
        .filter_map(|(kind, verb, noun)| {
            let count = steps.iter().filter(|step| step.kind == kind && step.offsets.is_some()).count();
            (count > 0).then(|| format!("The plan {verb} {}.\n", ui::count(count as u64, noun)))
        })
        .collect()
}

/// Fails if the file system is known to have less than `required` bytes free.
fn check_space(path: &Path, required: u64) -> Result<()> {
    let Some(free) = StdBackend::new().names().available_space(path) else { return Ok(()) };
    if free >= required {
        return Ok(());
    }
    let [required, free] = [required, free].map(ui::size);
    Err(Error::invalid(
        path,
        format!(
            "the repair needs at least {required}, but {free} is free; nothing was changed. Free space first (see kseg trim --help), or repair one partition at a time"
        ),
    ))
}
