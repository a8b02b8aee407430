//! Parsing and encoding of checkpoint files.
//!
//! ```text
//! 0              version
//! 2              number of entries
//! topic 0 4711   one entry per line
//! other 12 0
//! ```
//!
//! A file that is empty or ends after the version has no entries. Otherwise the count must match, because
//! checkpoints are replaced atomically.
//!
//! Lines end with `\n`, `\r\n` or `\r`, and the final terminator is optional. Fields are separated by
//! whitespace. Trailing whitespace is allowed, but leading whitespace is an error.
//!
//! Source: Kafka `CheckpointFile`, `OffsetCheckpointFile`, `LeaderEpochCheckpointFile`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::error::debug_as_message;
use crate::number::{LeaderEpoch, Offset};
use crate::topic_partition::TopicPartition;

/// The names of the checkpoint files.
///
/// Source: Kafka `LogManager`, `ReplicaManager`, `LogCleanerManager`, `LeaderEpochCheckpointFile`.
pub mod checkpoint_files {
    /// The file in a data directory that stores the offset up to which each log is durable.
    pub const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
    /// The file in a data directory that stores each log's start offset.
    pub const LOG_STARTS: &str = "log-start-offset-checkpoint";
    /// The file in a data directory that stores each log's high watermark.
    pub const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
    /// The file in a data directory that stores the offset up to which each log has been compacted.
    pub const CLEANER_OFFSETS: &str = "cleaner-offset-checkpoint";
    /// The file in a partition directory that stores the start offset of each leader epoch.
    pub const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";
}

/// A leader epoch and the first offset that was written under it.
#[allow(clippy::exhaustive_structs, reason = "fixed by the file format")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EpochEntry {
    /// The leader epoch.
    pub epoch: LeaderEpoch,
    /// The first offset of the epoch.
    pub start_offset: Offset,
}

/// The only version of these files.
const VERSION: i32 = 0;

/// Parses a checkpoint file that stores one offset per partition.
///
/// This format is used by `recovery-point-offset-checkpoint`, `log-start-offset-checkpoint`,
/// `replication-offset-checkpoint` and `cleaner-offset-checkpoint`. If a partition is listed twice, the last
/// entry wins. Negative offsets and partition numbers are accepted.
///
/// ```
/// use kseg_format::{Offset, TopicPartition};
/// use kseg_format::checkpoint::{parse_offsets, print_offsets};
///
/// let offsets = parse_offsets(b"0\n1\norders 0 4711\n")?;
/// assert_eq!(offsets[&TopicPartition::new("orders", 0)], Offset::new(4711));
/// let bytes = print_offsets(offsets.iter().map(|(partition, offset)| (partition, *offset)));
/// assert_eq!(bytes, b"0\n1\norders 0 4711\n");
///
/// let refused = parse_offsets(b"0\n1\norders 0\n").unwrap_err();
/// assert_eq!(refused.line(), 3);
/// # Ok::<(), kseg_format::checkpoint::CheckpointError>(())
/// ```
///
/// # Errors
/// [`CheckpointError`] with the line number if the file is malformed.
pub fn parse_offsets(bytes: &[u8]) -> Result<BTreeMap<TopicPartition, Offset>, CheckpointError> {
    let mut offsets = BTreeMap::new();
    parse(bytes, "topic partition offset", |line, fields| {
        let [topic, partition, offset] = fields else { return Err(line.shape()) };
        let partition = TopicPartition::new(*topic, line.number("partition", partition)?);
        offsets.insert(partition, Offset::new(line.number("offset", offset)?));
        Ok(())
    })?;
    Ok(offsets)
}

/// Encodes per-partition offsets as the contents of a checkpoint file.
pub fn print_offsets<'a>(offsets: impl IntoIterator<Item = (&'a TopicPartition, Offset)>) -> Vec<u8> {
    print(
        offsets.into_iter().map(|(partition, offset)| {
            format!("{} {} {}", partition.topic, partition.partition, offset.get())
        }),
    )
}

