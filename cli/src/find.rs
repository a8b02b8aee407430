//! `kseg find`: locates records by offset, time or key.

use std::ffi::OsString;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgGroup, Args};
use kseg_format::{Offset, Record, Timestamp};
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::LookupStep;
use kseg_log::read::ReadWarning;
use serde_json::json;

use crate::error::{Error, Result};
use crate::json::write_line;
use crate::memory;
use crate::rows::{Cell, Rows};
use crate::source::{Located, Scan, SelectedLog, Selection};
use crate::ui::{self, Tone};
use crate::{read, time};

/// Finds records by offset, time or key, and shows where they are stored.
///
/// --offset and --time use the indexes and find one record per partition. --key reads the log and finds every record with
/// that key, starting at --offset or --time if given. Records of aborted transactions are included. POS is the byte position
/// of the record's batch. The table shortens keys and values; --json prints them in full.
///
/// Exit codes: 0 found, 1 nothing found or some data could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("query").required(true).multiple(true))]
pub(crate) struct FindArgs {
    #[command(flatten)]
    selection: Selection,
    /// The record at this offset, or the next one if compaction removed it
    #[arg(long, short, group = "query", allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(0..))]
    offset: Option<i64>,
    /// The first record at or after this time: milliseconds since the Unix epoch, or RFC 3339
    #[arg(long, group = "query", conflicts_with = "offset", value_parser = time::parse_arg)]
    time: Option<Timestamp>,
    /// The records with exactly this key
    #[arg(long, short, group = "query")]
    key: Option<OsString>,
    /// Like --key, for a binary key as --json prints it
    #[arg(long, group = "query", conflicts_with = "key", value_name = "BASE64")]
    key_base64: Option<String>,
    /// Show the segments, index entries and bytes that the lookup used
    #[arg(long)]
    explain: bool,
}

const EXAMPLES: &str = "\
Examples:
  kseg find data/orders-0 --offset 1500 --explain
  kseg find data --topic orders --time 2024-10-05T02:00:00Z
  kseg find data --topic orders --key customer-17 --json";

pub(crate) fn run(args: &FindArgs) -> Result<bool> {
    let decoded = args.key_base64.as_ref().map(|text| STANDARD.decode(text)).transpose();
    let decoded = decoded.map_err(|error| Error::Usage(format!("--key-base64: {error}")))?;
    let key = decoded.as_deref().or(args.key.as_ref().map(|key| key.as_encoded_bytes()));
    let offset = args.offset.map(Offset::new);
    let sources = args.selection.served()?;
    let mut scan = Scan::new(ui::progress_bytes("searching", 0));
    let mut rows = Rows::new(args.selection.json, &scan.bar);
    let (mut any, mut scratch, mut range) = (false, Vec::new(), String::new());
    let (mut batches, mut bytes) = (0, 0);
    for source in &sources {
        let Some(mut reader) = scan.open(source)? else { continue };
        let offloaded = read::offloaded(source.path(), reader.position());
        let start = match &offloaded {
            Some(ReadWarning::Offloaded { offsets, .. }) => offsets.start,
            _ => reader.position(),
        };
        if sources.len() == 1
            && let Ok(end) = reader.log_end_offset()
        {
            range = format!("; the log starts at offset {start} and ends before {end}");
        }
        if key.is_none() && offset.is_some_and(|offset| offset < reader.position()) {
            if let Some(warning) = offloaded.filter(|_| offset >= Some(start) || start == reader.position()) {
                scan.note(format_args!("{}: warning: {warning}", source.path().display()));
                scan.complete = false;
            }
            continue;
        }
        if offset.is_some() || args.time.is_some() {
            let steps = inspect::locate(&mut reader, offset.unwrap_or_default(), args.time);
            let Some(steps) = scan.check(steps)? else { continue };
            for step in steps.iter().filter(|_| args.explain) {
                scan.bar.suspend(|| ui::print(explain(args, step)))?;
            }
        }
        let mut first = None;
        scan.batches(source, &mut reader, |found| {
            batches += 1;
            bytes += found.batch.size() as u64;
            found.records(&mut scratch, |record| {
                let matches = match key {
                    Some(_) => record.key() == key && !found.batch.is_control(),
                    // A lookup that ended at the log end may be followed by new records that do not match.
                    None => first.is_none() && record.timestamp() >= args.time,
                };
                if matches && Some(record.offset()) >= offset {
                    first.get_or_insert(record.offset());
                    print_match(&mut rows, source, found, &record)?;
                }
                Ok(())
            })?;
            Ok(key.is_some() || first.is_none())
        })?;
        any |= first.is_some();
        if let (None, Some(wanted), Some(next)) = (key, offset, first)
            && wanted != next
        {
            scan.note(format_args!(
                "{}: no record has offset {wanted}; the next is {next}",
                source.path().display()
            ));
        }
    }
    if args.explain && key.is_some() {
        rows.push(
            "scan",
            &[("batches_scanned", Cell::Count(batches)), ("bytes_scanned", Cell::Size(bytes))],
        )?;
    }
    rows.flush()?;
    if !any {
        scan.note(format_args!("{}: no record found{range}", args.selection.path.display()));
    }
    let complete = scan.complete && args.selection.report_losses()?;
    Ok(any && complete)
}

