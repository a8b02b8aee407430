//! `kseg append`: appends input lines to a partition as records.

mod commit;
mod guard;
mod input;
mod json;
mod line;
mod nulls;
mod pretty;
mod progress;
mod totals;
mod warnings;

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use kseg_format::{Codec, Offset, Timestamp};
use kseg_io_backends::BackendSpec;
use kseg_io_backends::internal::units::{parse_duration_in, parse_size};
use kseg_log::config::ConfigSources;
use kseg_log::directory::{DirKind, check_topic_name, parse_dir_name};
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{BatchWriter, Log, LogDirOptions, OpenOptions, TopicPartition, WriterOptions};

use crate::changes::Change;
use crate::config::SourceArgs;
use crate::data_dir::{self, Access, DataDir};
use crate::error::{Error, Result};
use crate::losses;
use crate::read::log_end;
use crate::signal::StopSignal;
use crate::stderr::errln;
use crate::target::Partition;
use crate::{time, ui};
use commit::Commits;
use input::{Input, Wait};
use json::Fields;
use line::{LineError, RecordTime};
use nulls::Nulls;
use pretty::Pretty;
use progress::Progress;
use totals::Totals;
use warnings::Warnings;

/// Appends input lines to a partition as records.
///
/// A missing partition is created, unless it is beyond the partition count of its topic.
///
/// DIR is the partition folder, named TOPIC-PARTITION. Its parent is the data directory, which is locked so
/// that no broker or other kseg process can write to it. DIR can also be the folder of an existing standalone log, with any name.
/// Only that log is locked then, and it keeps its own settings.
///
/// Outside a broker's directory, the high watermark moves to the log end. In a broker's directory
/// it stays where it is, a warning is printed, and internal topics require --force.
///
/// A line may contain any byte except a newline. The final newline is optional. A summary with the appended
/// offsets is printed to standard error.
///
/// In JSON input, blank lines are skipped, and an object may be pretty-printed. A key or value that is a number, boolean, array or object is stored as its
/// JSON text. Write binary data as {"enc":"base64","data":"..."}. An unknown field is an error.
///
/// Text has no tombstones, so exports write them as null, NULL or an empty value. In a compacted topic, such a value is an error
/// unless you pass --null-marker or --no-null-marker. So is an empty value of kaf, and a missing one of rpk.
///
/// Exit codes: 0 all lines were appended, 1 failure (records reported as appended are in the log), 2 usage
/// error.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct AppendArgs {
    /// The partition's folder, such as data/topic-0
    dir: PathBuf,
    /// Compression: none, gzip, snappy, lz4 or zstd
    #[arg(long, default_value = "none", value_name = "CODEC", value_parser = |name: &str| name.to_ascii_lowercase().parse::<Codec>())]
    codec: Codec,
    /// Compression level; the valid range depends on the codec
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    level: Option<i32>,
    /// Format of each input line
    #[arg(long, value_enum, ignore_case = true, default_value_t = Format::Lines)]
    format: Format,
    /// Store a key or value that equals TEXT as null. For the JSON of rpk and kaf, TEXT is ''
    #[arg(long, value_name = "TEXT")]
    null_marker: Option<String>,
    /// Store a value that may stand for a tombstone as data
    #[arg(long, conflicts_with = "null_marker")]
    no_null_marker: bool,
    /// Remove the carriage return from lines that end with CRLF
    #[arg(long)]
    strip_cr: bool,
    /// Remove byte order marks, and convert UTF-16 that starts with one. Input with keys, timestamps or JSON needs no option
    #[arg(long)]
    strip_bom: bool,
    /// File to read instead of standard input
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Target batch size before compression, including the header
    #[arg(long, default_value = "16KiB", value_name = "SIZE", value_parser = parse_size::<usize>)]
    batch_size: usize,
    /// Maximum time to wait for more records before writing a batch, such as 5ms or 1s. A number alone is milliseconds
    #[arg(long, default_value = "5ms", value_name = "DURATION", value_parser = parse_linger)]
    linger: Duration,
    /// Source of the record timestamps [default: the timestamp of a JSON line that has one, otherwise now]
    #[arg(long, value_enum, ignore_case = true)]
    timestamps: Option<Timestamps>,
    /// I/O backend: std, std+direct, std+dontcache, uring, uring+direct, uring+dontcache, mmap, memory, auto, default (a store's),
    /// optionally followed by settings, as in uring+direct,depth=16,zeroed=1m (depth, entries, inline,
    /// registered, chunk, tail, preallocate, zeroed, dsync, writebehind, dirty); memory discards all data on exit
    #[arg(long, default_value = crate::data_dir::WRITE_BACKEND, value_name = "SPEC")]
    backend: String,
    /// Override a topic setting for this command, such as segment.bytes=1048576; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Sync each batch to disk before writing the next (sets flush.messages=1)
    #[arg(long)]
    durable: bool,
    #[command(flatten)]
    sources: SourceArgs,
    /// Refuse longer lines [default: 64MiB, or twice max.message.bytes if that is larger]
    #[arg(long, value_name = "SIZE", value_parser = parse_line_limit)]
    max_line_bytes: Option<NonZeroUsize>,
    /// Allow appending to an internal topic (a name that starts with __) in a broker's directory
    #[arg(long)]
    force: bool,
    /// Omit the progress bar and the summary; errors, warnings and repairs are still printed
    #[arg(long, short)]
    quiet: bool,
}