/// Parses a leader epoch checkpoint. Entries are returned in file order, which is not validated.
///
/// ```
/// use kseg_format::{LeaderEpoch, Offset};
/// use kseg_format::checkpoint::{EpochEntry, parse_epochs, print_epochs};
///
/// let entries = parse_epochs(b"0\n2\n0 0\n3 5\n")?;
/// assert_eq!(entries[1], EpochEntry { epoch: LeaderEpoch::new(3), start_offset: Offset::new(5) });
/// assert_eq!(print_epochs(&entries), b"0\n2\n0 0\n3 5\n");
/// # Ok::<(), kseg_format::checkpoint::CheckpointError>(())
/// ```
///
/// # Errors
/// [`CheckpointError`] with the line number if the file is malformed.
pub fn parse_epochs(bytes: &[u8]) -> Result<Vec<EpochEntry>, CheckpointError> {
    let mut entries = Vec::new();
    parse(bytes, "epoch offset", |line, fields| {
        let [epoch, start] = fields else { return Err(line.shape()) };
        let epoch = LeaderEpoch::new(line.number("epoch", epoch)?);
        entries.push(EpochEntry { epoch, start_offset: Offset::new(line.number("offset", start)?) });
        Ok(())
    })?;
    Ok(entries)
}

/// Encodes `entries` as the contents of a leader epoch checkpoint file.
pub fn print_epochs(entries: &[EpochEntry]) -> Vec<u8> {
    print(entries.iter().map(|entry| format!("{} {}", entry.epoch.get(), entry.start_offset.get())))
}

/// The line being parsed, used for error messages.
struct Line<'a> {
    number: usize,
    text: &'a str,
    shape: &'static str,
}

impl Line<'_> {
    fn error(&self, kind: ErrorKind, expected: impl Into<String>) -> CheckpointError {
        CheckpointError {
            path: None,
            line: self.number,
            expected: expected.into(),
            found: excerpt(self.text),
            kind,
        }
    }

    fn shape(&self) -> CheckpointError {
        self.error(ErrorKind::Format, format!("{:?} and nothing else", self.shape))
    }

    fn number<N: FromStr>(&self, name: &str, field: &str) -> Result<N, CheckpointError> {
        let expected = || format!("{:?} with a {}-bit number for {name}", self.shape, 8 * size_of::<N>());
        field.parse().map_err(|_| self.error(ErrorKind::Number, expected()))
    }
}

fn parse<'a>(
    bytes: &'a [u8],
    shape: &'static str,
    mut entry: impl FnMut(&Line<'a>, &[&'a str]) -> Result<(), CheckpointError>,
) -> Result<(), CheckpointError> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let line = lines_in(&bytes[..error.valid_up_to()]);
        CheckpointError {
            path: None,
            line,
            expected: "UTF-8".to_owned(),
            found: format!("byte 0x{:02x}", bytes[error.valid_up_to()]),
            kind: ErrorKind::Format,
        }
    })?;
    let mut lines = Lines::new(text).enumerate().map(|(index, text)| Line { number: index + 1, text, shape });

    let Some(version) = lines.next() else { return Ok(()) };
    if version.text.parse() != Ok(VERSION) {
        return Err(version.error(ErrorKind::Format, format!("version {VERSION}")));
    }
    let Some(count_line) = lines.next() else { return Ok(()) };
    let count: i32 =
        count_line.text.parse().map_err(|_| count_line.error(ErrorKind::Format, "the number of entries"))?;
    if count < 0 {
        return Err(count_line.error(ErrorKind::Negative, "a non-negative number of entries"));
    }

    let mut fields = Vec::with_capacity(3);
    let mut found: i64 = 0;
    for line in lines {
        fields.clear();
        split(line.text, &mut fields);
        entry(&line, &fields)?;
        found += 1;
    }
    if found != i64::from(count) {
        return Err(CheckpointError {
            path: None,
            line: 2,
            expected: format!("{count} entries"),
            found: format!("{found}"),
            kind: ErrorKind::Format,
        });
    }
    Ok(())
}

