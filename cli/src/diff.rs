//! `kseg diff`: finds the first offset at which two replicas differ.

mod compare;
mod pages;
mod replica;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_log::directory::DirKind;
use serde_json::json;

use crate::error::{Error, Result};
use crate::json::write_line;
use crate::source::{Scan, SelectedLog};
use crate::target::Target;
use crate::ui::{self, Tone};
use compare::{Comparison, Difference, compare};
use replica::Replica;

/// Finds the first offset at which two replicas differ.
///
/// Compares the key, value, headers, timestamp, leader epoch and producer of each record in the offset range that both
/// logs cover. Segment boundaries, batching and compression are ignored. For data directories, partitions are paired by name.
///
/// A later log start, a lagging replica, a partition on one side only and records removed by compaction are reported, but
/// are not differences. A replica counts as compacted if it is listed in cleaner-offset-checkpoint. A missing latest value
/// of a key is still a difference.
///
/// Exit codes: 0 the replicas match, 1 they differ, have nothing in common or could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kseg diff broker1/orders-0 broker2/orders-0\n  kseg diff broker1 broker2"
)]
pub(crate) struct DiffArgs {
    /// A data directory, a partition folder or a segment file
    a: PathBuf,
    /// The replica to compare it with
    b: PathBuf,
    /// Treat both sides as compacted, for folders that were copied without the checkpoint file
    #[arg(long)]
    compacted: bool,
    /// Require the same partitions, offset ranges and records on both sides
    #[arg(long, conflicts_with = "compacted")]
    strict: bool,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Match,
    Different,
    NoOverlap,
}

pub(crate) fn run(args: &DiffArgs) -> Result<bool> {
    let targets = [Target::resolve(&args.a)?, Target::resolve(&args.b)?];
    let is_dir = targets.each_ref().map(|target| matches!(target, Target::DataDir { .. }));
    let sources = [SelectedLog::all(&targets[0])?, SelectedLog::all(&targets[1])?];
    let mut scan = Scan::new(ui::progress("comparing", 0));
    let mut checkpoints = [BTreeMap::new(), BTreeMap::new()];
    let mut pairs = BTreeMap::<_, [Option<&SelectedLog>; 2]>::new();
    for (side, sources) in sources.iter().enumerate() {
        if let Some(source) = sources.first().filter(|_| !args.strict) {
            checkpoints[side] = scan.check(source.checkpoint(CLEANER_OFFSETS))?.unwrap_or_default();
        }
        for source in
            sources.iter().filter(|source| !is_dir[side] || source.partition.kind == DirKind::Current)
        {
            let id = source.partition.id.as_ref().filter(|_| is_dir.contains(&true));
            pairs.entry(id).or_default()[side] = Some(source);
        }
    }
    if pairs.values().all(|pair| pair.iter().any(Option::is_none)) {
        return Err(Error::invalid(
            &args.a,
            format!("has no partition in common with {}", ui::path(&args.b)),
        ));
    }
    let mut same = true;
    for pair in pairs.into_values() {
        let output = match pair {
            [Some(a), Some(b)] => {
                let cleaned = [(a, &checkpoints[0]), (b, &checkpoints[1])].map(|(source, offsets)| {
                    let stored = source.partition.id.as_ref().and_then(|id| offsets.get(id));
                    stored.copied().or(args.compacted.then_some(Offset::ZERO))
                });
                scan.bar.set_message(ui::escape(&a.partition.name));
                let result =
                    Replica::open(a).and_then(|a| compare([a, Replica::open(b)?], cleaned, &scan.bar));
                let Some(mut result) = scan.check(result)? else { continue };
                let status = judge(&mut result, args.strict);
                same &= status == Status::Match;
                if args.json {
                    json([a, b], status, &result)
                } else {
                    text([a, b], status, &result).into_bytes()
                }
            }
            [Some(only), None] | [None, Some(only)] if is_dir == [true; 2] => {
                same &= !args.strict;
                let mut out = Vec::new();
                if args.json {
                    write_line(&mut out, "unpaired", json!({"path": only.path().to_string_lossy()}));
                } else {
                    out.extend(format!("{}: only on this side\n", ui::path(only.path())).bytes());
                }
                out
            }
            _ => continue,
        };
        scan.bar.suspend(|| ui::print_verdict(output))?;
    }

    // A partition that one side has lost must not pass as one that it never had.
    if scan.complete {
        for target in &targets {
            same &= crate::losses::report(target, &[])?;
        }
    }
    Ok(same && scan.complete)
}

