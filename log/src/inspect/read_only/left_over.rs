//! The files of another moment, which remain when a closed log or directory is copied over a folder.
//!
//! `cp -a`, `tar x` and `rsync -a` replace the files that their source has, and remove no other. The folder then has the whole
//! closed state, and some files from before or after it. One rule applies to every kind of log: **the record of the clean close
//! decides, and a file that it does not vouch for is no part of the log.** Readers skip such a file, and writers rename it.
//!
//! | Log | Record of the close |
//! |---|---|
//! | A partition of a store or an unreplicated `LogDir` | Its claim in the manifest |
//! | A partition of a replica's `LogDir` | Its entries in Kafka's checkpoints, which list no segments |
//! | A standalone `Log` | `kseg-state` |
//! | A `RollingLog` | `kseg-rolling-checkpoint` |
//!
//! | File | Is left over if |
//! |---|---|
//! | A segment | Each claimed segment has its size, and this one starts inside one of them or after their end |
//! | An index or a producer snapshot | Its segment is left over, or its offset is after that end |
//! | A snapshot with producers | `kseg-state` shows that the log had none at its offset, so the copy had no file to replace it |
//! | `kseg-log-start`, or a `kseg-state` in a data directory | Its log start is higher than the record's, and neither the first segment nor the leader epochs confirm it |
//! | A `kseg-state` in a data directory | Each claimed segment has its size, and its recovery point is after their end |
//! | The files of an unfinished swap | The segments meet their claim, because a clean close leaves no swap |
//! | Pending records | A segment is left over too, the log has no topic id, or its closed store is a copy |
//!
//! [`copied`](super::snapshot::copied) has the rules for the folders and the shared files of a data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::producer_snapshot::{ENTRY_LEN, HEADER_LEN};
use kseg_io_backends::{Backend, Entry, IoError};
use kseg_segment::internal::is_foreign_index;
use kseg_segment::{BatchReader, FileKind, RollingLog, Suffix, file_name};

use super::file::BufferedFile;
use super::hints::end_before;
use super::layout::SegmentFile;
use super::losses::first_epoch_start;
use crate::error::{Error, Result};
use crate::files::manifest::PartitionClaim;
use crate::files::segment_names::list_folder;
use crate::files::segment_names::parse_padded_name;
use crate::files::start_file::StartFile;
use crate::files::state::{LogState, files_of};
use crate::inspect::rolling::is_rolling_log;
use crate::own_files::{LOG_START, PENDING, ROLLING_CHECKPOINT, STATE};

/// The reason that is reported for each such file.
pub const LEFT_OVER: &str = "it is from another moment than the closed state that was copied over it";

/// The contents of a folder according to the log's own checkpoint.
pub(crate) struct ClosedFolder {
    pub(crate) claim: PartitionClaim,
    /// Whether each sealed segment was found to end where the next one starts.
    pub(crate) is_contiguous: bool,
    no_producers: Option<(Offset, Offset)>,
}

impl ClosedFolder {
    /// Returns the contents of a standalone log, if its `state` was closed and the `entries` have its last segment unchanged.
    pub(crate) fn of_log(
        backend: &dyn Backend,
        folder: &Path,
        state: &LogState,
        entries: &[Entry],
    ) -> Result<Option<ClosedFolder>> {
        let sizes = segment_sizes(entries);
        let Some((last, _)) = state.closed_at.filter(|(base, size)| sizes.get(base) == Some(size)) else {
            return Ok(None);
        };
        let offsets = state.log_start..state.recovery_point;

        // A broker may have rolled. It writes only to a folder with a topic id.
        if has(entries, PartitionMetadata::FILE_NAME) && sizes.keys().next_back() != Some(&last) {
            return Ok(Some(ClosedFolder {
                claim: PartitionClaim { offsets, segments: None },
                is_contiguous: false,
                no_producers: None,
            }));
        }

        let mut segments = Vec::from_iter(sizes.range(..=last).map(|(&base, &size)| (base, size)));
        let mut is_contiguous = false;
        if let Some(first) = state.complete_from {
            if first <= state.log_start && sizes.contains_key(&first) {
                segments.retain(|&(base, _)| base >= first);
            }
            (segments, is_contiguous) = without_merged(backend, folder, &segments)?;
        }

        // The swap of a broker may have removed a segment, which only a log without gaps would show.
        let claim = match !is_contiguous && entries.iter().any(is_swap) {
            true => PartitionClaim { offsets, segments: None },
            false => {
                // A segment can also start inside one whose records are all deleted.
                let first = segments.first().map_or(offsets.start, |first| first.0.min(offsets.start));
                let all = PartitionClaim::of_files(first..offsets.end, &segments);
                PartitionClaim { offsets, ..all }
            }
        };
        Ok(Some(ClosedFolder { claim, is_contiguous, no_producers: state.no_producers }))
    }

