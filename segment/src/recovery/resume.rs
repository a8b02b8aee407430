//! Points inside an active segment at which recovery can start.

use bytes::{Buf, BufMut};
use kseg_format::{BatchHeader, LeaderEpoch, Offset, Timestamp, crc32c_append};
use kseg_index::TimestampOffset;

use crate::error::{Error, Result};
use crate::indexes::file::IndexEnd;
use crate::scan::Headers;
use crate::segment::Segment;

/// The end of a segment at one moment, with the evidence that later shows whether its files still reach it.
///
/// [`Segment::resume_point`] takes it, and it is usable once [`Segment::flush`] and
/// [`Segment::flush_indexes`] have succeeded after that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    /// The base offset of the segment.
    pub base: Offset,
    /// The size of the batches before the point.
    pub size: u64,
    /// The offset after those batches.
    pub next_offset: Offset,
    /// The position of the last batch, and the checksum of its first bytes.
    last_batch: (u32, u32),
    pub(super) largest: TimestampOffset,
    /// The ends of the offset index and the time index.
    pub(super) indexes: [IndexEnd; 2],
}

impl ResumePoint {
    /// The size of an encoded point in bytes.
    pub const LEN: usize = 60;

    /// Encodes the point, without a checksum.
    pub fn to_bytes(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        let mut out = &mut bytes[..];
        out.put_i64(self.base.get());
        out.put_u32(self.size as u32);
        out.put_i64(self.next_offset.get());
        out.put_u32(self.last_batch.0);
        out.put_u32(self.last_batch.1);
        out.put_i64(Timestamp::to_raw(self.largest.timestamp));
        out.put_i64(self.largest.offset.get());
        for IndexEnd { entries, checksum } in self.indexes {
            out.put_u32(entries);
            out.put_u32(checksum);
        }
        bytes
    }

    /// Decodes a point. [`Segment::can_resume`] checks it against the files.
    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> ResumePoint {
        let mut fields = &bytes[..];
        ResumePoint {
            base: Offset::new(fields.get_i64()),
            size: fields.get_u32().into(),
            next_offset: Offset::new(fields.get_i64()),
            last_batch: (fields.get_u32(), fields.get_u32()),
            largest: TimestampOffset {
                timestamp: Timestamp::from_raw(fields.get_i64()),
                offset: Offset::new(fields.get_i64()),
            },
            indexes: [(); 2].map(|()| IndexEnd { entries: fields.get_u32(), checksum: fields.get_u32() }),
        }
    }
}

impl Segment {
    /// Returns the current end of an active segment. The caller must exclude appends and truncations.
    ///
    /// Returns `None` if the segment is empty or its last batches are unreadable.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be opened or read.
    #[doc(hidden)]
    pub fn resume_point(&self) -> Result<Option<ResumePoint>> {
        let (size, largest) = (self.size(), self.verified_largest()?);
        let (indexed, last_time, indexes) = self.with_indexes(|indexes| {
            Ok((
                indexes.last_offset_entry()?.position,
                indexes.time.at_end(|index| Ok(index.last_entry()))?,
                [indexes.offset.end(), indexes.time.end()],
            ))
        })?;
        // The point would vouch for a damaged entry.
        if last_time.timestamp > largest.timestamp {
            return Ok(None);
        }

        let file = self.log.open()?;
        let (mut walk, mut last) = (Headers::new(&*file, indexed.into(), size), None);
        loop {
            match walk.next() {
                Ok(Some((position, _))) => last = Some(position),
                Ok(None) | Err(Error::Corrupt { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        let Some(position) = last.filter(|_| walk.position() == size) else { return Ok(None) };
        Ok(self.header_at(position, size)?.map(|(header, checksum)| ResumePoint {
            base: self.base,
            size,
            next_offset: header.next_offset(),
            last_batch: (position as u32, checksum),
            largest,
            indexes,
        }))
    }

    /// Returns whether the files agree with `point`, so that [`check`](Self::check) may start there.
    ///
    /// `epoch` is the latest leader epoch that the caller knows. The point must not cover a later one.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn can_resume(&self, point: &ResumePoint, epoch: Option<LeaderEpoch>) -> Result<bool> {
        let position = u64::from(point.last_batch.0);
        if point.base != self.base || point.size > self.size() || point.largest.offset < self.base {
            return Ok(false);
        }
        let is_last_batch = |(header, checksum): (BatchHeader, u32)| {
            (checksum, header.next_offset()) == (point.last_batch.1, point.next_offset)
                && header.leader_epoch() <= epoch
        };
        if !self.header_at(position, point.size)?.is_some_and(is_last_batch) {
            return Ok(false);
        }
        let indexes = self.indexes();
        Ok(indexes.offset.has(point.indexes[0])?
            && indexes.time.has(point.indexes[1])?
            && self.aborted_are_sound(Offset::new(i64::MAX))?)
    }

    /// Returns the header of the batch in `position..end` and a checksum of it, if exactly one batch is there.
    fn header_at(&self, position: u64, end: u64) -> Result<Option<(BatchHeader, u32)>> {
        let mut head = [0; BatchHeader::MAX_LEN];
        let head = &mut head[..end.saturating_sub(position).min(BatchHeader::MAX_LEN as u64) as usize];
        self.log.open()?.read_at(head, position)?;
        let header = BatchHeader::read(head).ok().filter(|header| position + header.size() as u64 == end);
        Ok(header.map(|header| (header, crc32c_append(0, head))))
    }
}
