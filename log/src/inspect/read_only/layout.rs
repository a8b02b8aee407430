//! The segments that recovery would keep, derived from a directory listing without changing any file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, Entry, Kind};
use kseg_segment::{FileKind, FileName, Suffix, file_name, parse_file_name};

use super::event::{ReadError, ReadWarning, Result};
use super::journal::{Hidden, check_needed_frame, waiting_records};
use super::left_over::take_left_over;
use super::partition::Partition;
use super::snapshot::Stamp;
use super::tail::{Journalled, Polled};
use super::unfinished::{Progress, progress};
use crate::error::Error;
use crate::files::manifest::PartitionClaim;
use crate::files::segment_names::parse_own_name;
use crate::files::swap_list::outcome::SwapOutcome;
use crate::files::swap_list::parse_list_name;
use crate::own_files::PENDING;
use crate::sync::Mutex;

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
#[derive(Clone, Debug, Default)]
pub(super) struct Layout {
    pub(super) set: Arc<SegmentSet>,
    pub(super) stored_start: Offset,
    pub(super) start_warning: Option<ReadWarning>,
    /// The offsets that the journal had before the directory was checked.
    pub(super) journalled: Option<Journalled>,
    pub(super) hidden: Hidden,
}

impl Deref for Layout {
    type Target = SegmentSet;

    fn deref(&self) -> &SegmentSet {
        &self.set
    }
}

/// The result of one listing. Snapshots share it while the folder is unchanged.
#[derive(Debug, Default)]
pub(super) struct SegmentSet {
    /// The segments in offset order.
    pub(super) segments: Vec<SegmentFile>,
    /// The base offsets of index files that have no `.log` file.
    pub(super) orphans: BTreeSet<Offset>,
    /// The base offsets of segments that are being deleted or replaced.
    pub(super) retired: BTreeSet<Offset>,
    /// The offset of the newest producer snapshot.
    pub(super) last_snapshot: Option<Offset>,
    /// The offset up to which readers have synced the sealed segments.
    pub(super) synced: Mutex<Offset>,
    /// The largest timestamp of each sealed segment that a search has passed, by base offset.
    pub(super) max_timestamps: Mutex<BTreeMap<Offset, (Stamp, Option<Timestamp>)>>,
    listing: Listing,
}

impl SegmentSet {
    /// Returns whether the same names always give these segments. The outcome of a swap also depends on the contents of
    /// files, and the remains of an earlier copy depend on their sizes.
    fn follows_from_names(&self, final_claim: Option<&PartitionClaim>) -> bool {
        let has_swap = !self.listing.swap_lists.is_empty()
            || self.listing.files.keys().any(|file| file.suffix == Suffix::Swap);
        let Some(PartitionClaim { offsets, segments: Some(claimed) }) = final_claim else { return !has_swap };

        let is_expected = |segment: &SegmentFile| {
            segment.base <= offsets.start
                || (segment.base == offsets.end && segment.size == 0)
                || claimed.binary_search_by_key(&segment.base, |claim| claim.offsets.start).is_ok()
        };
        !has_swap && self.segments.iter().all(is_expected)
    }
}

impl Layout {
    /// Takes a new snapshot.
    pub(super) fn reload(&self, partition: &Partition) -> Result<Layout> {
        if partition.is_file {
            return Layout::of_file(partition);
        }
        let Polled { journalled, deleted_before, hidden } = partition.poll_journal()?;
        // The records move from the journal to the data directory and then to the folder, so the checks have that order.
        partition.check_parked()?;

        let (stored_start, start_warning, final_claim) = partition.stored_start();
        let stored_start = stored_start.max(deleted_before);
        let set = self.current_set(partition, final_claim)?;
        let layout = Layout { set, stored_start, start_warning, journalled, hidden };

        if layout.start() < hidden.deleted_before {
            check_needed_frame(&*partition.backend, &partition.dir, hidden, layout.start())?;
        }
        Ok(layout)
    }

    /// Returns the current segments. Lists the folder only if it may have changed.
    pub(super) fn current_set(
        &self,
        partition: &Partition,
        final_claim: Option<Arc<PartitionClaim>>,
    ) -> Result<Arc<SegmentSet>> {
        let memo = &partition.cache.segments;
        let folder = Stamp::settled(&*partition.backend, &partition.dir).filter(Stamp::exists);
        let key = folder.map(|folder| (folder, final_claim.clone()));
        if let Some(set) = memo.get(|known| Some(known) == key.as_ref()) {
            return Ok(set);
        }
        memo.clear();

        let listing = self.listing.reload(partition, final_claim.as_deref(), folder)?;
        let set = Layout::from_listing(partition, listing)?.set;

        if let Some(key) = key
            && set.follows_from_names(final_claim.as_deref())
        {
            memo.set(key, Arc::clone(&set));
        }
        Ok(set)
    }

