//! Makes room for a segment that was restored after a repair had moved its empty batches to the next one.

use bytes::Bytes;
use kseg_format::Offset;
use kseg_log::Result;
use kseg_log::internal::own_files::REPAIR_UNFINISHED;
use kseg_segment::{FileKind, Suffix, file_name};

use super::action::{Action, Edit, Save};
use super::boundary::EmptyTail;
use super::files::Files;
use super::plan::{Draft, StepKind};
use crate::verify::walk::{Item, Walk};

/// Plans to remove the empty batches at the start of a segment whose offsets the previous one has again.
///
/// The second pass rebuilds the side files, as after an interrupted repair.
pub(super) fn plan(files: &Files<'_>) -> Result<Draft> {
    let marker = files.dir.join(REPAIR_UNFINISHED);
    let is_resumed = files.backend.names().stat(&marker)?.is_some();

    let mut draft = Draft::default();
    for pair in files.offsets(FileKind::Log).windows(2) {
        let base = pair[1];
        let Some(mut end) = intact_end(files, pair[0])?.filter(|&end| end > base) else { continue };
        while let Some(later) = intact_end(files, end)? {
            end = later;
        }
        let Some(bytes) = empty_bytes_before(files, base, end)? else { continue };
        if bytes == 0 && !is_resumed || files.size(end, FileKind::Log).is_some() {
            continue;
        }

        let log = files.path(base, FileKind::Log);
        let name = file_name(end, FileKind::Log, Suffix::None);
        draft.note(
            StepKind::Rewrite,
            &log,
            format!("remove the empty batches for the restored offsets, and rename it to {name}"),
        );
        draft.temporary = draft.temporary.max(files.size(base, FileKind::Log).unwrap_or(0));
        draft.needs_second_pass = true;

        let side_files = FileKind::ALL.into_iter().filter(|&kind| kind != FileKind::Log);
        draft.actions.extend([
            Action::Replace(marker.clone(), Vec::new()),
            Action::Rewrite(log.clone(), vec![Edit { bytes: 0..bytes, batches: Bytes::new() }], Save::Damage),
            Action::Delete(side_files.map(|kind| files.path(base, kind)).collect()),
            Action::Rename { from: log, to: files.dir.join(name) },
        ]);
    }
    Ok(draft)
}

/// Returns the offset after the segment at `base`, unless that is missing, empty or damaged.
fn intact_end(files: &Files<'_>, base: Offset) -> Result<Option<Offset>> {
    if files.size(base, FileKind::Log).is_none() {
        return Ok(None);
    }

    let mut end = base;
    let is_damaged = files.scan(base, |_, _, header| {
        end = header.next_offset();
        Ok(())
    })?;
    Ok((!is_damaged && end > base).then_some(end))
}

/// Returns the position of the batch at `offset` in the segment at `base`, if only empty batches precede it.
fn empty_bytes_before(files: &Files<'_>, base: Offset, offset: Offset) -> Result<Option<u64>> {
    let mut walk = Walk::open(files.backend, &files.path(base, FileKind::Log), base, None, &[], false)?;
    while let Some(Item::Batch { position, header }) = walk.next()? {
        if header.base_offset() == Some(offset) {
            return Ok(Some(position));
        }
        if EmptyTail::after(None, &header).is_none() {
            break;
        }
    }
    Ok(None)
}
