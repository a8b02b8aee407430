//! `kseg cat`: prints a partition's records, one per line.
//!
//! `--end-time` stops at the first record at or after that time, even if later records have earlier timestamps. `-o -N` does not count
//! gaps or transaction markers. With `read_committed`, it and `-o latest` count from the last stable offset. With `skip_aborted`,
//! `-o -N` does so if one of the last N records is in an open transaction. The exit code is 1 if damage, a lost segment or an
//! unexplained gap may hide a marker.
//!
//! For a single `.log` file, the log start offset is ignored, and markers are searched in the later segments of its folder. For a data
//! directory, internal topics are included, and an unreadable partition does not stop the others.

mod archived;
mod filter;
mod lossy;
mod output;
mod select;
pub(crate) mod source;
pub(crate) mod transactions;

use std::ops::ControlFlow::{Break, Continue};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use kseg_format::{Offset, Timestamp};
use kseg_log::directory::DirKind;
use kseg_log::read::ReadWarning;

use crate::archive::as_url;
use crate::error::{Error, Result};
use crate::losses;
use crate::read::open_log;
use crate::target::{Partition, Target, is_marked, partitions_of};
use crate::time;
use filter::Filter;
use output::{Output, pause};
use select::{Selection, Status};
use source::Input;
use transactions::Transaction;

/// Prints the record values of a partition, segment file or data directory, one per line.
///
/// Safe while a broker or kseg append writes to the partition: it writes nothing, maps nothing and takes no lock. An
/// incomplete batch at the end of the log is not printed. A damaged batch is an error that names the file, position and
/// offset. Transaction markers are not shown, and neither are the records of aborted transactions.
/// At an open transaction, the output stops with a message. --isolation read_uncommitted prints all records.
///
/// A data directory is printed one partition at a time, and each line starts with the partition. Start and end positions
/// apply to each partition, and --count applies to the total.
///
/// Missing offsets, truncation and a recreated topic are reported on standard error, and reading continues. The exit code
/// is 1 if a segment is known to be lost or if retention deleted records before they were read. Gaps left by compaction
/// are not errors. Records that are only in an archive cause a warning and do not change the exit code, unless --offset
/// requests one from a partition folder. --follow fails if it finds the partition deleted.
///
/// --offsets, --timestamps, --headers and --key add tab-separated fields before the value, in that order. Control
/// characters are escaped only on a terminal. Text cannot represent a null, a newline, or a separator inside a field. The first
/// record of each such kind causes a warning; use --json for an exact copy.
///
/// Exit codes: 0 success (including a closed output pipe), 1 some data could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct CatArgs {
    /// A partition folder such as data/topic-0, a .log file, a data directory, or URL/topic-0 in an archive
    path: PathBuf,
    /// Print only this topic of a data directory (repeatable)
    #[arg(long, short, value_name = "NAME")]
    topic: Vec<String>,
    /// Start position: an offset, earliest, latest, or -N for the last N records that the other options select
    #[arg(long, short, default_value = "earliest", value_name = "OFFSET", allow_negative_numbers = true)]
    offset: StartPosition,
    /// Start at the first record at or after this time: milliseconds since the Unix epoch, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = time::parse_arg, conflicts_with = "offset", allow_negative_numbers = true)]
    time: Option<Timestamp>,
    /// Stop before this offset
    #[arg(long, value_name = "OFFSET", value_parser = clap::value_parser!(i64).range(0..))]
    end_offset: Option<i64>,
    /// Stop before the first record at or after this time
    #[arg(long, value_name = "TIME", value_parser = time::parse_arg, allow_negative_numbers = true)]
    end_time: Option<Timestamp>,
    /// Which transactional records to print
    #[arg(long, value_enum, ignore_case = true, value_name = "LEVEL", default_value_t = Isolation::SkipAborted)]
    isolation: Isolation,
    /// Stop after this many records
    #[arg(long, short, value_name = "N")]
    count: Option<u64>,
    /// Wait for new records at the end of the log; requires a partition folder
    #[arg(long, short)]
    follow: bool,
    /// Print keys
    #[arg(long, short)]
    key: bool,
    /// Print headers, as name=value separated by commas
    #[arg(long)]
    headers: bool,
    /// Print offsets
    #[arg(long)]
    offsets: bool,
    /// Print timestamps in milliseconds, -1 for none
    #[arg(long)]
    timestamps: bool,
    /// Print each record as a JSON line with all fields
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    filter: Filter,
}