impl AppendArgs {
    /// Returns whether the input is text in the encoding that its byte order mark names. Otherwise it is arbitrary bytes.
    fn is_text(&self) -> bool {
        self.strip_bom || self.format != Format::Lines || self.timestamps == Some(Timestamps::Field)
    }

    fn nulls(&self, may_be_compacted: bool) -> Nulls<'_> {
        match &self.null_marker {
            Some(marker) => Nulls::Marker(marker),
            None if self.no_null_marker => Nulls::Data,
            None if may_be_compacted => Nulls::Refused,
            None => Nulls::Likely,
        }
    }
}

fn parse_linger(text: &str) -> Result<Duration, String> {
    let linger = parse_duration_in(text, "ms").map_err(|error| error.to_string())?;
    if !linger.subsec_nanos().is_multiple_of(1_000_000) {
        return Err("the time must be whole milliseconds, such as 500ms or 1.5s".to_owned());
    }
    Ok(linger)
}

fn parse_line_limit(text: &str) -> Result<NonZeroUsize, String> {
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    NonZeroUsize::new(bytes).ok_or_else(|| "the limit must be above 0, such as 1MiB".to_owned())
}

const EXAMPLES: &str = "\
Examples:
  kseg append data/words-0 < /usr/share/dict/words
  kseg append data/pairs-0 --format key-value --codec zstd --input pairs.tsv
  kseg cat data/a-0 --json | kseg append data/b-0 --format json
  journalctl -f | kseg append data/journal-0 --linger 1s --durable";

/// The format of an input line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// The whole line is the value
    Lines,
    /// A key and a value, separated by a tab
    KeyValue,
    /// A JSON object with value and optional key, headers and ts, as printed by kseg cat --json, kcat -J, rpk or kaf
    Json,
}

/// The source of record timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Timestamps {
    /// The time when the line is read
    Now,
    /// No timestamp
    None,
    /// Milliseconds or RFC 3339 from the line's first tab-separated field, or from ts or timestamp in JSON
    Field,
}

/// The smallest default for `--max-line-bytes`. It exceeds `max.message.bytes`, which applies after compression.
const LINE_BYTES_DEFAULT: usize = 64 << 20;

/// The interval between signal checks while the input is idle.
const SIGNAL_CHECK: Duration = Duration::from_millis(100);

/// Runs the command.
pub(crate) fn run(args: &AppendArgs) -> Result<bool> {
    if args.format == Format::Json && args.null_marker.as_ref().is_some_and(|marker| !marker.is_empty()) {
        return Err(Error::Usage(
            "--null-marker: JSON has its own null, so the marker must be ''".to_owned(),
        ));
    }

    if data_dir::is_lone_log(&args.dir) { run_on_lone_log(args) } else { run_in_data_dir(args) }
}

