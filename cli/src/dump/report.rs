//! The output of `kseg dump`, as text or JSON.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::Path;

use kseg_format::internal_topics::{InternalRecord, InternalTopic, Value};
use kseg_format::{
    Batch, BatchHeader, ControlKey, ControlType, EndTransactionMarker, LeaderEpoch, Offset, ProducerEpoch,
    ProducerId, Record, Sequence, Timestamp, TimestampType,
};
use kseg_repair::internal::single_file;
use kseg_repair::{Finding, Problem, Severity};
use serde::Serialize;
use serde_json::json;

use super::json_fields::{BatchFields, ControlFields, DecodedFields, InFile};
use super::text::{Times, put_bytes, put_escaped, put_number};
use crate::compat::Json;
use crate::error::{Error, InvalidData, Result, undecoded};
use crate::json::{Bytes, Object, write_line, write_record};
use crate::memory;
use crate::stderr::errln;
use crate::time;
use crate::ui::{self, Tone};

/// The length to which keys and values are shortened without `--full`.
const SHOWN: usize = 80;

/// The size of the output buffer.
const LINES_SIZE: usize = 64 * 1024;

/// Buffered output and a count of reported problems.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The decoder for the current file's records.
    pub(super) topic: Option<InternalTopic>,
    json: bool,
    full: bool,
    lines: Vec<u8>,
    times: Times,
    problems: u64,
    /// The number of problems before the current file.
    earlier_problems: u64,
    /// The number of batches or entries in the current file so far.
    pub(super) count: u64,
    /// The current file's findings that are not printed yet, the last one first.
    queued: Vec<Finding>,
}

