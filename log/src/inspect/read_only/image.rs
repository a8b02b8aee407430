//! The parts of a data directory that a backup reads, without a lock and next to a writer.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{BatchHeader, Offset};
use kseg_io_backends::{Backend, IoError, OpenHow, RawFile};

use super::event::{ReadWarning, Result};
use super::file::BufferedFile;
use super::gaps;
use super::hints::seek_offset;
use super::journal::first_bytes;
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;
use super::runs::{BatchRuns, Run};
use super::scanner::Scanner;
use super::snapshot::Stamp;
use crate::error::Error;
use crate::files::config::topics_file::TOPICS;

/// The contents of `kseg-topics.json` while a backup is unfinished. A parser reports the unknown field by its name.
pub const BACKUP_NOTICE: &[u8] = b"{\"this backup is unfinished; run the backup again\": true}\n";

/// Returns whether `root` is a backup that is incomplete or not completely applied.
pub fn is_unfinished_backup(backend: &dyn Backend, root: &Path) -> Result<bool, IoError> {
    let (names, path, len) = (backend.names(), root.join(TOPICS), BACKUP_NOTICE.len() as u64);
    let stat = Stamp::of(backend, &path)?.stat();
    // A backup may replace the file meanwhile.
    match stat.filter(|stat| stat.len == len).map(|_| names.read(&path, len)) {
        Some(Err(error)) if error.kind() == ErrorKind::FileTooLarge => Ok(false),
        contents => Ok(contents.transpose()?.flatten().is_some_and(|contents| contents == BACKUP_NOTICE)),
    }
}

/// Returns the log start offset and the segments that recovery would keep.
pub fn layout(backend: &Arc<dyn Backend>, folder: &Path) -> Result<(Offset, Vec<SegmentFile>)> {
    let layout = Layout::default().reload(&Partition::new(folder, backend.clone()))?;
    if let Some(warning) = &layout.start_warning {
        let cause = format!("{warning}; run `kseg repair`");
        return Err(super::ReadError::Log(Error::Metadata { path: folder.to_owned(), cause }));
    }
    Ok((layout.start(), layout.segments.clone()))
}

/// Returns the offset after the last valid batch of `segment` that follows `end`, even if damage precedes it.
pub fn end_after_damage(
    backend: &dyn Backend,
    segment: &SegmentFile,
    end: Offset,
) -> Result<Offset, IoError> {
    let (file, wanted) = (backend.open(&segment.path, OpenHow::Read)?, end..Offset::new(i64::MAX));
    let mut runs = BatchRuns::seek(backend, file, &(segment.base, segment.path.clone()), wanted)?;
    let (mut headers, mut end) = (Vec::new(), end);
    while let Some(run) = runs.next(&mut headers)? {
        if let (Run::Batches(_), Some(last)) = (run, headers.last()) {
            end = last.next_offset();
        }
    }
    Ok(end)
}

/// Applies the gap rule to `offsets`, which a segment in `folder` lacks. Returns `None` if their absence is explained.
pub fn judge_gap(
    backend: &Arc<dyn Backend>,
    folder: &Path,
    offsets: Range<Offset>,
) -> Result<Option<ReadWarning>> {
    let mut partition = Partition::new(folder, backend.clone());
    partition.find_losses()?;
    let layout = Layout::default().reload(&partition)?;
    let segment = layout.segment_of(offsets.start);
    Ok(segment.and_then(|segment| gaps::check(&partition, &layout, Some(segment), offsets)))
}

/// Applies the gap rule to the offsets before the first segment in `folder`.
pub fn gap_at_start(backend: &Arc<dyn Backend>, folder: &Path) -> Result<Option<ReadWarning>> {
    let mut partition = Partition::new(folder, backend.clone());
    partition.find_losses()?;
    Ok(gaps::at_start(&partition, &Layout::default().reload(&partition)?))
}

/// Returns the position and header of the first batch that ends at or after `offset`, in the segment with the given base
/// offset and path.
pub fn find_batch(
    backend: &dyn Backend,
    segment: &(Offset, std::path::PathBuf),
    offset: Offset,
) -> Result<Option<(u64, BatchHeader)>, IoError> {
    find_batch_in(backend, backend.open(&segment.1, OpenHow::Read)?, segment, offset)
}

/// Works like [`find_batch`] for a segment that is open as `file`.
pub fn find_batch_in(
    backend: &dyn Backend,
    file: Arc<dyn RawFile>,
    (base, path): &(Offset, std::path::PathBuf),
    offset: Offset,
) -> Result<Option<(u64, BatchHeader)>, IoError> {
    let mut file = BufferedFile::new(file)?;
    file.set_scattered(true);
    let segment = SegmentFile { base: *base, next_base: None, path: path.clone(), size: file.size };
    let mut scanner = Scanner::new(file);
    seek_offset(backend, &mut scanner, &segment, offset)?;
    while let Some(header) = scanner.header()? {
        if header.last_offset() >= offset {
            return Ok(Some((scanner.position, header)));
        }
        scanner.advance(&header);
    }
    Ok(None)
}

/// Returns the headers of the journal's files. They change before an entry is overwritten. Empty without a journal.
pub fn journal_version(backend: &dyn Backend, root: &Path) -> Result<Vec<[u8; 32]>, IoError> {
    let mut headers = Vec::new();
    for name in kseg_journal::internal::FILE_NAMES {
        headers.extend(first_bytes(backend, &root.join(name))?);
    }
    Ok(headers)
}
