//! The pending file of a partition that has lost files. It waits in the data directory, so that the folder can be replaced.

use std::path::{Path, PathBuf};

use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::Backend;

use crate::error::Result;
use crate::file_limits::PENDING_SIZE_MAX;
use crate::own_files::{PENDING, PENDING_PREFIX};

/// Returns the path of the file for the partition `index` of the topic `id`.
pub(crate) fn path(root: &Path, id: Uuid, index: i32) -> PathBuf {
    root.join(format!("{PENDING_PREFIX}{id}.{index}"))
}

/// Moves the file, if there is one, into the partition's folder.
pub fn deliver(backend: &dyn Backend, root: &Path, partition: &TopicPartition, id: Uuid) -> Result<()> {
    let names = backend.names();
    let parked = path(root, id, partition.partition);
    let Some(chunks) = names.read(&parked, PENDING_SIZE_MAX)? else { return Ok(()) };

    // A power loss can tear a rename between folders.
    names.replace(&root.join(partition.to_string()).join(PENDING), &chunks)?;
    names.remove(&parked)?;
    Ok(names.sync_dir(root)?)
}
