//! The segments that recovery would keep, derived from a directory listing without changing any file.
//!
//! The rules for interrupted swaps match `open/replacements.rs`. A differential test compares the two.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;

use kseg_format::Offset;
use kseg_io_backends::Kind;
use kseg_segment::{FileKind, FileName, Suffix, file_name, parse_file_name};

use super::event::{ReadError, ReadWarning, Result};
use super::partition::Partition;
use crate::error::Error;
use crate::partition::segment_swap::{SwapList, parse_list_name};

/// The number of times an operation is retried after a writer changed the files.
pub(super) const CHANGE_RETRIES: u32 = 100;

/// The `.log` or `.log.swap` file of a segment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SegmentFile {
    /// The base offset.
    pub base: Offset,
    /// The base offset of the next segment, or `None` for the active segment.
    pub next_base: Option<Offset>,
    /// The file.
    pub path: PathBuf,
    /// The size of the file when it was listed.
    pub size: u64,
}

/// A snapshot of a partition directory.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The segments in offset order.
    pub(super) segments: Vec<SegmentFile>,
    /// The base offsets of index files that have no `.log` file.
    pub(super) orphans: BTreeSet<Offset>,
    /// The base offsets of segments that are being deleted or replaced.
    pub(super) retired: BTreeSet<Offset>,
    /// The offset of the newest producer snapshot.
    pub(super) last_snapshot: Option<Offset>,
    pub(super) stored_start: Offset,
    pub(super) start_warning: Option<ReadWarning>,
    listing: Listing,
}

impl Layout {
    /// Takes a new snapshot.
    pub(super) fn reload(&self, partition: &Partition) -> Result<Layout> {
        if partition.is_file {
            return Layout::of_file(partition);
        }
        let (stored_start, start_warning) = partition.stored_start();
        Layout::from_listing(partition, self.listing.reload(partition)?, stored_start, start_warning)
    }

    fn of_file(partition: &Partition) -> Result<Layout> {
        let path = partition.dir.clone();
        let mut scanner = partition.scan(&path)?;
        let base = match path.file_name().and_then(|name| parse_file_name(name.to_str()?)) {
            Some(name) => name.offset,
            None => scanner
                .header()?
                .and_then(|header| header.base_offset())
                .unwrap_or_default()
                .max(Offset::ZERO),
        };
        let segments = vec![SegmentFile { base, next_base: None, path, size: scanner.end() }];
        Ok(Layout { segments, stored_start: base, ..Layout::default() })
    }

    pub(super) fn from_listing(
        partition: &Partition,
        listing: Listing,
        stored_start: Offset,
        start_warning: Option<ReadWarning>,
    ) -> Result<Layout> {
        let swap = listing.committed_swap(partition)?;
        let mut retired = swap.old.clone();
        let mut logs = BTreeMap::new();
        for (file, (name, size)) in listing.files.iter().filter(|(file, _)| file.kind == FileKind::Log) {
            let live = match file.suffix {
                Suffix::None => !retired.contains(&file.offset),
                Suffix::Swap => swap.new.contains(&file.offset),
                Suffix::Deleted | Suffix::Cleaned => false,
            };
            // A `.log.swap` file sorts after the `.log` file that it replaces.
            if live {
                logs.insert(file.offset, (name, *size));
            }
        }
        retired.extend(swap.new.into_iter().chain(listing.offsets(FileKind::Log, Suffix::Deleted)));
        let next_bases = logs.keys().copied().skip(1).map(Some).chain([None]);
        let segments = logs
            .iter()
            .zip(next_bases)
            .map(|((&base, &(name, size)), next_base)| SegmentFile {
                base,
                next_base,
                path: partition.dir.join(name),
                size,
            })
            .collect();
        let orphans = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TxnIndex]
            .into_iter()
            .flat_map(|kind| {
                // Deletion renames the `.log` file first. An index that has a `.deleted` twin belongs to a newer segment,
                // which is lost unless compaction or retention is deleting it too.
                let is_kept = |base: &Offset| !swap.old.contains(base) && logs.range(..base).next().is_some();
                let renamed: BTreeSet<_> = listing.offsets(kind, Suffix::Deleted).filter(is_kept).collect();
                let retired = &retired;
                listing
                    .offsets(kind, Suffix::None)
                    .filter(move |base| !retired.contains(base) || renamed.contains(base))
            })
            .filter(|base| !logs.contains_key(base))
            .collect();
        let last_snapshot = listing.offsets(FileKind::Snapshot, Suffix::None).max();
        Ok(Layout { segments, orphans, retired, last_snapshot, stored_start, start_warning, listing })
    }

    /// Returns the log start offset.
    pub(super) fn start(&self) -> Offset {
        self.segments.first().map_or(self.stored_start, |first| first.base.max(self.stored_start))
    }

    /// Returns the last segment that starts at or before `offset`.
    pub(super) fn segment_of(&self, offset: Offset) -> Option<&SegmentFile> {
        self.segments[..self.segments.partition_point(|segment| segment.base <= offset)].last()
    }
}