    /// Removes the `entries` of `folder` that are left over, and returns their paths.
    pub(crate) fn take_all(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        state: Option<LogState>,
        entries: &mut Vec<Entry>,
    ) -> Result<Vec<PathBuf>> {
        let mut paths = take_all(backend, folder, &self.claim, state, entries)?;
        paths.extend(self.take_snapshots(entries).iter().map(|entry| folder.join(&entry.name)));
        Ok(paths)
    }

    /// Removes and returns the snapshots that have producers at an offset where the log had none.
    fn take_snapshots(&self, entries: &mut Vec<Entry>) -> Vec<Entry> {
        // The snapshot at the first offset can have the producers that have expired there.
        let is_inside =
            |offset| self.no_producers.is_some_and(|(first, last)| first < offset && offset <= last);
        let is_left_over = |entry: &mut Entry| {
            let has_producers = entry.len > HEADER_LEN as u64 && has_snapshot_len(entry);
            let is_snapshot = entry.name.as_encoded_bytes().ends_with(b".snapshot");
            is_snapshot && has_producers && base_of(entry).is_some_and(is_inside)
        };
        entries.extract_if(.., is_left_over).collect()
    }
}

/// Removes and returns the `entries` of `folder` that are left over from the segments of another moment.
///
/// `claim` is the [final claim](super::snapshot::DirSnapshot::final_claim) of its data directory. Without one that lists the
/// segments, the folder's own checkpoint decides.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn take_left_over(
    backend: &dyn Backend,
    folder: &Path,
    claim: Option<&PartitionClaim>,
    entries: &mut Vec<Entry>,
) -> Result<Vec<Entry>> {
    if let Some(claim) = claim.filter(|claim| claim.segments.is_some()) {
        let mut left_over = take_own_unclaimed(backend, folder, claim, entries)?;
        if read_state(backend, folder, entries)?.is_some_and(|state| is_ahead(&state, claim, entries)) {
            left_over.extend(entries.extract_if(.., |entry| entry.name == STATE));
        }
        return Ok(left_over);
    }

    if has(entries, ROLLING_CHECKPOINT) && is_rolling_log(backend, folder) {
        // Other checks report an unreadable checkpoint.
        let bases = RollingLog::left_over(backend, folder).unwrap_or_default();
        let is_left_over = |entry: &mut Entry| base_of(entry).is_some_and(|base| bases.contains(&base));
        return Ok(entries.extract_if(.., is_left_over).collect());
    }

    let Some(own) = own_claim(backend, folder, entries)? else { return Ok(Vec::new()) };
    let mut left_over = take_own_unclaimed(backend, folder, &own.claim, entries)?;
    left_over.extend(own.take_snapshots(entries));
    Ok(left_over)
}

/// Returns the paths of all files in `folder` that are left over. `claim` is the same as for [`take_left_over`].
///
/// # Errors
/// Fails if a file cannot be read.
pub fn left_over_in(
    backend: &dyn Backend,
    folder: &Path,
    claim: Option<&PartitionClaim>,
) -> Result<Vec<PathBuf>> {
    take_left_over_paths(backend, folder, claim, &mut list_folder(backend, folder)?)
}

/// Works like [`left_over_in`] for a `folder` with these `entries`, and removes the files from them.
pub(crate) fn take_left_over_paths(
    backend: &dyn Backend,
    folder: &Path,
    claim: Option<&PartitionClaim>,
    entries: &mut Vec<Entry>,
) -> Result<Vec<PathBuf>> {
    let own = match claim {
        Some(claim) if claim.segments.is_some() => None,
        _ => own_claim(backend, folder, entries)?,
    };

    let state = |entries: &[Entry]| read_state(backend, folder, entries);
    match (own, claim) {
        (Some(own), _) => own.take_all(backend, folder, state(entries)?, entries),
        (None, Some(claim)) => take_all(backend, folder, claim, state(entries)?, entries),
        (None, None) => {
            let segments = take_left_over(backend, folder, None, entries)?;
            Ok(segments.iter().map(|entry| folder.join(&entry.name)).collect())
        }
    }
}

