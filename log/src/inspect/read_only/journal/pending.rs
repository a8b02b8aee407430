//! The journalled batches of one partition, in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{Batches, Offset};
use kseg_io_backends::{Backend, IoError};

use super::{Backlog, Coverage, Missing, Summary, active_segment, key, locate, take_valid_chunk};
use crate::file_limits::PENDING_SIZE_MAX;
use crate::files::chunk::Chunk;
use crate::own_files::PENDING;

/// The file that holds a partition's journalled records until its log can be opened.
#[derive(Debug, Default)]
pub struct PendingFile {
    pub path: PathBuf,
    pub coverage: Coverage,
    /// The position of the first damage, and a replacement file with the intact batches.
    pub salvaged: Option<(u64, Vec<u8>)>,
    /// The end offset and bytes of each batch, by base offset.
    pub(super) batches: BTreeMap<Offset, (Offset, Vec<u8>)>,
    /// The offset below which batches are not kept.
    pub(super) floor: Offset,
}

impl PendingFile {
    pub fn read(backend: &dyn Backend, folder: &Path) -> Result<Option<PendingFile>, IoError> {
        PendingFile::read_at(backend, folder.join(PENDING))
    }

    /// Reads the file in `folder` if it only continues the log, as after a kill during a truncation.
    ///
    /// The next open applies such a file without a loss.
    pub fn read_continuation(backend: &dyn Backend, folder: &Path) -> Result<Option<PendingFile>, IoError> {
        let Some(pending) = PendingFile::read(backend, folder)? else { return Ok(None) };
        let Some((root, _)) = locate(folder) else { return Ok(None) };
        if pending.salvaged.is_some() || !pending.has_all_batches() {
            return Ok(None);
        }

        // The journal can have later changes of the partition.
        let summary = Summary::of(backend, &root)?;
        if let Some(summary) = summary
            && summary.coverage(backend, folder)?.is_some()
        {
            return Ok(None);
        }

        let missing = pending.missing(backend, folder)?;
        let continues = missing.is_none_or(|missing| missing.position.is_some() && !missing.needs_repair);
        Ok(continues.then_some(pending))
    }

    /// Returns whether the batches cover the offsets of the file without a gap.
    fn has_all_batches(&self) -> bool {
        let offsets = self.coverage.offsets();
        let mut batches = self.batches.iter();
        let end =
            batches.try_fold(offsets.start, |reached, (&base, &(end, _))| (base <= reached).then_some(end));
        end == Some(offsets.end)
    }

    /// Returns the batches that end after `offset`.
    pub(crate) fn batches_from(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.batches.values().filter(move |(end, _)| *end > offset).map(|(_, bytes)| &bytes[..])
    }

    /// Reads the file at `path`, which may be in the data directory.
    pub(crate) fn read_at(backend: &dyn Backend, path: PathBuf) -> Result<Option<PendingFile>, IoError> {
        let Some(bytes) = backend.names().read(&path, PENDING_SIZE_MAX)? else { return Ok(None) };
        let mut pending = PendingFile { path, ..PendingFile::default() };

        let mut rest = &bytes[..];
        while let Some(chunk) = take_valid_chunk(&mut rest) {
            pending.add(&chunk);
        }

        if !rest.is_empty() {
            let valid = &bytes[..bytes.len() - rest.len()];
            let later = pending.salvage(rest);
            pending.salvaged = Some((valid.len() as u64, [valid, &later].concat()));
        }
        Ok(Some(pending))
    }

    /// Returns the file that a replay of the journal in `root` would write to `folder`.
    pub fn preview(backend: &dyn Backend, root: &Path, folder: &Path) -> Result<PendingFile, IoError> {
        let mut backlog = Backlog::of(key(backend, folder)?.map(|key| (key, Offset::ZERO)));
        backlog.read_journal(backend, root)?;

        let records = backlog.partitions.into_values().next().unwrap_or_default();
        Ok(PendingFile { path: folder.join(PENDING), ..records })
    }

    pub(super) fn add(&mut self, chunk: &Chunk<'_>) {
        self.coverage.apply(chunk, ());
        if self.coverage.is_empty() {
            self.batches.clear();
        }

        for batch in Batches::new(&chunk.batches).flatten() {
            if let Some(base) = batch.base_offset().filter(|&base| base.max(self.floor) < batch.next_offset())
            {
                self.batches.insert(base, (batch.next_offset(), batch.as_bytes().to_vec()));
            }
        }
    }

    /// Adds the intact batches of `damaged`, as far as its length fields lead. Returns them as chunks.
    fn salvage(&mut self, mut damaged: &[u8]) -> Vec<u8> {
        let mut chunks = Vec::new();
        while let Some(chunk) = Chunk::take(&mut damaged) {
            let key = (chunk.topic_id, chunk.partition);
            if let Some(offset) = chunk.deleted_before() {
                self.add(&chunk);
                chunks.extend(Chunk::deletion(key, offset));
            }
            for batch in Batches::new(&chunk.batches).map_while(Result::ok) {
                let (Ok(_), Some(base)) = (batch.verify(), batch.base_offset()) else { continue };
                let intact =
                    Chunk { offsets: base..batch.next_offset(), batches: batch.as_bytes().into(), ..chunk };
                self.add(&intact);
                chunks.extend(Chunk::header(key, &intact.offsets, batch.size(), chunk.kind));
                chunks.extend(batch.as_bytes());
            }
        }
        chunks
    }

    /// Returns the first batch that is completely within `offsets`, with its own offsets.
    pub fn first_within(&self, offsets: Range<Offset>) -> Option<(Range<Offset>, &[u8])> {
        let (&base, (end, bytes)) = self.batches.range(offsets.start..).next()?;
        (*end <= offsets.end).then_some((base..*end, bytes))
    }

    /// Returns the end of the batch that has both `offset` and earlier offsets, if there is one.
    pub fn end_of_batch_across(&self, offset: Offset) -> Option<Offset> {
        let (_, &(end, _)) = self.batches.range(..offset).next_back()?;
        (end > offset).then_some(end)
    }

    /// Returns the records in the file that the partition in `folder` lacks.
    pub fn missing(&self, backend: &dyn Backend, folder: &Path) -> Result<Option<Missing>, IoError> {
        Missing::find(backend, active_segment(backend, folder)?.as_ref(), &self.coverage)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::files::chunk::ChunkKind;

    #[test]
    fn a_deletion_after_a_damaged_batch_applies() {
        let key = (kseg_format::Uuid::ZERO, 0);
        let header = Chunk::header(key, &(Offset::ZERO..Offset::new(9)), 70, ChunkKind::Exact);
        let file = [&header[..], &[0; 70], &Chunk::deletion(key, Offset::new(5))].concat();
        let disk = kseg_io_backends::MemoryBackend::new();
        disk.names().write(&Path::new("/").join(PENDING), &file, false).unwrap();

        let pending = PendingFile::read(&disk, Path::new("/")).unwrap().unwrap();

        assert!(pending.salvaged.is_some());
        assert_eq!(pending.coverage.deleted_before(), Some(Offset::new(5)));
    }
}