    /// Returns the offset after the journalled records, or 0.
    pub(super) fn journalled_end(&self) -> Offset {
        self.journalled.as_ref().map_or(Offset::ZERO, |journalled| journalled.offsets.end)
    }

    /// Treats damage in the active segment as its end if the journal has the records, as after a torn write, or if a
    /// running writer is still writing them.
    pub(super) fn unless_unfinished<T: Default>(
        &self,
        partition: &Partition,
        result: Result<T>,
    ) -> Result<T> {
        let Err(
            ReadError::InvalidBatch { path, position, offset, .. }
            | ReadError::InvalidSegment { path, position, offset, .. },
        ) = &result
        else {
            return result;
        };

        let is_active = self.segments.last().is_some_and(|active| active.path == *path);
        let is_journalled =
            self.journalled.as_ref().is_some_and(|journalled| journalled.offsets.contains(offset));
        if !is_active {
            return result;
        }
        if is_journalled {
            return Ok(T::default());
        }

        match progress(&*partition.backend, &partition.scan(path)?.file, *position, *offset)? {
            Progress::Unfinished => Ok(T::default()),
            // The checksum does not cover the offsets, so it refutes only an invalid batch.
            Progress::Complete if matches!(result, Err(ReadError::InvalidBatch { .. })) => Ok(T::default()),
            Progress::Complete | Progress::Unexplained => result,
        }
    }

    fn of_file(partition: &Partition) -> Result<Layout> {
        let path = partition.dir.clone();
        let mut scanner = partition.scan(&path)?;
        let first =
            scanner.header()?.map(|header| header.base_offset().unwrap_or_default().max(Offset::ZERO));
        let named = path.file_name().and_then(|name| parse_file_name(name.to_str()?)).map(|name| name.offset);
        let fits = |named: &Offset| !partition.is_copy || first.is_none_or(|first| *named <= first);
        let base = named.filter(fits).or(first).unwrap_or_default();
        let segments = vec![SegmentFile { base, next_base: None, path, size: scanner.end() }];
        let set = Arc::new(SegmentSet { segments, ..SegmentSet::default() });
        Ok(Layout { set, stored_start: base, ..Layout::default() })
    }

    pub(super) fn from_listing(partition: &Partition, listing: Listing) -> Result<Layout> {
        if let Some(journal) =
            partition.journal.as_ref().filter(|_| listing.has_pending && partition.pending().is_none())
        {
            return Err(waiting_records(&partition.dir, &journal.root, PENDING.as_ref()));
        }

        Layout::of_listing(&*partition.backend, &partition.dir, listing).map_err(|error| match error {
            Error::Io(error) if error.kind() == ErrorKind::NotFound => {
                ReadError::Changed { path: error.path().into() }
            }
            Error::Segment { source: kseg_segment::Error::Io(error), .. } => error.into(),
            other => ReadError::Log(other),
        })
    }

    /// Returns the layout of the folder `dir`, without its stored start offset.
    pub(super) fn of_listing(backend: &dyn Backend, dir: &Path, listing: Listing) -> Result<Layout, Error> {
        let swap = listing.swap_outcome(backend, dir)?;
        let (mut logs, mut retired) = (BTreeMap::new(), BTreeSet::new());
        for (&file, (name, size)) in &listing.files {
            let is_log = file.kind == FileKind::Log;
            // A `.log.swap` file sorts after the `.log` file that it replaces.
            if is_log && swap.keeps(file) {
                logs.insert(file.offset, (name, *size));
            }
            let is_renamed =
                file.suffix == Suffix::Deleted || file.suffix == Suffix::Swap && swap.keeps(file);
            if is_log && is_renamed || swap.removes(file.offset) || swap.adds(file.offset) {
                retired.insert(file.offset);
            }
        }
        let next_bases = logs.keys().copied().skip(1).map(Some).chain([None]);
        let segments = logs
            .iter()
            .zip(next_bases)
            .map(|((&base, &(name, size)), next_base)| SegmentFile {
                base,
                next_base,
                path: dir.join(name),
                size,
            })
            .collect();
        let orphans = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TxnIndex]
            .into_iter()
            .flat_map(|kind| {
                // Deletion renames the `.log` file first. An index that has a `.deleted` twin belongs to a newer segment,
                // which is lost unless compaction or retention is deleting it too.
                let is_kept = |base: &Offset| !swap.removes(*base) && logs.range(..base).next().is_some();
                let renamed: BTreeSet<_> = listing.offsets(kind, Suffix::Deleted).filter(is_kept).collect();
                let retired = &retired;
                listing
                    .offsets(kind, Suffix::None)
                    .filter(move |base| !retired.contains(base) || renamed.contains(base))
            })
            .filter(|base| !logs.contains_key(base))
            .collect();
        let last_snapshot = listing.offsets(FileKind::Snapshot, Suffix::None).max();
        let set = SegmentSet { segments, orphans, retired, last_snapshot, listing, ..SegmentSet::default() };
        Ok(Layout { set: Arc::new(set), ..Layout::default() })
    }

    /// Returns whether the folder has any segment, index or producer snapshot.
    pub(super) fn has_files(&self) -> bool {
        !self.listing.files.is_empty()
    }

    /// Returns whether the sealed segment at `base` is empty, although its time index has an entry.
    pub(super) fn is_emptied(&self, base: Offset) -> bool {
        let size = |kind| {
            let name = FileName { offset: base, kind, suffix: Suffix::None };
            self.listing.files.get(&name).map(|(_, size)| *size)
        };
        // During a swap, the two files can belong to different segments.
        size(FileKind::Log) == Some(0)
            && size(FileKind::TimeIndex) > Some(0)
            && self.listing.files.keys().all(|file| file.suffix != Suffix::Swap)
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

/// The recognized files of a partition directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The name and size of each segment file.
    files: BTreeMap<FileName, (String, u64)>,
    /// The name of each `.sources` file.
    swap_lists: BTreeMap<(Offset, Suffix), String>,
    /// Whether a replay has moved journalled records to the pending file.
    has_pending: bool,
}

