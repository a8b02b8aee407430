//! Distinguishes a write in progress from damage, for every reader of an active segment.
//!
//! A device can stall a write for any time, so the decision depends only on the writer's locks and on what it has flushed.
//!
//! | Writer | An unflushed batch is unfinished if |
//! |---|---|
//! | None | Never |
//! | Writes in order, as Kafka does | Its end is missing, and no valid batch follows |
//! | Writes in any order, with io_uring or direct I/O | Any part of it is missing |
//!
//! The writer is examined first, then the missing parts, and the checksum last. A write that completes meanwhile therefore
//! ends as a valid batch.
//!
//! The first matching row identifies the writer:
//!
//! | The writer has locked | It has flushed up to | Its writes complete |
//! |---|---|---|
//! | The segment | The position in the lock | In any order |
//! | The partition's folder | The stored recovery point | In order |
//! | The directory of a store | The end in the manifest | In any order |
//! | Another data directory | The stored recovery point | In order |

use std::ffi::OsStr;
use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::{BatchHeader, Offset};
use kseg_io_backends::internal::unflushed_from;
use kseg_io_backends::{Backend, RawFile};
use kseg_segment::{FileKind, Suffix, parse_file_name};

use super::file::{BufferedFile, Result};
use super::remains::find_pattern;
use super::scanner::Scanner;
use super::snapshot::DirSnapshot;
use crate::files::dir_lock;
use crate::files::manifest::Condition;
use crate::files::state::LogState;
use crate::inspect::read_only::remains::Pattern;
use crate::kafka::topic_name::parse_dir_name;
use crate::own_files::parent_of;

/// The order in which the writes of a running writer complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOrder {
    Sequential,
    Any,
}

/// The state of a batch that a reader has found invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A running writer has not finished it.
    Unfinished,
    /// A running writer has not flushed it, and it matches its checksum now.
    Complete,
    /// No write in progress explains it.
    Unexplained,
}

/// Returns the order of a running writer of `segment`, unless it has flushed the batch at `position`, which starts at `offset`.
pub fn pending_writer(
    backend: &dyn Backend,
    segment: &BufferedFile,
    position: u64,
    offset: Offset,
) -> Option<WriteOrder> {
    let order = match unflushed_from(&**segment.raw()) {
        Some(unflushed) => (position >= unflushed).then_some(WriteOrder::Any),
        None => folder_writer(backend, segment, offset),
    }?;

    // A writer completes all writes before it rolls.
    if !is_active(backend, &segment.path) {
        return None;
    }
    Some(order)
}

/// Works like [`pending_writer`] from the locks and checkpoints of the folder, for a writer that does not lock the segment.
fn folder_writer(backend: &dyn Backend, segment: &BufferedFile, offset: Offset) -> Option<WriteOrder> {
    let order = if imitates_queue(&**segment.raw()) { WriteOrder::Any } else { WriteOrder::Sequential };
    let names = backend.names();

    // A path such as `.` or a symbolic link can hide the partition or its data directory.
    let resolved = segment.path.canonicalize().ok();
    let paths = [Some(&*segment.path), resolved.as_deref()];
    for folder in paths.into_iter().flatten().filter_map(Path::parent) {
        if names.is_locked(folder) {
            let flushed = LogState::read(backend, folder).ok()?.map(|stored| stored.recovery_point);
            return (flushed <= Some(offset)).then_some(order);
        }

        let name = folder.file_name().and_then(|name| parse_dir_name(name.to_str()?).ok());
        let Some((root, (partition, _))) = folder.parent().zip(name) else { continue };
        if dir_lock::is_locked(names, root) {
            let snapshot = DirSnapshot::load(backend, root).ok()?;
            // A store of an earlier release does not lock its segments, whatever its backend.
            if snapshot.stored.condition == Condition::Current {
                return (snapshot.durable_end(&partition) <= Some(offset)).then_some(WriteOrder::Any);
            }
            return (snapshot.checkpointed(RECOVERY_POINTS, &partition) <= Some(offset)).then_some(order);
        }
    }
    None
}

/// Returns whether `file` is on a simulated disk whose writes complete in any order. It has no descriptor to lock.
fn imitates_queue(file: &dyn RawFile) -> bool {
    file.as_fd().is_none() && file.caps().plan.depth > 1
}

/// Returns whether `path` is the last segment of its folder. A reader of a single file does not know that.
fn is_active(backend: &dyn Backend, path: &Path) -> bool {
    let base = |name: &OsStr| {
        let file = parse_file_name(name.to_str()?)?;
        ((file.kind, file.suffix) == (FileKind::Log, Suffix::None)).then_some(file.offset)
    };
    let Some(own) = path.file_name().and_then(base) else { return false };

    let entries = backend.names().list_names(parent_of(path));
    entries.is_ok_and(|entries| entries.iter().all(|entry| base(&entry.name) <= Some(own)))
}

/// Reads the batch at `position` of `segment` again. It should start at `offset`.
pub fn progress(
    backend: &dyn Backend,
    segment: &BufferedFile,
    position: u64,
    offset: Offset,
) -> Result<Progress> {
    let Some(order) = pending_writer(backend, segment, position, offset) else {
        return Ok(Progress::Unexplained);
    };

    let mut scanner = Scanner::new(BufferedFile::new(segment.raw().clone())?);
    let lacks_bytes = lacks_bytes(&mut scanner, position, offset, order)?;

    let mut scanner = Scanner::new(BufferedFile::new(segment.raw().clone())?);
    Ok(match scanner.checked(position)? {
        Some(_) => Progress::Complete,
        None if lacks_bytes => Progress::Unfinished,
        None => Progress::Unexplained,
    })
}

/// Returns whether the batch at `position` lacks bytes that a writer with this `order` may still write.
fn lacks_bytes(scanner: &mut Scanner, position: u64, offset: Offset, order: WriteOrder) -> Result<bool> {
    let size = scanner.file.header(position)?.map_or(BatchHeader::MAX_LEN, |header| header.size());
    let batch_end = position + size as u64;
    let data_end = scanner.file.data_end()?;
    if position >= data_end {
        return Ok(true);
    }

    scanner.seek(position);
    scanner.floor = offset.get();
    let lacks_end = batch_end > scanner.end() || scanner.unwritten_from()?.is_some();
    let next = scanner.skip_damage()?;
    if lacks_end && next.is_none() {
        return Ok(true);
    }

    // A damaged size must not extend the search to the zeros after other batches.
    let end = batch_end.min(next.unwrap_or(scanner.end()));
    let may_have_hole = order == WriteOrder::Any || (next.is_none() && data_end + 1 < batch_end);
    Ok(may_have_hole && find_pattern(&mut scanner.file, position..end, offset)? == Pattern::LostSector)
}
