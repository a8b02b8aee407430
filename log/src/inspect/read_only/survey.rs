//! Segment listings and summaries that read as little as possible.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{BatchHeader, Offset, Timestamp, TimestampType};
use kseg_io_backends::Backend;

use super::cursor::Cursor;
use super::event::{ReadError, Result};
use super::journal::check_needed_frame;
use super::layout::{Layout, Listing, SegmentFile};
use super::left_over::take_left_over;
use super::losses::Loss;
use super::partition::Partition;
use super::{hints, search};

/// The segments of a partition at one moment. It keeps no file open.
#[derive(Debug)]
pub struct Survey {
    partition: Partition,
    layout: Layout,
    /// The log start offset.
    pub start: Offset,
    /// The segments, and the ends of segments, that the partition has lost.
    pub losses: Vec<Loss>,
}

/// The offset and time range of a segment.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SegmentSummary {
    /// The offset after the last complete batch.
    pub end: Offset,
    /// The timestamp of the first batch.
    pub first_timestamp: Option<Timestamp>,
    /// The largest timestamp. For a large sealed segment it comes from the time index, as it does for retention.
    pub max_timestamp: Option<Timestamp>,
}

impl Survey {
    /// Creates a survey from the caller's listing of `dir`, which may leave out indexes and snapshots.
    pub fn new(
        dir: &Path,
        backend: Arc<dyn Backend>,
        mut files: Vec<kseg_io_backends::Entry>,
    ) -> Result<Self> {
        let mut partition = Partition::with_pending(dir, backend)?.checked()?;
        let polled = partition.poll_journal()?;
        let (start, _, final_claim) = partition.stored_start();
        take_left_over(&*partition.backend, dir, final_claim.as_deref(), &mut files)
            .map_err(ReadError::Log)?;

        let mut layout = Layout::from_listing(&partition, Listing::of(files))?;
        layout.stored_start = start.max(polled.deleted_before);
        layout.journalled = polled.journalled;
        layout.hidden = polled.hidden;
        if layout.start() < layout.hidden.deleted_before {
            check_needed_frame(&*partition.backend, dir, layout.hidden, layout.start())?;
        }
        let losses = std::mem::take(&mut partition.losses);
        Ok(Self { start: layout.start(), losses, partition, layout })
    }

    /// Creates a survey of one `.log` file.
    pub fn of_file(path: &Path, backend: Arc<dyn Backend>) -> Result<Self> {
        let partition = Partition::single_file(path, backend);
        let layout = Layout::default().reload(&partition)?;
        Ok(Self { start: layout.start(), losses: Vec::new(), partition, layout })
    }

    /// Returns the segments in offset order.
    pub fn segments(&self) -> &[SegmentFile] {
        &self.layout.segments
    }

    /// Reads both ends of a segment. Without usable indexes it reads every batch header.
    ///
    /// The active segment includes the records that wait for it in the journal.
    pub fn summary(&self, segment: &SegmentFile) -> Result<SegmentSummary> {
        let backend = &*self.partition.backend;
        let mut cursor = Cursor::open(&self.partition, segment, segment.base)?;
        let first_of = |header: BatchHeader| {
            header.base_timestamp().filter(|_| has_first_timestamp(&header)).or(header.max_timestamp())
        };
        let mut first_timestamp =
            self.layout.unless_unfinished(&self.partition, cursor.header())?.and_then(first_of);
        let mut max_timestamp = None;
        if segment.size > SCAN_WHOLE_MAX {
            if cursor.is_active() {
                cursor = search::open_before(&self.partition, segment, Timestamp::new(i64::MAX))?;
            } else if let Some(timestamp) = hints::last_time(backend, segment) {
                max_timestamp = Some(timestamp);
                hints::seek_offset(backend, &mut cursor.scanner, segment, Offset::new(i64::MAX))?;
            }
        }
        while let Some(header) = self.layout.unless_unfinished(&self.partition, cursor.header())? {
            if cursor.is_unwritten()? {
                break;
            }
            max_timestamp = max_timestamp.max(header.max_timestamp());
            cursor.advance(&header);
        }
        if !cursor.is_active() {
            cursor.check_sealed_end()?;
        }
        let mut end = cursor.floor;
        while cursor.is_active() && end < self.layout.journalled_end() {
            let from = end;
            let mut loaded = match self.partition.load_journalled(&self.layout, end) {
                Err(ReadError::Changed { .. }) => break,
                loaded => loaded?,
            };
            while let (Some(header), Some(_)) = (loaded.find(end)?, loaded.take()) {
                first_timestamp = first_timestamp.or(first_of(header));
                (max_timestamp, end) = (max_timestamp.max(header.max_timestamp()), header.next_offset());
            }
            if end == from {
                break;
            }
        }
        let end = if cursor.is_active() { end.max(self.layout.journalled_end()) } else { end };
        if cursor.is_active() && end < self.layout.hidden.end {
            check_needed_frame(backend, &self.partition.dir, self.layout.hidden, end)?;
        }
        Ok(SegmentSummary { end, first_timestamp, max_timestamp })
    }
}

/// Up to this size, reading a whole segment is cheaper than opening its indexes.
const SCAN_WHOLE_MAX: u64 = 16 * 1024;

/// Returns whether the base timestamp of a batch is the time of its first record.
fn has_first_timestamp(header: &BatchHeader) -> bool {
    header.delete_horizon().is_none() && header.timestamp_type() == Some(TimestampType::CreateTime)
}

/// Returns the number of entries in a segment's offset index, without preallocated space.
pub fn index_entries(backend: &dyn Backend, segment: &SegmentFile) -> u64 {
    hints::offset_entry(backend, segment, Offset::new(i64::MAX)).map_or(0, |entry| entry.slot + 1)
}
