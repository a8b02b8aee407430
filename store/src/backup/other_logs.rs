//! Finds the logs in a source that a copy would leave out, such as a standalone log or a `RollingLog`.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kseg_format::TopicPartition;
use kseg_io_backends::{Entry, Kind};
use kseg_log::directory::{DirKind, check_topic_name, parse_dir_name};
use kseg_log::internal::files::read_topic_id;
use kseg_log::internal::inspect::{DirSnapshot, FolderState, has_own_checkpoint};
use kseg_log::internal::own_files::{self, JOURNAL_PREFIX, Place, ROLLING_CHECKPOINT, STATE};
use kseg_log::kseg_segment::{FileKind, parse_file_name};

use super::cut::Cut;
use crate::{Backend, Error, Result};

/// The number of levels of folders that are searched. It also ends a loop of symbolic links.
const DEPTH_MAX: u32 = 4;
/// The number of logs that an error names.
const NAMED_MAX: usize = 10;

/// Fails if the data directory `root` has a log that is not in `cut`, which was taken from its files.
pub fn check_no_other_logs(backend: &dyn Backend, root: &Path, cut: &Cut) -> Result<()> {
    let snapshot = DirSnapshot::load(backend, root)?;
    let left_over = snapshot.left_over_names();

    check(backend, root, &|partition| {
        if cut.partitions.contains_key(partition) || cut.unreadable.contains_key(partition) {
            return true;
        }

        // Any other partition is newer than the cut, or is being deleted.
        let folder = root.join(partition.to_string());
        let is_left_over = left_over.contains(&&*partition.to_string());
        check_topic_name(&partition.topic).is_ok() && !is_left_over && !has_own_checkpoint(backend, &folder)
    })
}

/// Fails if the data directory `root` has a log other than the partitions that are `is_copied` or have been deleted.
pub(super) fn check(
    backend: &dyn Backend,
    root: &Path,
    is_copied: &dyn Fn(&TopicPartition) -> bool,
) -> Result<()> {
    let entries = backend.names().list_names(root).map_err(Error::storage)?;
    let mut logs = Vec::new();
    if entries.iter().any(is_file_of_log) {
        logs.push(root.to_owned());
    }

    for entry in entries.iter().filter(|entry| entry.kind == Kind::Dir) {
        let name = entry.name.to_string_lossy();
        let folder = root.join(&entry.name);

        match parse_dir_name(&name) {
            Ok((partition, DirKind::Current)) if partition.to_string() == name => {
                if !is_copied(&partition) && is_foreign(backend, root, &partition)? {
                    logs.push(folder);
                }
            }
            // The directory has deleted it or set it aside, or has the same partition in another folder.
            Ok((_, kind)) if kind != DirKind::Current => {}
            _ if own_files::contains(Place::DataDir, &name) || name == "lost+found" => {}
            _ => search(backend, &folder, 1, &mut logs)?,
        }
    }

    if logs.is_empty() { Ok(()) } else { Err(refusal(root, &logs)) }
}

/// Returns whether the folder of `partition` has a log that the directory has neither created nor deleted.
fn is_foreign(backend: &dyn Backend, root: &Path, partition: &TopicPartition) -> Result<bool> {
    let folder = root.join(partition.to_string());
    let id = read_topic_id(backend, &folder).ok();

    // A partition has no records until its topic lists it, so the folder is examined first.
    let is_log = || -> Result<bool> {
        Ok(list(backend, &folder)?.iter().any(|entry| entry.len > 0 && is_file_of_log(entry)))
    };
    if !is_log()? {
        return Ok(false);
    }

    let snapshot = DirSnapshot::read(backend, root)?;
    let topic = snapshot.topics()?.get(&partition.topic);
    let is_listed = topic.is_some_and(|topic| partition.partition < topic.partitions);
    let folders = snapshot.folders().map_err(Error::storage)?;
    let is_removed = folders.iter().any(|one| one.path == folder && one.state == FolderState::Deleted);
    let is_left_over = snapshot.left_over_names().contains(&&*partition.to_string());
    let is_deleted = id.flatten().is_some_and(|id| snapshot.stored.manifest.deleted.contains(&id));
    if is_listed || (is_removed && !is_left_over) || is_deleted {
        return Ok(false);
    }

    // A deletion may have finished before the snapshot.
    Ok(is_log()? && read_topic_id(backend, &folder).ok() == id)
}

/// Adds `folder` to `logs` if it is a log, and otherwise the logs in it.
fn search(backend: &dyn Backend, folder: &Path, depth: u32, logs: &mut Vec<PathBuf>) -> Result<()> {
    let entries = list(backend, folder)?;
    let is_journal = |entry: &Entry| entry.name.as_encoded_bytes().starts_with(JOURNAL_PREFIX.as_bytes());
    if entries.iter().any(|entry| is_file_of_log(entry) || is_journal(entry)) {
        logs.push(folder.to_owned());
        return Ok(());
    }

    // File systems show their snapshots of the source in hidden folders, such as `.snapshot`.
    if is_hidden(folder) || depth == DEPTH_MAX {
        return Ok(());
    }
    for entry in entries.iter().filter(|entry| entry.kind == Kind::Dir) {
        search(backend, &folder.join(&entry.name), depth + 1, logs)?;
    }
    Ok(())
}

/// Lists a folder that may hold a log. It counts as empty if it has disappeared, or is hidden and belongs to another user.
fn list(backend: &dyn Backend, folder: &Path) -> Result<Vec<Entry>> {
    match backend.names().list(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied && is_hidden(folder) => Ok(Vec::new()),
        entries => entries.map_err(Error::storage),
    }
}

fn is_hidden(folder: &Path) -> bool {
    folder.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Returns whether `entry` is a segment, or the checkpoint of a standalone log or a `RollingLog`.
fn is_file_of_log(entry: &Entry) -> bool {
    let (Kind::File, Some(name)) = (entry.kind, entry.name.to_str()) else { return false };
    [STATE, ROLLING_CHECKPOINT].contains(&name)
        || parse_file_name(name).is_some_and(|file| file.kind == FileKind::Log)
}

fn refusal(root: &Path, logs: &[PathBuf]) -> Error {
    let mut named = Vec::from_iter(logs.iter().take(NAMED_MAX).map(|log| log.display().to_string()));
    if logs.len() > NAMED_MAX {
        named.push(format!("and {} more", logs.len() - NAMED_MAX));
    }

    Error::invalid(format!(
        "{}: cannot copy logs that are not partitions of this directory: {}; move them out of it, and copy their \
         folders while they are closed",
        root.display(),
        named.join(", ")
    ))
}
