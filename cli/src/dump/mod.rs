//! `kseg dump`: prints the contents of files and the verifier's findings about them.
//!
//! The rules are those of `verify`, but the other segments and the checkpoints are not used. Index entries that refer
//! to a damaged batch are printed but not compared with it. Entries after a truncated end of the `.log` file are
//! errors.
//!
//! In an index, a snapshot or an offset checkpoint file, at most 100 separate places are reported.

mod json_fields;
mod metadata;
mod report;
mod segment;
mod text;

use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use kseg_format::Offset;
use kseg_format::internal_topics::InternalTopic;
use kseg_io_backends::StdBackend;
use kseg_repair::{Problem, Severity, Verifier};
use kseg_segment::{FileKind, Suffix, parse_file_name};

use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::target::{self, Partition, Target};
use crate::ui;
use metadata::MetadataFile;
use report::Report;

/// Prints the contents of Kafka's storage files and checks them for corruption.
///
/// Files are never modified. A .log file, or a metadata log's .checkpoint, is printed one batch per line.
/// Checksums and offset order are verified, and after corrupt data the dump continues at the next valid
/// batch. Each entry of an .index, .timeindex or .txnindex is checked against the segment's .log file. A
/// .snapshot is printed one producer per line.
///
/// Also supported: leader-epoch-checkpoint, the four offset checkpoints, partition.metadata, meta.properties
/// and .kafka_cleanshutdown. The suffixes .deleted, .cleaned, .swap, .cut, .tmp and .damaged are ignored when
/// detecting the file type.
///
/// A partition folder or data directory stands for all such files in it, except those with one of these suffixes.
/// Offsets that are missing from a folder are reported on standard error, as kseg verify judges them.
///
/// With --records, the records of __consumer_offsets, __transaction_state and __cluster_metadata are decoded. A
/// record of an unknown type or version is shown raw.
///
/// With --json, each line is an object with "v":1 and a type: batch, record, control, index_entry,
/// time_index_entry, aborted, producer, leader_epoch, checkpoint, partition_metadata, meta_properties,
/// clean_shutdown, finding or file. Bytes are encoded as {"enc":"utf8"|"base64","data":..}.
///
/// Exit codes: 0 no problems, 1 a problem was found or a file could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(after_long_help = PROBLEMS_AND_EXAMPLES)]
pub(crate) struct DumpArgs {
    /// Files, partition folders or data directories to show
    #[arg(required = true, value_name = "PATH")]
    files: Vec<PathBuf>,
    /// Also print records, decompressing them if needed
    #[arg(long, short)]
    records: bool,
    /// Do not shorten long keys and values
    #[arg(long)]
    full: bool,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
    /// Print records with this decoder [default: chosen by the folder's name]
    #[arg(long)]
    decoder: Option<Decoder>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Decoder {
    Offsets,
    TransactionLog,
    ClusterMetadata,
    Raw,
}

const PROBLEMS_AND_EXAMPLES: &str = r#"Problem codes (those marked info do not affect the exit code):
  K001 file-name       the file name is not a base offset
  K002 content         a checkpoint or metadata file has a malformed line
  K010 checksum        the CRC of a batch is wrong
  K011 framing         a batch header is invalid
  K012 torn-tail       the last batch is incomplete
  K013 offset-order    offsets are out of order
  K014 attributes      info: the compression codec is unknown
  K016 batch-epoch     a leader epoch contradicts the neighbouring batches
  K017 prealloc-tail   info: the file ends with preallocated zeros
  K018 skipped         info: bytes were skipped to reach the next valid batch
  K020 record          a record cannot be read (checked only with --records)
  K030 index-length    the file ends with a partial entry
  K031 index-order     entries are out of order
  K032 index-mismatch  the batch at the position has a different last offset
  K033 index-position  there is no batch at the position
  K035 index-padding   info: zero padding follows the entries
  K040 time-length     the file ends with a partial entry
  K041 time-order      entries are out of order
  K042 time-mismatch   the batch with the offset has a different largest timestamp
  K043 time-offset     the log does not have the offset; info if it is inside a batch
  K045 time-padding    info: zero padding follows the entries
  K050 txn-length      the file ends with a partial entry
  K051 txn-order       marker offsets are out of order or below the base offset
  K052 txn-range       the first offset or last stable offset is out of range
  K053 txn-version     an entry has an unsupported version
  K054 txn-mismatch    the log has no such abort marker
  K055 txn-missing     an aborted transaction in the log has no index entry
  K060 snapshot        the producer snapshot cannot be decoded
  K061 snapshot-offset a producer's offset is not below the offset in the file name
  K070 epoch-order     epochs or their start offsets are out of order
  K094 newer-format    info: a newer Kafka probably wrote the data, so it was not checked
  K095 limit           info: the records exceed a size or memory limit, so they were not checked

Examples:
  kseg dump data/words-0
  kseg dump data/__consumer_offsets-7 --records
  kseg dump data/words-0/00000000000000000000.log
  kseg dump data/words-0/*.log --records --json | jq 'select(.type == "finding")'
  kseg dump data/words-0/*.index data/words-0/*.timeindex
  kseg dump data/*-checkpoint data/words-0/*.snapshot data/words-0/leader-epoch-checkpoint"#;

/// Runs the command. Returns whether all files are readable and valid.
pub(crate) fn run(args: &DumpArgs) -> Result<bool> {
    let mut report = Report::new(args.json, args.full);
    let mut good = true;
    for path in &args.files {
        let listed = path.is_dir();
        let mut files = Vec::new();
        good &= succeeded(expand(path, &mut files), &mut report)?;
        // On a terminal, the output itself shows progress.
        let progress =
            (listed && !std::io::stdout().is_terminal()).then(|| ui::progress("dumping", files.len() as u64));
        for file in files {
            let (before, problems) = (versions(&file), report.problems());
            let result = dump(&file, args, &mut report);
            let unreadable = matches!(result, Err(Error::Io { .. }));
            // A running broker can delete, replace or truncate a file after it was listed.
            if !(listed && (vanished(&file) || was_replaced(before, versions(&file)))) {
                good &= succeeded(result, &mut report)? && report.problems() == problems;
            } else if report.problems() > problems {
                report.send()?;
                errln!("kseg: warning: {} changed while it was read; ignore its findings", ui::path(&file));
            } else if !unreadable {
                good &= succeeded(result, &mut report)?;
            }
            progress.iter().for_each(|bar| bar.inc(1));
        }
        report.send()?;
        good &= !listed || is_complete(path);
    }
    Ok(good)
}

/// Warns about missing offsets in a folder, which no single file shows. Returns whether none are known to be lost.
fn is_complete(path: &Path) -> bool {
    let (Ok(target), backend) = (Target::resolve(path), StdBackend::new()) else { return true };
    let reports =
        target.partitions().iter().filter_map(|folder| Verifier::new(&backend).partition(&folder.path).ok());
    let mut complete = true;
    for finding in reports.flat_map(|report| report.findings) {
        if matches!(finding.problem, Problem::OffsetGap | Problem::MissingLog) {
            errln!("kseg: {}", crate::verify::describe(&finding).trim_end());
            complete &= finding.severity != Severity::Error;
        }
    }
    complete
}

/// Prints an input error after the buffered output and returns `false`. Output errors are returned.
fn succeeded(result: Result<()>, report: &mut Report) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error @ (Error::OutputClosed | Error::Output(_))) => Err(error),
        Err(error) => {
            report.send()?;
            errln!("kseg: {error}");
            Ok(false)
        }
    }
}

fn vanished(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// The inode and length of a file and of its segment's `.log` file, if they exist.
type Versions = [Option<(u64, u64)>; 2];

fn versions(file: &Path) -> Versions {
    [file, &file.with_extension("log")].map(|path| path.metadata().ok().map(|meta| (meta.ino(), meta.len())))
}

/// Returns whether either file changed by more than an append.
fn was_replaced(before: Versions, after: Versions) -> bool {
    before.into_iter().zip(after).any(|pair| match pair {
        (Some((inode, len)), Some((new_inode, new_len))) => new_inode != inode || new_len < len,
        (before, after) => before != after,
    })
}

/// Adds the files that a path argument stands for. An unreadable folder does not hide the others.
fn expand(path: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    if !path.is_dir() && (path.exists() || target::suggestion(path).is_empty()) {
        files.push(path.to_owned());
        return Ok(());
    }
    let target = Target::resolve(path)?;
    for error in
        target.partitions().iter().filter_map(|partition| crate::read::check_replayed(&partition.path).err())
    {
        crate::stderr::errln!("kseg: warning: {error}");
    }
    let partitions = target.partitions().iter().map(|partition| &*partition.path).filter(|dir| *dir != path);
    let mut result = Ok(());
    for dir in std::iter::once(path).chain(partitions) {
        match std::fs::read_dir(dir).and_then(|entries| entries.collect::<Result<Vec<_>, _>>()) {
            Ok(mut entries) => {
                entries.retain(|entry| entry.file_name().to_str().is_some_and(is_live));
                entries.sort_by_cached_key(|entry| entry.file_name());
                files.extend(entries.iter().map(|entry| entry.path()));
            }
            Err(_) if vanished(dir) => {}
            Err(error) => result = result.and(Err(Error::io(dir, "list", error))),
        }
    }
    result
}

/// Returns whether a broker uses a file of this name, as opposed to a temporary, deleted or unrelated file.
fn is_live(name: &str) -> bool {
    !matches!(content(name), None | Some(Content::Partition(_, None)))
        && !name
            .split('.')
            .any(|part| ["deleted", "cleaned", "swap", "cut", "tmp", "damaged"].contains(&part))
}

/// A file's type, as determined by its name.
#[derive(Debug, PartialEq, Eq)]
enum Content {
    /// A file of a partition, and the offset in its name if there is one.
    Partition(FileKind, Option<Offset>),
    /// A KRaft snapshot, whose batches start at offset 0.
    MetadataSnapshot,
    MetadataFile(MetadataFile),
}

/// Shows a file.
fn dump(path: &Path, args: &DumpArgs, report: &mut Report) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some(content) = content(&name) else {
        // Report a missing file in preference to an unsupported name.
        std::fs::metadata(path).map_err(|error| Error::io(path, "open", error))?;
        return Err(Error::invalid(path, "unsupported file type; see kseg dump --help"));
    };
    let records = args.records || args.decoder.is_some();
    report.topic = match args.decoder {
        Some(Decoder::Offsets) => Some(InternalTopic::ConsumerOffsets),
        Some(Decoder::TransactionLog) => Some(InternalTopic::TransactionState),
        Some(Decoder::ClusterMetadata) => Some(InternalTopic::ClusterMetadata),
        Some(Decoder::Raw) => None,
        None if content == Content::MetadataSnapshot => Some(InternalTopic::ClusterMetadata),
        None => InternalTopic::from_name(Partition::at(target::parent(path)).topic()),
    };
    match content {
        Content::Partition(FileKind::Log, base) => segment::batches(path, base, records, report),
        Content::Partition(FileKind::Snapshot, end) => metadata::dump_snapshot(path, end, report),
        Content::Partition(kind, base) => segment::index(path, kind, base, report),
        Content::MetadataSnapshot => segment::batches(path, Some(Offset::ZERO), records, report),
        Content::MetadataFile(kind) => metadata::dump(path, kind, report),
    }
}

/// Determines a file's type from its name.
fn content(name: &str) -> Option<Content> {
    if let Some(kind) = MetadataFile::of(name) {
        return Some(Content::MetadataFile(kind));
    }
    // Repeated truncations of a file are saved as .cut.1, .cut.2 and so on.
    let name = match name.rsplit_once('.') {
        Some((cut, number)) if cut.ends_with(".cut") && number.bytes().all(|b| b.is_ascii_digit()) => cut,
        _ => name,
    };
    let name = name.strip_suffix(".cut").unwrap_or(name);
    if let Some(parsed) = parse_file_name(name) {
        return Some(Content::Partition(parsed.kind, Some(parsed.offset)));
    }
    let plain = [Suffix::Deleted, Suffix::Cleaned, Suffix::Swap]
        .into_iter()
        .find_map(|suffix| name.strip_suffix(suffix.as_str()))
        .unwrap_or(name);
    match plain.rsplit_once('.')?.1 {
        "checkpoint" => Some(Content::MetadataSnapshot),
        extension => {
            let kind = FileKind::ALL.into_iter().find(|kind| kind.extension() == extension)?;
            Some(Content::Partition(kind, None))
        }
    }
}