/// Returns the status. With `strict`, unequal offset ranges become a difference.
fn judge(result: &mut Comparison, strict: bool) -> Status {
    let [a, b] = &result.ranges;
    let bound = |field, a: Offset, b: Offset| {
        (strict && a != b).then(|| Difference {
            offset: a.min(b),
            field,
            values: [a.to_string(), b.to_string()],
        })
    };
    result.difference =
        bound("log_start", a.start, b.start).or(result.difference.take()).or(bound("log_end", a.end, b.end));
    match result.difference {
        Some(_) => Status::Different,
        None if result.shared.is_empty() && a.end != b.end => Status::NoOverlap,
        None => Status::Match,
    }
}

fn json(pair: [&SelectedLog; 2], status: Status, result: &Comparison) -> Vec<u8> {
    let status = match status {
        Status::Match => "match",
        Status::Different => "different",
        Status::NoOverlap => "no_overlap",
    };
    let difference = result.difference.as_ref();
    let fields = json!({
        "status": status,
        "offset": difference.map(|difference| difference.offset.get()),
        "field": difference.map(|difference| difference.field),
        "a": pair[0].path().to_string_lossy(),
        "a_start": result.ranges[0].start.get(),
        "a_end": result.ranges[0].end.get(),
        "a_has": difference.map(|difference| &difference.values[0]),
        "b": pair[1].path().to_string_lossy(),
        "b_start": result.ranges[1].start.get(),
        "b_end": result.ranges[1].end.get(),
        "b_has": difference.map(|difference| &difference.values[1]),
        "equal": result.equal,
        "compacted": result.compacted,
        "unchecked": result.unchecked,
    });

    let mut out = Vec::new();
    write_line(&mut out, "diff", fields);
    out
}

fn text(pair: [&SelectedLog; 2], status: Status, result: &Comparison) -> String {
    let verdict = match &result.difference {
        Some(Difference { offset, .. }) => {
            ui::paint(Tone::Bad, format!("first difference at offset {offset}"))
        }
        None if status == Status::NoOverlap => ui::paint(Tone::Warning, "no offsets in common"),
        None => {
            ui::paint(Tone::Good, format!("no difference in {}", ui::count(result.equal, "shared record")))
        }
    };
    let mut out = format!("{}: {verdict}\n", ui::escape(&pair[0].partition.name));
    for (side, source) in pair.into_iter().enumerate() {
        let (path, own, other) = (ui::path(source.path()), &result.ranges[side], &result.ranges[1 - side]);
        if let Some(Difference { field, values, .. }) = &result.difference {
            out += &format!("  {path}: {field} {}\n", values[side]);
        }
        if own.start > other.start {
            out += &format!("  {path} starts later, at offset {} instead of {}\n", own.start, other.start);
        }
        if own.end < other.end {
            let lag = ui::count(other.end.get().abs_diff(own.end.get()), "offset");
            out += &format!("  {path} lags by {lag}: it ends at {} instead of {}\n", own.end, other.end);
        }
    }
    if result.compacted > 0 {
        out += &format!("  removed by compaction on one side: {}\n", ui::count(result.compacted, "record"));
    }
    if result.unchecked > 0 {
        out +=
            &format!("  of those, not checked for a newer record with the same key: {}\n", result.unchecked);
    }
    out
}