/// The base offsets of the segments that an unfinished swap removes and adds.
#[derive(Default)]
struct Swap {
    old: BTreeSet<Offset>,
    new: BTreeSet<Offset>,
}

/// The recognized files of a partition directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The name and size of each segment file.
    files: BTreeMap<FileName, (String, u64)>,
    /// The name of each `.sources` file.
    swap_lists: BTreeMap<(Offset, Suffix), String>,
}

impl FromIterator<(String, u64)> for Listing {
    fn from_iter<I: IntoIterator<Item = (String, u64)>>(files: I) -> Listing {
        let mut listing = Listing::default();
        for (name, len) in files {
            if let Some(file) = parse_file_name(&name) {
                // If two names parse to the same offset, the zero-padded one wins.
                if !listing.files.contains_key(&file)
                    || name == file_name(file.offset, file.kind, file.suffix)
                {
                    listing.files.insert(file, (name, len));
                }
            } else if let Some(list) = parse_list_name(&name) {
                listing.swap_lists.insert(list, name);
            }
        }
        listing
    }
}

impl Listing {
    /// Lists the directory until two listings agree, because one listing can miss a file that is being renamed.
    fn reload(&self, partition: &Partition) -> Result<Listing> {
        let mut previous = Listing::read(partition)?;
        if previous.agrees_with(self) {
            return Ok(previous);
        }
        let newest = previous.files.keys().next_back().map(|file| file.offset);
        for _ in 0..CHANGE_RETRIES {
            let mut current = Listing::read(partition)?;
            // Keep at most one newer segment, or the listings would never agree while a writer rolls quickly.
            let limit = current.offsets(FileKind::Log, Suffix::None).find(|base| Some(*base) > newest);
            current.files.retain(|file, _| limit.is_none_or(|limit| file.offset <= limit));
            if current.agrees_with(&previous) {
                return Ok(current);
            }
            previous = current;
        }
        Err(ReadError::Changed { path: partition.dir.clone() })
    }

    fn agrees_with(&self, other: &Listing) -> bool {
        let relevant = |file: &&FileName| file.suffix != Suffix::Deleted;
        self.swap_lists == other.swap_lists
            && self.files.keys().filter(relevant).eq(other.files.keys().filter(relevant))
    }

    fn read(partition: &Partition) -> Result<Listing> {
        let not_a_directory =
            |found| ReadError::Log(Error::NotADirectory { path: partition.dir.clone(), found });
        let entries = partition.backend.names().list(&partition.dir).map_err(|error| match error.kind() {
            ErrorKind::NotFound => not_a_directory("nothing: it does not exist"),
            ErrorKind::NotADirectory => not_a_directory("a file"),
            _ => error.into(),
        })?;
        let files = entries.into_iter().filter(|entry| entry.kind == Kind::File);
        Ok(files.filter_map(|entry| Some((entry.name.into_string().ok()?, entry.len))).collect())
    }

    fn offsets(&self, kind: FileKind, suffix: Suffix) -> impl Iterator<Item = Offset> {
        self.files
            .keys()
            .filter(move |file| file.kind == kind && file.suffix == suffix)
            .map(|file| file.offset)
    }

    /// Returns the swap that recovery would complete. It is empty if recovery would roll back.
    fn committed_swap(&self, partition: &Partition) -> Result<Swap> {
        let list = |wanted| self.swap_lists.iter().find(|((_, suffix), _)| *suffix == wanted);
        if let Some((_, name)) = list(Suffix::Swap) {
            let bytes =
                partition.read(name)?.ok_or_else(|| ReadError::Changed { path: partition.dir.join(name) })?;
            if let Some(SwapList { old, new }) = SwapList::parse(&bytes) {
                let old = old.into_iter().filter(|base| !new.contains_key(base)).collect();
                return Ok(Swap { old, new: new.into_keys().collect() });
            }
        }
        let mut swap = Swap::default();
        if list(Suffix::Cleaned).is_some() {
            return Ok(swap);
        }
        // Kafka writes no list. Its `.swap` files before the first `.cleaned` file replace the segments that they overlap.
        let mut end = Offset::ZERO;
        let cleaned = self.files.keys().find(|file| file.suffix == Suffix::Cleaned).map(|file| file.offset);
        for (file, (name, _)) in &self.files {
            if (file.kind, file.suffix) == (FileKind::Log, Suffix::Swap)
                && cleaned.is_none_or(|first| file.offset < first)
            {
                let mut scanner = partition.scan(&partition.dir.join(name))?;
                let mut next = file.offset;
                while let Some(header) = scanner.header()? {
                    next = header.next_offset();
                    scanner.advance(&header);
                }
                end = end.max(next);
                swap.new.insert(file.offset);
            }
        }
        if let Some(&start) = swap.new.first() {
            swap.old = self
                .files
                .keys()
                .map(|file| file.offset)
                .filter(|base| (start..end).contains(base))
                .collect();
        }
        Ok(swap)
    }
}