/// Removes the `entries` of `folder` for which `claim` does not vouch, and returns their paths. `state` is the folder's own.
fn take_all(
    backend: &dyn Backend,
    folder: &Path,
    claim: &PartitionClaim,
    state: Option<LogState>,
    entries: &mut Vec<Entry>,
) -> Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    if has(entries, LOG_START) {
        let offset = StartFile::read(backend, folder)?.offset().unwrap_or_default();
        names.extend((!is_start_vouched(backend, folder, claim.offsets.start, offset)?).then_some(LOG_START));
    }
    if let Some(state) = state {
        let is_vouched = is_start_vouched(backend, folder, claim.offsets.start, state.log_start)?;
        names.extend((!is_vouched || is_ahead(&state, claim, entries)).then_some(STATE));
    }

    let mut left_over = take_own_unclaimed(backend, folder, claim, entries)?;
    // Only the replay of a journal leaves pending records to a closed log, and the journal needs a topic id.
    let is_standalone = has(entries, STATE) && !has(entries, PartitionMetadata::FILE_NAME);
    if !left_over.is_empty() || (is_standalone && claim.segments.is_some()) {
        names.push(PENDING);
    }
    left_over.extend(entries.extract_if(.., |entry| names.iter().any(|name| entry.name == *name)));
    Ok(left_over.iter().map(|entry| folder.join(&entry.name)).collect())
}

/// Returns whether the log start `offset` of a side file applies to a log that was closed with the start `closed`.
///
/// The record of the close can be the older file. The deletion then shows in Kafka's files too.
pub(super) fn is_start_vouched(
    backend: &dyn Backend,
    folder: &Path,
    closed: Offset,
    offset: Offset,
) -> Result<bool> {
    if offset <= closed || first_epoch_start(backend, folder)? >= Some(offset) {
        return Ok(true);
    }
    Ok(files_of(backend, folder, FileKind::Log)?.first().is_none_or(|&(first, _)| first >= offset))
}

/// Works like [`take_unclaimed`], but does not return another program's index or snapshot.
fn take_own_unclaimed(
    backend: &dyn Backend,
    folder: &Path,
    claim: &PartitionClaim,
    entries: &mut Vec<Entry>,
) -> Result<Vec<Entry>> {
    let completed = with_last_segment(backend, folder, claim, entries)?;

    let claim = completed.as_ref().unwrap_or(claim);
    let mut unclaimed = take_unclaimed(claim, entries);
    unclaimed.extend(take_inner_indexes(backend, folder, claim, entries)?);

    let mut own = Vec::new();
    for entry in unclaimed {
        let kind = entry.name.to_str().and_then(parse_padded_name).map(|file| file.kind);
        let is_foreign = match kind {
            Some(FileKind::Snapshot) => entry.len > 0 && !has_snapshot_len(&entry),
            Some(kind) => !is_swap(&entry) && is_foreign_index(backend, &folder.join(&entry.name), kind)?,
            None => false,
        };

        if is_foreign { entries.push(entry) } else { own.push(entry) }
    }
    Ok(own)
}

/// Removes and returns the indexes without a segment whose base offsets are inside a claimed one. They show no loss.
fn take_inner_indexes(
    backend: &dyn Backend,
    folder: &Path,
    claim: &PartitionClaim,
    entries: &mut Vec<Entry>,
) -> Result<Vec<Entry>> {
    let sizes = segment_sizes(entries);
    let orphan_base = |entry: &Entry| {
        let is_index = entry.name.as_encoded_bytes().ends_with(b"index");
        base_of(entry).filter(|base| is_index && !sizes.contains_key(base))
    };

    let mut inner = BTreeSet::new();
    for orphan in BTreeSet::from_iter(entries.iter().filter_map(orphan_base)) {
        let mut claimed = claim.segments.iter().flatten();
        let Some(outer) = claimed.find(|segment| segment.offsets.contains(&orphan)) else { continue };
        let (base, size) = (outer.offsets.start, outer.size);
        if sizes.get(&base) != Some(&size) {
            continue;
        }

        // The claim of a standalone log comes from the files, so only the batches show how far a segment reaches.
        if end_of(backend, &segment_file(folder, base, size))? > Some(orphan) {
            inner.insert(orphan);
        }
    }

    let is_inner = |entry: &mut Entry| orphan_base(entry).is_some_and(|base| inner.contains(&base));
    Ok(entries.extract_if(.., is_inner).collect())
}