fn run_on_lone_log(args: &AppendArgs) -> Result<bool> {
    // The log would store them, and apply them in its own program too.
    if !args.settings.is_empty() {
        return Err(Error::Usage(
            "--set: a standalone log keeps its own settings; change them in its program".to_owned(),
        ));
    }

    let options = OpenOptions::new(log_dir_options(args)?.backend);
    let (input, stop) = open_input(args)?;
    let log = data_dir::open_lone_log(&args.dir, options, |change| change.report(Access::Write))?;
    append_and_close(args, &Partition::at(&args.dir).name, input, &stop, log, None)
}

fn run_in_data_dir(args: &AppendArgs) -> Result<bool> {
    let (data_dir, partition) = split_partition_path(&args.dir)?;
    let mut sources = args.sources.checked(&args.settings, &data_dir)?;
    let mut elsewhere =
        args.sources.other_dirs(&data_dir).into_iter().map(|dir| dir.join(partition.to_string()));
    if let Some(other) = elsewhere.find(|folder| folder.exists() && !args.dir.exists()) {
        let other = ui::path(&other);
        let cause = format!("a broker does not start with two folders for one partition; append to {other}");
        return Err(Error::invalid(&args.dir, cause));
    }
    if args.durable {
        sources.overrides.insert("flush.messages".to_owned(), "1".to_owned());
    }
    let options = log_dir_options(args)?;
    guard::refuse_internal_topic(args, &*options.backend, &sources)?;
    // Open the input first, so that a missing file creates no directory.
    let (input, stop) = open_input(args)?;
    let data = DataDir::open(&data_dir, Access::Create, options, &sources)?;
    data.report_opening();
    let log = match open_log(&data, &partition, &sources) {
        Ok(log) => log,
        Err(error) => {
            // Shut down cleanly to restore the clean shutdown marker.
            return data_dir::ended(Err(error), data.close());
        }
    };
    append_and_close(args, &partition.to_string(), input, &stop, log, Some(data))
}

fn open_input(args: &AppendArgs) -> Result<(Input, StopSignal)> {
    let input = Input::open(args.input.as_deref(), args.is_text())?;
    let stop = StopSignal::listen().map_err(|error| Error::io(&args.dir, "listen for signals", error))?;
    Ok((input, stop))
}

/// Appends the input, closes the log or its directory, and prints the summary. A standalone log has no `data` directory.
fn append_and_close(
    args: &AppendArgs,
    name: &str,
    mut input: Input,
    stop: &StopSignal,
    log: Arc<Log>,
    data: Option<DataDir>,
) -> Result<bool> {
    let mut commits = Commits::new(data.as_ref(), &log, args.durable);
    let first = log.log_end_offset();
    let mut totals = Totals::new(first);
    let begun = Instant::now();
    let is_unknown = |data: &DataDir| data.config.partition(log.partition()).get("cleanup.policy").is_none();
    let nulls = args.nulls(log.config().cleanup_policy.compact || data.as_ref().is_some_and(is_unknown));
    let done = append_all(args, &mut input, &log, nulls, stop, &mut totals, &mut commits);
    commits.commit();
    // Attempt a clean shutdown even after an error.
    let next = log.log_end_offset();
    let closed = match data {
        Some(data) => data.close(),
        None => log.close().map_err(Error::from),
    };
    let durable = log.recovery_point().max(first);
    drop(log);
    let kept = if closed.is_ok() || first == next { Ok(next) } else { kept(&args.dir, first, next) };
    match kept {
        Ok(kept) if args.quiet && kept == next && durable == next => {}
        Ok(kept) => {
            let text = summary(first..next, kept, durable, &totals, begun.elapsed());
            errln!("{name}: {text}");
        }
        Err(error) => {
            let last = next.get() - 1;
            errln!("{name}: cannot determine which of the offsets {first}..{last} were written: {error}");
        }
    }
    data_dir::ended(done, closed)?;
    if let Some(signal) = stop.received() {
        std::process::exit(128 + signal);
    }
    Ok(true)
}

/// Opens or creates the partition's log with this command's configuration.
fn open_log(data: &DataDir, partition: &TopicPartition, sources: &ConfigSources) -> Result<Arc<Log>> {
    data.check_overrides(partition)?;
    guard::refuse_unknown_partition(data, partition, sources)?;
    guard::warn(data, partition)?;

    let (root, report) = (data.dir.path(), |change: Change| change.report(Access::Create));
    let missing = losses::missing_folders(root, |other| other == partition)?;
    losses::refuse(missing, &root.join(partition.to_string()), report)?;
    data.open_log(partition, report)
}

