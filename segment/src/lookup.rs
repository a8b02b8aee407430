//! Lookups and reads by offset or timestamp.
//!
//! Each lookup checks the index entry against the batch that it points to. On a mismatch, the indexes are
//! rebuilt and the lookup is repeated.

use kseg_format::{BatchHeader, DecodeError, Expected, Found, LeaderEpoch, Offset, Place, Timestamp};
use kseg_index::{OffsetPosition, TimestampOffset};
use kseg_io_backends::Appender;

use crate::error::{Error, Result};
use crate::log_file::FileRegion;
use crate::recovery::out_of_order_offset;
use crate::scan::{BatchReader, Headers};
use crate::segment::Segment;

/// The largest gap between index entries that is fetched in one read, which is cheaper than a second system
/// call. It covers the default `index.interval.bytes` plus a batch of the same size.
pub(crate) const SINGLE_READ_MAX: u64 = 2 * 4096;

/// The position and header of a batch in a `.log` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchPlace {
    /// The byte position at which the batch starts.
    pub position: u64,
    /// The batch header.
    pub header: BatchHeader,
}

/// The result of [`Segment::read`].
#[derive(Clone, Debug)]
pub struct SegmentRead {
    /// The base offset of the first batch. It exceeds the requested offset only if that offset is in a gap
    /// between batches.
    pub batch_base_offset: Offset,
    /// The byte position of the first batch in the `.log` file.
    pub position: u64,
    /// The bytes selected by the read. Empty if the limits allow none.
    pub region: FileRegion,
    /// Whether the first batch is incomplete because it is larger than the requested size.
    pub first_incomplete: bool,
}

/// The result of a lookup by timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The record's timestamp, or `None` if the result is only an offset and does not refer to a record.
    pub timestamp: Option<Timestamp>,
    /// The record's offset.
    pub offset: Offset,
    /// The leader epoch of the record's batch.
    pub leader_epoch: Option<LeaderEpoch>,
}

impl Segment {
    /// Finds the batch that contains `offset`, or else the first batch after it. Returns `None` if the
    /// segment ends before `offset`.
    ///
    /// # Errors
    /// [`Error::Corrupt`] or [`Error::Io`] if a scanned batch header cannot be read.
    ///
    /// Source: Kafka `LogSegment.translateOffset`.
    #[doc(hidden)]
    pub fn translate(&self, offset: Offset) -> Result<Option<BatchPlace>> {
        self.translate_in(&*self.log.open()?, offset, None)
    }

