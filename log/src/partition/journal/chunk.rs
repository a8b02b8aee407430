//! The part of a journal entry that belongs to one partition.

use std::ops::Range;

use bytes::{Buf, BufMut};
use kseg_format::{Offset, Uuid};
use kseg_io_backends::IoError;
use kseg_segment::FileRegion;

/// Consecutive batches of one partition, exactly as they are stored in its segment.
///
/// Layout: topic id (16 bytes), partition (4), start offset (8), end offset (8), length (4), batches.
#[derive(Clone, Debug)]
pub(crate) struct Chunk<'e> {
    pub(crate) topic_id: Uuid,
    pub(crate) partition: i32,
    /// The log end offsets before and after the batches were appended.
    pub(crate) offsets: Range<Offset>,
    pub(crate) batches: &'e [u8],
}

impl<'e> Chunk<'e> {
    pub(crate) fn write_header(
        out: &mut Vec<u8>,
        topic_id: Uuid,
        partition: i32,
        offsets: Range<Offset>,
        len: usize,
    ) {
        out.put_slice(&topic_id.to_bytes());
        out.put_i32(partition);
        out.put_i64(offsets.start.get());
        out.put_i64(offsets.end.get());
        out.put_u32(len as u32);
    }

    /// Appends a chunk with the batches in `region` to `entry`, which is unchanged after an error.
    pub(super) fn write(
        entry: &mut Vec<u8>,
        topic_id: Uuid,
        partition: i32,
        offsets: Range<Offset>,
        region: &FileRegion,
    ) -> Result<(), IoError> {
        let before = entry.len();
        Self::write_header(entry, topic_id, partition, offsets, region.len());
        region.copy_into(entry).map(drop).inspect_err(|_| entry.truncate(before))
    }

    /// Removes the first chunk from `entry`. Returns `None` if it is malformed.
    pub(crate) fn take(entry: &mut &'e [u8]) -> Option<Chunk<'e>> {
        let (id, mut rest) = entry.split_first_chunk()?;
        let partition = rest.try_get_i32().ok()?;
        let offsets = Offset::new(rest.try_get_i64().ok()?)..Offset::new(rest.try_get_i64().ok()?);
        let len = rest.try_get_u32().ok()?;
        let (batches, rest) = rest.split_at_checked(len as usize)?;
        *entry = rest;
        Some(Chunk { topic_id: Uuid::from_bytes(*id), partition, offsets, batches })
    }
}
