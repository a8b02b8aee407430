//! Recognizes standalone logs. Their folders can have any name, and belong to the parent only if that is a data directory.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::metadata_files::{CleanShutdown, MetaProperties, PartitionMetadata};
use kseg_io_backends::Entry;
use kseg_io_backends::{Backend, IoError};

use super::snapshot::DirSnapshot;
use crate::error::Result;
use crate::error::class::is_permission_denied;
use crate::files::dir_lock::LOCK;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::inspect::read_only::left_over::has;
use crate::kafka::topic_name::{DirKind, parse_dir_name, standalone_partition};
use crate::own_files::parent_of;
use crate::own_files::{CONFIG, MANIFEST, ROLLING_CHECKPOINT, STATE, TOPICS};

/// The files of which a data directory has at least one. A `Journaled` has a journal too, and many programs have a `.lock`.
pub(crate) const DATA_DIR_FILES: [&str; 8] = [
    MANIFEST,
    MetaProperties::FILE_NAME,
    TOPICS,
    RECOVERY_POINTS,
    LOG_STARTS,
    HIGH_WATERMARKS,
    CleanShutdown::FILE_NAME,
    CONFIG,
];

/// Returns whether `dir` has the checkpoint of a standalone [`Log`](crate::Log) or of a [`RollingLog`](kseg_segment::RollingLog).
pub fn has_own_checkpoint(backend: &dyn Backend, dir: &Path) -> bool {
    [STATE, ROLLING_CHECKPOINT]
        .iter()
        .any(|name| matches!(backend.names().stat(&dir.join(name)), Ok(Some(_))))
}

/// Returns whether `dir` has its own checkpoint, and is not a partition's folder in a data directory.
pub fn is_lone_log(backend: &dyn Backend, dir: &Path) -> bool {
    has_own_checkpoint(backend, dir) && matches!(data_dir_of(backend, &named_path(backend, dir)), Ok(None))
}

/// Returns whether the folder `name` in a data directory is a standalone log, although it has the name of a partition.
///
/// # Errors
/// Fails if the directory's files cannot be read.
pub fn has_standalone_log(backend: &dyn Backend, snapshot: &DirSnapshot, name: &str) -> Result<bool> {
    let Ok((partition, DirKind::Current)) = parse_dir_name(name) else { return Ok(false) };
    let is_listed = snapshot.claim(&partition).is_some()
        || snapshot
            .valid_topics()?
            .0
            .get(&partition.topic)
            .is_some_and(|topic| partition.partition < topic.partitions)
        || snapshot.checkpointed(RECOVERY_POINTS, &partition).is_some();
    // A cluster decides which folders are its partitions.
    if (is_listed && name == partition.to_string()) || snapshot.has_file(MetaProperties::FILE_NAME) {
        return Ok(false);
    }

    // A log that is being created has its lock before its checkpoint.
    let (names, folder) = (backend.names(), snapshot.root().join(name));
    let lacks_id = matches!(names.stat(&folder.join(PartitionMetadata::FILE_NAME)), Ok(None));
    Ok(lacks_id && (has_own_checkpoint(backend, &folder) || names.is_locked(&folder)))
}

/// Returns the parent of `folder` if that is a data directory, and `folder` has the name of one of its partitions.
pub(crate) fn data_dir_of(backend: &dyn Backend, folder: &Path) -> Result<Option<PathBuf>, IoError> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let Ok((partition, kind)) = parse_dir_name(&name) else { return Ok(None) };
    let (names, parent) = (backend.names(), parent_of(folder));

    // Only a broker takes `shard-01` for `shard-1`.
    if kind == DirKind::Current && name != partition.to_string() {
        return Ok(names.stat(&parent.join(MetaProperties::FILE_NAME))?.map(|_| parent.to_owned()));
    }

    for name in DATA_DIR_FILES {
        if names.stat(&parent.join(name))?.is_some() {
            return Ok(Some(parent.to_owned()));
        }
    }
    // A replica's directory has no other file before its first checkpoint.
    Ok(names.is_locked(&parent.join(LOCK)).then(|| parent.to_owned()))
}

/// Works like [`data_dir_of`] for a `folder` with these `entries`.
pub(crate) fn data_dir_of_listed(
    backend: &dyn Backend,
    folder: &Path,
    entries: &[Entry],
) -> Result<Option<PathBuf>, IoError> {
    // Only a directory that has adopted a standalone log lists it without a topic id, and that leaves one of these files.
    if has(entries, STATE) && !has(entries, PartitionMetadata::FILE_NAME) {
        let (names, parent) = (backend.names(), parent_of(folder));
        let lacks = |name| matches!(names.stat(&parent.join(name)), Ok(None));
        if [LOCK, MetaProperties::FILE_NAME, RECOVERY_POINTS].into_iter().all(lacks) {
            return Ok(None);
        }
    }
    data_dir_of(backend, folder)
}

/// Returns the real path of `folder` if a path such as `.` hides its name, or a symbolic link hides its data directory.
pub(crate) fn named_path<'p>(backend: &dyn Backend, folder: &'p Path) -> Cow<'p, Path> {
    let has_name = folder.file_name().is_some();
    if has_name && !folder.is_symlink() {
        return folder.into();
    }
    let Ok(real) = folder.canonicalize() else { return folder.into() };

    // The backend may have no real files.
    let identity = |path| backend.names().stat(path).ok().flatten().and_then(|stat| stat.identity);
    let is_same = identity(folder).is_some_and(|own| Some(own) == identity(&real));
    let is_in_data_dir = |path| matches!(data_dir_of(backend, path), Ok(Some(_)));
    let reveals_more = !has_name || (is_in_data_dir(&real) && !is_in_data_dir(folder));
    if is_same && reveals_more { real.into() } else { folder.into() }
}

/// Returns the offset up to which the standalone log in `folder` has been compacted.
///
/// The only entry of its own file counts under any name, because the folder may have been renamed. Up to release 0.2, the entry
/// was in any parent.
pub fn own_cleaned_end(backend: &dyn Backend, folder: &Path) -> Result<Option<Offset>> {
    let read = |dir: &Path| OffsetCheckpoint::new(dir.join(CLEANER_OFFSETS)).read(backend.names());
    let own = read(folder)?.into_values().max();

    let name = folder.file_name().unwrap_or_default();
    let partition =
        parse_dir_name(&name.to_string_lossy()).map_or_else(|_| standalone_partition(name), |named| named.0);
    let in_parent = match read(parent_of(folder)) {
        Err(error) if is_permission_denied(&error) => None,
        offsets => offsets?.remove(&partition),
    };
    Ok(own.max(in_parent))
}
