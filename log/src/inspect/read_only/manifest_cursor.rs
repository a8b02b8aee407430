//! Follows the manifest of a running store for one partition, and reads only its new frames.
//!
//! `docs/on-disk-format.md` describes the frames.

use std::path::Path;

use bytes::BufMut;
use kseg_format::{Offset, TopicPartition, crc32c_append};
use kseg_io_backends::Backend;

use super::file::{BufferedFile, field};
use super::snapshot::DirSnapshot;
use crate::own_files::MANIFEST;
use crate::store::manifest::Stored;

const HEADER_LEN: usize = 16;
/// The sequence number and the length at the start of a frame.
const PREFIX_LEN: usize = 12;
const CHECKSUM_LEN: usize = 4;
/// The limit for the new bytes of one call.
const READ_MAX: u64 = 16 << 20;

/// The position after a frame of a manifest, other than a progress frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct ManifestCursor {
    header: [u8; HEADER_LEN],
    position: u64,
    pub(super) sequence: u64,
    /// The checksum of that frame, which shows whether the file still has it.
    checksum: [u8; CHECKSUM_LEN],
}

impl ManifestCursor {
    /// Returns the position after the claims of `snapshot`, if they are sealed.
    pub(super) fn at_end(snapshot: &DirSnapshot) -> Option<ManifestCursor> {
        if !snapshot.stored.is_sealed {
            return None;
        }

        let (header, frames) = snapshot.manifest_bytes()?.split_first_chunk()?;
        let mut cursor = ManifestCursor {
            header: *header,
            position: HEADER_LEN as u64,
            sequence: 0,
            checksum: [0; CHECKSUM_LEN],
        };
        cursor.advance(frames, snapshot.stored.sequence)?;
        Some(cursor)
    }

    /// Applies the new frames to a manifest that claims only the `end` of `partition`, and returns the result.
    ///
    /// Returns `None` if the file is unreadable or was replaced.
    pub(super) fn read(
        &mut self,
        backend: &dyn Backend,
        root: &Path,
        partition: &TopicPartition,
        end: Offset,
    ) -> Option<Stored> {
        let mut file = BufferedFile::open(backend, &root.join(MANIFEST)).ok()?;
        let from = self.position - CHECKSUM_LEN as u64;
        let len = file.size().checked_sub(from).filter(|&len| len <= READ_MAX)?;
        let frames = file.bytes(from, len as usize).ok()?.strip_prefix(&self.checksum)?;

        let bytes = [&self.header[..], &self.first_frame(partition, end), frames].concat();
        let stored = Stored::decode(root, Some(&bytes)).ok()?;
        debug_assert!(stored.is_valid, "the first frame must match the format");

        if stored.sequence > self.sequence {
            self.advance(frames, stored.sequence)?;
        }
        Some(stored)
    }

    /// Returns a frame that stands in for all earlier ones. Its claim has an empty list of segments.
    fn first_frame(&self, partition: &TopicPartition, end: Offset) -> Vec<u8> {
        let mut change = vec![b'P'];
        change.put_u32(partition.topic.len() as u32);
        change.put_slice(partition.topic.as_bytes());
        change.put_i32(partition.partition);
        change.put_i64(0);
        change.put_i64(end.get());
        change.put_u8(1);
        change.put_u32(0);

        let mut frame = self.sequence.to_be_bytes().to_vec();
        frame.put_u32(change.len() as u32);
        frame.put_slice(&change);
        frame.put_u32(crc32c_append(0, &frame));
        frame
    }

    /// Moves past the verified `frames` up to the first one with the sequence number `last`.
    fn advance(&mut self, mut frames: &[u8], last: u64) -> Option<()> {
        loop {
            let changes = u32::from_be_bytes(field(frames, 8)) as usize;
            let (frame, rest) = frames.split_at_checked(changes.checked_add(PREFIX_LEN + CHECKSUM_LEN)?)?;

            self.position += frame.len() as u64;
            self.sequence = u64::from_be_bytes(field(frame, 0));
            self.checksum = *frame.last_chunk()?;
            if self.sequence == last {
                return Some(());
            }
            frames = rest;
        }
    }
}
