//! Reads batch headers and timestamps without verifying them. Unreadable files are left to the damage check.

use std::fs::File;
use std::os::unix::fs::FileExt;

use kseg_format::{BatchHeader, Timestamp};
use kseg_segment::FileKind;

use super::survey::{Folder, Segment};
use crate::read::{Scanner, Step, open_file};

/// Visits the batches that start in the first `limit` bytes. Returns `None` if the segment is unreadable.
pub(super) fn scan(
    folder: &Folder<'_>,
    segment: &Segment,
    limit: u64,
    mut visit: impl FnMut(&BatchHeader),
) -> Option<()> {
    let mut scanner = Scanner::new(open_file(&folder.file(segment.base, FileKind::Log)).ok()?);
    scanner.headers_only(true);
    while scanner.position < limit
        && let Step::Batch(header) = scanner.peek().ok()?
    {
        visit(&header);
        scanner.advance(&header);
    }
    Some(())
}

pub(super) fn first_timestamp(folder: &Folder<'_>, segment: &Segment) -> Option<Timestamp> {
    let mut first = None;
    scan(folder, segment, 1, |header| first = header.max_timestamp())?;
    first
}

/// Returns the time by which retention ages a segment: its largest indexed timestamp, or its modification time.
pub(super) fn retention_time(folder: &Folder<'_>, segment: &Segment) -> i64 {
    indexed_time(folder, segment).unwrap_or(segment.modified)
}

/// Returns the largest timestamp in a segment's time index.
pub(super) fn indexed_time(folder: &Folder<'_>, segment: &Segment) -> Option<i64> {
    const ENTRY: u64 = 12;
    let path = folder.file(segment.base, FileKind::TimeIndex);
    let mut end = path.metadata().ok().filter(|metadata| metadata.is_file())?.len() / ENTRY;
    let file = File::open(&path).ok()?;
    // Try the last entry first, then search for the start of the preallocated zeros.
    let (mut start, mut probe, mut largest) = (0, end.checked_sub(1)?, None);
    while start < end {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, probe * ENTRY).ok()?;
        match i64::from_be_bytes(bytes) {
            ..=0 => end = probe,
            time => (start, largest) = (probe + 1, Some(time)),
        }
        probe = start.midpoint(end);
    }
    largest
}
