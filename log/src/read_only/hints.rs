//! Index lookups that shorten a scan.
//!
//! Indexes may be missing, stale or padded with zeros. Every entry is checked against the log before it is used.

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, IoError};

use super::file::BufferedFile;
use super::layout::SegmentFile;
use super::scanner::Scanner;

const OFFSET_ENTRY: usize = 8;
const TIME_ENTRY: usize = 12;

/// Moves `scanner` to the last indexed batch that starts at or before `target`, or to the start of the file.
pub(super) fn seek_offset(
    backend: &dyn Backend,
    scanner: &mut Scanner,
    segment: &SegmentFile,
    target: Offset,
) -> Result<(), IoError> {
    if target > segment.base
        && let Some(position) = offset_entry(backend, segment, target)
    {
        scanner.seek(position);
        let base = scanner.header()?.and_then(|header| header.base_offset());
        if base.is_some_and(|base| (segment.base..=target).contains(&base)) && scanner.is_valid()? {
            return Ok(());
        }
    }
    scanner.seek(0);
    Ok(())
}

/// Returns the position stored in the last offset index entry at or before `target`.
fn offset_entry(backend: &dyn Backend, segment: &SegmentFile, target: Offset) -> Option<u64> {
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
            found = Some(u64::from(position));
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

fn open(backend: &dyn Backend, segment: &SegmentFile, extension: &str) -> Option<BufferedFile> {
    let mut file = BufferedFile::open(backend, &segment.path.with_extension(extension)).ok()?;
    file.set_scattered(true);
    Some(file)
}