const EXAMPLES: &str = "\
Examples:
  kseg cat data/words-0 --offset 1000 --count 10
  kseg cat data/words-0 --time 2024-10-05T02:00:00Z --timestamps
  kseg cat data/orders-0 -o -10 --isolation read_uncommitted
  kseg cat data/orders-0 --time 2024-10-05 --end-time 2024-10-06 --value-contains refund
  kseg cat s3://backups/app/orders-0 --time 2024-10-05
  kseg cat data --topic orders
  kseg cat data --key-equals customer-42 --offsets
  kseg cat data/words-0 --offset latest --follow --json";

/// The advice for a transaction that ends the output.
const UNCOMMITTED_HINT: &str = "--isolation read_uncommitted prints all records";

/// The minimum polling interval of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);

/// The number of polls without progress after which `--follow` checks whether damage is blocking it.
const POLLS_BEFORE_TAIL_CHECK: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Isolation {
    /// All records
    #[value(alias = "read-uncommitted")]
    ReadUncommitted,
    /// Skip aborted records and stop at the first record of an open transaction, or wait for it with --follow
    #[value(alias = "skip-aborted")]
    SkipAborted,
    /// Also stop for a transaction that began before the start position, as a Kafka consumer does. This reads earlier records
    #[value(alias = "read-committed")]
    ReadCommitted,
}

#[derive(Debug, Clone, Copy)]
enum StartPosition {
    Earliest,
    Latest,
    At(Offset),
    Last(u64),
}

impl FromStr for StartPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<StartPosition, String> {
        match text {
            "earliest" | "beginning" => Ok(StartPosition::Earliest),
            "latest" | "end" => Ok(StartPosition::Latest),
            number => match number.parse::<i64>() {
                Ok(offset) if offset >= 0 => Ok(StartPosition::At(Offset::new(offset))),
                Ok(count) => Ok(StartPosition::Last(count.unsigned_abs())),
                Err(_) => Err("expected an offset, -N for the last N records, earliest or latest".to_owned()),
            },
        }
    }
}

/// Runs the command.
pub(crate) fn run(args: &CatArgs) -> Result<bool> {
    if matches!((args.offset, args.end_offset), (StartPosition::At(start), Some(end)) if end < start.get()) {
        return Err(Error::Usage("--end-offset is before --offset".into()));
    }
    if args.time.zip(args.end_time).is_some_and(|(start, end)| end < start) {
        return Err(Error::Usage("--end-time is before --time".into()));
    }

    let target =
        if args.topic.is_empty() { Target::resolve(&args.path).ok() } else { Some(select_topics(args)?) };
    let mut out = Output::new(args);
    let complete = match target {
        Some(ref target @ Target::DataDir { ref partitions, .. })
            if !args.topic.is_empty()
                || (is_marked(&args.path) && !partitions.is_empty())
                || open_log(&args.path).is_err() =>
        {
            print_all(args, partitions, &mut out)
                .and_then(|complete| Ok(complete && losses::report(target, &args.topic)?))
        }
        // Opening the path reports why it is unusable.
        _ => print_log(args, &args.path, None, &mut out),
    };
    // Records read before an error are still printed.
    out.flush()?;
    complete
}

/// Resolves the path and keeps only the partitions of `--topic`.
fn select_topics(args: &CatArgs) -> Result<Target> {
    if as_url(&args.path).is_some() || args.path.is_file() {
        return Err(Error::Usage("--topic requires a local data directory or partition folder".into()));
    }

    let mut target = Target::resolve(&args.path)?;
    for topic in &args.topic {
        let is_selected =
            |partition: &Partition| partition.kind == DirKind::Current && partition.topic() == topic;
        if !target.partitions().iter().any(is_selected) {
            return Err(Error::invalid(&args.path, format!("contains no topic {topic:?}")));
        }
    }

    target.keep_topics(&args.topic);
    target.report_unknown_folders(&args.topic)?;
    Ok(target)
}

