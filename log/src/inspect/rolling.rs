//! Recognizes the folder of a [`RollingLog`](kseg_segment::RollingLog). It can have any name, and must not get leader epochs.

use std::path::{Path, PathBuf};

use kseg_format::checkpoint::checkpoint_files::{LEADER_EPOCHS, RECOVERY_POINTS};
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_io_backends::Backend;

use crate::own_files::{ROLLING_CHECKPOINT, STATE, TOPICS};

/// Returns whether `dir` has no state of a partition, and is outside a data directory or has the checkpoint of such a log.
pub fn is_rolling_log(backend: &dyn Backend, dir: &Path) -> bool {
    let lacks = |path: PathBuf| matches!(backend.names().stat(&path), Ok(None));
    if ![LEADER_EPOCHS, PartitionMetadata::FILE_NAME, STATE].into_iter().all(|name| lacks(dir.join(name))) {
        return false;
    }

    // Before 0.2, a log got its checkpoint only at a close.
    let shared_files = [RECOVERY_POINTS, MetaProperties::FILE_NAME, TOPICS];
    !lacks(dir.join(ROLLING_CHECKPOINT))
        || shared_files.into_iter().all(|name| lacks(dir.with_file_name(name)))
}