    /// Implements [`translate`](Self::translate). If `limit` is `(offset, position)`, batches before that
    /// position must ascend and stay below that offset, because a corrupt offset could hide the requested
    /// batch.
    #[inline]
    fn translate_in(
        &self,
        file: &dyn Appender,
        offset: Offset,
        limit: Option<(Offset, u64)>,
    ) -> Result<Option<BatchPlace>> {
        let mut wrong_entries = 0_u8;
        loop {
            let (entry, after) = if wrong_entries < 2 {
                self.with_offset_index(|index| Ok(index.lookup_between(offset)))?
            } else {
                // The rebuilt index is wrong too, so the file is changing. This last scan needs no entry.
                (OffsetPosition { offset: self.base, position: 0 }, None)
            };
            // An append publishes its size before its index entry, so this size covers both entries.
            let size = self.size();
            if let Some(start) = self.detours.start_for(offset).filter(|&start| start > entry.position.into())
            {
                let unchecked = OffsetPosition { offset: self.base, position: 0 };
                return match self.first_reaching(
                    &mut Headers::new(file, start, size),
                    unchecked,
                    offset,
                    limit,
                ) {
                    Ok(found) => Ok(found),
                    Err(ScanError::Error(error)) => Err(error),
                    Err(ScanError::Index) => unreachable!("the scan uses no index entry"),
                };
            }

            let own = entry.position > 0 && entry.offset == offset;
            // The last position at which the requested batch can start.
            let last =
                if own { entry.position.into() } else { after.map_or(size, |after| after.position.into()) };
            let stretch = last.saturating_sub(entry.position.into());
            let ahead = if stretch <= SINGLE_READ_MAX { stretch as usize + BatchHeader::MAX_LEN } else { 0 };
            if ahead == 0
                && let Some(after) = after
            {
                // Every large batch has an index entry, so try the next entry's batch first.
                let found = Headers::new(file, u64::from(after.position), size).next();
                if let Ok(Some((position, header))) = found
                    && header.last_offset() == after.offset
                    && header.base_offset().is_some_and(|base| base <= offset)
                {
                    return Ok(Some(BatchPlace { position, header }));
                }
            }
            let mut walk = Headers::reading_ahead(file, u64::from(entry.position), size, ahead);
            match self.first_reaching(&mut walk, entry, offset, limit) {
                Ok(found) => return Ok(found),
                Err(ScanError::Index) => {}
                // An entry can point into a batch, at bytes that look like a header.
                Err(ScanError::Error(Error::Corrupt { .. }))
                    if is_inside_batch(file, entry.position.into(), size)? => {}
                Err(ScanError::Error(e)) => return Err(e),
            }
            if wrong_entries == 0 {
                self.rebuild_indexes()?;
            }
            wrong_entries += 1;
        }
    }

    /// Builds the error for a batch that extends past the segment. Only complete batches are published, so
    /// this is corruption.
    pub(crate) fn torn(&self, position: u64, end: u64) -> Error {
        let source = DecodeError::Corrupt {
            field: "batch length",
            place: Place::Batch(8),
            expected: Expected::Words("a batch that ends within the segment"),
            found: Found::Bytes(end - position),
        };
        Error::corrupt(&self.path(), position, source)
    }

    /// Checks that the batch's offsets are within `next..limit`.
    pub(crate) fn check_order(
        &self,
        position: u64,
        header: &BatchHeader,
        next: Offset,
        limit: Offset,
    ) -> Result<()> {
        let low = out_of_order_offset(header, next);
        let Some(found) = low.or(Some(header.last_offset()).filter(|&last| last >= limit)) else {
            return Ok(());
        };
        let source = DecodeError::Corrupt {
            field: if Some(found) == header.base_offset() { "base offset" } else { "last offset" },
            place: Place::Batch(0),
            expected: Expected::Between(next.get(), limit.get().saturating_sub(1)),
            found: Found::Value(found.get()),
        };
        Err(Error::corrupt(&self.path(), position, source))
    }

    fn first_reaching(
        &self,
        walk: &mut Headers<'_, dyn Appender + '_>,
        entry: OffsetPosition,
        offset: Offset,
        limit: Option<(Offset, u64)>,
    ) -> Result<Option<BatchPlace>, ScanError> {
        let mut first = entry.position > 0;
        let mut next = self.base;
        loop {
            match walk.next() {
                Ok(Some((position, header))) => {
                    // The batch that an entry points to cannot end after the entry's offset.
                    if first && !(self.base..=entry.offset).contains(&header.last_offset()) {
                        return Err(ScanError::Index);
                    }
                    if let Some((limit, _)) = limit.filter(|(_, until)| position < *until) {
                        self.check_order(position, &header, next, limit).map_err(ScanError::Error)?;
                        next = header.next_offset();
                    }
                    if header.last_offset() >= offset {
                        return Ok(Some(BatchPlace { position, header }));
                    }
                }
                Ok(None) | Err(Error::Corrupt { .. }) if first => return Err(ScanError::Index),
                Ok(None) if walk.position() >= walk.end() => return Ok(None),
                Ok(None) => return Err(ScanError::Error(self.torn(walk.position(), walk.end()))),
                Err(e) => return Err(ScanError::Error(e)),
            }
            first = false;
        }
    }

