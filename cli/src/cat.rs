//! `kseg cat`: prints a partition's records, one per line.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::Args;
use kseg_format::{Batch, Offset, Record, Timestamp};
use kseg_log::{LogReader, ReadEvent, ReadWarning};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::json::Line;
use crate::read::{DECOMPRESSED_MAX, open_log};
use crate::stderr::errln;
use crate::time;

/// Prints the record values of a partition, one per line.
///
/// Safe while a broker or kseg append writes to the partition: it writes nothing, maps nothing and takes no lock. An
/// incomplete batch at the end of the log is not printed. A damaged batch is an error that names the file, position and
/// offset. Transaction markers are not shown; records of aborted transactions are.
///
/// Missing offsets, truncation and a recreated topic are reported on standard error, and reading continues. The exit code
/// is 1 if a segment is known to be lost or if retention deleted records before they were read. Gaps left by compaction
/// are not errors. --follow fails if it finds the partition deleted.
///
/// --offsets, --timestamps, --headers and --key add tab-separated fields before the value, in that order. A
/// null key or value prints as empty; use --json to distinguish the two.
///
/// Exit codes: 0 success (including a closed output pipe), 1 some data could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct CatArgs {
    /// The partition's folder, such as data/topic-0
    dir: PathBuf,
    /// Start position: an offset, earliest or latest
    #[arg(long, short, default_value = "earliest", value_name = "OFFSET", allow_negative_numbers = true)]
    offset: StartPosition,
    /// Start at the first record at or after this time: milliseconds since the Unix epoch, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "offset", allow_negative_numbers = true)]
    time: Option<Timestamp>,
    /// Stop after this many records
    #[arg(long, short, value_name = "N")]
    count: Option<u64>,
    /// Wait for new records at the end of the log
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
}

const EXAMPLES: &str = "\
Examples:
  kseg cat data/words-0 --offset 1000 --count 10
  kseg cat data/words-0 --time 2024-10-05T02:00:00Z --timestamps
  kseg cat data/words-0 --offset latest --follow --json";

/// The minimum polling interval of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);

/// The number of polls without progress after which `--follow` checks whether damage is blocking it.
const POLLS_BEFORE_TAIL_CHECK: u64 = 20;

/// A batch to print, with its location for error messages.
struct LocatedBatch<'a> {
    batch: Batch<'a>,
    from: Offset,
    path: &'a Path,
    position: u64,
}

#[derive(Debug, Clone, Copy)]
enum StartPosition {
    Earliest,
    Latest,
    At(Offset),
}

impl FromStr for StartPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<StartPosition, String> {
        match text {
            "earliest" | "beginning" => Ok(StartPosition::Earliest),
            "latest" | "end" => Ok(StartPosition::Latest),
            number => match number.parse() {
                Ok(offset) if offset >= 0 => Ok(StartPosition::At(Offset::new(offset))),
                _ => Err("expected an offset of 0 or more, earliest or latest".to_owned()),
            },
        }
    }
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    let expected = "expected milliseconds since 1970, or a time such as 2024-10-05T02:00:00Z";
    time::parse(text).map(Timestamp::new).ok_or_else(|| expected.to_owned())
}

/// Runs the command.
pub(crate) fn run(args: &CatArgs) -> Result<bool> {
    let mut reader = open_log(&args.dir)?;
    match (args.time, args.offset) {
        (Some(time), _) => reader.seek_to_timestamp(time)?,
        (None, StartPosition::Earliest) => {}
        (None, StartPosition::Latest) => reader.seek(reader.log_end_offset()?)?,
        (None, StartPosition::At(offset)) => reader.seek(offset)?,
    }
    let mut out = io::stdout().lock();
    let mut lines = Vec::with_capacity(LINES_SIZE);
    let complete = print_log(args, &mut reader, &mut lines, &mut out);
    // Records read before an error are still printed.
    send(&mut out, &mut lines)?;
    complete
}

