//! Lookups and reads by offset or timestamp.
//!
//! Each lookup checks the index entry against the batch that it points to. On a mismatch, the indexes are
//! rebuilt and the lookup is repeated.

use kseg_format::{BatchHeader, DecodeError, Expected, Found, LeaderEpoch, Offset, Place, Timestamp};
use kseg_index::{OffsetPosition, TimestampOffset};
use kseg_io_backends::Appender;

use crate::error::{Error, Result};
use crate::log_file::FileRegion;
use crate::recovery::goes_back;
use crate::scan::{BatchReader, Headers};
use crate::segment::Segment;

/// Between index entries that are no further apart than this, all is read at once: a read more costs more than these bytes
/// do. It is an index interval (`index.interval.bytes`, 4096) and a batch that is as long.
const STRETCH: u64 = 2 * 4096;

/// Where a batch lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchPlace {
    /// Position of its first byte.
    pub position: u64,
    /// Its fixed fields.
    pub header: BatchHeader,
}

/// What [`Segment::read`] found.
#[derive(Clone, Debug)]
pub struct SegmentRead {
    /// Base offset of the batch found: at or below the offset asked for, or above it in a gap.
    pub batch_base_offset: Offset,
    /// Position of that batch.
    pub position: u64,
    /// The bytes; empty where none may be read.
    pub region: FileRegion,
    /// The size asked for was smaller than the first batch, which is cut.
    pub first_incomplete: bool,
}

/// A record found by its timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The record's timestamp; `None` for an answer that names no record.
    pub timestamp: Option<Timestamp>,
    /// The record's offset.
    pub offset: Offset,
    /// Leader epoch of its batch.
    pub leader_epoch: Option<LeaderEpoch>,
}

impl Segment {
    /// The batch that holds `offset`, or the first one behind it; `None` where the segment ends before it.
    ///
    /// # Errors
    /// [`Error::Corrupt`], [`Error::Io`] where a header on the way cannot be read.
    ///
    /// Source: Kafka `LogSegment.translateOffset`.
    pub fn translate(&self, offset: Offset) -> Result<Option<BatchPlace>> {
        self.translate_in(&*self.log.open()?, offset, None)
    }

    /// As [`translate`](Self::translate); with `limit`, an offset and the position before which no batch reaches it, offsets on the
    /// way that do, or go back, are an error: the batch looked for may be the one that they hide.
    #[inline]
    fn translate_in(
        &self,
        file: &dyn Appender,
        offset: Offset,
        limit: Option<(Offset, u64)>,
    ) -> Result<Option<BatchPlace>> {
        let size = self.size();
        let mut rebuilt = false;
        loop {
            let (entry, after) = self.with_offset_index(|index| Ok(index.lookup_between(offset)))?;
            let own = entry.position > 0 && entry.offset == offset;
            // Headers that come into question begin no further than this behind the entry, whose own batch ends with `offset` or not.
            let last =
                if own { entry.position.into() } else { after.map_or(size, |after| after.position.into()) };
            let stretch = last.saturating_sub(entry.position.into());
            let ahead = if stretch <= STRETCH { stretch as usize + BatchHeader::MAX_LEN } else { 0 };
            if ahead == 0
                && let Some(after) = after
            {
                // Large batches have an entry each: the batch is then that of the next entry, one read away.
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
                Err(Misled::Index) if !rebuilt => {
                    rebuilt = true;
                    self.rebuild_indexes()?;
                }
                // The offsets of the batches themselves are out of order: the index is no help.
                Err(Misled::Index) => {
                    let mut walk = Headers::new(file, 0, size);
                    while let Some((position, header)) = walk.next()? {
                        if header.last_offset() >= offset {
                            return Ok(Some(BatchPlace { position, header }));
                        }
                    }
                    return if walk.position() < size {
                        Err(self.torn(walk.position(), size))
                    } else {
                        Ok(None)
                    };
                }
                Err(Misled::Error(e)) => return Err(e),
            }
        }
    }

    /// Only whole batches are published: what reaches beyond the end was damaged since.
    fn torn(&self, position: u64, end: u64) -> Error {
        let source = DecodeError::Corrupt {
            field: "batch length",
            place: Place::Batch(8),
            expected: Expected::Words("a batch that ends within the segment"),
            found: Found::Bytes(end - position),
        };
        Error::corrupt(&self.path(), position, source)
    }