    /// Returns up to `max` bytes, starting at the batch that contains `offset`. Returns `None` if the segment
    /// ends before `offset`.
    ///
    /// If `min_one` is set, the first batch is returned in full even if it exceeds `max`.
    ///
    /// The read stops at byte position `end`, which must be the segment's size or the start of a batch. If
    /// `end` is `None`, the result has the batch's position but no bytes.
    ///
    /// # Errors
    /// See [`translate`](Self::translate).
    ///
    /// Source: Kafka `LogSegment.read`.
    pub fn read(
        &self,
        offset: Offset,
        max: usize,
        end: Option<u64>,
        min_one: bool,
    ) -> Result<Option<SegmentRead>> {
        self.read_before(offset, max, end, min_one, None)
    }

    /// Reads like [`read`](Self::read), and also validates the offsets of the batches scanned during the
    /// lookup.
    ///
    /// `limit` is the offset after the segment's last offset. `None` disables the validation.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read), and [`Error::Corrupt`] if a scanned offset is out of order or not
    /// below `limit`. Such an offset could otherwise make the read skip batches.
    #[doc(hidden)]
    pub fn read_before(
        &self,
        offset: Offset,
        max: usize,
        end: Option<u64>,
        min_one: bool,
        limit: Option<Offset>,
    ) -> Result<Option<SegmentRead>> {
        let file = self.log.open()?;
        // Batches after `end` may have been appended after `limit` was determined.
        let Some(BatchPlace { position, header }) = self.translate_in(&*file, offset, limit.zip(end))? else {
            return Ok(None);
        };
        let allowed = if min_one { max.max(header.size()) } else { max };
        let until =
            end.map_or(position, |end| position.saturating_add(allowed as u64).min(end).max(position));
        // As in Kafka, this is set even if `end` leaves nothing to read.
        let first_incomplete = end.is_some() && allowed > 0 && allowed < header.size();
        let batch_base_offset = match header.base_offset() {
            Some(base) => base,
            None => self.deep_base_offset(&*file, position)?,
        };
        let region = FileRegion::new(file, position..until);
        Ok(Some(SegmentRead { batch_base_offset, position, region, first_incomplete }))
    }

    /// Returns the base offset of a compressed legacy batch by decoding its first message.
    fn deep_base_offset(&self, file: &dyn Appender, position: u64) -> Result<Offset> {
        let mut walk = BatchReader::searching(file, position, self.size());
        let Some((_, batch)) = walk.next()? else { return Ok(self.base) };
        let mut scratch = Vec::new();
        batch
            .base_offset_deep(&mut scratch, self.config.decompressed_limit)
            .map_err(|e| Error::corrupt(&self.path(), position, e))
    }

    /// Finds the first record with an offset of at least `start` and a timestamp of at least `timestamp`.
    ///
    /// # Errors
    /// The errors of [`translate`](Self::translate), and [`Error::Corrupt`] if a candidate batch cannot be
    /// decoded.
    ///
    /// Source: Kafka `LogSegment.findOffsetByTimestamp`.
    pub fn find_by_timestamp(
        &self,
        timestamp: Timestamp,
        start: Offset,
    ) -> Result<Option<TimestampedOffset>> {
        let (entry, indexed) = self.time_entry_for(timestamp)?;
        let mut expected = entry.offset.max(start);
        let first = match indexed {
            Some(place) if entry.offset >= start => Some(place),
            _ => self.translate(expected)?,
        };
        let Some(first) = first else { return Ok(None) };

        let file = self.log.open()?;
        let mut scratch = Vec::new();
        let size = self.size();
        let mut walk = Headers::after(&*file, first.position, &first.header, size);
        let mut first = Some((first.position, first.header));
        loop {
            let found = if first.is_some() { first.take() } else { walk.next()? };
            let Some((position, header)) = found else { break };
            let follows_gap = header.base_offset() > Some(expected);
            expected = header.next_offset();
            if header.max_timestamp() < Some(timestamp) {
                continue;
            }
            if follows_gap {
                self.check_base_offset(&*file, position, &header)?;
            }

            let Some(batch) = walk.batch(&header)? else { break };
            let corrupt = |e| Error::corrupt(&self.path(), position, e);
            let mut records =
                batch.scan_records(&mut scratch, self.config.decompressed_limit).map_err(corrupt)?;
            while let Some(record) = records.next() {
                let record = record.map_err(corrupt)?;
                if record.offset() >= start && record.timestamp().is_some_and(|t| t >= timestamp) {
                    let leader_epoch = batch.header().leader_epoch();
                    let (timestamp, offset) = (record.timestamp(), record.offset());
                    return Ok(Some(TimestampedOffset { timestamp, offset, leader_epoch }));
                }
            }
        }
        // A truncation may have shortened the segment meanwhile.
        if walk.position() < size.min(self.size()) { Err(self.torn(walk.position(), size)) } else { Ok(None) }
    }

