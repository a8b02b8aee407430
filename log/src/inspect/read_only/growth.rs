//! Following a segment or a journal while another process appends to it. Each call reads only the new bytes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, Uuid};
use kseg_io_backends::{Backend, IoError, RawFile};
use kseg_journal::Follower;

use super::file::BufferedFile;
use super::hints::seek_offset;
use super::layout::SegmentFile;
use super::scanner::Scanner;
use crate::store::chunk::{Chunk, ChunkKind};

/// A place in a segment that follows a valid batch, or the start of the segment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidEnd {
    position: u64,
    offset: Offset,
}

impl ValidEnd {
    /// Finds the end of the leading valid batches of `file`, which is `segment`. Trusts the records below `intact`.
    pub fn find(
        backend: &dyn Backend,
        file: Arc<dyn RawFile>,
        segment: &SegmentFile,
        intact: Offset,
    ) -> Result<ValidEnd, IoError> {
        let mut scanner = Scanner::new(BufferedFile::new(file)?);
        seek_offset(backend, &mut scanner, segment, intact)?;
        ValidEnd::scan(scanner, segment.base)
    }

    /// Moves past the valid batches that were appended to `file`.
    pub fn advance(&mut self, file: Arc<dyn RawFile>) -> Result<(), IoError> {
        let mut file = BufferedFile::new(file)?;
        file.set_scattered(true);
        let mut scanner = Scanner::new(file);
        scanner.seek(self.position);

        *self = ValidEnd::scan(scanner, self.offset)?;
        Ok(())
    }

    /// Returns the offset after the batch.
    pub fn offset(self) -> Offset {
        self.offset
    }

    fn scan(mut scanner: Scanner, from: Offset) -> Result<ValidEnd, IoError> {
        let offset = scanner.skip_valid(from, Offset::new(i64::MAX))?;
        Ok(ValidEnd { position: scanner.position(), offset })
    }
}

/// A read position in a journal that no other reader moves.
#[derive(Debug, Default)]
pub struct JournalCursor {
    follower: Follower,
    /// The latest deletion of each partition.
    deletions: BTreeMap<(Uuid, i32), Offset>,
}

impl JournalCursor {
    /// Passes the topic id, partition and offsets of each new chunk with records to `each`. Misses the entries that were freed.
    ///
    /// The offsets are `None` if the earlier chunks of the partition are void.
    pub fn poll(
        &mut self,
        backend: &dyn Backend,
        root: &Path,
        mut each: impl FnMut((Uuid, i32), Option<Range<Offset>>),
    ) -> Result<(), IoError> {
        self.follower.poll(backend, root, |mut entry, _| {
            while let Some(chunk) = Chunk::take(&mut entry) {
                let key = (chunk.topic_id, chunk.partition);
                let Some(offset) = chunk.deleted_before() else {
                    each(key, Some(chunk.offsets).filter(|_| chunk.kind != ChunkKind::Release));
                    continue;
                };

                let latest = self.deletions.entry(key).or_default();
                *latest = offset.max(*latest);
            }
        })
    }

    /// Returns the offset of each partition's latest deletion among the entries so far.
    pub fn deletions(&self) -> &BTreeMap<(Uuid, i32), Offset> {
        &self.deletions
    }
}
