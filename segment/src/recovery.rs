//! Segment recovery: validates the batches, finds where the valid data ends and rebuilds the indexes.

mod move_tail;
pub(crate) mod resume;
pub(crate) mod truncate_torn_tail;
mod unwritten;

use kseg_format::LeaderEpoch;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batch, BatchHeader, CheckedBatch, DecodeError, Offset};
use kseg_io_backends::internal::persist;

use crate::error::{Error, Result};
use crate::indexes::file::IndexEnd;
use crate::indexes::last_entry;
use crate::indexes::rebuild::IndexWriter;
use crate::recovery::resume::ResumePoint;
use crate::recovery::truncate_torn_tail::{Cut, CutReason};
use crate::scan::{BatchReader, Headers};
use crate::segment::Segment;
use crate::sync::Ordering;

/// The action that [`Segment::check`] takes on an otherwise valid batch whose offset exceeds the segment's
/// base offset by more than `i32::MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// Return an error, so that the caller can split the segment. See [`Segment::overflow`].
    Refuse,
    /// Treat the batch as corrupt. Use this after determining that the segment needs no split.
    Cut,
}

/// The result of [`Segment::check`].
#[derive(Debug)]
#[must_use = "pass this to `Segment::cut` to truncate any damaged data"]
pub struct Checked {
    /// The total size of the valid batches at the start of the file.
    pub valid_bytes: u64,
    /// The offset after the last valid batch, or the base offset if there is none.
    pub next_offset: Offset,
    /// The problem found after the valid batches, or `None` if the whole file is valid.
    pub damage: Option<CutReason>,
}

/// The result of recovering a segment.
#[derive(Debug)]
pub struct Recovered {
    /// The segment's size in bytes after recovery.
    pub valid_bytes: u64,
    /// The offset after the last batch, or the base offset if the segment is empty.
    pub next_offset: Offset,
    /// The truncation that recovery performed, if any.
    pub cut: Option<Cut>,
}

/// The result of scanning from the last index entry to the end of the file.
#[derive(Debug)]
pub(crate) struct TailScan {
    /// The leader epoch of the last batch.
    epoch: Option<LeaderEpoch>,
    /// The offset after the last complete batch, or the base offset if there is none.
    pub(crate) next_offset: Offset,
    /// The position at which the complete batches end.
    pub(crate) valid_bytes: u64,
    /// The corruption that stopped the scan, if any.
    pub(crate) fault: Option<Error>,
    /// Whether the offsets ascend and one batch ends at the offset of the index entry.
    pub(crate) in_order: bool,
}