/// Prints records and warnings. Returns `false` if records are known to be missing from the output.
fn print_log(
    args: &CatArgs,
    reader: &mut LogReader,
    lines: &mut Vec<u8>,
    out: &mut (impl Write + AsFd),
) -> Result<bool> {
    let mut left = args.count.unwrap_or(u64::MAX);
    let mut scratch = Vec::new();
    let mut complete = true;
    let mut idle_polls = 0;
    while left > 0 {
        let poll_started = (idle_polls > 0).then(Instant::now);
        match reader.next_event()? {
            Some(ReadEvent::Batch { batch, from, path, position, .. }) => {
                idle_polls = 0;
                print_batch(
                    args,
                    &LocatedBatch { batch, from, path, position },
                    &mut scratch,
                    lines,
                    out,
                    &mut left,
                )?;
            }
            Some(ReadEvent::Warning(warning)) => {
                send(out, lines)?;
                errln!("kseg: {}: warning: {warning}", args.dir.display());
                complete &= !matches!(warning, ReadWarning::MissingSegment { .. } | ReadWarning::Deleted(_));
            }
            Some(_) => {}
            None if args.follow => {
                // A poll lists the directory, so poll less often when there are many segments.
                let backoff = poll_started.map_or(Duration::ZERO, |started| started.elapsed() * 4);
                send(out, lines)?;
                idle_polls += 1;
                if idle_polls == POLLS_BEFORE_TAIL_CHECK
                    && let Err(error) = reader.check_tail()
                {
                    errln!("kseg: warning: {error}; still waiting");
                }
                pause(out, backoff.clamp(FOLLOW_PAUSE, Duration::from_secs(1)))?;
            }
            None => {
                reader.check_tail()?;
                break;
            }
        }
    }
    Ok(complete)
}

/// Waits for `time`, or until the output is closed.
fn pause(out: &impl AsFd, time: Duration) -> Result<()> {
    let nothing_but_errors = PollFlags::empty();
    let timeout = Timespec::try_from(time).ok();
    match poll(&mut [PollFd::new(out, nothing_but_errors)], timeout.as_ref()) {
        Ok(0) | Err(Errno::INTR) => Ok(()),
        Ok(_) => Err(Error::OutputClosed),
        Err(error) => Err(Error::Output(error.into())),
    }
}

/// The size of the output buffer.
const LINES_SIZE: usize = 64 * 1024;

fn send(out: &mut impl Write, lines: &mut Vec<u8>) -> Result<()> {
    let written = out.write_all(lines).and_then(|()| out.flush());
    lines.clear();
    written.map_err(Error::output)
}

/// Prints up to `left` records of a batch. Some output may remain buffered in `lines`.
fn print_batch(
    args: &CatArgs,
    found: &LocatedBatch<'_>,
    scratch: &mut Vec<u8>,
    lines: &mut Vec<u8>,
    out: &mut impl Write,
    left: &mut u64,
) -> Result<()> {
    if found.batch.is_control() {
        return Ok(());
    }
    let mut next = found.from;
    let wrong = |error, offset: Offset| Error::batch(found.path, found.position, Some(offset.get()), &error);
    for record in found.batch.records(scratch, DECOMPRESSED_MAX).map_err(|error| wrong(error, next))? {
        let record = record.map_err(|error| wrong(error, next))?;
        if record.offset() < found.from {
            continue;
        }
        if *left == 0 {
            break;
        }
        *left -= 1;
        next = record.offset().next();
        if args.json {
            json_line(found, &record, lines);
        } else {
            text_line(args, &record, lines);
        }
        if lines.len() >= LINES_SIZE {
            send(out, lines)?;
        }
    }
    Ok(())
}

fn text_line(args: &CatArgs, record: &Record<'_>, lines: &mut Vec<u8>) {
    if args.offsets {
        lines.extend_from_slice(record.offset().to_string().as_bytes());
        lines.push(b'\t');
    }
    if args.timestamps {
        lines.extend_from_slice(Timestamp::to_raw(record.timestamp()).to_string().as_bytes());
        lines.push(b'\t');
    }
    if args.headers {
        for (n, header) in record.headers().enumerate() {
            if n > 0 {
                lines.push(b',');
            }
            lines.extend_from_slice(header.key);
            lines.push(b'=');
            lines.extend_from_slice(header.value.unwrap_or_default());
        }
        lines.push(b'\t');
    }
    if args.key {
        lines.extend_from_slice(record.key().unwrap_or_default());
        lines.push(b'\t');
    }
    lines.extend_from_slice(record.value().unwrap_or_default());
    lines.push(b'\n');
}

fn json_line(found: &LocatedBatch<'_>, record: &Record<'_>, lines: &mut Vec<u8>) {
    Line::new(lines, "record")
        .number("offset", record.offset().get())
        .maybe("ts", record.timestamp().map(Timestamp::get))
        .bytes("key", record.key())
        .bytes("value", record.value())
        .pairs("headers", record.headers().map(|header| (header.key, header.value)))
        .maybe("seq", record.sequence().map(kseg_format::Sequence::get))
        .maybe("batch", found.batch.base_offset().map(Offset::get))
        .end();
}
