//! Searches for the log end offset, and for records by offset or timestamp.

use std::ops::Range;
use std::path::PathBuf;

use kseg_format::{Batch, BatchHeader, CheckedBatch, DecodeError, Offset, Timestamp};

use super::cursor::Cursor;
use super::event::{ReadWarning, Result};
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;
use super::snapshot::Stamp;
use super::{gaps, hints};
use crate::file_limits::DECOMPRESSED_MAX;

/// The work that a lookup did in one segment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LookupStep {
    /// The segment file.
    pub path: PathBuf,
    /// The time index entry that was used.
    pub time_entry: Option<(Timestamp, Offset)>,
    /// The offset index entry that was found. It was rejected if the scan starts elsewhere.
    pub index_entry: Option<hints::IndexEntry>,
    /// The byte range of the batches that were scanned, including a matching one.
    pub scanned: Range<u64>,
}

impl From<Cursor> for LookupStep {
    fn from(cursor: Cursor) -> Self {
        let Cursor { segment, scanner, opened_at, index_entry, time_entry, .. } = cursor;
        Self { path: segment.path, time_entry, index_entry, scanned: opened_at..scanner.position }
    }
}

/// Returns the offset after the last complete batch.
pub(super) fn log_end(partition: &Partition, layout: &Layout) -> Result<Offset> {
    let Some(active) = layout.segments.last() else { return Ok(layout.start()) };
    let mut cursor = Cursor::open(partition, active, Offset::new(i64::MAX))?;
    let mut corrected_end = None;
    while let Some(header) = layout.unless_unfinished(partition, cursor.header())? {
        if cursor.is_unwritten()? {
            break;
        }
        corrected_end = end_of_damaged(&mut cursor, &header)?;
        cursor.advance(&header);
    }

    let end = corrected_end.unwrap_or(cursor.floor);
    Ok(end.max(layout.start()).max(layout.journalled_end()))
}

/// Returns the offset after the records of the current batch, if it claims more offsets than bytes and fails its checksum.
///
/// With a smaller excess, the number of records could be the damaged field.
fn end_of_damaged(cursor: &mut Cursor, header: &BatchHeader) -> Result<Option<Offset>> {
    let delta = header.last_offset_delta();
    let is_oversized = usize::try_from(delta).is_ok_and(|delta| delta >= header.size());
    let count = header.records_count().filter(|count| is_oversized && (1..=delta).contains(count));
    let Some((base, count)) = header.base_offset().zip(count) else { return Ok(None) };

    if cursor.scanner.is_valid()? {
        return Ok(None);
    }
    Ok(base.checked_add(count.into()))
}

/// Checks for missing offsets between a sealed segment and its successor.
pub(super) fn gap_after(
    partition: &Partition,
    layout: &Layout,
    segment: &SegmentFile,
) -> Result<Option<ReadWarning>> {
    let Some(next_base) = segment.next_base else { return Ok(None) };
    let mut cursor = Cursor::open(partition, segment, Offset::new(i64::MAX))?;
    while let Some(header) = cursor.header()? {
        cursor.advance(&header);
    }
    cursor.check_sealed_end()?;
    Ok(gaps::check(partition, layout, Some(segment), cursor.floor.max(layout.start())..next_base))
}

