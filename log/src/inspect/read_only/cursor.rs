//! Validated iteration over the batches of one segment.

use std::sync::Arc;

use kseg_format::{BatchHeader, Offset, Timestamp};
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, Suffix, file_name};

use super::event::{ReadError, Result};
use super::hints::{self, IndexEntry};
use super::layout::SegmentFile;
use super::partition::Partition;
use super::scanner::{ScanError, Scanner, Step};
use crate::inspect::read_only::evidence::gapless_end;
use crate::sync::env::OnceLock;

/// An open segment and a position in it.
#[derive(Debug)]
pub(super) struct Cursor {
    backend: Arc<dyn Backend>,
    pub(super) segment: SegmentFile,
    pub(super) scanner: Scanner,
    /// The lowest offset that the next batch may have.
    pub(super) floor: Offset,
    /// The position at which a batch without a gap before it starts at `floor`.
    floor_position: u64,
    /// The result of [`gapless_end`], which is read at the first gap.
    gapless_end: OnceLock<Option<Offset>>,
    /// Whether the segment is read without its folder.
    is_file: bool,
    /// Whether offsets may be too far from the base offset for an index.
    is_copy: bool,
    /// The position at which the cursor was opened, and the index entries consulted to find it.
    pub(super) opened_at: u64,
    pub(super) index_entry: Option<IndexEntry>,
    pub(super) time_entry: Option<(Timestamp, Offset)>,
}

impl Cursor {
    /// Opens `segment` at or before the batch that holds `target`.
    pub(super) fn open(partition: &Partition, segment: &SegmentFile, target: Offset) -> Result<Self> {
        let scanner = partition.scan(&segment.path)?;
        let mut cursor = Self {
            backend: partition.backend.clone(),
            segment: segment.clone(),
            scanner,
            floor: segment.base,
            floor_position: 0,
            gapless_end: OnceLock::new(),
            is_file: partition.is_file,
            is_copy: partition.is_copy,
            opened_at: 0,
            index_entry: None,
            time_entry: None,
        };
        if !cursor.is_active() && cursor.scanner.end() != segment.size {
            return Err(partition.outdated(&segment.path));
        }
        cursor.index_entry = hints::seek_offset(&*partition.backend, &mut cursor.scanner, segment, target)?;
        cursor.opened_at = cursor.scanner.position;
        if cursor.is_active() && target > segment.base {
            cursor.skip_large_batches(target)?;
        }
        Ok(cursor)
    }

    /// Moves towards `target` over large, consecutive batches, and reads only their headers.
    ///
    /// A writer keeps its newest index entries in memory, so hundreds of batches can follow the last one in the file.
    fn skip_large_batches(&mut self, target: Offset) -> Result<()> {
        /// The size from which a read for each header is cheaper than reading the batches.
        const BATCH_MIN: usize = 4096;
        /// The distance that one buffered read covers.
        const DISTANCE_MIN: u64 = 256 << 10;

        if self.scanner.end().saturating_sub(self.scanner.position) < DISTANCE_MIN {
            return Ok(());
        }

        let mut current = self.scanner.file.header(self.scanner.position)?;
        while let Some(header) = current
            && header.size() >= BATCH_MIN
            && header.next_offset() < target
            && self.check_offsets(&header).is_ok()
        {
            let next = self.scanner.file.header(self.scanner.position + header.size() as u64)?;
            current = next.filter(|next| next.base_offset() == Some(header.next_offset()));
            if current.is_some() {
                self.advance(&header);
            }
        }
        Ok(())
    }

    pub(super) fn is_active(&self) -> bool {
        self.segment.next_base.is_none()
    }

    pub(super) fn changed(&self) -> ReadError {
        ReadError::Changed { path: self.segment.path.clone() }
    }

    pub(super) fn advance(&mut self, header: &BatchHeader) {
        self.floor = header.next_offset();
        self.scanner.advance(header);
        self.floor_position = self.scanner.position;
    }

    /// Moves to the first batch that ends at or after `target`. Stops at the first undecodable header.
    pub(super) fn skip_to(&mut self, target: Offset) -> Result<Option<BatchHeader>> {
        while let Some(header) = self.scanner.header()? {
            if header.last_offset() >= target {
                return Ok(Some(header));
            }
            self.advance(&header);
        }
        Ok(None)
    }

    /// Moves past any damage before the batch that holds the log `start`. Stays where it is if later records are damaged too.
    pub(super) fn pass_deleted_damage(&mut self, start: Offset) -> Result<()> {
        let (opened_at, floor) = (self.scanner.position, self.floor);
        let floor_position = self.floor_position;
        let is_intact = floor >= start || self.skip_to(start)?.is_some() || self.floor >= start;
        self.floor = floor;
        self.floor_position = floor_position;
        self.scanner.seek(opened_at);
        if is_intact {
            return Ok(());
        }

        self.scanner.floor = floor.get();
        while self.scanner.position < self.scanner.file.data_end()? {
            match self.scanner.checked(self.scanner.position)? {
                Some(header) if header.last_offset() < start => {
                    self.scanner.floor = header.next_offset().get();
                    self.scanner.advance(&header);
                }
                Some(header) if header.base_offset().is_some_and(|base| base <= start) => return Ok(()),
                None if self.scanner.skip_damage()?.is_some() => {}
                _ => break,
            }
        }
        self.scanner.seek(opened_at);
        Ok(())
    }