    /// Fails if the batch at `position` overlaps the next one. No checksum covers its base offset.
    fn check_base_offset(&self, file: &dyn Appender, position: u64, header: &BatchHeader) -> Result<()> {
        let mut next = [0; BatchHeader::MAX_LEN];
        let len = file.read_at(&mut next, position + header.size() as u64)?;
        if !header.overlaps_next(&next[..len]) {
            return Ok(());
        }

        let source = DecodeError::Corrupt {
            field: "base offset",
            place: Place::Batch(0),
            expected: Expected::Words("offsets below those of the next batch"),
            found: Found::Value(header.base_offset().unwrap_or_default().get()),
        };
        Err(Error::corrupt(&self.path(), position, source))
    }

    /// Finds the first record that has the segment's largest timestamp.
    ///
    /// Returns `None` if the segment is empty, if it uses message format v0, or if no record has the
    /// timestamp stated in the batch header.
    ///
    /// # Errors
    /// See [`find_by_timestamp`](Self::find_by_timestamp).
    pub fn find_largest_timestamp(&self) -> Result<Option<TimestampedOffset>> {
        let largest = self.largest()?;
        let Some(from) = self.scan_start(largest.offset)? else { return Ok(None) };
        let file = self.log.open()?;
        let mut scratch = Vec::new();
        let mut walk = BatchReader::searching(&*file, from, self.size());
        while let Some((position, batch)) = walk.next()? {
            if batch.header().max_timestamp() != largest.timestamp {
                continue;
            }
            if batch.header().timestamp_type().is_none() {
                return Ok(None);
            }
            let corrupt = |e| Error::corrupt(&self.path(), position, e);
            let leader_epoch = batch.header().leader_epoch();
            let mut records =
                batch.scan_records(&mut scratch, self.config.decompressed_limit).map_err(corrupt)?;
            while let Some(record) = records.next() {
                let record = record.map_err(corrupt)?;
                if record.timestamp() == largest.timestamp {
                    let (timestamp, offset) = (record.timestamp(), record.offset());
                    return Ok(Some(TimestampedOffset { timestamp, offset, leader_epoch }));
                }
            }
            return Ok(None);
        }
        Ok(None)
    }

    /// Looks up `timestamp` in the time index, rebuilding the indexes if the entry does not match its batch.
    ///
    /// Also returns the entry's batch if this has read its header.
    fn time_entry_for(&self, timestamp: Timestamp) -> Result<(TimestampOffset, Option<BatchPlace>)> {
        let (entry, next) = self.with_time_index(|index| Ok(index.lookup_between(timestamp)))?;
        if entry == (TimestampOffset { timestamp: None, offset: self.base }) {
            return Ok((entry, None));
        }
        let is_ordered = next.is_none_or(|next| entry.offset <= next.offset);
        if is_ordered && let Some(place) = self.batch_of(entry)? {
            return Ok((entry, Some(place)));
        }

        self.rebuild_indexes()?;
        Ok((self.with_time_index(|index| Ok(index.lookup(timestamp)))?, None))
    }

