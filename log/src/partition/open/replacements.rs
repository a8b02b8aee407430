//! Finishing or rolling back interrupted deletions, compactions, swaps and splits.

use std::path::{Path, PathBuf};

use kseg_format::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{Offset, PartitionMetadata};
use kseg_io_backends::{Backend, Entry, Kind, OpenHow};
use kseg_segment::{FileKind, FileName, Headers, Suffix, file_name, parse_file_name};

use super::LoadReport;
use crate::error::{Error, Result};
use crate::partition::segment_swap::{SwapList, parse_list_name};

/// The name of a segment's file, its parsed form, and the file's size.
pub(crate) type SegmentFile = (String, FileName, u64);

/// A partition folder whose segments are not open.
pub(crate) struct Folder<'a> {
    pub(crate) backend: &'a dyn Backend,
    pub(crate) dir: &'a Path,
    pub(crate) report: &'a mut LoadReport,
}

impl Folder<'_> {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Lists the segment files with their parsed names and sizes. Reports unrecognized files and
    /// subdirectories.
    fn files(&mut self) -> Result<Vec<SegmentFile>> {
        self.files_among(self.backend.names().list(self.dir)?)
    }

    fn files_among(&mut self, entries: Vec<Entry>) -> Result<Vec<SegmentFile>> {
        let mut files = Vec::new();
        let mut unknown = Vec::new();
        for entry in entries {
            let Some(name) = entry.name.to_str().filter(|_| entry.kind == Kind::File) else {
                unknown.push(self.dir.join(&entry.name));
                continue;
            };
            match parse_file_name(name) {
                Some(parsed) => files.push((name.to_string(), parsed, entry.len)),
                // An unfinished checkpoint write. The original file is still valid.
                None if name.strip_suffix(".tmp") == Some(LEADER_EPOCHS) => self.remove(name)?,
                None if is_auxiliary_file(name) || parse_list_name(name).is_some() => {}
                None => unknown.push(self.path(name)),
            }
        }
        unknown.sort();
        self.report.unknown = unknown;
        files.sort();
        Ok(files)
    }

    /// Resolves interrupted operations. A kseg swap is described by its manifest (see `segment_swap.rs`). A
    /// swap without one is Kafka's, and is resolved from the offsets in its files. Returns the files that remain.
    pub(crate) fn finish_replacements(&mut self) -> Result<Vec<SegmentFile>> {
        let entries = self.backend.names().list(self.dir)?;
        let is_unfinished = |name: &str| {
            parse_list_name(name).is_some()
                || parse_file_name(name).is_some_and(|parsed| parsed.suffix != Suffix::None)
        };
        if !entries.iter().filter_map(|entry| entry.name.to_str()).any(is_unfinished) {
            return self.files_among(entries);
        }
        let lists = self.lists(entries)?;
        if let Some((_, list)) = lists.iter().find(|(suffix, _)| *suffix == Suffix::Swap)
            && let Some(list) = list
        {
            self.finish_swap(list)?;
        } else {
            let undone = lists.iter().any(|(suffix, _)| *suffix == Suffix::Cleaned);
            self.finish_swaps_of_kafka(undone)?;
        }
        if !lists.is_empty() {
            // Make the outcome durable before deleting the manifests.
            self.backend.names().sync_dir(self.dir)?;
            for entry in self.backend.names().list(self.dir)? {
                if entry.name.to_str().and_then(parse_list_name).is_some() {
                    self.backend.names().remove(&self.dir.join(entry.name))?;
                }
            }
            self.backend.names().sync_dir(self.dir)?;
        }
        self.files()
    }

    /// Reads the swap manifests among the `entries` of the directory.
    fn lists(&self, entries: Vec<Entry>) -> Result<Vec<(Suffix, Option<SwapList>)>> {
        /// A sanity limit on the file size. Each segment takes at most 64 bytes.
        const LIMIT: u64 = 16 * 1024 * 1024;
        let names = self.backend.names();
        let mut lists = Vec::new();
        for entry in entries {
            let Some((_, suffix)) = entry.name.to_str().and_then(parse_list_name) else { continue };
            let bytes = names.read(&self.dir.join(&entry.name), LIMIT)?;
            lists.push((suffix, bytes.and_then(|bytes| SwapList::parse(&bytes))));
        }
        Ok(lists)
    }

    /// Finishes a committed swap by deleting the old segments and renaming the new ones.
    fn finish_swap(&mut self, list: &SwapList) -> Result<()> {
        let files = self.files()?;
        let present = |offset, kind, suffix| {
            files
                .iter()
                .any(|f| f.1 == FileName { offset, kind, suffix })
                .then(|| file_name(offset, kind, suffix))
        };
        for (name, parsed, _) in &files {
            let old = list.old.contains(&parsed.offset) && !list.new.contains_key(&parsed.offset);
            let goes = match parsed.suffix {
                Suffix::Deleted | Suffix::Cleaned => true,
                Suffix::None => old,
                Suffix::Swap => !list.new.contains_key(&parsed.offset),
            };
            if goes {
                self.remove(name)?;
            }
        }
        for (&base, kinds) in &list.new {
            for kind in FileKind::OF_SEGMENT {
                match (present(base, kind, Suffix::Swap), present(base, kind, Suffix::None)) {
                    (Some(swap), _) => {
                        let to = self.path(&file_name(base, kind, Suffix::None));
                        self.backend.names().rename(&self.path(&swap), &to)?;
                        self.report.completed.push(to);
                    }
                    // A file of the old segment that has no counterpart in the new one.
                    (None, Some(name)) if !kinds.contains(&kind) => self.remove(&name)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Resolves swaps by Kafka's rules. If `undone` is set, all `.swap` files are discarded.
    fn finish_swaps_of_kafka(&mut self, undone: bool) -> Result<()> {
        let files = self.files()?;
        let min_cleaned = files.iter().filter(|f| f.1.suffix == Suffix::Cleaned).map(|f| f.1.offset).min();
        for (name, parsed, _) in &files {
            let goes = match parsed.suffix {
                Suffix::Deleted | Suffix::Cleaned => true,
                // A replacement is incomplete while any part of it is still `.cleaned`.
                Suffix::Swap => undone || min_cleaned.is_some_and(|min| parsed.offset >= min),
                Suffix::None => false,
            };
            if goes {
                self.remove(name)?;
            }
        }
        let files = self.files()?;
        let mut range: Option<(Offset, Offset)> = None;
        for (_, parsed, size) in &files {
            if parsed.suffix == Suffix::Swap && parsed.kind == FileKind::Log {
                let next = self.next_offset_of_swap(parsed.offset, *size)?;
                let (min, max) = range.unwrap_or((parsed.offset, next));
                range = Some((min.min(parsed.offset), max.max(next)));
            }
        }
        if let Some((min, max)) = range {
            for (name, parsed, _) in &files {
                if parsed.suffix != Suffix::Swap && min <= parsed.offset && parsed.offset < max {
                    self.remove(name)?;
                }
            }
        }
        for (name, parsed, _) in files.iter().filter(|f| f.1.suffix == Suffix::Swap) {
            let to = self.path(&file_name(parsed.offset, parsed.kind, Suffix::None));
            self.backend.names().rename(&self.path(name), &to)?;
            self.report.completed.push(to);
        }
        if range.is_some() {
            self.backend.names().sync_dir(self.dir)?;
        }
        Ok(())
    }

    /// Scans the batch headers of a `.log.swap` file and returns the offset after its last batch.
    fn next_offset_of_swap(&self, base: Offset, size: u64) -> Result<Offset> {
        let path = self.path(&file_name(base, FileKind::Log, Suffix::Swap));
        let file = self.backend.open(&path, OpenHow::Read)?;
        let mut walk = Headers::new(&*file, 0, size);
        let mut next = base;
        loop {
            match walk.next() {
                Ok(Some((_, header))) => next = header.next_offset(),
                // Trailing bytes, such as preallocated space in a split segment, do not extend the range.
                Ok(None) | Err(kseg_segment::Error::Corrupt { .. }) => return Ok(next),
                Err(source) => return Err(Error::Segment { dir: self.dir.to_owned(), source }),
            }
        }
    }

    pub(super) fn remove(&mut self, name: &str) -> Result<()> {
        let path = self.path(name);
        self.backend.names().remove(&path)?;
        self.report.removed.push(path);
        Ok(())
    }
}

/// Returns whether `name` is a known non-segment file: metadata, a checkpoint, its temporary file or a `.cut`
/// file.
fn is_auxiliary_file(name: &str) -> bool {
    let base = name.strip_suffix(".tmp").unwrap_or(name);
    base == LEADER_EPOCHS
        || base == super::checkpoint::FILE_NAME
        || base == PartitionMetadata::FILE_NAME
        || base == crate::partition::journal::restore::PENDING_FILE
        || base == crate::partition::start_file::FILE_NAME
        || name.ends_with(".checkpoint")
        || is_cut(base)
}

/// Returns whether `name` ends in `.cut` or `.cut.N`.
fn is_cut(name: &str) -> bool {
    let base = match name.rsplit_once('.') {
        Some((base, number)) if !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()) => base,
        _ => name,
    };
    base.ends_with(".cut")
}
