//! The records before a partition's first local one, which a store has deleted or left only in its archive.

use std::ops::Range;
use std::path::Path;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::Backend;

use super::event::{ReadError, ReadWarning};
use super::partition::Partition;
use super::tail::JournalView;
use crate::error::{Error, Result};
use crate::kafka::partition::offloaded::Offloaded;
use crate::kafka::partition::start_file::StartFile;

/// Returns the offset below which records were deleted on request. Lost files and offloading do not raise it.
pub fn deleted_before(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    // A checkpoint frees a deletion only after it is in the start file.
    let journalled = JournalView::poll_folder(backend, folder)?.deleted_before;
    let pending = super::journal::PendingFile::read(backend, folder)?.and_then(|file| file.deleted_before);
    Ok(stored_deletion(backend, folder)?.max(journalled).max(pending.unwrap_or_default()))
}

/// Works like [`deleted_before`] without the journal.
pub fn stored_deletion(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    Ok(StartFile::read(backend, folder)?.offset().unwrap_or_default())
}

impl Offloaded {
    /// Reads the file in `folder`, if there is one, and applies later deletions. Read the log start offset first.
    pub fn read(backend: &dyn Backend, folder: &Path) -> Result<Option<Offloaded>> {
        let Some(stored) = Offloaded::read_file(backend, folder)? else { return Ok(None) };
        Ok(Some(Offloaded { start: deleted_before(backend, folder)?.max(stored.start), ..stored }))
    }

    /// Works like [`read`](Self::read), but returns `None` unless there are offloaded records below `local_start`.
    pub fn below(backend: &dyn Backend, folder: &Path, local_start: Offset) -> Result<Option<Offloaded>> {
        if local_start <= Offset::ZERO {
            return Ok(None);
        }
        Ok(Self::read(backend, folder)?.filter(|offloaded| offloaded.start < local_start))
    }
}

/// Returns the warning for a reader of `folder` that starts at its first local offset.
pub fn offloaded_warning(backend: &dyn Backend, folder: &Path, local_start: Offset) -> Option<ReadWarning> {
    warning(Offloaded::below(backend, folder, local_start), Offset::ZERO..local_start)
}

fn read(partition: &Partition, local_start: Offset) -> Result<Option<Offloaded>> {
    if partition.is_file {
        Ok(None)
    } else {
        Offloaded::below(&*partition.backend, &partition.dir, local_start)
    }
}

fn warning(offloaded: Result<Option<Offloaded>>, skipped: Range<Offset>) -> Option<ReadWarning> {
    match offloaded {
        Ok(offloaded) => offloaded.map(|Offloaded { start, archive, .. }| ReadWarning::Offloaded {
            offsets: start.max(skipped.start)..skipped.end,
            archive,
        }),
        Err(error) => Some(ReadWarning::UnknownLogStart { cause: error.to_string() }),
    }
}

/// Checks the `skipped` offsets before the first local one, in which a search would look for records from `time` on.
pub(super) fn check(
    partition: &Partition,
    skipped: Range<Offset>,
    time: Option<Timestamp>,
) -> Option<ReadWarning> {
    if skipped.is_empty() {
        return None;
    }
    let may_match = |offloaded: &Offloaded| time.is_none_or(|time| offloaded.newest_ms >= time.get());
    warning(read(partition, skipped.end).map(|offloaded| offloaded.filter(may_match)), skipped)
}

/// Returns the warnings for a reader that the first local offset has overtaken.
pub(super) fn overtaken(
    partition: &Partition,
    skipped: Range<Offset>,
) -> impl Iterator<Item = ReadWarning> + use<> {
    let warning = check(partition, skipped.clone(), None);
    let deleted = match &warning {
        Some(ReadWarning::Offloaded { offsets, .. }) => skipped.start..offsets.start,
        _ => skipped,
    };
    (!deleted.is_empty()).then_some(ReadWarning::Deleted(deleted)).into_iter().chain(warning)
}

/// Returns the error for a seek to `offset`, which is outside the `local` offsets.
pub(super) fn out_of_range(partition: &Partition, offset: Offset, local: Range<Offset>) -> ReadError {
    let dir = partition.dir.clone();
    match read(partition, local.start) {
        Ok(Some(Offloaded { start, archive, .. })) if (start..local.start).contains(&offset) => {
            ReadError::Offloaded { dir, offsets: start..local.start, archive }
        }
        Err(error) if offset < local.start => ReadError::Log(error),
        offloaded => {
            let log_start = offloaded.ok().flatten().map_or(local.start, |offloaded| offloaded.start);
            ReadError::Log(Error::OffsetOutOfRange { dir, offset, log_start, log_end: local.end })
        }
    }
}