fn print_match(
    rows: &mut Rows,
    source: &SelectedLog,
    found: &Located<'_>,
    record: &Record<'_>,
) -> Result<()> {
    if rows.is_json() {
        memory::check_format(record, &[record.key(), record.value()])?;
    }

    let cells = [
        ("partition", Cell::Text(&source.partition.name)),
        ("offset", Cell::Offset(Some(record.offset()))),
        ("ts", Cell::Time(record.timestamp())),
        ("file", Cell::File(found.path)),
        ("pos", Cell::Count(found.position)),
        ("control", Cell::Flag(found.batch.is_control())),
        ("key", Cell::Bytes(record.key())),
        ("value", Cell::Bytes(record.value())),
    ];
    rows.push("match", &cells)
}

fn explain(args: &FindArgs, step: &LookupStep) -> Vec<u8> {
    let (start, bytes) = (step.scanned.start, step.scanned.end - step.scanned.start);
    let rejected = step.index_entry.is_some_and(|entry| entry.position != start);
    if args.selection.json {
        let mut out = Vec::new();
        let fields = json!({
            "file": step.path.to_string_lossy(),
            "time_index_ts": step.time_entry.map(|(time, _)| time.get()),
            "time_index_offset": step.time_entry.map(|(_, offset)| offset.get()),
            "index_slot": step.index_entry.map(|entry| entry.slot),
            "index_offset": step.index_entry.map(|entry| entry.offset.get()),
            "index_pos": step.index_entry.map(|entry| entry.position),
            "index_rejected": rejected,
            "scan_pos": start,
            "bytes_scanned": bytes,
        });
        write_line(&mut out, "lookup", fields);
        return out;
    }
    let none = || "no usable entry before the target".to_owned();
    let mut text = format!("segment {}\n", ui::paint(Tone::Bold, ui::path(&step.path)));
    if args.time.is_some() {
        let entry =
            step.time_entry.map(|(ts, offset)| format!("{} -> offset {offset}", time::format(ts.get())));
        text += &format!("  time index    {}\n", entry.unwrap_or_else(none));
    }
    let entry = step.index_entry.map_or_else(none, |entry| {
        let note = if rejected { " (ignored: no matching batch there; run `kseg verify`)" } else { "" };
        format!("entry {}: offset {} -> position {}{note}", entry.slot, entry.offset, entry.position)
    });
    format!("{text}  offset index  {entry}\n  scanned       {bytes} bytes from position {start}\n\n")
        .into_bytes()
}
