//! Decoding and filtering of buffered batches.

use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::internal::{RecordCursor, verified_len};
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batch, BatchHeader, DecodeError, Expected, Found, Offset, OwnedRecord, Place, Record};
use kseg_io_backends::IoError;
use kseg_segment::FileRegion;

use crate::embedded::hooks::Tail;
use crate::error::{Error, Result};
use crate::file_limits::DECOMPRESSED_MAX;

/// The largest read, unless one batch is larger.
const READ_MAX: usize = 256 * 1024;
/// The size of a read as a multiple of the bytes before it.
const GROWTH: usize = 8;
const CACHE_LINE: usize = 64;

/// Consecutive batches of one segment, and a position among their records.
///
/// Errors are boxed to keep the per-record results small.
#[derive(Default)]
pub struct RecordBuffer {
    cursor: RecordCursor,
    position: Offset,
    /// Valid from `origin` to `len + lookahead`. The rest is kept to avoid zeroing it again.
    bytes: Vec<u8>,
    origin: usize,
    len: usize,
    /// The number of bytes after `len`, which are read only to see the next header.
    lookahead: usize,
    /// The length up to which the checksums are known to be correct.
    verified: usize,
    /// The start of the next batch in `bytes`.
    next_batch: usize,
    /// The start and the size of the current batch.
    batch_start: usize,
    batch_size: usize,
    /// A batch may begin before a position up to this one, because its first records were read separately.
    overlap_until: Offset,
    /// The offset after the current batch.
    batch_end: Offset,
    /// The offsets that the segment can hold.
    offsets: Range<Offset>,
    /// The total size of the batches opened so far.
    consumed: usize,
    /// Sorted by producer and offset.
    aborted: Vec<AbortedTransaction>,
    path: PathBuf,
    file_position: u64,
    /// Whether [`advance`](Self::advance) returns `false` at a gap between batches.
    pub stop_at_gaps: bool,
    /// The offsets missing before the next batch, if the buffer has stopped there.
    pub gap: Option<Range<Offset>>,
    /// Whether offsets were missing, between or inside batches, since the caller cleared the flag.
    pub skipped: bool,
    /// The largest timestamp of the current batch.
    pub(super) newest: Option<kseg_format::Timestamp>,
}

impl RecordBuffer {
    /// Creates an empty buffer whose first record will be at or after `position`.
    pub fn new(position: Offset) -> Self {
        RecordBuffer { position, batch_end: position, ..Self::default() }
    }

    /// Returns the offset from which reading continues.
    #[inline]
    pub fn position(&self) -> Offset {
        if self.has_record() { self.position } else { self.batch_end }
    }

    /// Returns whether the current batch has another record.
    #[inline(always)]
    pub fn has_record(&self) -> bool {
        self.cursor.has_next()
    }

