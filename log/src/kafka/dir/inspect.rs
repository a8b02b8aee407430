//! Classifying a path from its directory listing.

use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, Entry, Kind};
use kseg_segment::{FileKind, parse_file_name};

use super::LogDir;
use super::folders::{is_known_name, parse_folder};
use crate::error::Result;
use crate::inspect::read_only::lone::has_own_checkpoint;

/// The contents of a path, as classified by [`LogDir::inspect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DirContents {
    /// The path does not exist.
    Missing,
    /// The path exists but is not a directory.
    File,
    /// An empty directory.
    Empty,
    /// A data directory: it contains partitions, or Kafka or kseg metadata files.
    DataDir,
    /// The directory of a single partition.
    Partition,
    /// A directory with unrelated contents.
    Other,
}

impl LogDir {
    /// Classifies the contents of `path` without modifying it.
    ///
    /// Use this to check a path before [`open`](Self::open), which turns any directory except a partition's
    /// into a data directory.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the directory cannot be listed.
    pub fn inspect(backend: &dyn Backend, path: &Path) -> Result<DirContents> {
        let names = backend.names();
        match names.stat(path)? {
            None => return Ok(DirContents::Missing),
            Some(stat) if stat.kind != Kind::Dir => return Ok(DirContents::File),
            Some(_) => {}
        }
        // This saves the listing of a large directory.
        if matches!(names.stat(&path.join(LogDir::TOPICS_FILE)), Ok(Some(_))) {
            return Ok(DirContents::DataDir);
        }
        let entries = names.list(path)?;
        let folders = || entries.iter().filter(|entry| parse_folder(entry).is_some());
        if folders().next().is_none() && entries.iter().any(is_log_file) {
            return Ok(DirContents::Partition);
        }
        let ours = entries.iter().any(|entry| is_known_name(&entry.name.to_string_lossy()));
        // A name such as `linux-6` does not prove a partition. An unreadable directory is assumed to be one.
        if ours || folders().any(|entry| names.list(&path.join(&entry.name)).map_or(true, |e| proves_log(&e)))
        {
            return Ok(DirContents::DataDir);
        }

        // The parent of standalone logs has no file of its own.
        let is_standalone =
            |entry: &Entry| entry.kind == Kind::Dir && has_own_checkpoint(backend, &path.join(&entry.name));
        if entries.iter().any(is_standalone) {
            return Ok(DirContents::DataDir);
        }

        // A new file system contains `lost+found`.
        let empty = entries.iter().all(|entry| entry.name == "lost+found");
        Ok(if empty { DirContents::Empty } else { DirContents::Other })
    }
}

/// Whether an entry is a file that a log has.
fn is_log_file(entry: &Entry) -> bool {
    let Some(name) = entry.name.to_str().filter(|_| entry.kind == Kind::File) else { return false };
    [PartitionMetadata::FILE_NAME, LEADER_EPOCHS].contains(&name)
        || parse_file_name(name).is_some_and(|name| name.kind == FileKind::Log)
}

/// Whether a log file among `entries` has a name that only Kafka writes. `20240101.log` also parses as a segment.
fn proves_log(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| is_log_file(entry) && !is_foreign(entry))
}

/// Returns whether an entry would be taken for a file of a segment, although no log gives a file that name.
fn is_foreign(entry: &Entry) -> bool {
    let parsed = entry.name.to_str().and_then(parse_file_name);
    parsed.is_some_and(|file| entry.name != *kseg_segment::file_name(file.offset, file.kind, file.suffix))
}

/// Fails if nothing shows that Kafka or kseg has written `path`, and opening it would change another program's files.
pub(super) fn refuse_foreign_files(backend: &dyn Backend, path: &Path) -> Result<()> {
    let names = backend.names();
    if names.stat(&path.join(LogDir::TOPICS_FILE))?.is_some() {
        return Ok(());
    }

    // Many programs have a `.lock` file.
    let entries = names.list_names(path)?;
    if entries.iter().any(|entry| entry.name != ".lock" && is_known_name(&entry.name.to_string_lossy())) {
        return Ok(());
    }

    for folder in
        entries.iter().filter(|entry| parse_folder(entry).is_some()).map(|entry| path.join(&entry.name))
    {
        // Opening the partition reports an unreadable folder.
        let files = match names.list_names(&folder) {
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => continue,
            files => files?,
        };
        if let Some(file) = files.iter().find(|file| is_foreign(file)).filter(|_| !proves_log(&files)) {
            let what = format!(
                "{}: not a data directory of Kafka or kseg, and {:?} would be mistaken for a segment's file; use a new directory",
                path.display(),
                folder.join(&file.name),
            );
            return Err(crate::error::Error::InvalidArgument { what });
        }
    }
    Ok(())
}
