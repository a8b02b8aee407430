//! Index lookups that shorten a scan.
//!
//! Indexes may be missing, stale or padded with zeros. An entry is checked against the log before a scan starts from it.

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, IoError};

use super::file::BufferedFile;
use super::layout::SegmentFile;
use super::scanner::Scanner;

const OFFSET_ENTRY: usize = 8;
const TIME_ENTRY: usize = 12;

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

/// Returns the last offset index entry at or before `target`.
pub(super) fn offset_entry(
    backend: &dyn Backend,
    segment: &SegmentFile,
    target: Offset,
) -> Option<IndexEntry> {
    let relative = target.relative_to(segment.base).map_or(i32::MAX, |relative| relative.get());
    let mut file = open(backend, segment, "index")?;
    let (mut low, mut high) = (0, file.size() / OFFSET_ENTRY as u64);
    let mut found = None;
    while low < high {
        let middle = low.midpoint(high);
        let (offset, position) =
            file.bytes(middle * OFFSET_ENTRY as u64, OFFSET_ENTRY).ok()?.split_first_chunk()?;
        let (offset, position) = (i32::from_be_bytes(*offset), u32::from_be_bytes(*position.first_chunk()?));
        let padding = offset == 0 && position == 0;
        if !padding && offset <= relative {
            let offset = Offset::new(segment.base.get().saturating_add(offset.into()));
            found = Some(IndexEntry { slot: middle, offset, position: position.into() });
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    found
}

/// Returns the last time index entry before `target`, using only the ascending prefix of the index.
pub(super) fn time_entry(
    backend: &dyn Backend,
    segment: &SegmentFile,
    target: Timestamp,
) -> Option<(Timestamp, Offset)> {
    let mut file = open(backend, segment, "timeindex")?;
    let mut last = None;
    for n in 0..file.size() / TIME_ENTRY as u64 {
        let (timestamp, relative) =
            file.bytes(n * TIME_ENTRY as u64, TIME_ENTRY).ok()?.split_first_chunk()?;
        let timestamp = Timestamp::new(i64::from_be_bytes(*timestamp));
        let offset = segment.base.checked_add(u32::from_be_bytes(*relative.first_chunk()?).into())?;
        if timestamp >= target || last.is_some_and(|(time, at)| timestamp <= time || offset <= at) {
            break;
        }
        last = Some((timestamp, offset));
    }
    last
}

/// Returns the timestamp in the last slot of the time index, unless the slot is padding.
pub(super) fn last_time(backend: &dyn Backend, segment: &SegmentFile) -> Option<Timestamp> {
    let mut file = open(backend, segment, "timeindex")?;
    let slot = (file.size() / TIME_ENTRY as u64).checked_sub(1)?;
    let timestamp =
        i64::from_be_bytes(*file.bytes(slot * TIME_ENTRY as u64, TIME_ENTRY).ok()?.first_chunk()?);
    (timestamp > 0).then_some(Timestamp::new(timestamp))
}

fn open(backend: &dyn Backend, segment: &SegmentFile, extension: &str) -> Option<BufferedFile> {
    let mut file = BufferedFile::open(backend, &segment.path.with_extension(extension)).ok()?;
    file.set_scattered(true);
    Some(file)
}