/// Returns the `claim` of a log without readable records with its last segment, if several of the `entries` could be that one.
fn with_last_segment(
    backend: &dyn Backend,
    folder: &Path,
    claim: &PartitionClaim,
    entries: &[Entry],
) -> Result<Option<PartitionClaim>> {
    let (sizes, end) = (segment_sizes(entries), claim.offsets.end);
    let is_empty = claim.segments.as_ref().is_some_and(Vec::is_empty);
    if !is_empty || sizes.get(&end) == Some(&0) || sizes.range(..end).count() < 2 {
        return Ok(None);
    }

    for (&base, &size) in sizes.range(..end).rev() {
        if end_of(backend, &segment_file(folder, base, size))? == Some(end) {
            return Ok(Some(PartitionClaim::of_files(base..end, &[(base, size)])));
        }
    }
    Ok(None)
}

/// Removes and returns the files of the segments that `claim` does not list, if all the listed ones have their sizes.
fn take_unclaimed(claim: &PartitionClaim, entries: &mut Vec<Entry>) -> Vec<Entry> {
    let PartitionClaim { offsets, segments: Some(claimed) } = claim else { return Vec::new() };
    let sizes = segment_sizes(entries);

    let covered = claimed
        .iter()
        .try_fold(offsets.start, |end, next| (next.offsets.start <= end).then_some(next.offsets.end));
    // A claim has no segment without readable records. The last one of the closed state then starts before the end, or is empty.
    let has_last = sizes.iter().next().is_some_and(|(&base, &size)| (base, size) <= (offsets.end, 0));
    if !has_claimed_sizes(claim, entries) || !has_last || covered != Some(offsets.end) {
        return Vec::new();
    }

    let bases = BTreeSet::from_iter(claimed.iter().map(|segment| segment.offsets.start));
    let is_left_over = |base: Offset, size: u64| match base == offsets.end {
        true => size > 0,
        false => {
            base > offsets.end || (bases.first().is_some_and(|&first| base > first) && !bases.contains(&base))
        }
    };
    let is_unclaimed = |entry: &mut Entry| match base_of(entry) {
        Some(base) => sizes.get(&base).map_or(base > offsets.end, |&size| is_left_over(base, size)),
        None => is_swap(entry),
    };
    entries.extract_if(.., is_unclaimed).collect()
}

/// Returns whether `state` is from a later moment than the segments of `claim`.
fn is_ahead(state: &LogState, claim: &PartitionClaim, entries: &[Entry]) -> bool {
    state.recovery_point > claim.offsets.end && has_claimed_sizes(claim, entries)
}

/// Returns whether `claim` lists segments, and each has its size among the `entries`.
fn has_claimed_sizes(claim: &PartitionClaim, entries: &[Entry]) -> bool {
    let Some(claimed) = &claim.segments else { return false };
    let sizes = segment_sizes(entries);
    claimed.iter().all(|segment| sizes.get(&segment.offsets.start) == Some(&segment.size))
}

fn own_claim(backend: &dyn Backend, folder: &Path, entries: &[Entry]) -> Result<Option<ClosedFolder>> {
    let Some(state) = read_state(backend, folder, entries)? else { return Ok(None) };
    ClosedFolder::of_log(backend, folder, &state, entries)
}

/// Reads `kseg-state`, if it is among the `entries`. Other checks report a damaged file.
fn read_state(backend: &dyn Backend, folder: &Path, entries: &[Entry]) -> Result<Option<LogState>> {
    if !has(entries, STATE) {
        return Ok(None);
    }
    match LogState::read(backend, folder) {
        Err(Error::Metadata { .. }) => Ok(None),
        state => state,
    }
}

/// Returns the `segments` of a log without gaps, except those that start inside another one, and whether they are contiguous.
fn without_merged(
    backend: &dyn Backend,
    folder: &Path,
    segments: &[(Offset, u64)],
) -> Result<(Vec<(Offset, u64)>, bool)> {
    let mut kept = Vec::new();
    let mut is_contiguous = true;
    let mut rest = segments;

    while let [(base, size), later @ ..] = rest {
        kept.push((*base, *size));
        rest = later;
        if later.is_empty() {
            break;
        }

        let file = segment_file(folder, *base, *size);
        let end = end_of(backend, &file)?.unwrap_or(*base);
        match later.binary_search_by_key(&end, |segment| segment.0) {
            Ok(0) => {}
            Ok(successor) if is_intact_until(backend, &file, end)? => rest = &later[successor..],
            _ => is_contiguous = false,
        }
    }
    Ok((kept, is_contiguous))
}

