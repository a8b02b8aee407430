//! Recognizes the folder of a [`RollingLog`](kseg_segment::RollingLog). It can have any name, and must not get leader epochs.

use std::path::{Path, PathBuf};

use kseg_format::checkpoint_files::{LEADER_EPOCHS, RECOVERY_POINTS};
use kseg_format::{MetaProperties, PartitionMetadata};
use kseg_io_backends::{Backend, IoError};
use kseg_segment::{file_name, parse_file_name};

use crate::own_files::{ROLLING_CHECKPOINT, STATE, TOPICS};

/// Returns whether `dir` has no state of a partition, and is outside a data directory or has the checkpoint of such a log.
pub(crate) fn is_rolling_log(backend: &dyn Backend, dir: &Path) -> bool {
    let lacks = |path: PathBuf| matches!(backend.names().stat(&path), Ok(None));
    if ![LEADER_EPOCHS, PartitionMetadata::FILE_NAME, STATE].into_iter().all(|name| lacks(dir.join(name))) {
        return false;
    }

    // A log that was never closed has no checkpoint.
    let shared_files = [RECOVERY_POINTS, MetaProperties::FILE_NAME, TOPICS];
    !lacks(dir.join(ROLLING_CHECKPOINT))
        || shared_files.into_iter().all(|name| lacks(dir.with_file_name(name)))
}

/// Returns whether `dir`, which has no segment, still has the checkpoint or an index of such a log.
pub(crate) fn is_emptied_rolling_log(backend: &dyn Backend, dir: &Path) -> Result<bool, IoError> {
    // Another program's `20270101.index` also parses.
    let is_own = |name: &str| match parse_file_name(name) {
        Some(file) => name == file_name(file.offset, file.kind, file.suffix),
        None => name == ROLLING_CHECKPOINT,
    };

    let entries = backend.names().list_names(dir)?;
    let has_own_file = entries.iter().filter_map(|entry| entry.name.to_str()).any(is_own);
    Ok(has_own_file && is_rolling_log(backend, dir))
}
