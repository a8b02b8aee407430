//! Reading `partition.metadata`.

use std::path::Path;

use kseg_format::Uuid;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::Backend;

use crate::error::Result;

/// Reads the topic id in a partition's folder. Returns `None` if it is missing or malformed.
pub fn read_topic_id(backend: &dyn Backend, folder: &Path) -> Result<Option<Uuid>> {
    let bytes = backend.names().read(&folder.join(PartitionMetadata::FILE_NAME), 64 << 10)?;
    Ok(bytes
        .and_then(|bytes| Some(PartitionMetadata::parse(&bytes).ok()?.topic_id))
        .filter(|&id| id != Uuid::ZERO))
}