/// Splits a partition folder's path into the data directory and the partition.
fn split_partition_path(dir: &Path) -> Result<(PathBuf, TopicPartition)> {
    let invalid_name = "the folder name must be TOPIC-PARTITION, such as orders-0";
    let whole = std::path::absolute(dir).map_err(|error| Error::io(dir, "resolve", error))?;
    let name = whole.file_name().and_then(|name| name.to_str());
    let (Some(name), Some(parent)) = (name, whole.parent()) else {
        return Err(Error::invalid(dir, invalid_name));
    };

    let (partition, kind) = parse_dir_name(name).map_err(|error| {
        let mut message = format!("{invalid_name}: {}", error.reason);
        if check_topic_name(name).is_ok() {
            message += &format!("; did you mean {}?", dir.with_file_name(format!("{name}-0")).display());
        }
        Error::invalid(dir, message)
    })?;
    if kind != DirKind::Current || partition.partition < 0 || partition.to_string() != name {
        return Err(Error::invalid(dir, invalid_name));
    }
    check_topic_name(&partition.topic).map_err(|error| {
        Error::invalid(dir, format!("the folder name must start with a legal topic name: {error}"))
    })?;
    // Keep the user's spelling of the path for messages.
    let data_dir = match dir.parent() {
        Some(parent) if dir.file_name().is_some() && parent.as_os_str().is_empty() => PathBuf::from("."),
        Some(parent) if dir.file_name().is_some() => parent.to_owned(),
        _ => parent.to_owned(),
    };
    Ok((data_dir, partition))
}

fn log_dir_options(args: &AppendArgs) -> Result<LogDirOptions> {
    if let Some(level) = args.level {
        args.codec.check_level(level).map_err(|error| Error::Usage(format!("--level: {error}")))?;
    }
    let refused = |error| Error::Usage(format!("--backend: {error}"));
    let spec: BackendSpec = args.backend.parse().map_err(refused)?;
    let opened = spec.open_in(&args.dir).map_err(refused)?;
    if opened.got != spec && !args.quiet {
        errln!("kseg: backend {spec} resolved to {}", opened.got);
        for (_, error) in &opened.passed_over {
            errln!("kseg: skipped a backend: {error}");
        }
    }
    let backend = opened.backend;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    Ok(LogDirOptions { clock, ..LogDirOptions::new(backend) })
}

/// Returns the length of the longest line that is accepted.
fn line_limit(args: &AppendArgs, max_message_bytes: usize) -> usize {
    // Hex in JSON doubles the size of a record.
    args.max_line_bytes.map_or(LINE_BYTES_DEFAULT.max(max_message_bytes.saturating_mul(2)), NonZeroUsize::get)
}

