//! The topics that a data directory's folders belong to.
//!
//! A directory with more than 64 topics or partitions keeps track of its folders in memory. It must be closed before partition folders
//! are copied into it.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::Backend;

use super::has_broker_files;
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::config::topics_file::Topics;

const PARTITION_METADATA_SIZE_MAX: u64 = 64 * 1024;

/// Returns the topic id in `folder`, if it has one. An unreadable file gives the zero id, and opening the log reports it.
///
/// # Errors
/// Fails at a limit of the process, which may have passed when the log opens. The topic would then lose its id and positions.
pub(super) fn folder_id(backend: &dyn Backend, folder: &Path) -> Result<Option<Uuid>> {
    let path = folder.join(PartitionMetadata::FILE_NAME);
    match backend.names().read(&path, PARTITION_METADATA_SIZE_MAX) {
        Ok(bytes) => {
            Ok(bytes.map(|bytes| PartitionMetadata::parse(&bytes).map_or(Uuid::ZERO, |file| file.topic_id)))
        }
        Err(error) if error.is_resource_limit() => Err(error.into()),
        Err(_) => Ok(Some(Uuid::ZERO)),
    }
}

/// Returns the topics that a running writer created after the caller read the entries of `root`.
///
/// `unlisted` has a folder of each topic that had no entry, with the id found in it or zero. A writer keeps the entry
/// for as long as the folders exist. So a topic lacks one only if its folder is unchanged after a second read of the entries.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn new_topics(
    backend: &dyn Backend,
    root: &Path,
    unlisted: Vec<(TopicPartition, Uuid)>,
) -> Result<BTreeSet<String>> {
    let mut new = BTreeSet::new();
    // A broker's folders have no entries, and it moves them one by one.
    if unlisted.is_empty() || has_broker_files(backend, root)? {
        return Ok(new);
    }

    let topics = match Topics::read(backend, root, &hooks::read_topic_lines(backend, root)?) {
        Err(Error::Topics { .. }) => Topics::default(),
        topics => topics?,
    };
    for (partition, id) in unlisted {
        let folder = root.join(partition.to_string());
        let is_foreign = !topics.0.contains_key(&partition.topic)
            && folder_id(backend, &folder)?.unwrap_or(Uuid::ZERO) == id
            && backend.names().stat(&folder)?.is_some();
        if !is_foreign {
            new.insert(partition.topic);
        }
    }
    Ok(new)
}
