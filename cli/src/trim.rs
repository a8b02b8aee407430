//! `kseg trim`: offline retention.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use kseg_format::{Offset, Timestamp};
use kseg_io_backends::internal::units::parse_duration;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_repair::{Plan, StepKind, Trim};
use serde_json::json;

use crate::changes::print_plan;
use crate::config::SourceArgs;
use crate::data_dir::{Access, offline_target};
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::limit::parse_limit;
use crate::stderr::errln;
use crate::target::{self, Partition};
use crate::time::TimeArg;
use crate::{groups, time, ui};

/// Deletes the oldest segments by time, size, offset or retention, even on a full disk
///
/// Prints a plan and changes nothing without --write. Stop the broker first. Deletion is permanent.
///
/// Deletes whole segments that any of the limits selects, and always keeps the active one. Skips compacted, tiered and internal
/// topics, and stops before an open transaction or the high watermark. In a broker's directory, pass --server-properties so
/// that kseg can tell which topics are compacted.
///
/// Exit codes: 0 success, 1 a requested deletion was refused or failed.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limit").required(true).multiple(true), after_help = "Examples:
  kseg trim data --older-than 7d --server-properties config/server.properties
  kseg trim data --retention
  kseg trim data --topic orders --max-size 10GiB
  kseg trim data/orders-0 --before-offset 5000 --write")]
pub(crate) struct TrimArgs {
    /// A data directory or partition folder
    path: PathBuf,
    /// Delete records older than this, such as 90m, 12h or 7d
    #[arg(long, group = "limit", value_name = "AGE", value_parser = parse_duration)]
    older_than: Option<Duration>,
    /// Delete records before this time, such as 2024-10-05T02:00:00Z
    #[arg(long, group = "limit", value_name = "TIME", value_parser = time::parse_checked)]
    before: Option<TimeArg>,
    /// Reduce each partition to at most this size, such as 10GiB. 4kB is 4,000 bytes, and 4KiB or 4k is 4,096
    #[arg(long, group = "limit", value_name = "SIZE", value_parser = parse_limit)]
    max_size: Option<u64>,
    /// Delete one partition's records below this offset
    #[arg(long, group = "limit", value_name = "OFFSET", value_parser = clap::value_parser!(i64).range(0..))]
    before_offset: Option<i64>,
    /// Apply each topic's own retention.ms and retention.bytes
    #[arg(long, group = "limit")]
    retention: bool,
    /// Trim only this topic (repeatable)
    #[arg(long)]
    topic: Vec<String>,
    /// Skip the safety checks for the named topics or partition, and accept an unlikely time
    #[arg(long)]
    force: bool,
    /// Lock the data directory and apply the plan
    #[arg(long)]
    write: bool,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    sources: SourceArgs,
}

pub(crate) fn run(args: &TrimArgs) -> Result<bool> {
    let target = offline_target(&args.path)?;
    let mut trim = Trim::new(if args.write { Access::Write } else { Access::ReadOnly }.backend());
    let now_ms = SystemClock.now_ms();
    match args.before.as_ref().and_then(|before| before.doubt_for_deletion(now_ms)) {
        Some(doubt) if args.write && !args.force => {
            return Err(Error::Usage(format!("--before {doubt}; --force uses the time as it is")));
        }
        Some(doubt) => errln!("kseg: warning: --before {doubt}"),
        None => {}
    }
    let before = args.before.as_ref().map(|before| before.time);
    trim.before_time =
        before.max(args.older_than.map(|age| Timestamp::new(now_ms.saturating_sub(time::to_millis(age)))));
    (trim.max_bytes, trim.before_offset) = (args.max_size, args.before_offset.map(Offset::new));
    (trim.topics, trim.force, trim.dry_run) = (args.topic.clone(), args.force, !args.write);
    trim.retention_at = args.retention.then_some(Timestamp::new(now_ms));
    trim.sources = args.sources.checked(&[], target.data_dir())?;
    let bar = ui::progress("checking", target.partitions().len() as u64);
    let mut plan = trim.plan_with_progress(target.path(), |done, _| bar.set_position(done as u64))?;
    drop(bar);
    if let Some(limit) = trim.before_time.map(Timestamp::get).filter(|_| !args.json) {
        let remark = if limit > now_ms { ", which is in the future" } else { "" };
        ui::print_verdict(format!("The time limit is {}{remark}.\n", time::format(limit)))?;
    }
    if let Some(limit) = args.max_size
        && !args.json
    {
        ui::print_verdict(format!(
            "The size limit is {limit} bytes ({}) for each partition.\n",
            ui::size(limit)
        ))?;
    }
    print_plan(&plan, args.json)?;
    warn_about_consumers(&plan, &args.sources.other_dirs(target.data_dir()));
    let refused = plan.steps().iter().any(|step| step.kind == StepKind::Refused);
    let written = args.write && !plan.is_empty();
    if written {
        plan.apply_pass()?;
    }
    let (mut out, size) = (Vec::new(), ui::size(plan.freed_bytes()));
    if args.json {
        let mut fields = json!({"written": written, "freed_bytes": plan.freed_bytes()});
        if let Some(limit) = trim.before_time {
            fields["before_ts"] = limit.get().into();
            fields["before"] = time::format(limit.get()).into();
        }
        if let Some(limit) = args.max_size {
            fields["max_bytes"] = limit.into();
        }
        write_line(&mut out, "summary", fields);
    } else if written {
        out = format!("Freed {size}.\n").into();
    } else if plan.is_empty() && !plan.steps().is_empty() {
        out = "Nothing was deleted: see the reasons above.\n".into();
    } else if plan.is_empty() {
        out = "Nothing to delete. The limit must cover a whole segment before the active one; `kseg ls --by segment` shows them.\n"
            .into();
    } else {
        out = format!(
            "Nothing was changed. Stop the broker or store, and add --write to delete {size} permanently.\n"
        )
        .into();
    }
    ui::print_verdict(out)?;
    Ok(!refused)
}

/// Warns about each group that has not read records that the plan deletes.
fn warn_about_consumers(plan: &Plan, other_dirs: &[PathBuf]) {
    let mut positions = None;
    for step in plan.steps().iter().filter(|step| step.kind == StepKind::Delete) {
        let (Some(deleted), Some(id)) = (&step.offsets, Partition::at(&step.path).id) else { continue };
        let positions = positions.get_or_insert_with(|| {
            let dirs = other_dirs.iter().map(PathBuf::as_path).chain([target::parent(&step.path)]);
            dirs.map(groups::positions).collect::<Vec<_>>()
        });
        for (group, offset) in positions.iter().filter_map(|of_dir| of_dir.get(&id)).flatten() {
            let (first, last) = (deleted.start.get().max(*offset), deleted.end.get() - 1);
            if first <= last {
                errln!(
                    "kseg: warning: {}: group {group} has not read offsets {first} to {last}",
                    ui::path(&step.path)
                );
            }
        }
    }
}
