//! Finds segments that another program, such as logrotate, has renamed, compressed or moved to a subfolder.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_io_backends::{Backend, Entry, Kind};
use kseg_segment::{FileKind, Suffix, file_name};

use super::problem::Problem;
use super::report::{Finding, Report};
use super::walk::{Item, Walk};

/// The number of digits in the name of a segment.
const DIGITS: usize = 20;

/// The suffixes that Kafka and kseg add to the name of a segment.
const OWN_SUFFIXES: [&str; 5] = ["deleted", "cleaned", "swap", "cut", "tmp"];

/// The extension of each kind of compressed file, and the command that writes its contents to standard output.
const DECOMPRESSORS: [(&str, &str); 8] = [
    ("gz", "gzip -dc"),
    ("Z", "gzip -dc"),
    ("bz2", "bzip2 -dc"),
    ("xz", "xz -dc"),
    ("lzma", "xz -dc"),
    ("zst", "zstd -dc"),
    ("lz4", "lz4 -dc"),
    ("zip", "unzip -p"),
];

/// A file that is named after a segment, but that a broker does not read.
#[derive(Debug)]
pub(crate) struct RotatedSegment {
    pub(crate) path: PathBuf,
    pub(crate) base: Offset,
    size: u64,
    /// The path of the segment itself.
    original: PathBuf,
    /// The size of that file, or 0 if it is missing.
    original_size: u64,
}

impl RotatedSegment {
    /// Returns such files among the `entries` of the partition folder `dir`, and in its readable subfolders.
    pub(crate) fn find(backend: &dyn Backend, dir: &Path, entries: &[Entry]) -> Vec<RotatedSegment> {
        let mut found = Vec::new();
        for entry in entries {
            if entry.kind == Kind::Dir {
                let folder = dir.join(&entry.name);
                let moved = backend.names().list(&folder).unwrap_or_default();
                found.extend(moved.iter().filter_map(|file| Self::of(backend, dir, &folder, file)));
            } else {
                found.extend(Self::of(backend, dir, dir, entry));
            }
        }
        found
    }

    /// Adds a warning for each such file to `report`.
    pub(super) fn report_all(backend: &dyn Backend, dir: &Path, entries: &[Entry], report: &mut Report) {
        for finding in Self::find(backend, dir, entries).iter().filter_map(Self::finding) {
            report.add(finding);
        }
    }

    fn of(backend: &dyn Backend, dir: &Path, folder: &Path, entry: &Entry) -> Option<RotatedSegment> {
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
        let original_size = backend.names().stat(&original).ok().flatten().map_or(0, |stat| stat.len);
        Some(RotatedSegment {
            path: folder.join(&entry.name),
            base,
            size: entry.len,
            original,
            original_size,
        })
    }

    fn decompressor(&self) -> Option<&'static str> {
        let extension = self.path.extension()?;
        DECOMPRESSORS.iter().find(|(known, _)| extension == *known).map(|(_, command)| *command)
    }

    /// Returns a warning, unless the file is a plain copy of a segment that is still there.
    fn finding(&self) -> Option<Finding> {
        if self.decompressor().is_none() && self.size == self.original_size {
            return None;
        }
        let message =
            format!("a broker does not read this renamed or compressed segment. {}", self.way_back());
        Some(Finding::new(Problem::RotatedSegment, &self.path, message).error_if(false))
    }

    /// Explains how to restore the segment without overwriting other records.
    pub(crate) fn way_back(&self) -> String {
        let name = self.original.file_name().unwrap_or_default().display();
        let step = match self.decompressor() {
            Some(command) => format!("unpack it with `{command}` to {name}"),
            None => format!("rename it to {name}"),
        };
        let caution = match self.original_size {
            0 => "",
            _ => "; that file has data too, so save it first and compare the two with `kseg dump`",
        };
        format!(
            "To restore its records, stop the broker and {step} in the partition folder{caution}. Exclude the data directory from log rotation"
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
