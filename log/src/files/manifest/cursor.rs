//! Follows the manifest of a running store for one partition, and reads only its new frames.

use std::path::Path;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, OpenHow};

use super::codec::{self, HEADER_LEN};
use super::{Condition, Manifest, PartitionClaim, Stored};
use crate::files::rows::Rows;
use crate::own_files::MANIFEST;

const CHECKSUM_LEN: usize = 4;
/// The limit for the new bytes of one call.
const READ_MAX: u64 = 16 << 20;

/// The position after a frame of a manifest, other than a progress frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ManifestCursor {
    position: u64,
    pub(crate) sequence: u64,
    /// The checksum of that frame, which shows whether the file still has it.
    checksum: [u8; CHECKSUM_LEN],
}

impl ManifestCursor {
    /// Returns the position in `file` after its `stored` claims, if they apply.
    pub(crate) fn at_end(stored: &Stored, file: &[u8]) -> Option<ManifestCursor> {
        if stored.condition != Condition::Current {
            return None;
        }

        let mut cursor =
            ManifestCursor { position: HEADER_LEN as u64, sequence: 0, checksum: [0; CHECKSUM_LEN] };
        cursor.advance(file.get(HEADER_LEN..)?, stored.sequence)?;
        Some(cursor)
    }

    /// Applies the new frames to a manifest that claims only the `end` of `partition`, and returns the result.
    ///
    /// Returns `None` if the file is unreadable or was replaced.
    pub(crate) fn read(
        &mut self,
        backend: &dyn Backend,
        root: &Path,
        partition: &TopicPartition,
        end: Offset,
    ) -> Option<Stored> {
        let file = backend.open(&root.join(MANIFEST), OpenHow::Read).ok()?;
        let from = self.position - CHECKSUM_LEN as u64;
        let len = file.len().ok()?.checked_sub(from).filter(|&len| len <= READ_MAX)?;
        let mut rest = vec![0; len as usize];
        let count = file.read_at(&mut rest, from).ok()?;
        let frames = rest[..count].strip_prefix(&self.checksum)?;

        // This snapshot stands in for the earlier frames.
        let claim = PartitionClaim { offsets: Offset::ZERO..end, segments: Some(Vec::new()) };
        let earlier =
            Manifest { partitions: Rows::from_iter([(partition.clone(), claim)]), ..Manifest::default() };
        let bytes = [&codec::encode(self.sequence, &earlier), frames].concat();
        let stored = Stored::decode(root, Some(&bytes)).ok()?;
        debug_assert!(stored.condition != Condition::Absent, "the first frame must match the format");

        if stored.sequence > self.sequence {
            self.advance(frames, stored.sequence)?;
        }
        Some(stored)
    }

    /// Moves past the verified `frames` up to the first one with the sequence number `last`.
    fn advance(&mut self, mut frames: &[u8], last: u64) -> Option<()> {
        loop {
            let (sequence, _, len) = codec::read_frame(frames)?;
            let (frame, rest) = frames.split_at(len);

            self.position += frame.len() as u64;
            self.sequence = sequence;
            self.checksum = *frame.last_chunk()?;
            if self.sequence == last {
                return Some(());
            }
            frames = rest;
        }
    }
}