fn append_all(
    args: &AppendArgs,
    input: &mut Input,
    log: &Arc<Log>,
    nulls: Nulls<'_>,
    stop: &StopSignal,
    totals: &mut Totals,
    commits: &mut Commits<'_>,
) -> Result<()> {
    // Cap the batch size, so that an oversized record is rejected without the records before it.
    let largest = usize::try_from(log.config().max_message_bytes).unwrap_or_default();
    let options = WriterOptions {
        batch_size: args.batch_size.min(largest),
        linger_ms: time::to_millis(args.linger),
        codec: args.codec,
        level: args.level,
        ..WriterOptions::default()
    };
    let mut writer = BatchWriter::new(log.clone(), options);
    let progress = Progress::new(input.len(), args.quiet);
    let name = input.name().to_owned();
    let mut fields = Fields::default();
    let mut pretty = Pretty::default();
    let mut warnings = Warnings::default();
    let limit = line_limit(args, largest);
    let done = loop {
        if stop.received().is_some() {
            break Ok(());
        }
        let wait = if writer.waiting() > 0 { args.linger.min(SIGNAL_CHECK) } else { SIGNAL_CHECK };
        match input.next(limit, Some(wait)) {
            Ok(Wait::Line(line)) => {
                totals.read(line.len());
                let joined = match line::trim(line, totals.lines() == 1, args, &mut warnings) {
                    Some(line) if args.format == Format::Json => pretty.join(line, limit),
                    line => Ok(line),
                };
                let line = match joined {
                    Ok(line) => line,
                    Err(wrong) => break Err(totals.malformed(&name, wrong)),
                };
                let Some(line) = line else {
                    totals.skip();
                    // A stream of blank lines must not delay the pending batch.
                    let sent = writer.poll();
                    match totals.sent(&name, sent, &writer).and_then(|()| commits.tick()) {
                        Ok(()) => continue,
                        Err(error) => break Err(error),
                    }
                };
                let parsed =
                    line::parse(line, args.format, args.timestamps, nulls, &mut fields, &mut warnings);
                for warning in warnings.take_new() {
                    errln!("kseg: warning: {}: at line {}: {warning}", name.display(), totals.lines());
                }
                let record = match parsed {
                    Ok(record) => record,
                    Err(wrong) => break Err(totals.malformed(&name, wrong)),
                };
                let timestamp = match record.time {
                    RecordTime::Now => Some(Timestamp::new(SystemClock.now_ms())),
                    RecordTime::Given(timestamp) => timestamp,
                };
                let taken = writer.append(timestamp, record.key, record.value, &record.headers);
                if let Err(error) = totals.taken(&name, taken, &writer).and_then(|()| commits.sync_batch()) {
                    break Err(error);
                }
                if totals.lines().is_multiple_of(1024) {
                    progress.at(totals.lines(), input.bytes_read());
                    let sent = writer.poll();
                    if let Err(error) = totals.sent(&name, sent, &writer).and_then(|()| commits.tick()) {
                        break Err(error);
                    }
                }
            }
            Ok(Wait::Nothing) => {
                let sent = writer.poll();
                if let Err(error) = totals.sent(&name, sent, &writer).and_then(|()| commits.tick()) {
                    break Err(error);
                }
            }
            Ok(Wait::TooLong(len)) => {
                totals.read(len);
                let message = format!("line exceeds {limit} bytes; raise --max-line-bytes to accept it");
                break Err(totals.malformed(&name, LineError(message)));
            }
            Ok(Wait::End) => break pretty.finish().map_err(|wrong| totals.malformed(&name, wrong)),
            Err(error) => break Err(error),
        }
    };
    // The lines before a bad one are kept.
    let flushed = writer.flush();
    let flushed = totals.sent(&name, flushed, &writer);
    progress.finish();
    done.and(flushed)
}

/// Returns the end offset on disk after a failed close, which may have lost buffered records.
fn kept(dir: &Path, first: Offset, next: Offset) -> Result<Offset> {
    Ok(log_end(dir)?.clamp(first, next))
}

/// Formats the summary. `taken` is the range of appended offsets, `kept` the end offset on disk, and
/// `durable` the recovery point.
fn summary(taken: Range<Offset>, kept: Offset, durable: Offset, totals: &Totals, time: Duration) -> String {
    let (first, kept, next, durable) = (taken.start.get(), kept.get(), taken.end.get(), durable.get());
    let offsets = match kept - first {
        0 => format!("next offset {kept}"),
        _ => format!("offsets {first}..{}", kept - 1),
    };
    let (appended, lines) = (kept - first, totals.lines());
    let mut text = if kept < next {
        let lost = format!("lost {} records, offsets {kept}..{}", next - kept, next - 1);
        format!("appended {appended} records from {lines} lines, {offsets}; {lost}, when the log was closed")
    } else {
        let seconds = time.as_secs_f64();
        let bytes = totals.appended_bytes();
        let rate = bytes as f64 / 1e6 / seconds.max(1e-9);
        format!(
            "appended {appended} records from {lines} lines, {bytes} bytes, {offsets}, in {seconds:.3} s ({rate:.1} MB/s)"
        )
    };
    if durable < kept {
        text.push_str(&format!("; offsets {durable}..{} may not survive a loss of power", kept - 1));
    }
    let refused = totals.refused();
    if refused.lines > 0 {
        text.push_str(&format!("; refused {} lines, {} bytes", refused.lines, refused.bytes));
    }
    text
}
