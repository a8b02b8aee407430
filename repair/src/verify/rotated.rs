//! Finds segments that another program, such as logrotate, has renamed, compressed or moved to a subfolder.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{BATCH_OVERHEAD, Offset};
use kseg_io_backends::{Backend, Entry, Kind};
use kseg_log::internal::inspect::{BufferedFile, find_batch};
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use super::problem::Problem;
use super::report::{Finding, Report};
use super::walk::{Item, Walk};

/// The number of digits in the name of a segment.
const DIGITS: usize = 20;

/// The suffixes that Kafka and kseg add to the name of a segment.
const OWN_SUFFIXES: [&str; 5] = ["deleted", "cleaned", "swap", "cut", "tmp"];

/// The extension of each kind of compressed file, and the command that unpacks it.
const DECOMPRESSORS: [(&str, &str); 8] = [
    ("gz", "gzip -d"),
    ("Z", "gzip -d"),
    ("bz2", "bzip2 -d"),
    ("xz", "xz -d"),
    ("lzma", "xz -d"),
    ("zst", "zstd -d --rm"),
    ("lz4", "lz4 -d --rm"),
    ("zip", "unzip"),
];

/// A file that is named after a segment, but that a broker does not read.
#[derive(Debug)]
pub(crate) struct RotatedSegment {
    pub(crate) path: PathBuf,
    pub(crate) base: Offset,
    size: u64,
    /// The path of the segment itself.
    pub(crate) original: PathBuf,
    /// The size of that file, or 0 if it is missing.
    original_size: u64,
    state: State,
    /// Whether the same segment was rotated more than once.
    has_other_parts: bool,
}

/// What the log has in the place of a rotated file.
#[derive(Clone, Debug, PartialEq)]
enum State {
    /// Nothing: the segment is missing or empty.
    Missing,
    /// Nothing, but retention or a repair may account for that.
    Accepted,
    /// A segment with the same size and first header.
    Copied,
    /// A segment with other data.
    Occupied,
    /// This earlier segment has the records, because it was merged with the original.
    Merged(PathBuf),
}

impl RotatedSegment {
    /// Returns such files among the `entries` of the partition folder `dir`, and in its readable subfolders.
    pub(crate) fn find(backend: &dyn Backend, dir: &Path, entries: &[Entry]) -> Vec<RotatedSegment> {
        let mut found = Vec::new();
        for entry in entries {
            if entry.kind == Kind::Dir {
                let folder = dir.join(&entry.name);
                let moved = backend.names().list(&folder).unwrap_or_default();
                found.extend(moved.iter().filter_map(|file| Self::of(dir, &folder, file)));
            } else {
                found.extend(Self::of(dir, dir, entry));
            }
        }
        if found.is_empty() {
            return found;
        }

        let names = entries.iter().filter_map(|entry| parse_file_name(entry.name.to_str()?));
        let files = BTreeSet::from_iter(
            names.filter(|name| name.suffix == Suffix::None).map(|name| (name.kind, name.offset)),
        );
        let sizes = BTreeMap::from_iter(entries.iter().map(|entry| (dir.join(&entry.name), entry.len)));
        let mut counts = BTreeMap::new();
        for rotated in &found {
            *counts.entry(rotated.base).or_insert(0) += 1;
        }
        for rotated in &mut found {
            rotated.original_size = sizes.get(&rotated.original).copied().unwrap_or(0);
            rotated.state = rotated.read_state(backend, dir, &files);
            rotated.has_other_parts = counts[&rotated.base] > 1;
        }
        found
    }

    fn read_state(&self, backend: &dyn Backend, dir: &Path, files: &BTreeSet<(FileKind, Offset)>) -> State {
        if self.original_size > 0 {
            let first_header =
                |path| Some(BufferedFile::open(backend, path).ok()?.bytes(0, BATCH_OVERHEAD).ok()?.to_vec());
            let is_copy =
                self.size == self.original_size && first_header(&self.path) == first_header(&self.original);
            return if is_copy { State::Copied } else { State::Occupied };
        }

        let Some(&(_, base)) =
            files.range((FileKind::Log, Offset::ZERO)..(FileKind::Log, self.base)).next_back()
        else {
            let has = |kind| files.contains(&(kind, self.base));
            return if has(FileKind::Log) || has(FileKind::OffsetIndex) {
                State::Missing
            } else {
                State::Accepted
            };
        };
        let earlier = (base, dir.join(file_name(base, FileKind::Log, Suffix::None)));
        match find_batch(backend, &earlier, self.base) {
            Ok(Some((_, header))) if header.records_count() == Some(0) => State::Accepted,
            Ok(Some(_)) => State::Merged(earlier.1),
            // The check of the earlier segment reports an error.
            Ok(None) | Err(_) => State::Missing,
        }
    }