fn refuse_follow(args: &CatArgs) -> Result<()> {
    if args.follow {
        return Err(Error::invalid(
            &args.path,
            "--follow requires a partition folder, such as data/orders-0",
        ));
    }
    Ok(())
}

/// Prints the current partitions of a data directory. Continues after an unreadable one.
fn print_all(args: &CatArgs, partitions: &[Partition], out: &mut Output<'_>) -> Result<bool> {
    refuse_follow(args)?;
    let mut complete = true;
    for partition in partitions.iter().filter(|partition| partition.kind == DirKind::Current) {
        if out.left == 0 {
            break;
        }
        complete &= match print_log(args, &partition.path, Some(partition), out) {
            Ok(complete) => complete,
            Err(error @ (Error::Output(_) | Error::OutputClosed)) => return Err(error),
            Err(error) => {
                out.message(&error.to_string())?;
                // A running broker may delete a partition at any time.
                matches!(partition.path.try_exists(), Ok(false))
                    && !partitions_of(&args.path)?.iter().flatten().any(|lost| lost.name == partition.name)
            }
        };
    }
    Ok(complete)
}

/// Prints records and warnings. Returns `false` if records are known to be missing from the output.
fn print_log(args: &CatArgs, path: &Path, label: Option<&Partition>, out: &mut Output<'_>) -> Result<bool> {
    if path.is_file() {
        refuse_follow(args)?;
    }
    let input = Input::new(path, args.follow)?;
    let mut selection = Selection::open(args, &input, label.is_some())?;
    // A concurrent writer must not extend the last N records.
    let mut room = match args.offset {
        StartPosition::Last(count) if !args.follow => count,
        _ => u64::MAX,
    };
    let (mut complete, mut idle_polls) = (true, 0);
    while out.left > 0 {
        let poll_started = (idle_polls > 0).then(Instant::now);
        let status = selection.step(|batch, record| {
            if room == 0 || out.left == 0 {
                return Ok(Break(()));
            }
            room -= 1;
            out.record(label, batch, record).map(Continue)
        })?;
        match status {
            Status::Read(bytes) => {
                idle_polls = 0;
                out.advance(bytes)?;
            }
            Status::Warning(warning) => {
                out.message(&format!("{}: warning: {warning}", path.display()))?;
                complete &= !matches!(warning, ReadWarning::MissingSegment { .. } | ReadWarning::Deleted(_));
            }
            Status::Done(_) => break,
            Status::Idle | Status::Blocked(_) if args.follow => {
                // A poll lists the directory, so poll less often when there are many segments.
                let backoff = poll_started.map_or(Duration::ZERO, |started| started.elapsed() * 4);
                out.flush()?;
                idle_polls += 1;
                if idle_polls == POLLS_BEFORE_TAIL_CHECK {
                    match selection.check_tail() {
                        Ok(()) => report_blocked(&status, path, "waiting for", out)?,
                        Err(error) => out.message(&format!("warning: {error}; still waiting"))?,
                    }
                }
                pause(backoff.clamp(FOLLOW_PAUSE, Duration::from_secs(1)))?;
            }
            Status::Idle | Status::Blocked(_) => {
                selection.check_tail()?;
                report_blocked(&status, path, "stopped at", out)?;
                break;
            }
        }
    }
    Ok(complete)
}

fn report_blocked(status: &Status, path: &Path, action: &str, out: &mut Output<'_>) -> Result<()> {
    let Status::Blocked(Transaction { offset, producer }) = status else { return Ok(()) };
    out.message(&format!(
        "{}: {action} the open transaction of producer {producer} at offset {offset}; {UNCOMMITTED_HINT}",
        path.display()
    ))
}