impl Listing {
    pub(super) fn of(entries: Vec<Entry>) -> Listing {
        let mut listing = Listing::default();
        for Entry { name, len, .. } in entries.into_iter().filter(|entry| entry.kind == Kind::File) {
            let Ok(name) = name.into_string() else { continue };
            if let Some(file) = parse_file_name(&name) {
                // If two names parse to the same offset, the zero-padded one wins.
                if !listing.files.contains_key(&file)
                    || name == file_name(file.offset, file.kind, file.suffix)
                {
                    listing.files.insert(file, (name, len));
                }
            } else if let Some(list) = parse_list_name(&name) {
                listing.swap_lists.insert(list, name);
            } else if name == PENDING {
                listing.has_pending = true;
            }
        }
        listing
    }

    /// Lists the directory until two listings agree, because one listing can miss a file that is being renamed.
    ///
    /// One listing is enough if the `folder` still has the settled stamp that it had before.
    fn reload(
        &self,
        partition: &Partition,
        final_claim: Option<&PartitionClaim>,
        folder: Option<Stamp>,
    ) -> Result<Listing> {
        let mut previous = Listing::read(partition, final_claim)?;
        let is_unchanged = |before| Stamp::settled(&*partition.backend, &partition.dir) == Some(before);
        if previous.agrees_with(self) || folder.is_some_and(is_unchanged) {
            return Ok(previous);
        }
        let newest = previous.files.keys().next_back().map(|file| file.offset);
        for _ in 0..CHANGE_RETRIES {
            let mut current = Listing::read(partition, final_claim)?;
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

    fn read(partition: &Partition, final_claim: Option<&PartitionClaim>) -> Result<Listing> {
        let listed =
            partition.backend.names().list(&partition.dir).map_err(|error| partition.folder_error(error))?;

        let mut entries = Vec::with_capacity(listed.len());
        for entry in listed {
            let is_own = parse_own_name(&*partition.backend, &partition.dir, &entry)?.is_some();
            if is_own || entry.name.to_str().and_then(parse_file_name).is_none() {
                entries.push(entry);
            }
        }

        // A writer may have opened the store since the claim was read.
        let left_over = take_left_over(&*partition.backend, &partition.dir, final_claim, &mut entries);
        let left_over = left_over.map_err(ReadError::Log)?;
        if !left_over.is_empty() && partition.stored_start().2.as_deref() != final_claim {
            entries.extend(left_over);
        }
        Ok(Listing::of(entries))
    }

    fn offsets(&self, kind: FileKind, suffix: Suffix) -> impl Iterator<Item = Offset> {
        self.files
            .keys()
            .filter(move |file| file.kind == kind && file.suffix == suffix)
            .map(|file| file.offset)
    }

    fn swap_outcome(&self, backend: &dyn Backend, dir: &Path) -> Result<SwapOutcome, Error> {
        let files = self.files.iter().map(|(file, (name, _))| (name.as_str(), *file));
        let lists = self.swap_lists.iter().map(|((_, suffix), name)| (name.as_str(), *suffix));
        SwapOutcome::read(backend, dir, files, lists)
    }
}
