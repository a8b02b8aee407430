//! Recognizes the folder of a [`RollingLog`](kseg_segment::RollingLog). It can have any name, and must not get leader epochs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint_files::{LEADER_EPOCHS, RECOVERY_POINTS};
use kseg_format::{MetaProperties, PartitionMetadata};
use kseg_io_backends::Backend;
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use crate::error::Result;
use crate::inspect::verify::walk::{Item, Walk};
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

/// Returns whether `dir` has the checkpoint of such a log, both indexes of a segment, or a segment that starts with a valid batch.
///
/// Other programs also name a `.log` or an `.index` after an offset.
pub(crate) fn has_files_of_rolling_log(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let entries = backend.names().list_names(dir)?;
    let names = BTreeSet::from_iter(entries.iter().filter_map(|entry| entry.name.to_str()));
    if names.contains(ROLLING_CHECKPOINT) {
        return Ok(true);
    }

    for base in names.iter().filter_map(|name| Some(parse_file_name(name)?.offset)) {
        let name = |kind| file_name(base, kind, Suffix::None);
        let has = |kind| names.contains(&*name(kind));
        if has(FileKind::OffsetIndex) && has(FileKind::TimeIndex) {
            return Ok(true);
        }

        if has(FileKind::Log) {
            let mut walk = Walk::open(backend, &dir.join(name(FileKind::Log)), base, None, &[], false)?;
            if matches!(walk.next()?, Some(Item::Batch { .. })) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