impl Segment {
    /// Validates every batch, rebuilds both indexes and truncates the file at the first invalid batch. Calls
    /// `each` with every valid batch and its position.
    ///
    /// This is [`check`](Self::check) followed by [`cut`](Self::cut).
    ///
    /// # Errors
    /// See [`check`](Self::check) and [`cut`](Self::cut).
    ///
    /// Source: Kafka `LogSegment.recover`. Unlike Kafka, kseg saves the removed bytes and never truncates
    /// because of an I/O error.
    pub fn recover(&self, each: &mut dyn FnMut(u64, CheckedBatch<'_>)) -> Result<Recovered> {
        let checked = self.check(None, None, Overflow::Refuse, each)?;
        self.cut(checked)
    }

    /// Validates the framing, checksum and offset order of each batch, stopping at the first invalid one.
    ///
    /// Calls `each` with every valid batch and its position. Rebuilds the offset and time indexes and clears
    /// the transaction index. The `.log` file is not modified: pass the result to [`cut`](Self::cut) to
    /// truncate it. If it refuses a newer format, the transaction index keeps its entries.
    ///
    /// With a `point` that [`can_resume`](Self::can_resume) has accepted, it checks only the later batches, and keeps the index
    /// entries before them.
    ///
    /// Pass `unsynced` after a crash or a failed sync, to make the batches at or above it durable first. A flush is not enough,
    /// because the page cache can hold bytes that a failed sync never wrote. They are read back from the device, and written
    /// again if they differ.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read or written. With [`Overflow::Refuse`],
    /// [`Error::OffsetOverflow`] if a valid batch is too far above the base offset, in which case the segment
    /// may need to be split.
    #[doc(hidden)]
    pub fn check(
        &self,
        point: Option<&ResumePoint>,
        unsynced: Option<Offset>,
        overflow: Overflow,
        each: &mut dyn FnMut(u64, CheckedBatch<'_>),
    ) -> Result<Checked> {
        if point.is_some_and(|point| point.base != self.base || point.size > self.size()) {
            return Err(self.refused("the resume point is outside the segment; check the whole segment"));
        }

        self.rules.has_appended.store(false, Ordering::Relaxed);
        let aborted = if point.is_none() { self.take_aborted()? } else { Vec::new() };

        let checked = self.scan_and_index(point, &aborted, unsynced, overflow, each);
        let ended = self.end_aborted_rewrite();
        if matches!(checked, Err(Error::Newer { .. })) && !aborted.is_empty() {
            self.replace_aborted(&aborted)?;
        }
        checked.and_then(|checked| ended.map(|()| checked))
    }

    fn scan_and_index(
        &self,
        point: Option<&ResumePoint>,
        aborted: &[AbortedTransaction],
        mut unsynced: Option<Offset>,
        overflow: Overflow,
        each: &mut dyn FnMut(u64, CheckedBatch<'_>),
    ) -> Result<Checked> {
        let _pin = self.indexes.pin();
        let mut writer = IndexWriter::new(self.base, self.config.index_interval_bytes);
        let (start, mut next) = point.map_or((0, self.base), |point| (point.size, point.next_offset));
        let mut after = point.map(|_| Offset::new(next.get() - 1));
        if let Some(point) = point {
            self.rewind_aborted(point.next_offset)?;
            self.open_indexes_at(point.indexes, start)?;
            writer = writer.after(&self.indexes(), point.largest)?;
        } else {
            self.open_indexes_at([IndexEnd::default(); 2], start)?;
        }
        let file = self.log.open()?;
        let size = self.size();
        let mut walk = BatchReader::new(&*file, start, size);
        let indexes = self.indexes();
        let (reason, valid) = loop {
            let at = walk.position();
            if let Some(end) = self.detours.end_of(at).filter(|&end| end <= size) {
                walk = BatchReader::new(&*file, end, size);
                continue;
            }
            let batch = match walk.next() {
                Ok(Some((_, batch))) => batch.verify().map_err(|e| Error::corrupt(&self.path(), at, e)),
                Ok(None) => break ((at < size).then_some(CutReason::TornTail), at),
                Err(e) => Err(e),
            };
            let batch = match batch {
                Ok(batch) => batch,
                Err(e @ Error::Corrupt { .. }) => {
                    // A cut would also remove the later batches. It reports any other error itself.
                    if let Err(newer @ Error::Newer { .. }) = walk.skip_to_end() {
                        return Err(newer);
                    }
                    break (Some(CutReason::Corrupt(e)), at);
                }
                Err(e) => return Err(e),
            };
            let last = batch.header().last_offset();
            // The caller could not rebuild the index entry of an unknown marker.
            if batch.is_control()
                && aborted.binary_search_by_key(&last, |entry| entry.last_offset).is_ok()
                && let Err(DecodeError::Newer(source)) =
                    Batch::parse(batch.as_bytes()).and_then(|marker| marker.check_known())
            {
                return Err(Error::Newer { path: self.path(), source });
            }
            if unsynced.take_if(|unsynced| last >= *unsynced).is_some() {
                match self.log.is_lean() {
                    true => persist::persist_marked(&*self.backend, &self.path(), &**file.file(), at..size)?,
                    false => persist::persist_cached(&**file.file(), at..size)?,
                }
                // Check the bytes as they are now. A page may have been evicted since it was read.
                walk = BatchReader::new(&*file, at, size);
                continue;
            }
            if let Some(found) = out_of_order_offset(batch.header(), next) {
                let after = after.unwrap_or(self.base);
                break (Some(CutReason::OffsetsGoBack { after, found }), at);
            }
            if !self.can_hold(last) {
                if self.is_corrupt_offset(at + batch.header().size() as u64, last)? {
                    let after = after.unwrap_or(self.base);
                    break (Some(CutReason::OffsetsGoBack { after, found: last }), at);
                }
                if overflow == Overflow::Cut {
                    break (Some(CutReason::TooFar { base: self.base, found: last }), at);
                }
                return Err(Error::OffsetOverflow {
                    path: self.path(),
                    base_offset: self.base,
                    offset: last,
                });
            }
            writer.add(at, batch.header(), &indexes)?;
            each(at, batch);
            after = Some(last);
            next = last.next();
        };
        let largest = writer.finish(&indexes)?;
        drop(indexes);
        let mut tail = self.tail.lock();
        tail.largest = Some(largest);
        tail.unverified = None;
        tail.bytes_since_index_entry = 0;
        drop(tail);
        self.indexes_mut().trim()?;
        self.limit_cache();
        if reason.is_none() {
            self.remember_next_offset(next);
        }
        Ok(Checked { valid_bytes: valid, next_offset: next, damage: reason })
    }

    /// Returns whether a log's last segment is intact after a clean shutdown and can skip full recovery.
    ///
    /// The quick check is that the segment's end offset equals `expected`. If `expected` is `None`, it is
    /// that the offsets after the last index entry ascend. If the quick check fails, every batch is verified,
    /// and the result is `false` only if one is damaged. The `.log` file is not modified.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn is_as_left(&self, expected: Option<Offset>) -> Result<bool> {
        self.log.keep_end()?;
        let tail = self.scan_tail()?;
        if expected.map_or(tail.in_order, |end| end == tail.next_offset) {
            if expected.is_some() {
                self.remember_next_offset(tail.next_offset);
            }
            return Ok(true);
        }
        let file = self.log.open()?;
        let mut walk = BatchReader::new(&*file, 0, self.size());
        let mut next = self.base;
        loop {
            let last = match walk.next() {
                Ok(Some((_, batch))) if batch.verify().is_err() => return Ok(false),
                Ok(Some((_, batch))) if out_of_order_offset(batch.header(), next).is_some() => {
                    return Ok(false);
                }
                Ok(Some((_, batch))) => batch.header().last_offset(),
                Ok(None) => return Ok(walk.position() == self.size()),
                Err(Error::Corrupt { .. }) => return Ok(false),
                Err(e) => return Err(e),
            };
            if !self.can_hold(last) {
                return Ok(false);
            }
            next = last.next();
        }
    }

    /// Returns whether a log's last segment has batches that end at `end`, and an offset index that leads there. Changes no file.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn ends_at(&self, end: Offset) -> Result<bool> {
        self.log.keep_end()?;
        Ok(self.size() > 0 && self.open_offset_index_if_sound()? && self.next_offset()? == end)
    }

    /// Returns the leader epoch of the last batch, unless its offset index needs a rebuild. Changes no file.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn last_epoch(&self) -> Result<Option<LeaderEpoch>> {
        self.log.keep_end()?;
        if self.open_offset_index_if_sound()? { Ok(self.scan_tail()?.epoch) } else { Ok(None) }
    }

