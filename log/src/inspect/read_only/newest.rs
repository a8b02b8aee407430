//! Decides whether a copy of a running store lacks only its newest records.
//!
//! A program that copies file by file can miss the records that are written meanwhile. That explains files that end early, and a
//! last segment that was created too late for the listing. It is no reason to accept any other loss.

use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Backend;

use super::file::BufferedFile;
use super::journal::{PendingFile, Summary, key};
use super::layout::SegmentFile;
use super::losses::{REMEDY, list};
use super::remains::examine;
use super::scanner::Scanner;
use super::snapshot::DirSnapshot;
use crate::error::{Error, Result};
use crate::files::parked;

/// Fails unless the copy in `root`, whose folders have `lost` these offsets, lacks only its newest records. It must have no writer.
pub fn check_newest_only(backend: &dyn Backend, root: &Path, lost: &[(&Path, &Range<Offset>)]) -> Result<()> {
    check_journal(backend, root)?;
    lost.iter().try_for_each(|(folder, offsets)| check_partition(backend, root, folder, offsets))
}

/// Fails if the journal of the copy in `root` has lost more than the ends of its files.
fn check_journal(backend: &dyn Backend, root: &Path) -> Result<()> {
    let snapshot = DirSnapshot::load(backend, root)?;
    if let Some(loss) = snapshot.journal_loss_without_manifest(backend)? {
        return Err(loss.into());
    }
    if let Some(loss) = snapshot.journal_loss(backend)?
        && backend.names().stat(&loss.path)?.is_none_or(|stat| stat.len == 0)
    {
        return Err(loss.into());
    }

    let summary = Summary::of(backend, root)?.unwrap_or_default();
    match summary.damage.iter().find(|damage| !damage.may_be_unwritten) {
        Some(damage) => {
            Err(refusal(&damage.path, "the journal is damaged, so acknowledged records may be lost"))
        }
        None => Ok(()),
    }
}

/// Fails unless the `lost` offsets of the partition in `folder` are its newest ones, and are missing rather than damaged.
fn check_partition(backend: &dyn Backend, root: &Path, folder: &Path, lost: &Range<Offset>) -> Result<()> {
    let refuse = |reason: &str| {
        let cause = format!("offsets {} to {} are lost, and {reason}", lost.start, lost.end.get() - 1);
        Err(refusal(folder, &cause))
    };
    let Some(layout) = list(backend, folder, None)? else { return refuse("the folder is missing") };

    if let Some(last) = layout.segments.iter().rfind(|segment| segment.size > 0) {
        match unwritten_end(backend, last)? {
            Some(end) if end <= lost.start => {}
            Some(_) => return refuse("later ones exist"),
            None => return refuse("the last segment is damaged"),
        }
    }
    if layout.orphans.range(lost.clone()).next().is_some() {
        return refuse("only the indexes of their segment exist");
    }
    if journalled_end(backend, root, folder)? > lost.end {
        return refuse("the journal has later ones");
    }
    Ok(())
}

/// Returns the offset after the valid batches of `segment`, if only zeros or the start of one batch follow them.
fn unwritten_end(backend: &dyn Backend, segment: &SegmentFile) -> Result<Option<Offset>> {
    let mut scanner = Scanner::new(BufferedFile::open(backend, &segment.path)?);
    let end = scanner.skip_valid(segment.base, Offset::new(i64::MAX))?;
    let position = scanner.position;
    if scanner.file.data_end()? <= position {
        return Ok(Some(end));
    }

    let size = scanner.file.header(position)?.map_or(kseg_format::BATCH_OVERHEAD, |header| header.size());
    let is_partial = position + size as u64 > scanner.end() || scanner.unwritten_from()?.is_some();
    let has_later_batches = examine(&mut scanner, end, &Default::default())?.end > end;
    Ok((is_partial && !has_later_batches).then_some(end))
}

/// Returns the end of the records that the journal or a pending file has for the partition in `folder`, or 0.
fn journalled_end(backend: &dyn Backend, root: &Path, folder: &Path) -> Result<Offset> {
    let summary = Summary::of(backend, root)?.unwrap_or_default();
    let mut end = summary.coverage(backend, folder)?.map_or(Offset::ZERO, |coverage| coverage.offsets().end);

    let mut files = Vec::from_iter(PendingFile::read(backend, folder)?);
    if let Some((id, index)) = key(backend, folder)? {
        files.extend(PendingFile::read_at(backend, parked::path(root, id, index))?);
    }
    for file in files {
        end = end.max(file.coverage.offsets().end);
    }
    Ok(end)
}

fn refusal(path: &Path, cause: &str) -> Error {
    let cause = format!("{cause}; a copy may lack only its newest records, so {REMEDY}");
    Error::Lost { path: path.to_owned(), cause }
}
