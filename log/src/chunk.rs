//! The part of a journal entry that belongs to one partition.

use std::ops::Range;

use bytes::{Buf, BufMut};
use kseg_format::{Offset, Uuid};
use kseg_io_backends::IoError;
use kseg_segment::FileRegion;

/// The bit in the length that marks the batches of a tail. Releases before format version 3 refuse such an entry.
const TAIL_BIT: u32 = 1 << 31;

/// Consecutive batches of one partition.
///
/// Layout: topic id (16 bytes), partition (4), start offset (8), end offset (8), [`TAIL_BIT`] and length (4), batches.
#[derive(Clone, Debug)]
pub(crate) struct Chunk<'e> {
    pub(crate) topic_id: Uuid,
    pub(crate) partition: i32,
    /// The log end offsets before and after the batches were appended.
    pub(crate) offsets: Range<Offset>,
    pub(crate) batches: &'e [u8],
    /// Whether the segment gets these records in other batches. Otherwise it has the same bytes.
    pub(crate) is_tail: bool,
}

impl<'e> Chunk<'e> {
    pub(crate) const HEADER_LEN: usize = 40;

    #[inline]
    pub(crate) fn header(
        (topic_id, partition): (Uuid, i32),
        offsets: &Range<Offset>,
        len: usize,
        is_tail: bool,
    ) -> [u8; Chunk::HEADER_LEN] {
        let mut header = [0; Chunk::HEADER_LEN];
        let mut out = &mut header[..];
        out.put_slice(&topic_id.to_bytes());
        out.put_i32(partition);
        out.put_i64(offsets.start.get());
        out.put_i64(offsets.end.get());
        out.put_u32(len as u32 | if is_tail { TAIL_BIT } else { 0 });
        header
    }

    /// Appends a chunk with the batches in `region` to `entry`, which is unchanged after an error.
    pub(crate) fn write(
        entry: &mut Vec<u8>,
        key: (Uuid, i32),
        offsets: Range<Offset>,
        region: &FileRegion,
    ) -> Result<(), IoError> {
        let before = entry.len();
        entry.extend_from_slice(&Self::header(key, &offsets, region.len(), false));
        region.copy_into(entry).map(drop).inspect_err(|_| entry.truncate(before))
    }

    /// Returns the chunks of `entry`, up to the first malformed one.
    #[inline]
    pub(crate) fn all(mut entry: &'e [u8]) -> impl Iterator<Item = Chunk<'e>> {
        std::iter::from_fn(move || Chunk::take(&mut entry))
    }

    /// Removes the first chunk from `entry`. Returns `None` if it is malformed.
    #[inline]
    pub(crate) fn take(entry: &mut &'e [u8]) -> Option<Chunk<'e>> {
        let (id, mut rest) = entry.split_first_chunk()?;
        let partition = rest.try_get_i32().ok()?;
        let offsets = Offset::new(rest.try_get_i64().ok()?)..Offset::new(rest.try_get_i64().ok()?);
        let len = rest.try_get_u32().ok()?;
        let (batches, rest) = rest.split_at_checked((len & !TAIL_BIT) as usize)?;
        *entry = rest;
        Some(Chunk {
            topic_id: Uuid::from_bytes(*id),
            partition,
            offsets,
            batches,
            is_tail: len & TAIL_BIT != 0,
        })
    }
}