    /// Returns the current header, or `None` after the last complete batch.
    pub(super) fn header(&mut self) -> Result<Option<BatchHeader>> {
        let checked = match self.scanner.peek() {
            Ok(Step::Batch(header)) => self.check_offsets(&header).map(|()| Some(header)),
            Ok(_) => Ok(None),
            Err(error) => Err(self.scanner.error(error, self.floor)),
        };
        if checked.is_err() && self.is_unwritten()? { Ok(None) } else { checked }
    }

    /// Verifies the current batch. Returns `false` if the writer has not finished it.
    pub(super) fn verify(&mut self, header: &BatchHeader) -> Result<bool> {
        let first = header.base_offset().unwrap_or(header.last_offset());
        let overlaps = first > self.floor && self.scanner.overlaps_next(header)?;
        match self.scanner.batch(header).map(|batch| batch.header() == header) {
            Ok(true) if overlaps => Err(self.invalid(
                "offsets below those of the next batch".to_owned(),
                format!("{first} to {}", header.last_offset()),
            )),
            Ok(true) => Ok(true),
            Ok(false) => Err(self.changed()),
            Err(ScanError::Decode(_)) if self.is_unwritten()? => Ok(false),
            Err(error) => Err(self.scanner.error(error, self.floor)),
        }
    }

    pub(super) fn is_unwritten(&mut self) -> Result<bool> {
        Ok(self.is_active() && self.scanner.unwritten_from()?.is_some())
    }

    /// Checks that offsets ascend and fit the segment. The checksum does not cover a batch's base offset.
    fn check_offsets(&self, header: &BatchHeader) -> Result<()> {
        let last = header.last_offset();
        let first = header.base_offset().unwrap_or(last);
        let expected = if first < self.floor || last < first {
            format!("offsets of {} and up", self.floor)
        } else if !self.is_copy && last.relative_to(self.segment.base).is_none()
            || header.next_offset() <= last
        {
            format!("offsets of at most {} above {}", i32::MAX, self.segment.base)
        } else if let Some(next_base) = self.segment.next_base.filter(|next_base| last >= *next_base) {
            // Compaction can merge the two into a file of the listed size.
            if !self.has_segment(next_base)? {
                return Err(self.changed());
            }
            format!("offsets below the next segment's base offset {next_base}")
        } else if first > self.floor && self.is_raised(header) {
            format!("offsets from {} on, because this log has no gaps", self.floor)
        } else {
            return Ok(());
        };
        Err(self.invalid(expected, format!("{first} to {last}")))
    }

    /// Returns whether the current batch, which starts above the floor, contradicts the log's durable end.
    ///
    /// No later batch or segment reveals a raised base offset at the end of the log.
    fn is_raised(&self, header: &BatchHeader) -> bool {
        if self.is_file || !self.is_active() || self.scanner.position != self.floor_position {
            return false;
        }

        let end = self.gapless_end.get_or_init(|| gapless_end(&*self.backend, self.segment.path.parent()?));
        end.is_some_and(|end| header.next_offset() > end)
    }

    /// Returns whether the folder still has a segment that starts at `base`.
    fn has_segment(&self, base: Offset) -> Result<bool> {
        for suffix in [Suffix::Swap, Suffix::None] {
            let path = self.segment.path.with_file_name(file_name(base, FileKind::Log, suffix));
            if self.backend.names().stat(&path)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks that a sealed segment ends at the current position.
    pub(super) fn check_sealed_end(&mut self) -> Result<()> {
        match self.scanner.peek().map_err(|error| self.scanner.error(error, self.floor))? {
            Step::End if self.scanner.position == self.segment.size => Ok(()),
            Step::End | Step::Batch(_) => Err(self.changed()),
            Step::Torn { have, needed } => Err(self.invalid(
                needed.map_or("a whole batch".to_owned(), batch_of),
                format!("{have} bytes before the end of a segment that has a successor"),
            )),
            Step::Zeros { have } => Err(self.invalid(
                "a batch".to_owned(),
                format!("{have} bytes of zeros in a segment that has a successor"),
            )),
        }
    }

    /// Checks that an incomplete batch at the current position looks like an interrupted append.
    ///
    /// Zeros instead of a header count as preallocated space, unless `search_zeros` is set and a valid batch follows.
    pub(super) fn check_active_end(&mut self, require_batch: bool, search_zeros: bool) -> Result<()> {
        let (expected, found) = match (self.scanner.peek(), self.scanner.unwritten_from()?) {
            (Ok(Step::Torn { have, needed: Some(needed) }), _) => {
                (batch_of(needed), format!("{have} bytes to the end of the file"))
            }
            (Ok(Step::Batch(header)), Some(zeros)) => {
                (batch_of(header.size() as u64), format!("zeros from {zeros} on"))
            }
            (Ok(Step::Zeros { .. }), _) if search_zeros => {
                ("a batch".to_owned(), "a header of zeros".to_owned())
            }
            (_, Some(zeros)) => ("a batch".to_owned(), format!("zeros from {zeros} on")),
            (_, None) => return Ok(()),
        };
        let only_batch = self.scanner.position == 0 && matches!(self.scanner.peek(), Ok(Step::Torn { .. }));
        match self.scanner.batch_after_tail()? {
            Some(position) => {
                Err(self.invalid(expected, format!("{found}, and a whole batch at {position}")))
            }
            None if only_batch && require_batch => Err(self.invalid(expected, found)),
            None => Ok(()),
        }
    }

    fn invalid(&self, expected: String, found: String) -> ReadError {
        let (path, position) = (self.segment.path.clone(), self.scanner.position);
        ReadError::InvalidSegment { path, position, offset: self.floor, expected, found }
    }
}

fn batch_of(size: u64) -> String {
    format!("a batch of {size} bytes")
}