fn segment_file(folder: &Path, base: Offset, size: u64) -> SegmentFile {
    let path = folder.join(file_name(base, FileKind::Log, Suffix::None));
    SegmentFile { base, next_base: None, path, size }
}

/// Returns the offset after the last batch of `file`, according to the headers after its last index entry.
fn end_of(backend: &dyn Backend, file: &SegmentFile) -> Result<Option<Offset>, IoError> {
    match end_before(backend, file, Offset::new(i64::MAX)) {
        // A writer has opened the log since it was listed.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        end => end.map(Some),
    }
}

/// Returns whether the batches of `file` are valid and reach `end` without a gap. A damaged offset can also point at a segment.
fn is_intact_until(backend: &dyn Backend, file: &SegmentFile, end: Offset) -> Result<bool> {
    let opened = BufferedFile::open(backend, &file.path)?;
    let mut batches = BatchReader::new(&**opened.raw(), 0, file.size);
    let mut reached = file.base;

    loop {
        match batches.next() {
            Ok(Some((_, batch))) if batch.base_offset() == Some(reached) && batch.verify().is_ok() => {
                reached = batch.next_offset();
            }
            Err(kseg_segment::Error::Io(error)) => return Err(error.into()),
            _ => return Ok(reached == end),
        }
    }
}

fn has_snapshot_len(entry: &Entry) -> bool {
    entry.len % ENTRY_LEN as u64 == HEADER_LEN as u64
}

fn is_swap(entry: &Entry) -> bool {
    let name = entry.name.as_encoded_bytes();
    name.ends_with(b".swap") && name.get(..20).is_some_and(|offset| offset.iter().all(u8::is_ascii_digit))
}

pub(crate) fn has(entries: &[Entry], name: &str) -> bool {
    entries.iter().any(|entry| entry.name == name)
}

/// Returns the base offset of the segment to which a file belongs, unless it awaits a swap or its removal.
fn base_of(entry: &Entry) -> Option<Offset> {
    parse_padded_name(entry.name.to_str()?).filter(|file| file.suffix == Suffix::None).map(|file| file.offset)
}

fn segment_sizes(entries: &[Entry]) -> BTreeMap<Offset, u64> {
    let logs = entries.iter().filter(|entry| entry.name.as_encoded_bytes().ends_with(b".log"));
    logs.filter_map(|entry| Some((base_of(entry)?, entry.len))).collect()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_io_backends::Kind;

    use super::*;

    /// Returns the segments among `files` that are left over if the offsets from `start` to 29 are claimed.
    fn left_over(start: i64, files: &[(i64, u64)]) -> Vec<i64> {
        let segments = [10, 20].map(|base| (Offset::new(base), 100));
        let claim = PartitionClaim::of_files(Offset::new(start)..Offset::new(30), &segments);
        let entry = |&(base, size): &(i64, u64)| Entry::new(format!("{base:020}.log"), Kind::File, size);

        let found = take_unclaimed(&claim, &mut files.iter().map(entry).collect());
        found.iter().map(|entry| base_of(entry).unwrap().get()).collect()
    }

    #[test]
    fn only_an_intact_claim_makes_other_segments_left_over() {
        let cases: [(_, &[_], &[i64]); 9] = [
            (10, &[(0, 9), (10, 100), (20, 100), (30, 0)], &[]),
            (10, &[(10, 100), (15, 9), (20, 100)], &[15]),
            (10, &[(10, 100), (20, 100), (40, 9)], &[40]),
            (10, &[(10, 99), (15, 9), (20, 100)], &[]),
            (10, &[(15, 9), (20, 100)], &[]),
            (10, &[(10, 100), (20, 100), (30, 9), (40, 9)], &[30, 40]),
            (30, &[(20, 100), (30, 9)], &[30]),
            (30, &[(30, 0), (40, 9)], &[40]),
            // Another folder has taken the place of an empty log.
            (30, &[(30, 9), (40, 9)], &[]),
        ];
        for (start, files, expected) in cases {
            assert_eq!(left_over(start, files), expected, "{start}, {files:?}");
        }
    }
}
