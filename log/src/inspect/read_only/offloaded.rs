//! The records before a partition's first local one, which a store has deleted or left only in its archive.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, Suffix, file_name};

use super::event::{ReadError, ReadWarning};
use super::journal::locate;
use super::left_over::is_start_vouched;
use super::partition::Partition;
use super::snapshot::{DirSnapshot, is_closed_dir};
use super::tail::JournalView;
use crate::error::{Error, Result};
use crate::files::offloaded::Offloaded;
use crate::files::start_file::StartFile;
use crate::files::state::LogState;
use crate::own_files::LOG_START;

/// Returns the offset below which records were deleted on request. Lost files and offloading do not raise it.
pub fn deleted_before(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    // A checkpoint frees a deletion only after it is in the start file.
    let journalled = JournalView::poll_folder(backend, folder)?.deleted_before;
    let pending =
        super::journal::PendingFile::read(backend, folder)?.and_then(|file| file.coverage.deleted_before());
    Ok(stored_deletion(backend, folder)?.max(journalled).max(pending.unwrap_or_default()))
}

/// Works like [`deleted_before`] without the journal.
pub fn stored_deletion(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    Ok(vouched_start(backend, folder, None)?.offset.unwrap_or_default())
}

/// The log start offset in a partition's folder.
#[derive(Debug, Default)]
pub struct OwnStart {
    pub offset: Option<Offset>,
    /// Whether the start file may have had a higher offset.
    pub(super) is_damaged: bool,
}

/// Returns the log start offset that a log stored in its own `folder`.
pub fn stored_log_start(backend: &dyn Backend, folder: &Path) -> Result<OwnStart> {
    vouched_start(backend, folder, LogState::read(backend, folder)?)
}

/// Returns the higher offset of the start file of `folder` and its `state`, unless they are [left over](super::left_over).
fn vouched_start(backend: &dyn Backend, folder: &Path, state: Option<LogState>) -> Result<OwnStart> {
    let size = |path: PathBuf| backend.names().stat(&path).map(|stat| stat.map(|stat| stat.len));
    let has_file = size(folder.join(LOG_START))?.is_some();
    let checkpointed = state.map(|state| state.log_start);
    if !has_file && checkpointed <= Some(Offset::ZERO) {
        return Ok(OwnStart { offset: checkpointed, is_damaged: false });
    }

    // The record of the close comes first, because an open sets the files aside before it removes that evidence.
    let mut closed = match locate(folder) {
        Some((root, id)) if is_closed_dir(backend, &root)? => {
            // Other checks report an unreadable manifest.
            let claim = DirSnapshot::load(backend, &root).ok().and_then(|snapshot| snapshot.final_claim(&id));
            claim.map(|claim| claim.offsets.start)
        }
        _ => None,
    };
    if let Some((base, closed_size)) = state.and_then(|state| state.closed_at)
        && closed.is_none()
        && size(folder.join(file_name(base, FileKind::Log, Suffix::None)))? == Some(closed_size)
    {
        closed = checkpointed;
    }

    let file = if has_file { Some(StartFile::read(backend, folder)?) } else { None };
    let mut own = OwnStart { offset: None, is_damaged: file.as_ref().is_some_and(|file| !file.was_valid) };
    for offset in [checkpointed, file.and_then(|file| file.offset())].into_iter().flatten() {
        if closed.map_or(Ok(true), |closed| is_start_vouched(backend, folder, closed, offset))? {
            own.offset = own.offset.max(Some(offset));
        }
    }
    Ok(own)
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