/// A field of an entry. Text output prints `name=value` and omits absent values.
#[derive(Debug)]
pub(super) enum Field<'f> {
    Number(&'static str, i64),
    Maybe(&'static str, Option<i64>),
    /// A timestamp in milliseconds, printed as a date in text and as `ts` in JSON.
    Time(Option<i64>),
    Text(&'static str, Option<&'f str>),
}

impl Report {
    pub(super) fn new(json: bool, full: bool) -> Report {
        Report { json, full, lines: Vec::with_capacity(2 * LINES_SIZE), ..Report::default() }
    }

    /// Returns the number of problems reported, excluding informational findings.
    pub(super) fn problems(&self) -> u64 {
        self.problems
    }

    /// Flushes the buffered output.
    pub(super) fn send(&mut self) -> Result<()> {
        let mut out = io::stdout().lock();
        let sent = out.write_all(&self.lines).and_then(|()| out.flush());
        self.lines.clear();
        sent.map_err(Error::output)
    }

    /// Writes a line that starts with the path of the current file.
    fn json_line(&mut self, kind: &str, path: &Path, fields: impl Serialize) -> Result<()> {
        write_line(&mut self.lines, kind, InFile { file: &path.to_string_lossy(), fields });
        self.sent_if_many()
    }

    fn sent_if_many(&mut self) -> Result<()> {
        if self.lines.len() < LINES_SIZE { Ok(()) } else { self.send() }
    }

    fn text(&mut self, line: &str) -> Result<()> {
        self.lines.extend_from_slice(line.as_bytes());
        self.lines.push(b'\n');
        self.sent_if_many()
    }

    /// Starts a file, and prints its heading in text mode.
    pub(super) fn heading(&mut self, path: &Path, base: Option<Offset>, size: u64) -> Result<()> {
        (self.earlier_problems, self.count, self.queued) = (self.problems, 0, Vec::new());
        if self.json {
            return Ok(());
        }
        let base = base.map_or(String::new(), |base| format!(", base offset {base}"));
        self.text(&ui::paint(Tone::Bold, format!("{}: {size} bytes{base}", path.display())))
    }

    /// Prints a file's heading, and reports a problem if its name has no offset.
    pub(super) fn named(&mut self, path: &Path, base: Option<Offset>, size: u64) -> Result<()> {
        self.heading(path, base, size)?;
        if base.is_some() { Ok(()) } else { self.finding(&single_file::misnamed(path), None) }
    }

    /// Prints a file's remaining findings and its summary. `what` names the counted items.
    pub(super) fn file_end(&mut self, path: &Path, what: &str) -> Result<()> {
        self.findings_before(u64::MAX, None)?;
        let (count, problems) = (self.count, self.problems - self.earlier_problems);
        if self.json {
            let fields = json!({"path": path.to_string_lossy(), what: count, "problems": problems});
            write_line(&mut self.lines, "file", fields);
            return self.sent_if_many();
        }
        let problems = if problems == 0 { "no problems".to_owned() } else { format!("problems: {problems}") };
        self.text(&format!("  {count} {what}, {problems}"))
    }

    /// Prints a batch and whether its checksum is valid.
    pub(super) fn batch(&mut self, path: &Path, position: u64, batch: &Batch<'_>, valid: bool) -> Result<()> {
        self.count += 1;
        let codec = batch.codec().map_or_else(|_| "unknown".to_owned(), |codec| codec.to_string());
        let kind = batch.timestamp_type().map(|kind| match kind {
            TimestampType::LogAppendTime => "append",
            TimestampType::CreateTime => "create",
        });
        if self.json {
            let fields = BatchFields {
                pos: position,
                base: batch.base_offset().map(Offset::get),
                last: batch.last_offset().get(),
                count: batch.records_count(),
                size: batch.size(),
                magic: magic(batch),
                codec: &codec,
                ts_type: kind.unwrap_or("none"),
                max_ts: batch.max_timestamp().map(Timestamp::get),
                pid: batch.producer_id().map(ProducerId::get),
                epoch: batch.producer_epoch().map(ProducerEpoch::get),
                base_seq: batch.base_sequence().map(Sequence::get),
                last_seq: batch.last_sequence().map(Sequence::get),
                leader_epoch: batch.leader_epoch().map(LeaderEpoch::get),
                txn: batch.is_transactional(),
                control: batch.is_control(),
                delete_horizon: batch.delete_horizon().map(Timestamp::get),
                crc: batch.crc(),
                crc_ok: valid,
            };
            return self.json_line("batch", path, fields);
        }
        let mut line = String::from("  ");
        match batch.base_offset() {
            Some(base) => put(&mut line, format_args!("@{base}..{}", batch.last_offset())),
            None => put(&mut line, format_args!("@..{}", batch.last_offset())),
        }
        put(&mut line, format_args!(" pos={position} size={}", batch.size()));
        if let Some(count) = batch.records_count() {
            put(&mut line, format_args!(" count={count}"));
        }
        put(&mut line, format_args!(" magic={} codec={codec}", magic(batch)));
        if let (Some(kind), Some(max)) = (kind, batch.max_timestamp()) {
            put(&mut line, format_args!(" {kind}={}", time::format(max.get())));
        }
        if let Some(epoch) = batch.leader_epoch() {
            put(&mut line, format_args!(" leader-epoch={epoch}"));
        }
        if let Some(id) = batch.producer_id() {
            put(&mut line, format_args!(" pid={id}/{}", ProducerEpoch::to_raw(batch.producer_epoch())));
        }
        if let (Some(first), Some(last)) = (batch.base_sequence(), batch.last_sequence()) {
            put(&mut line, format_args!(" seq={first}..{last}"));
        }
        if let Some(horizon) = batch.delete_horizon() {
            put(&mut line, format_args!(" delete-horizon={}", time::format(horizon.get())));
        }
        line += if batch.is_transactional() { " txn" } else { "" };
        line += if batch.is_control() { " control" } else { "" };
        put(&mut line, format_args!(" crc={} {}", batch.crc(), if valid { "ok" } else { "BAD" }));
        self.text(&line)
    }

    /// Prints a record.
    pub(super) fn record(&mut self, path: &Path, batch: &Batch<'_>, record: &Record<'_>) -> Result<()> {
        let topic = self.topic.filter(|_| !batch.is_control());
        let is_whole = self.json || self.full || topic.is_some();
        let fields = if is_whole { [record.key(), record.value()] } else { [None; 2] };
        memory::check_format(record, &fields)?;

        let decoded = topic.map(|topic| topic.decode(record.key(), record.value()));
        if self.json {
            if let Some(kind) = control_type(batch, record) {
                let fields = ControlFields {
                    offset: record.offset().get(),
                    ts: record.timestamp().map(Timestamp::get),
                    control: kind.name(),
                    control_type: kind.get(),
                    coordinator_epoch: coordinator_epoch(kind, record),
                    pid: batch.producer_id().map(ProducerId::get),
                    epoch: batch.producer_epoch().map(ProducerEpoch::get),
                    key: record.key().map(Bytes::new),
                    value: record.value().map(Bytes::new),
                };
                return self.json_line("control", path, fields);
            }
            let file = InFile { file: &path.to_string_lossy(), fields: () };
            write_record(
                &mut self.lines,
                Some(file),
                batch,
                record,
                decoded.as_ref().map(DecodedFields::new),
            );
            return self.sent_if_many();
        }

        let limit = if self.full { usize::MAX } else { SHOWN };
        let out = &mut self.lines;
        put_number(out, "    @", record.offset().get());
        if let Some(timestamp) = record.timestamp() {
            out.push(b' ');
            self.times.put(out, timestamp.get());
        }
        if let Some(sequence) = record.sequence() {
            put_number(out, " seq=", sequence.get());
        }
        if let Some(kind) = control_type(batch, record) {
            let mut rest = format!(" {} ({})", kind.name(), kind.get());
            if let Some(epoch) = coordinator_epoch(kind, record) {
                put(&mut rest, format_args!(" coordinator-epoch={epoch}"));
            }
            return self.text(&rest);
        }

        if let Some(Ok(decoded)) = &decoded {
            out.extend_from_slice(decoded_text(decoded).as_bytes());
        } else {
            out.extend_from_slice(b" key=");
            put_bytes(out, record.key(), limit);
            out.extend_from_slice(b" value=");
            put_bytes(out, record.value(), limit);
        }
        if let Some(Err(error)) = &decoded {
            out.extend_from_slice(format!(" (not decoded: {})", undecoded(error)).as_bytes());
        }

        for header in record.headers() {
            out.extend_from_slice(b" h:");
            put_escaped(out, &header.key_lossy());
            out.push(b'=');
            put_bytes(out, header.value, limit);
        }
        out.push(b'\n');
        self.sent_if_many()
    }

    /// Prints an entry. `kind` is its JSON type.
    pub(super) fn entry(&mut self, kind: &str, path: &Path, fields: &[Field<'_>]) -> Result<()> {
        self.count += 1;
        if self.json {
            let fields = fields.iter().map(|field| match *field {
                Field::Number(name, value) => (name, json!(value)),
                Field::Maybe(name, value) => (name, json!(value)),
                Field::Time(ms) => ("ts", json!(ms)),
                Field::Text(name, text) => (name, json!(text)),
            });
            return self.json_line(kind, path, Object(fields));
        }
        let mut line = String::from(" ");
        for field in fields {
            match *field {
                Field::Number(name, value) | Field::Maybe(name, Some(value)) => {
                    put(&mut line, format_args!(" {}={value}", name.replace('_', "-")));
                }
                Field::Time(Some(ms)) => put(&mut line, format_args!(" time={}", time::format(ms))),
                Field::Text(name, Some(text)) => {
                    put(&mut line, format_args!(" {}={}", name.replace('_', "-"), text.escape_debug()));
                }
                Field::Maybe(_, None) | Field::Time(None) | Field::Text(_, None) => {}
            }
        }
        self.text(&line)
    }

    /// Holds findings until the entries that they refer to are printed.
    pub(super) fn queue(&mut self, findings: Vec<Finding>) {
        self.queued.extend(findings);
        self.queued.sort_by_key(|finding| Reverse((place(finding), finding.bytes.as_ref().map(|b| b.end))));
    }

    /// Prints the queued findings before a position or line. `offset` is that of the last entry.
    pub(super) fn findings_before(&mut self, end: u64, offset: Option<i64>) -> Result<()> {
        while let Some(mut finding) = self.queued.pop_if(|finding| place(finding) < end) {
            // The offsets of a transaction end with its marker.
            let marker = finding.offsets.as_ref().map(|offsets| offsets.end.get() - 1);
            self.finding(&finding, marker.or(offset))?;
            // The verifier joins adjacent entries with the same problem. A dump marks each of them.
            if let Some(bytes) = finding.bytes.clone().filter(|bytes| bytes.end > end) {
                finding.bytes = Some(end..bytes.end);
                finding.message = "the same problem as in the previous entry".to_owned();
                self.queued.push(finding);
            }
        }
        Ok(())
    }

    /// Reports and counts records that were not printed.
    pub(super) fn omission(&mut self, cause: &Error) -> Result<()> {
        self.send()?;
        errln!("kseg: {cause}");
        self.problems += 1;
        Ok(())
    }

    /// Prints and counts a finding.
    pub(super) fn finding(&mut self, finding: &Finding, offset: Option<i64>) -> Result<()> {
        let (code, name, message) = (finding.problem.code(), finding.problem.name(), &finding.message);
        let (level, tone) = if is_info(finding) { ("info", Tone::Plain) } else { ("error", Tone::Bad) };
        self.problems += u64::from(!is_info(finding));
        if self.json {
            let (expected, found) = expected_and_found(message);
            let unit = if finding.line.is_some() { "line" } else { "pos" };
            let fields = json!({
                "level": level,
                "code": code,
                "name": name,
                "path": finding.path.to_string_lossy(),
                unit: place(finding),
                "offset": offset,
                "expected": expected,
                "found": found,
            });
            write_line(&mut self.lines, "finding", fields);
            return self.sent_if_many();
        }
        let (path, position, line) = (finding.path.clone(), Some(place(finding)), finding.line);
        let error = InvalidData { path, position, offset, line, message: message.clone(), remedy: None };
        self.text(&ui::paint(tone, format!("  {level} {code} {name}: {error}")))
    }
}

/// Returns the line or byte position of a finding.
fn place(finding: &Finding) -> u64 {
    finding.line.or(finding.bytes.as_ref().map(|bytes| bytes.start)).unwrap_or(0)
}

/// Returns whether a finding does not affect the exit code. A dump has no warning level.
fn is_info(finding: &Finding) -> bool {
    match finding.problem {
        Problem::PreallocTail
        | Problem::Skipped
        | Problem::IndexPadding
        | Problem::TimePadding
        | Problem::Limit => true,
        Problem::TimeOffset => finding.severity == Severity::Warning,
        other => other.is_newer(),
    }
}

/// Splits a message into the JSON fields `expected` and `found`. One that compares no values is all `found`.
fn expected_and_found(message: &str) -> (String, &str) {
    let parts = message.split_once("expected ").and_then(|(subject, rest)| {
        Some((subject.trim_end_matches([':', ',', ' ']), rest.split_once(", found ")?))
    });
    match parts {
        Some(("", (expected, found))) => (expected.to_owned(), found),
        Some((subject, (expected, found))) => (format!("{expected} ({subject})"), found),
        None => ("valid data".to_owned(), message),
    }
}

fn decoded_text(record: &InternalRecord<'_>) -> String {
    let version = record.version.map(|version| format!(" v{version}")).unwrap_or_default();
    let key = if record.key == Value::Null { String::new() } else { format!(" key={}", Json(&record.key)) };
    ui::escape(format!(" {}{version}{key} value={}", record.name, Json(&record.value)))
}

/// Returns the control type, or `None` if this is not a valid control record.
fn control_type(header: &BatchHeader, record: &Record<'_>) -> Option<ControlType> {
    if !header.is_control() {
        return None;
    }
    ControlKey::parse(record.key()?).ok().map(|key| key.kind)
}

fn coordinator_epoch(kind: ControlType, record: &Record<'_>) -> Option<i32> {
    if !matches!(kind, ControlType::Abort | ControlType::Commit) {
        return None;
    }
    EndTransactionMarker::parse(record.key(), record.value()).ok().map(|marker| marker.coordinator_epoch)
}

fn magic(batch: &Batch<'_>) -> u8 {
    batch.as_bytes().get(kseg_format::HEADER_UP_TO_MAGIC - 1).copied().unwrap_or_default()
}

/// Appends to a string, which cannot fail.
fn put(line: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = line.write_fmt(text);
}