    /// Adds a finding for each such file to `report`.
    pub(super) fn report_all(backend: &dyn Backend, dir: &Path, entries: &[Entry], report: &mut Report) {
        for finding in Self::find(backend, dir, entries).iter().filter_map(Self::finding) {
            report.add(finding);
        }
    }

    fn of(dir: &Path, folder: &Path, entry: &Entry) -> Option<RotatedSegment> {
        let (digits, rest) = entry.name.to_str()?.split_at_checked(DIGITS)?;
        let is_own =
            rest == ".log" && folder == dir || rest.split('.').any(|part| OWN_SUFFIXES.contains(&part));
        let is_offset = digits.bytes().all(|byte| byte.is_ascii_digit());
        let is_log = rest.split(|letter: char| !letter.is_alphanumeric()).any(|part| part == "log");
        if is_own || !is_offset || !is_log || entry.kind != Kind::File || entry.len == 0 {
            return None;
        }

        let base = Offset::new(digits.parse().ok()?);
        let original = dir.join(file_name(base, FileKind::Log, Suffix::None));
        Some(RotatedSegment {
            path: folder.join(&entry.name),
            base,
            size: entry.len,
            original,
            original_size: 0,
            state: State::Missing,
            has_other_parts: false,
        })
    }

    fn decompressor(&self) -> Option<&'static str> {
        let extension = self.path.extension()?;
        DECOMPRESSORS.iter().find(|(known, _)| extension == *known).map(|(_, command)| *command)
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.state == State::Copied
    }

    /// Returns an error if the log lacks the segment, nothing for a plain copy, and otherwise a warning.
    fn finding(&self) -> Option<Finding> {
        if self.is_copy() {
            return None;
        }
        let message =
            format!("a broker does not read this renamed or compressed segment. {}", self.way_back());
        Some(
            Finding::new(Problem::RotatedSegment, &self.path, message).error_if(self.state == State::Missing),
        )
    }

    /// Explains how to restore the segment without overwriting other records.
    pub(crate) fn way_back(&self) -> String {
        if let State::Merged(segment) = &self.state {
            let name = segment.file_name().unwrap_or_default().display();
            return format!("Its offsets are now in {name}, so move it out of the data directory");
        }

        let name = self.original.file_name().unwrap_or_default().display();
        let unpack =
            self.decompressor().map_or(String::new(), |command| format!("unpack it with `{command}`, "));
        let step = if self.original_size > 0 || self.has_other_parts {
            format!(
                "and compare it with the other files for {name} using `kseg dump`. Save them all first, and then put the best copy under that name, or join consecutive parts with `cat`"
            )
        } else {
            format!("and rename it to {name} in the partition folder")
        };
        format!(
            "To restore its records, stop the broker, {unpack}{step}. Keep the owner, and exclude the data directory from log rotation. To give them up, move the file out of the data directory"
        )
    }

    /// Returns whether the file has any of the `lost` offsets, or could have them. The next segment starts at `next_base`.
    pub(crate) fn may_have(&self, backend: &dyn Backend, next_base: Offset, lost: &[Range<Offset>]) -> bool {
        let overlaps =
            |own: Range<Offset>| lost.iter().any(|lost| own.start.max(lost.start) < own.end.min(lost.end));
        if !overlaps(self.base..next_base) {
            return false;
        }
        if self.decompressor().is_some() {
            return true;
        }

        let Ok(mut walk) = Walk::open(backend, &self.path, self.base, Some(next_base), &[], true) else {
            return true;
        };
        let mut has_batches = false;
        loop {
            match walk.next() {
                Ok(Some(Item::Batch { header, .. })) => {
                    let first = header.base_offset().unwrap_or(header.last_offset());
                    if header.records_count() != Some(0) && overlaps(first..header.next_offset()) {
                        return true;
                    }
                    has_batches = true;
                }
                Ok(Some(_)) => {}
                // A file without batches has an unknown compression, unless it is a copy of the damaged segment.
                Ok(None) => return !has_batches && self.size != self.original_size,
                Err(_) => return true,
            }
        }
    }
}