    /// Whether a batch begins at or behind the end of the one before it, and ends before `limit`.
    fn check_order(&self, position: u64, header: &BatchHeader, next: Offset, limit: Offset) -> Result<()> {
        let low = goes_back(header, next);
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
    ) -> Result<Option<BatchPlace>, Misled> {
        let mut first = entry.position > 0;
        let mut next = self.base;
        loop {
            match walk.next() {
                Ok(Some((position, header))) => {
                    // All before an entry's batch lies below the entry: a batch that goes beyond it is not the one.
                    if first && !(self.base..=entry.offset).contains(&header.last_offset()) {
                        return Err(Misled::Index);
                    }
                    if let Some((limit, _)) = limit.filter(|(_, until)| position < *until) {
                        self.check_order(position, &header, next, limit).map_err(Misled::Error)?;
                        next = header.next_offset();
                    }
                    if header.last_offset() >= offset {
                        return Ok(Some(BatchPlace { position, header }));
                    }
                }
                Ok(None) if first && walk.position() < self.size() => return Err(Misled::Index),
                Ok(None) if walk.position() < walk.end() => {
                    return Err(Misled::Error(self.torn(walk.position(), walk.end())));
                }
                Ok(None) => return Ok(None),
                Err(Error::Corrupt { .. }) if first => return Err(Misled::Index),
                Err(e) => return Err(Misled::Error(e)),
            }
            first = false;
        }
    }

    /// Bytes from the batch that holds `offset` on: at most `max` of them, none at or behind position `end`, and with
    /// `min_one` at least that batch. `None` where the segment ends before `offset`.
    ///
    /// `end` is the size of the segment or the position of a mark, which is the start of a batch; `None` where the
    /// mark's position is not known: nothing may be read then, and the answer tells only the place.
    ///
    /// # Errors
    /// As [`translate`](Self::translate).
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

    /// As [`read`](Self::read), and with `limit`, the offset behind the segment's last, looks at the offsets on the way.
    ///
    /// # Errors
    /// Also [`Error::Corrupt`] where they go back, or lie at or behind the limit: a batch with a damaged offset hides others, or is
    /// hidden.
    pub fn read_before(
        &self,
        offset: Offset,
        max: usize,
        end: Option<u64>,
        min_one: bool,
        limit: Option<Offset>,
    ) -> Result<Option<SegmentRead>> {
        let file = self.log.open()?;
        // What lies behind `end` may be newer than the limit.
        let Some(BatchPlace { position, header }) = self.translate_in(&*file, offset, limit.zip(end))? else {
            return Ok(None);
        };
        let allowed = if min_one { max.max(header.size()) } else { max };
        let until = match end {
            Some(end) if allowed > 0 => position.saturating_add(allowed as u64).min(end).max(position),
            _ => position,
        };
        // Also where the bound leaves nothing to read, as Kafka says it.
        let first_incomplete = end.is_some() && allowed > 0 && allowed < header.size();
        let batch_base_offset = match header.base_offset() {
            Some(base) => base,
            None => self.deep_base_offset(&*file, position)?,
        };
        let region = FileRegion::new(file, position..until);
        Ok(Some(SegmentRead { batch_base_offset, position, region, first_incomplete }))
    }

    /// The base offset of a compressed legacy batch: that of the first message inside.
    fn deep_base_offset(&self, file: &dyn Appender, position: u64) -> Result<Offset> {
        let mut walk = BatchReader::new(file, position, self.size());
        let Some((_, batch)) = walk.next()? else { return Ok(self.base) };
        let mut scratch = Vec::new();
        batch
            .base_offset_deep(&mut scratch, self.config.decompressed_limit)
            .map_err(|e| Error::corrupt(&self.path(), position, e))
    }