    /// Returns the batch that ends at the entry's offset and has the entry's timestamp, if there is one.
    fn batch_of(&self, entry: TimestampOffset) -> Result<Option<BatchPlace>> {
        let found = self.translate(entry.offset)?;
        Ok(found.filter(|p| {
            p.header.last_offset() == entry.offset && p.header.max_timestamp() == entry.timestamp
        }))
    }

    /// Returns the position of the batch for `offset`, or `None` if the segment ends before it.
    fn scan_start(&self, offset: Offset) -> Result<Option<u64>> {
        // Unlike a plain index lookup, `translate` detects a wrong entry.
        Ok(self.translate(offset)?.map(|place| place.position))
    }

    /// Returns the offset of the first index entry at or after byte `position + size`, if any. A fetch uses
    /// it to bound the search for aborted transactions.
    ///
    /// # Errors
    /// [`Error::Io`] if the offset index cannot be opened.
    #[doc(hidden)]
    pub fn upper_bound_offset(&self, position: u32, size: u64) -> Result<Option<Offset>> {
        let end = u64::from(position).saturating_add(size);
        let find = || self.with_offset_index(|index| Ok(index.upper_bound(position, size)));
        let bound = self.checked_entry(find)?.filter(|entry| u64::from(entry.position) >= end);
        Ok(bound.map(|entry| entry.offset))
    }

    /// Returns the position of the last indexed batch at or before `offset`.
    pub(crate) fn indexed_position(&self, offset: Offset) -> Result<u64> {
        let entry = self.checked_entry(|| self.with_offset_index(|index| Ok(Some(index.lookup(offset)))))?;
        Ok(entry.map_or(0, |entry| entry.position.into()))
    }

    /// Returns the entry that `find` selects. If it does not match its batch, rebuilds the indexes first.
    fn checked_entry(
        &self,
        find: impl Fn() -> Result<Option<OffsetPosition>>,
    ) -> Result<Option<OffsetPosition>> {
        let found = find()?;
        let Some(entry) = found.filter(|entry| entry.position > 0) else { return Ok(found) };

        match Headers::new(&*self.log.open()?, entry.position.into(), self.size()).next() {
            Ok(Some((_, header))) if (self.base..=entry.offset).contains(&header.last_offset()) => Ok(found),
            Ok(_) | Err(Error::Corrupt { .. }) => self.rebuild_indexes().and_then(|()| find()),
            Err(error) => Err(error),
        }
    }

    /// Returns the region from the last indexed batch at or before offset `from` to the end of the segment.
    /// If `from` is `None`, returns the whole segment.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] if the lookup of `from` fails.
    #[doc(hidden)]
    pub fn region_from(&self, from: Option<Offset>) -> Result<FileRegion> {
        let start = match from {
            None => 0,
            Some(offset) => {
                // Validates the index entry, and rebuilds the index if it is wrong.
                self.translate(offset)?;
                u64::from(self.with_offset_index(|index| Ok(index.lookup(offset)))?.position)
            }
        };
        let file = self.log.open()?;
        let size = self.size();
        Ok(FileRegion::new(file, start.min(size)..size))
    }
}

/// Returns whether the headers from the start of the file lead past `position`. Damage before it gives `false`.
#[cold]
fn is_inside_batch(file: &dyn Appender, position: u64, end: u64) -> Result<bool> {
    let mut walk = Headers::new(file, 0, end);
    while walk.position() < position {
        match walk.next() {
            Ok(Some(_)) => {}
            Ok(None) | Err(Error::Corrupt { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(walk.position() > position)
}

/// The reason why a scan from an index entry failed.
enum ScanError {
    Index,
    Error(Error),
}
