//! Recognizes the folders of logs that keep their own checkpoint. Such a folder can have any name.

use std::path::{Path, PathBuf};

use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::Backend;

use crate::own_files::{MANIFEST, ROLLING_CHECKPOINT, STATE, TOPICS};

/// Returns whether `dir` has the checkpoint of a standalone [`Log`](crate::Log) or of a [`RollingLog`](kseg_segment::RollingLog).
pub fn has_own_checkpoint(backend: &dyn Backend, dir: &Path) -> bool {
    [STATE, ROLLING_CHECKPOINT]
        .iter()
        .any(|name| matches!(backend.names().stat(&dir.join(name)), Ok(Some(_))))
}

/// Returns whether `dir` has its own checkpoint, and its parent is not the data directory of a store, a `LogDir` or a broker.
pub fn is_lone_log(backend: &dyn Backend, dir: &Path) -> bool {
    let lacks = |path: PathBuf| matches!(backend.names().stat(&path), Ok(None));
    let shared_files =
        [MANIFEST, TOPICS, MetaProperties::FILE_NAME].into_iter().chain(kseg_journal::internal::FILE_NAMES);

    // A path such as `.` or a symbolic link can hide the data directory.
    let resolved = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let mut paths = shared_files.flat_map(|name| [dir.with_file_name(name), resolved.with_file_name(name)]);
    has_own_checkpoint(backend, dir) && paths.all(lacks)
}