    /// Returns the next record of the current batch.
    #[inline(always)]
    pub fn take(&mut self) -> Result<Option<Record<'_>>, Box<Error>> {
        match self.cursor.next(&self.bytes) {
            Ok(Some(record)) => {
                self.position = record.offset().next();
                Ok(Some(record))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                Err(corrupt(&self.path, self.file_position + (self.batch_start - self.origin) as u64, *error))
            }
        }
    }

    /// Returns a copy of the next record of the current batch. A record that cannot be copied stays the next one.
    #[inline(always)]
    pub fn take_owned(&mut self) -> Result<Option<OwnedRecord>, Box<Error>> {
        let Some(record) = self.take()? else { return Ok(None) };
        let offset = record.offset();
        match OwnedRecord::try_copy(record) {
            Ok(record) => Ok(Some(record)),
            Err(error) => Err(self.put_back(offset, error)),
        }
    }

    /// Makes the next [`advance`](Self::advance) open the current batch again at `offset`, and locates `error`.
    #[cold]
    fn put_back(&mut self, offset: Offset, error: DecodeError) -> Box<Error> {
        self.cursor.clear();
        self.next_batch = self.batch_start;
        (self.position, self.batch_end) = (offset, offset);
        self.allow_overlap();

        self.corrupt_at(self.batch_start, error)
    }

    /// Returns the error for the batch at `start` of the buffer.
    fn corrupt_at(&self, start: usize, error: DecodeError) -> Box<Error> {
        corrupt(&self.path, self.file_position + (start - self.origin) as u64, error)
    }

    /// Moves to a batch that has a record to return. Returns `false` if the buffer is exhausted, or if the next
    /// batch starts at or after `end`.
    #[inline]
    pub fn advance(&mut self, end: Option<Offset>) -> Result<bool, Box<Error>> {
        while !self.has_record() && !self.open_following(end) {
            if !self.open_batch(end).map_err(|error| self.corrupt_at(self.next_batch, error))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Opens the next batch if it needs none of the special cases of [`open_batch`](Self::open_batch).
    #[inline]
    fn open_following(&mut self, end: Option<Offset>) -> bool {
        let (start, from) = (self.next_batch, self.batch_end);
        let Some(batch) = self.bytes.get(start..self.verified).and_then(Batch::parse_v2) else {
            return false;
        };

        let is_usual = start > self.origin
            && batch.base_offset() == Some(from)
            && (from..end.map_or(self.offsets.end, |end| end.min(self.offsets.end)))
                .contains(&batch.last_offset())
            && batch.records_count() > Some(batch.last_offset_delta().max(0))
            && !(batch.is_control() || batch.is_transactional() || batch.attributes().is_compressed());
        if !is_usual
            || self
                .cursor
                .open(&batch.skip_checksum().into(), &self.bytes, start, from, DECOMPRESSED_MAX)
                .is_err()
        {
            return false;
        }

        (self.position, self.batch_end) = (from, batch.next_offset());
        (self.batch_start, self.batch_size) = (start, batch.size());
        self.newest = batch.max_timestamp();
        self.consumed = self.consumed.saturating_add(batch.size());
        self.next_batch += batch.size();
        true
    }

    #[inline(never)]
    fn open_batch(&mut self, end: Option<Offset>) -> Result<bool, DecodeError> {
        let (start, from) = (self.next_batch, self.batch_end);
        if end.is_some_and(|end| from >= end) {
            return Ok(false);
        }
        if start == self.origin && self.verified == 0 {
            self.verified = start + verified_len(&mut self.bytes[start..self.len]);
        }
        let batch = match Batch::parse(&self.bytes[start..self.len]) {
            Ok(batch) => batch,
            // Only the first batch is known to be complete. The next read starts with this one.
            Err(_) if start > self.origin || self.len == start => return Ok(false),
            Err(error) => return Err(error),
        };
        if start >= self.verified {
            batch.verify()?;
        }
        // The checksum does not cover the base offset.
        let last = batch.last_offset();
        let first = batch.base_offset().unwrap_or(last);
        let follows_batch =
            (start > self.origin || (self.stop_at_gaps && self.consumed > 0)) && from > self.overlap_until;
        let misplaced = |expected| DecodeError::Corrupt {
            field: "base offset",
            place: Place::Batch(0),
            expected,
            found: Found::Value(first.get()),
        };
        if !(from..self.offsets.end).contains(&last) || (follows_batch && first < from) {
            return Err(misplaced(Expected::Between(from.get(), self.offsets.end.get().saturating_sub(1))));
        }
        if self.stop_at_gaps && batch.base_offset() > Some(from) {
            self.gap = Some(from..first);
            return Ok(false);
        }
        let is_confirmed = (first == from && self.consumed > 0) || first == self.offsets.start;
        if !is_confirmed
            && batch.header().overlaps_next(&self.bytes[start + batch.size()..self.len + self.lookahead])
        {
            return Err(misplaced(Expected::Words("offsets below those of the next batch")));
        }
        self.skipped |=
            first > from || batch.records_count().is_some_and(|count| count <= batch.last_offset_delta());
        if let Some(end) = end.filter(|&end| first >= end) {
            self.batch_end = end;
            return Ok(false);
        }
        if !(batch.is_control() || batch.is_transactional() && self.is_aborted(&batch)) {
            self.cursor.open(&batch.skip_checksum().into(), &self.bytes, start, from, DECOMPRESSED_MAX)?;
        }
        (self.position, self.batch_end) = (from, batch.next_offset());
        (self.batch_start, self.batch_size) = (start, batch.size());
        self.newest = batch.max_timestamp();
        self.consumed = self.consumed.saturating_add(batch.size());
        match end.filter(|&end| end <= last && batch.records_count().is_some()) {
            // The batch has received later records since the end was chosen. It is opened again if the end moves.
            Some(end) => {
                self.cursor.end_at(&self.bytes, end);
                (self.batch_end, self.overlap_until) = (end, self.overlap_until.max(end));
            }
            None => self.next_batch += batch.size(),
        }
        Ok(true)
    }

    fn is_aborted(&self, batch: &Batch<'_>) -> bool {
        let (producer, offset) = (batch.producer_id(), batch.last_offset());
        let index =
            self.aborted.partition_point(|txn| (Some(txn.producer_id), txn.last_offset) < (producer, offset));
        self.aborted
            .get(index)
            .is_some_and(|txn| Some(txn.producer_id) == producer && txn.first_offset <= offset)
    }

    /// Returns whether the next read continues an earlier one.
    pub(super) fn is_scanning(&self) -> bool {
        self.consumed > 0
    }

    /// Returns the number of bytes to read next. It starts at one batch, which suits point reads, and grows.
    /// It is a multiple of the last batch size, because a partial batch has to be read again.
    pub(super) fn read_size(&self) -> usize {
        let size = self.consumed.saturating_mul(GROWTH).min(READ_MAX);
        if (1..READ_MAX / 4).contains(&self.batch_size) { size - size % self.batch_size } else { 1 }
    }

    /// Frees the memory of an exhausted buffer. The next fill continues at the same position.
    pub fn release(&mut self) {
        self.position = self.position();
        self.clear();
        (self.cursor, self.bytes, self.aborted) = Default::default();
    }

    /// Returns the memory that the batches take, in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Moves an exhausted buffer forward to `offset`, after the caller has got the records before it elsewhere.
    pub fn skip_to(&mut self, offset: Offset) {
        assert!(!self.has_record() && offset >= self.position(), "only an exhausted buffer skips records");
        self.clear();
        self.position = offset;
        self.batch_end = offset;
        self.allow_overlap();
    }

    /// Removes the batches of an exhausted buffer.
    pub fn clear(&mut self) {
        (self.len, self.lookahead, self.next_batch) = (0, 0, 0);
        (self.origin, self.verified) = (0, 0);
    }

    /// Replaces the contents with `region` of the file at `path`, and returns the bytes read.
    pub(super) fn load(
        &mut self,
        path: PathBuf,
        region: &FileRegion,
        mut aborted: Vec<AbortedTransaction>,
        offsets: Range<Offset>,
    ) -> Result<&[u8]> {
        self.clear();
        let len = region.len();
        let error = |kind: ErrorKind| {
            IoError::new("read", &path, kind.into()).with_range(region.position(), len as u64)
        };
        let wanted = len + BatchHeader::MAX_LEN;
        if let Some(more) = (wanted + CACHE_LINE).checked_sub(self.bytes.len()) {
            self.bytes.try_reserve_exact(more).map_err(|_| error(ErrorKind::OutOfMemory))?;
            self.bytes.resize(wanted + CACHE_LINE, 0);
        }

        // The kernel copies a tenth faster if both sides have the same place in a cache line.
        let origin = (region.position() as usize).wrapping_sub(self.bytes.as_ptr().addr()) % CACHE_LINE;
        let read = region.file().read_at(&mut self.bytes[origin..][..wanted], region.position())?;
        self.lookahead = read.checked_sub(len).ok_or_else(|| error(ErrorKind::UnexpectedEof))?;
        aborted.sort_unstable_by_key(|txn| (txn.producer_id, txn.last_offset));
        (self.path, self.file_position) = (path, region.position());
        (self.len, self.aborted, self.offsets) = (origin + len, aborted, offsets);
        (self.origin, self.next_batch) = (origin, origin);
        Ok(&self.bytes[origin..self.len])
    }

    /// Replaces the contents with the first `len` of `bytes`, which are whole batches from `position` of the file at `path`.
    pub(super) fn load_bytes(
        &mut self,
        path: PathBuf,
        position: u64,
        bytes: &[u8],
        len: usize,
        offsets: Range<Offset>,
    ) {
        self.clear();
        self.bytes.clear();
        self.aborted.clear();

        self.lookahead = (bytes.len() - len).min(BatchHeader::MAX_LEN);
        self.bytes.reserve_exact(len + self.lookahead);
        self.bytes.extend_from_slice(&bytes[..len + self.lookahead]);
        (self.path, self.file_position) = (path, position);
        (self.len, self.offsets) = (len, offsets);
    }

    /// Replaces the contents with the batches of `tail` from `offset` on. Returns `false` if it does not have them.
    pub(super) fn load_tail(&mut self, tail: &Tail, offset: Offset) -> bool {
        let size = self.read_size();
        self.clear();
        self.bytes.clear();
        let Some(end) = tail.copy(offset, size, &mut self.bytes) else { return false };
        (self.len, self.offsets, self.overlap_until) = (self.bytes.len(), offset..end, end);
        true
    }

    /// Returns the bytes of the batches.
    pub(super) fn batches(&self) -> &[u8] {
        &self.bytes[self.origin..self.len]
    }

    /// Skips the records of those `aborted` transactions that reach the buffered batches.
    pub(super) fn skip_aborted(&mut self, aborted: &[AbortedTransaction]) {
        let offsets = self.position()..self.offsets.end;
        let reaching =
            aborted.iter().filter(|txn| txn.first_offset < offsets.end && txn.last_offset >= offsets.start);

        self.aborted = reaching.copied().collect();
        self.aborted.sort_unstable_by_key(|txn| (txn.producer_id, txn.last_offset));
    }

    /// Lets the next batch begin before the position. The source must have checked its offsets.
    pub(crate) fn allow_overlap(&mut self) {
        self.overlap_until = self.overlap_until.max(self.position());
    }

    /// Adds the batch at `position` of the file at `path`. Returns whether there is room for more.
    pub fn push(&mut self, batch: &Batch<'_>, path: &Path, position: u64) -> bool {
        if self.len == 0 {
            self.bytes.clear();
            (self.path, self.file_position) = (path.to_owned(), position);
        }
        self.bytes.extend_from_slice(batch.as_bytes());
        (self.len, self.offsets.end) = (self.bytes.len(), batch.next_offset());
        self.len < READ_MAX
    }

    /// Returns whether the added batches reach the [`read_size`](Self::read_size) of a reader that may stop early.
    pub(crate) fn has_enough(&self) -> bool {
        self.len >= self.consumed.saturating_mul(GROWTH)
    }
}

#[cold]
fn corrupt(path: &Path, position: u64, source: DecodeError) -> Box<Error> {
    let source = kseg_segment::Error::Corrupt { path: path.to_owned(), position, source };
    Box::new(Error::Segment { dir: path.parent().unwrap_or(path).to_owned(), source })
}

impl fmt::Debug for RecordBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordBuffer").field("position", &self.position()).finish_non_exhaustive()
    }
}