    /// The first record from `start` on whose timestamp is at or above `timestamp`; `None` where there is none.
    ///
    /// # Errors
    /// As [`translate`](Self::translate); [`Error::Corrupt`] where a batch that may hold the record cannot be decoded.
    ///
    /// Source: Kafka `LogSegment.findOffsetByTimestamp`.
    pub fn find_by_timestamp(
        &self,
        timestamp: Timestamp,
        start: Offset,
    ) -> Result<Option<TimestampedOffset>> {
        let entry = self.time_entry_for(timestamp)?;
        let Some(from) = self.scan_start(entry.offset.max(start))? else { return Ok(None) };
        let file = self.log.open()?;
        let mut scratch = Vec::new();
        let mut walk = BatchReader::new(&*file, from, self.size());
        while let Some((position, batch)) = walk.next()? {
            if batch.header().max_timestamp() < Some(timestamp) {
                continue;
            }
            let corrupt = |e| Error::corrupt(&self.path(), position, e);
            for record in batch.records(&mut scratch, self.config.decompressed_limit).map_err(corrupt)? {
                let record = record.map_err(corrupt)?;
                if record.offset() >= start && record.timestamp().is_some_and(|t| t >= timestamp) {
                    let leader_epoch = batch.header().leader_epoch();
                    let (timestamp, offset) = (record.timestamp(), record.offset());
                    return Ok(Some(TimestampedOffset { timestamp, offset, leader_epoch }));
                }
            }
        }
        Ok(None)
    }

    /// The first record with the segment's largest timestamp; `None` for an empty segment, for one of format version
    /// 0, and where the header of the batch is not borne out by a record.
    ///
    /// # Errors
    /// As [`find_by_timestamp`](Self::find_by_timestamp).
    pub fn find_largest_timestamp(&self) -> Result<Option<TimestampedOffset>> {
        let largest = self.largest()?;
        let Some(from) = self.scan_start(largest.offset)? else { return Ok(None) };
        let file = self.log.open()?;
        let mut scratch = Vec::new();
        let mut walk = BatchReader::new(&*file, from, self.size());
        while let Some((position, batch)) = walk.next()? {
            if batch.header().max_timestamp() != largest.timestamp {
                continue;
            }
            if batch.header().timestamp_type().is_none() {
                return Ok(None);
            }
            let corrupt = |e| Error::corrupt(&self.path(), position, e);
            let leader_epoch = batch.header().leader_epoch();
            for record in batch.records(&mut scratch, self.config.decompressed_limit).map_err(corrupt)? {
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

    /// The time index's entry for a lookup, checked against the batch that it names.
    fn time_entry_for(&self, timestamp: Timestamp) -> Result<TimestampOffset> {
        let entry = self.with_time_index(|index| Ok(index.lookup(timestamp)))?;
        if entry.timestamp.is_none() || self.bears_out(entry)? {
            return Ok(entry);
        }
        self.rebuild_indexes()?;
        self.with_time_index(|index| Ok(index.lookup(timestamp)))
    }

    /// Whether the batch whose last offset is the entry's has the entry's timestamp.
    fn bears_out(&self, entry: TimestampOffset) -> Result<bool> {
        let found = self.translate(entry.offset)?;
        Ok(found.is_some_and(|p| {
            p.header.last_offset() == entry.offset && p.header.max_timestamp() == entry.timestamp
        }))
    }

    /// Position from which a walk to `offset` begins: that of the index entry at or below it. `None` where the
    /// segment ends before it.
    fn scan_start(&self, offset: Offset) -> Result<Option<u64>> {
        // Through `translate`, so that a wrong entry is found out; the walk begins at the batch itself.
        Ok(self.translate(offset)?.map(|place| place.position))
    }

    /// The largest offset of an index entry whose batch begins at or behind `position + size`, for the bound of a
    /// search for aborted transactions; `None` where there is none.
    ///
    /// # Errors
    /// [`Error::Io`] where the offset index cannot be opened.
    pub fn upper_bound_offset(&self, position: u32, size: u64) -> Result<Option<Offset>> {
        self.with_offset_index(|index| Ok(index.upper_bound(position, size).map(|e| e.offset)))
    }

    /// Its bytes, from the batch of the offset-index entry at or below `from` on; all of them with `None`.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`] where the way to `from` cannot be read.
    pub fn region_from(&self, from: Option<Offset>) -> Result<FileRegion> {
        let start = match from {
            None => 0,
            Some(offset) => {
                // Looks at what the index leads to, and mends it.
                self.translate(offset)?;
                u64::from(self.with_offset_index(|index| Ok(index.lookup(offset)))?.position)
            }
        };
        let file = self.log.open()?;
        let size = self.size();
        Ok(FileRegion::new(file, start.min(size)..size))
    }
}

/// Why a walk from an index entry went wrong.
enum Misled {
    Index,
    Error(Error),
}
