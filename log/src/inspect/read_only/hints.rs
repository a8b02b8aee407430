//! Index lookups that shorten a scan.
//!
//! Indexes may be missing, stale or padded with zeros. An entry is checked against the log before a scan starts from it.

use std::ops::Range;

use kseg_format::{Offset, Timestamp};
use kseg_index::TimeIndex;
use kseg_io_backends::{Backend, IoError};
use kseg_segment::internal::is_time_index_stamp;

use super::file::{BufferedFile, field};
use super::layout::SegmentFile;
use super::scanner::Scanner;

const OFFSET_ENTRY: usize = 8;
const TIME_ENTRY: usize = 12;
/// The size from which a search reads all of its remaining entries at once.
const BLOCK: usize = 4096;

/// An entry of an offset index.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct IndexEntry {
    /// The zero-based number of the entry.
    pub slot: u64,
    /// The absolute offset.
    pub offset: Offset,
    /// The byte position in the `.log` file.
    pub position: u64,
}

/// Moves `scanner` to the last indexed batch that starts at or before `target`, or to the start of the file.
///
/// Returns the entry that was found, even if it did not match the log.
pub(super) fn seek_offset(
    backend: &dyn Backend,
    scanner: &mut Scanner,
    segment: &SegmentFile,
    target: Offset,
) -> Result<Option<IndexEntry>, IoError> {
    let entry = if target > segment.base { offset_entry(backend, segment, target) } else { None };
    if let Some(IndexEntry { position, .. }) = entry {
        scanner.seek(position);
        let base = scanner.header()?.and_then(|header| header.base_offset());
        if base.is_some_and(|base| (segment.base..=target).contains(&base)) && scanner.is_valid()? {
            return Ok(entry);
        }
    }
    scanner.seek(0);
    Ok(entry)
}

/// Returns the offset after the valid batches of `segment` that start below `limit`. Reads only from the last index entry before it.
pub(super) fn end_before(
    backend: &dyn Backend,
    segment: &SegmentFile,
    limit: Offset,
) -> Result<Offset, IoError> {
    let mut scanner = Scanner::new(BufferedFile::open(backend, &segment.path)?);
    scanner.headers_only(true);
    seek_offset(backend, &mut scanner, segment, Offset::new(limit.get() - 1))?;
    scanner.skip_valid(segment.base, limit)
}

/// Returns the last offset index entry at or before `target`.
pub(super) fn offset_entry(
    backend: &dyn Backend,
    segment: &SegmentFile,
    target: Offset,
) -> Option<IndexEntry> {
    let relative = target.relative_to(segment.base).map_or(i32::MAX, |relative| relative.get());
    let mut file = open(backend, segment, "index")?;
    let (mut low, mut high) = (0, file.size / OFFSET_ENTRY as u64);
    let mut found = None;
    // A search for the end of the segment tries the last entry first.
    let mut middle = if relative == i32::MAX { high.saturating_sub(1) } else { high / 2 };
    while low < high {
        let entry = probe_slot::<OFFSET_ENTRY>(&mut file, middle, low..high)?;
        let offset = i32::from_be_bytes(field(&entry, 0));
        let position = u32::from_be_bytes(field(&entry, 4));
        let padding = offset == 0 && position == 0;
        if !padding && offset <= relative {
            let offset = Offset::new(segment.base.get().saturating_add(offset.into()));
            found = Some(IndexEntry { slot: middle, offset, position: position.into() });
            low = middle + 1;
        } else {
            high = middle;
        }
        middle = low.midpoint(high);
    }
    found
}

/// Returns the last time index entry before `target`. An entry that does not ascend, such as padding, counts as the end.
pub(super) fn time_entry(
    backend: &dyn Backend,
    segment: &SegmentFile,
    target: Timestamp,
) -> Option<(Timestamp, Offset)> {
    let mut file = open(backend, segment, "timeindex")?;
    let mut slots = 1..file.size / TIME_ENTRY as u64;
    let mut read = |slot, slots: &Range<u64>| {
        let entry = probe_slot::<TIME_ENTRY>(&mut file, slot, slots.start - 1..slots.end)?;
        let timestamp = Timestamp::new(i64::from_be_bytes(field(&entry, 0)));
        let offset = segment.base.checked_add(u32::from_be_bytes(field(&entry, 8)).into())?;
        Some((timestamp, offset))
    };

    let mut found = read(0, &slots).filter(|&(timestamp, _)| timestamp < target)?;
    // A search passes most segments, so it tries the last entry first.
    let mut probe = slots.end.saturating_sub(1);
    while !slots.is_empty() {
        let (timestamp, offset) = read(probe, &slots)?;
        let follows = |earlier: (Timestamp, Offset)| timestamp > earlier.0 && offset > earlier.1;
        if timestamp < target && follows(found) && follows(read(probe - 1, &slots)?) {
            found = (timestamp, offset);
            slots.start = probe + 1;
        } else {
            slots.end = probe;
        }
        probe = slots.start.midpoint(slots.end);
    }
    Some(found)
}

/// Returns the timestamp in the last slot of the time index, unless the slot is padding.
pub(super) fn last_time(backend: &dyn Backend, segment: &SegmentFile) -> Option<Timestamp> {
    let file = open(backend, segment, "timeindex")?;
    let slot = (file.size / TIME_ENTRY as u64).checked_sub(1)?;
    let timestamp = i64::from_be_bytes(field(&read_slot::<TIME_ENTRY>(&file, slot)?, 0));
    (timestamp > 0).then_some(Timestamp::new(timestamp))
}

/// Returns the largest timestamp of a sealed segment whose writer has stamped the time index as complete.
pub(super) fn stamped_largest(backend: &dyn Backend, segment: &SegmentFile) -> Option<Timestamp> {
    let index = backend.names().stat(&segment.path.with_extension("timeindex")).ok()??;
    let slot = (index.len / TIME_ENTRY as u64).checked_sub(1)?;
    let entry = read_slot::<TIME_ENTRY>(&open(backend, segment, "timeindex")?, slot)?;
    let last = TimeIndex::from_bytes(segment.base, &entry).ok()?.last_entry();

    if is_time_index_stamp(index.modified, last, segment.size) { last.timestamp } else { None }
}

fn open(backend: &dyn Backend, segment: &SegmentFile, extension: &str) -> Option<BufferedFile> {
    BufferedFile::open(backend, &segment.path.with_extension(extension)).ok()
}

/// Reads one of the `remaining` entries of a search. Once they fit in a block, one read serves the rest of the search.
fn probe_slot<const N: usize>(file: &mut BufferedFile, slot: u64, remaining: Range<u64>) -> Option<[u8; N]> {
    let count = remaining.end - remaining.start;
    if count > (BLOCK / N) as u64 {
        return read_slot(file, slot);
    }

    file.set_scattered(true);
    let block = file.bytes(remaining.start * N as u64, count as usize * N).ok()?;
    block.as_chunks().0.get((slot - remaining.start) as usize).copied()
}

/// Reads one entry of `N` bytes.
fn read_slot<const N: usize>(file: &BufferedFile, slot: u64) -> Option<[u8; N]> {
    let mut entry = [0; N];
    let read = file.peek(slot * N as u64, &mut entry).ok()?;
    (read == N).then_some(entry)
}