fn print(entries: impl Iterator<Item = String>) -> Vec<u8> {
    let (mut lines, mut count) = (String::new(), 0_usize);
    for entry in entries {
        lines.push_str(&entry);
        lines.push('\n');
        count += 1;
    }
    format!("{VERSION}\n{count}\n{lines}").into_bytes()
}

/// An iterator over lines with Java's semantics: `\n`, `\r\n` or `\r` ends a line, and the final terminator
/// is optional.
pub(crate) struct Lines<'a> {
    rest: &'a str,
}

impl<'a> Lines<'a> {
    pub(crate) fn new(text: &'a str) -> Lines<'a> {
        Lines { rest: text }
    }
}

impl<'a> Iterator for Lines<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        if self.rest.is_empty() {
            return None;
        }
        let Some(end) = self.rest.find(['\n', '\r']) else {
            return Some(std::mem::take(&mut self.rest));
        };
        let (line, rest) = self.rest.split_at(end);
        self.rest = rest.strip_prefix("\r\n").unwrap_or(&rest[1..]);
        Some(line)
    }
}

/// Returns the one-based line number at the end of `before`.
fn lines_in(before: &[u8]) -> usize {
    before.iter().filter(|&&byte| byte == b'\n').count() + 1
}

/// Splits a line at whitespace. Leading whitespace yields an empty first field, and trailing whitespace is
/// ignored. No entry has more than three fields, so a fourth one takes the rest of the line.
fn split<'a>(line: &'a str, fields: &mut Vec<&'a str>) {
    let blank = |c: char| matches!(c, ' ' | '\t' | '\x0b' | '\x0c');
    let mut rest = line.trim_end_matches(blank);
    while fields.len() < 3
        && let Some(end) = rest.find(blank)
    {
        fields.push(&rest[..end]);
        rest = rest[end..].trim_start_matches(blank);
    }
    fields.push(rest);
}

/// Quotes up to 80 characters of `text` for an error message.
pub(crate) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(80) {
        None => format!("{text:?}"),
        Some((end, _)) => format!("{:?}...", &text[..end]),
    }
}

/// An error from parsing a checkpoint file.
///
/// It does not imply that log data is damaged. Restore the file, or delete it to reset its values to 0.
#[derive(Clone, PartialEq, Eq)]
pub struct CheckpointError {
    path: Option<PathBuf>,
    line: usize,
    expected: String,
    found: String,
    kind: ErrorKind,
}

debug_as_message!(CheckpointError);

/// The kind of parse error. Kafka throws a different exception for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorKind {
    Format,
    Number,
    Negative,
}

impl CheckpointError {
    /// Attaches the path of the checkpoint file to the error.
    pub fn in_file(mut self, path: impl Into<PathBuf>) -> CheckpointError {
        self.path = Some(path.into());
        self
    }

    /// Returns the path of the checkpoint file, if known.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns the one-based number of the malformed line.
    pub fn line(&self) -> usize {
        self.line
    }

    /// Returns a description of the expected content.
    pub fn expected(&self) -> &str {
        &self.expected
    }

    /// Returns a description or excerpt of the actual content.
    pub fn found(&self) -> &str {
        &self.found
    }

    /// Returns the class name of the exception that Kafka throws for this error.
    ///
    /// Kafka treats a malformed file as an I/O error and takes the directory offline. A non-numeric entry
    /// field or a negative count causes an unchecked exception instead.
    pub fn kafka_name(&self) -> &'static str {
        match self.kind {
            ErrorKind::Format => "KafkaStorageException",
            ErrorKind::Number => "NumberFormatException",
            ErrorKind::Negative => "IllegalArgumentException",
        }
    }
}

impl fmt::Display for CheckpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.path {
            Some(path) => write!(f, "{}", path.display())?,
            None => f.write_str("checkpoint")?,
        }
        write!(f, ", line {}: expected {}, found {}", self.line, self.expected, self.found)
    }
}

impl std::error::Error for CheckpointError {}

#[cfg(test)]
mod tests;