    /// Returns the offset after the last complete batch, or the base offset if there is none.
    ///
    /// # Errors
    /// See [`translate`](Self::translate).
    ///
    /// Source: Kafka `LogSegment.readNextOffset`.
    pub fn next_offset(&self) -> Result<Offset> {
        Ok(self.scan_tail()?.next_offset)
    }

    /// Scans the batch headers from the last index entry to the end of the file.
    pub(crate) fn scan_tail(&self) -> Result<TailScan> {
        let entry = self.with_offset_index(last_entry)?;
        let file = self.log.open_end()?;
        let mut walk = Headers::of_tail(&file, u64::from(entry.position), self.size());
        let (mut next_offset, mut in_order, mut epoch) = (self.base, true, None);
        // Older Kafka versions index a multi-batch append by its last offset and its first position.
        let mut met = entry.position == 0;
        let fault = loop {
            match walk.next() {
                Ok(Some((_, header))) => {
                    in_order &= out_of_order_offset(&header, next_offset).is_none();
                    met |= header.last_offset() == entry.offset;
                    epoch = header.leader_epoch();
                    next_offset = header.next_offset();
                }
                Ok(None) => break None,
                Err(e @ Error::Corrupt { .. }) => break Some(e),
                Err(e) => return Err(e),
            }
        };
        Ok(TailScan { next_offset, epoch, valid_bytes: walk.position(), fault, in_order: in_order && met })
    }

    /// Returns whether the out-of-range offset `last` is corrupt, which is assumed if the next batch does not
    /// exceed it.
    fn is_corrupt_offset(&self, next_position: u64, last: Offset) -> Result<bool> {
        let file = self.log.open()?;
        match BatchReader::new(&*file, next_position, self.size()).next() {
            Ok(Some((_, batch))) => Ok(batch.header().last_offset() <= last),
            Ok(None) | Err(Error::Corrupt { .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Opens the indexes with the entries up to their ends, for a scan from position `start`. Those entries are checked only
    /// when a lookup uses them.
    fn open_indexes_at(&self, [offsets, times]: [IndexEnd; 2], start: u64) -> Result<()> {
        let mut indexes = self.indexes_mut();
        indexes.release();
        self.admit_indexes();

        indexes.offset.open_at(offsets, self.config.index_size_max)?;
        indexes.time.open_at(times, self.config.index_size_max).inspect_err(|_| indexes.release())?;
        self.begin_scan(&mut indexes, self.size() - start);
        Ok(())
    }
}

/// Returns the batch's base offset if it is below `next`, or its last offset if that is below the batch's
/// start.
pub(crate) fn out_of_order_offset(header: &BatchHeader, next: Offset) -> Option<Offset> {
    let (base, last) = (header.base_offset(), header.last_offset());
    base.filter(|&base| base < next).or((last < base.unwrap_or(next)).then_some(last))
}
