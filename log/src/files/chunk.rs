//! The part of a journal entry that belongs to one partition.
//!
//! A store's small commit has [bare records](bare), with 64 bytes of headers. Readers and a replay [turn them into a batch](Chunk::with_batches),
//! so they need no second format.

pub(crate) mod bare;

use self::bare::BareRecords;
use crate::files::config::topic_lines::TopicLines;
use std::borrow::Cow;
use std::ops::Range;

use bytes::{Buf, BufMut};
use kseg_format::{Offset, Uuid};
use kseg_io_backends::IoError;
use kseg_segment::FileRegion;

/// The bit in the length that marks the batches of a tail. It needs format version 3.
const TAIL_BIT: u32 = 1 << 31;
/// The length that marks a deletion. It needs format version 4.
const DELETION: u32 = u32::MAX;
/// The length that marks a release.
const RELEASE: u32 = u32::MAX - 1;

/// The length that marks lines about topics. It needs format version 5.
const TOPICS: u32 = u32::MAX - 2;
/// The length that marks bare records. It needs format version 5.
const BARE: u32 = u32::MAX - 3;

/// The key of a chunk with lines.
const NO_PARTITION: (Uuid, i32) = (Uuid::ZERO, -1);

/// The contents of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkKind {
    /// Batches that the segment has with the same bytes.
    Exact,
    /// Batches whose records reach the segment in other batches.
    Tail,
    /// The [`BareRecords`] of one such batch. Only frames have them, because they have no checksum.
    Bare,
    /// No batches. The records below the offset are deleted. It is stored twice, because a pending file has no checksum.
    Deletion,
    /// No batches. The partition's earlier chunks are void, because it has flushed them and may have been truncated.
    Release,
    /// No batches and no partition. The rest of the entry has [lines about topics](Chunk::topic_lines).
    Topics,
}

/// Consecutive batches of one partition, a deletion of its first records, or the release of its earlier chunks.
///
/// Layout: topic id (16 bytes), partition (4), start offset (8), end offset (8), [`TAIL_BIT`] and length (4), batches.
#[derive(Clone, Debug)]
pub(crate) struct Chunk<'e> {
    pub(crate) topic_id: Uuid,
    pub(crate) partition: i32,
    /// The log end offsets before and after the batches were appended.
    pub(crate) offsets: Range<Offset>,
    pub(crate) batches: Cow<'e, [u8]>,
    pub(crate) kind: ChunkKind,
}

impl<'e> Chunk<'e> {
    pub(crate) const HEADER_LEN: usize = 40;

    #[inline]
    pub(crate) fn header(
        (topic_id, partition): (Uuid, i32),
        offsets: &Range<Offset>,
        len: usize,
        kind: ChunkKind,
    ) -> [u8; Chunk::HEADER_LEN] {
        debug_assert!(kind != ChunkKind::Deletion || (len == 0 && offsets.start == offsets.end));
        let mut header = [0; Chunk::HEADER_LEN];
        let mut out = &mut header[..];
        out.put_slice(&topic_id.to_bytes());
        out.put_i32(partition);
        out.put_i64(offsets.start.get());
        out.put_i64(offsets.end.get());
        out.put_u32(match kind {
            ChunkKind::Exact => len as u32,
            ChunkKind::Tail => len as u32 | TAIL_BIT,
            ChunkKind::Bare => BARE,
            ChunkKind::Deletion => DELETION,
            ChunkKind::Release => RELEASE,
            ChunkKind::Topics => TOPICS,
        });
        header
    }

    /// Returns the chunk that deletes the records below `offset`.
    pub(crate) fn deletion(key: (Uuid, i32), offset: Offset) -> [u8; Chunk::HEADER_LEN] {
        Chunk::header(key, &(offset..offset), 0, ChunkKind::Deletion)
    }

    /// Returns the chunk that voids the earlier ones of its partition.
    pub(crate) fn release(key: (Uuid, i32)) -> [u8; Chunk::HEADER_LEN] {
        Chunk::header(key, &(Offset::ZERO..Offset::ZERO), 0, ChunkKind::Release)
    }

    /// Returns the entry that has these `lines`. Both of its offsets are their base.
    pub(crate) fn entry_of(lines: &TopicLines) -> Vec<u8> {
        let base = Offset::new(lines.base.into());
        [&Chunk::header(NO_PARTITION, &(base..base), 0, ChunkKind::Topics)[..], &lines.text].concat()
    }

    /// Returns the lines of an `entry` that creates a topic.
    pub(crate) fn topic_lines(entry: &[u8]) -> Option<TopicLines> {
        let chunk = Chunk::take(&mut &*entry).filter(|chunk| chunk.kind == ChunkKind::Topics)?;
        Some(TopicLines {
            base: chunk.offsets.end.get().try_into().ok()?,
            text: entry[Chunk::HEADER_LEN..].to_vec(),
        })
    }

    /// Returns the offset below which this chunk deletes records, if it is a deletion.
    #[inline]
    pub(crate) fn deleted_before(&self) -> Option<Offset> {
        (self.kind == ChunkKind::Deletion).then_some(self.offsets.end)
    }

    /// Replaces bare records with their batch. Returns `None` if they are malformed.
    pub(crate) fn with_batches(self) -> Option<Chunk<'e>> {
        if self.kind != ChunkKind::Bare {
            return Some(self);
        }

        let batch = BareRecords::parse(&self.batches).to_batch(&self.offsets)?;
        Some(Chunk { batches: batch.into(), kind: ChunkKind::Tail, ..self })
    }

    /// Appends a chunk with the batches in `region` to `entry`, which is unchanged after an error.
    pub(crate) fn write(
        entry: &mut Vec<u8>,
        key: (Uuid, i32),
        offsets: Range<Offset>,
        region: &FileRegion,
    ) -> Result<(), IoError> {
        let before = entry.len();
        entry.extend_from_slice(&Self::header(key, &offsets, region.len(), ChunkKind::Exact));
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
        let (kind, len) = match rest.try_get_u32().ok()? {
            DELETION if offsets.start == offsets.end => (ChunkKind::Deletion, 0),
            RELEASE if offsets == (Offset::ZERO..Offset::ZERO) => (ChunkKind::Release, 0),
            TOPICS if (Uuid::from_bytes(*id), partition) == NO_PARTITION => {
                rest = &[];
                (ChunkKind::Topics, 0)
            }
            BARE if offsets.start < offsets.end => (ChunkKind::Bare, BareRecords::len_in(rest)?),
            DELETION | RELEASE | TOPICS | BARE => return None,
            len if len & TAIL_BIT != 0 => (ChunkKind::Tail, len & !TAIL_BIT),
            len => (ChunkKind::Exact, len),
        };

        let (batches, rest) = rest.split_at_checked(len as usize)?;
        *entry = rest;
        Some(Chunk { topic_id: Uuid::from_bytes(*id), partition, offsets, batches: batches.into(), kind })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_to_a_deletion_never_changes_its_offset() {
        let offset = Offset::new(70_000);
        let chunk = Chunk::deletion((Uuid::ZERO, 3), offset);
        assert_eq!(Chunk::take(&mut &chunk[..]).unwrap().deleted_before(), Some(offset));

        // The key takes the first 20 bytes.
        for bit in 20 * 8..chunk.len() * 8 {
            let mut damaged = chunk;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(Chunk::take(&mut &damaged[..]).is_none(), "bit {bit}");
        }
    }
}