/// Returns the offset of the first record at or after both `from` and `target`, or the log end offset.
///
/// The warning describes a gap directly before the result, which may have held an earlier match.
pub(super) fn first_record(
    partition: &Partition,
    layout: &Layout,
    from: Offset,
    target: Option<Timestamp>,
    mut trace: impl FnMut(LookupStep),
) -> Result<(Offset, Option<ReadWarning>)> {
    let start = layout.start().max(from);
    let mut end = start;
    let mut gap = gaps::at_start(partition, layout);
    for segment in layout.segments.iter().filter(|segment| segment.next_base.is_none_or(|next| next > start))
    {
        let stamp = if segment.next_base.is_some() {
            Stamp::settled(&*partition.backend, &segment.path)
        } else {
            None
        };
        let known = layout.max_timestamps.lock().get(&segment.base).copied();
        let is_older = match (known, target) {
            (Some((seen, max)), _) if Some(seen) == stamp => max < target,
            (_, Some(target)) if segment.next_base.is_some() => {
                hints::stamped_largest(&*partition.backend, segment).is_some_and(|max| max < target)
            }
            _ => false,
        };

        let mut max_timestamp = None;
        let mut cursor = match target {
            // Only the end of the segment matters, for the gap after it.
            Some(_) if is_older => Cursor::open(partition, segment, Offset::new(i64::MAX))?,
            Some(target) => open_before(partition, segment, target)?,
            None => Cursor::open(partition, segment, start)?,
        };
        while let Some(header) = layout.unless_unfinished(partition, cursor.header())? {
            if header.next_offset() > start && header.max_timestamp() >= target {
                if !layout.unless_unfinished(partition, cursor.verify(&header))? {
                    break;
                }
                let batch = cursor.scanner.batch(&header);
                let found = batch.and_then(|batch| Ok(first_match(batch, target, start, DECOMPRESSED_MAX)?));
                if let Some(offset) = found.map_err(|error| cursor.scanner.error(error, cursor.floor))? {
                    cursor.advance(&header);
                    trace(cursor.into());
                    return Ok((offset, gap));
                }
            }
            gap = None;
            max_timestamp = max_timestamp.max(header.max_timestamp());
            cursor.advance(&header);
        }

        // A time index may be shortened, so only a scan from its last entry to the end proves the largest timestamp.
        let is_proven = target.is_some() && !is_older && cursor.scanner.position == segment.size;
        if is_proven && let Some(stamp) = stamp {
            layout.max_timestamps.lock().insert(segment.base, (stamp, max_timestamp));
        }

        end = cursor.floor.max(start);
        trace(cursor.into());
        if let Some(next_base) = segment.next_base {
            gap = gap.or_else(|| gaps::check(partition, layout, Some(segment), end..next_base));
        }
    }
    // The scan may have counted a partly written batch, and the log may have grown since.
    let mut end = if end < layout.journalled_end() { end } else { end.min(log_end(partition, layout)?) };
    loop {
        let (mut loaded, from) = (partition.load_journalled(layout, end)?, end);
        while let (Some(header), Some((batch, ..))) = (loaded.find(end)?, loaded.take()) {
            if let Some(found) = target.map_or(Some(end), |target| first_since(&batch, end, target)) {
                return Ok((found, gap));
            }
            end = header.next_offset();
        }
        if end == from {
            return Ok((end, gap));
        }
    }
}

/// Opens `segment` at a position before which all timestamps are below `target`.
pub(super) fn open_before(partition: &Partition, segment: &SegmentFile, target: Timestamp) -> Result<Cursor> {
    if let Some((timestamp, offset)) = hints::time_entry(&*partition.backend, segment, target) {
        let mut cursor = Cursor::open(partition, segment, offset)?;
        let header = cursor.skip_to(offset)?;
        if header.is_some_and(|header| header.max_timestamp() == Some(timestamp)) {
            cursor.time_entry = Some((timestamp, offset));
            return Ok(cursor);
        }
    }
    Cursor::open(partition, segment, segment.base)
}

/// Returns the first offset from `start` on whose record has at least the timestamp `target`. Decompresses at most `limit` bytes.
fn first_match(
    batch: CheckedBatch<'_>,
    target: Option<Timestamp>,
    start: Offset,
    limit: usize,
) -> Result<Option<Offset>, DecodeError> {
    let mut scratch = Vec::new();
    let mut records = batch.scan_records(&mut scratch, limit)?;
    while let Some(record) = records.next() {
        let record = record?;
        if record.offset() >= start && record.timestamp() >= target {
            return Ok(Some(record.offset()));
        }
    }
    Ok(None)
}

/// Returns the first offset from `start` on whose record in the verified `batch` has at least `timestamp`.
pub(crate) fn first_since(batch: &Batch<'_>, start: Offset, timestamp: Timestamp) -> Option<Offset> {
    batch.max_timestamp().filter(|&newest| newest >= timestamp)?;

    match first_match(batch.skip_checksum(), Some(timestamp), start, i32::MAX as usize) {
        // A reader that starts at the batch reports the limit, and skips nothing.
        Err(error) if error.is_limit() => batch.base_offset().max(Some(start)),
        found => found.ok()?,
    }
}
