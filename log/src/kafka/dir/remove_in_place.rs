//! Removing a partition's folder that the file system [cannot rename](super::move_folder).
//!
//! A part of a log must never be opened: it would pass for a whole one, and could decide between the two copies of a move.
//!
//! 1. A durable, empty [marker](removal_marker) commits the removal. It needs no block on a full disk.
//! 2. The folder is removed, starting with its topic id. Nothing is renamed, so nothing is copied.
//! 3. The marker is durably removed before the folder's name is used again.
//!
//! The next open finishes an interrupted removal. After an error, so does the next call that takes the partition's lock.
//!
//! # Limits on overlayfs
//!
//! overlayfs copies a whole file of a lower layer when it is renamed or changed.
//!
//! - A segment that is unchanged since its log was opened is deleted without `file.delete.delay.ms`, to avoid the copy.
//! - A deleted segment is still copied if a running backup needs it, or if one compaction swap or full truncation replaces more than 64.
//!   That number is lower with few descriptors. A segment that becomes a `.cut` file is copied too.
//! - After a kill during the deletion of a partition, the tool can report its records as missing.
//! - Kafka ignores the marker. If a broker runs before kseg has finished the deletion, kseg later removes the records that the broker
//!   has added, unless the partition has a new topic id.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use kseg_format::TopicPartition;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, Entry, IoError, Namespace, Verdict};
use tracing::{info, warn};

use super::DirInner;
use super::move_folder::{copy_atomically, try_rename};
use crate::error::{Error, Result};
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::topic_name::{DirKind, parse_dir_name};
use crate::own_files::removal_marker;

impl DirInner {
    /// Removes the folder of a closed partition. The caller holds the partition's lock.
    pub(super) fn remove_partition_in_place(&self, partition: &TopicPartition) -> Result<()> {
        let removed = remove_in_place(self.options.backend.names(), &self.folder(partition));
        if removed.is_err() {
            self.unfinished_removals.lock().insert(partition.clone());
        }
        self.track_health(removed.map_err(Error::from))
    }

    /// Finishes a removal of the partition's folder that has failed, if any. The caller holds the partition's lock.
    pub(super) fn settle_removal(&self, partition: &TopicPartition) -> Result<()> {
        if !self.unfinished_removals.lock().contains(partition) {
            return Ok(());
        }

        let names = self.options.backend.names();
        let folder = partition.to_string();
        let entries = names.list_names(&self.path)?;
        for marker in markers(&entries).filter(|marker| removal_marker::marks(marker, &folder)) {
            finish(names, &self.path, marker, Some(&folder))?;
        }
        // The failed step may have been the last sync.
        names.sync_dir(&self.path)?;

        if !self.exists(partition)? {
            self.forget(partition);
            self.save_partition_config(partition, None)?;
        }
        self.unfinished_removals.lock().remove(partition);
        Ok(())
    }
}

/// Renames a partition's folder while its data directory opens. The caller must sync that directory.
pub(crate) fn move_partition_folder(backend: &dyn Backend, from: &Path, to: &Path) -> Result<(), IoError> {
    if try_rename(backend.names(), from, to)? {
        return Ok(());
    }

    copy_atomically(backend, from, to)?;
    remove_in_place(backend.names(), from)
}

/// Durably removes a `folder` of a data directory.
pub(super) fn remove_in_place(names: &dyn Namespace, folder: &Path) -> Result<(), IoError> {
    let root = folder.parent().expect("the folder is in a data directory");
    let name = folder.file_name().expect("the folder has a name").to_string_lossy();
    let marker = removal_marker::name(&name, &read_metadata(names, folder)?.unwrap_or_default());

    names.write(&root.join(&marker), &[], true)?;
    names.sync_dir(root)?;

    // No other tool has used the locked directory meanwhile, so a changed topic id would be damage.
    remove_folder(names, root, &name)?;
    remove_marker(names, root, &marker)
}

/// Returns the names of the markers among the `entries` of a data directory.
pub(super) fn markers(entries: &[Entry]) -> impl Iterator<Item = &str> {
    file_names(entries).filter(|name| name.starts_with(removal_marker::PREFIX))
}

/// Finishes the interrupted removals in a directory. Returns the partitions for which a full disk prevents that.
pub(super) fn finish_removals(
    names: &dyn Namespace,
    snapshot: &DirSnapshot,
) -> Result<BTreeSet<TopicPartition>, IoError> {
    let (root, entries) = (snapshot.root(), snapshot.entries()?);

    let mut unfinished = BTreeSet::new();
    for marker in markers(entries).filter(|marker| !snapshot.is_left_over_marker(marker)) {
        let is_marked = |name: &&str| parse_dir_name(name).is_ok() && removal_marker::marks(marker, name);
        let folder = file_names(entries).find(is_marked);
        let Err(error) = finish(names, root, marker, folder) else { continue };

        // overlayfs needs space to record that a file of a lower layer is gone.
        match folder.map(parse_dir_name) {
            Some(Ok((partition, DirKind::Current))) if error.verdict() == Verdict::NoSpace => {
                warn!(%error, %partition, "cannot remove a deleted partition until the disk has space");
                unfinished.insert(partition);
            }
            _ => return Err(error),
        }
    }
    Ok(unfinished)
}

fn file_names(entries: &[Entry]) -> impl Iterator<Item = &str> {
    entries.iter().filter_map(|entry| entry.name.to_str())
}

/// Removes the `folder` in `root` unless it has another topic id than its `marker`, and then the marker.
fn finish(names: &dyn Namespace, root: &Path, marker: &str, folder: Option<&str>) -> Result<(), IoError> {
    // This makes the marker durable, or the removal of the folder by a killed process.
    names.sync_dir(root)?;

    if let Some(name) = folder {
        let metadata = read_metadata(names, &root.join(name))?;
        if metadata.is_none_or(|metadata| removal_marker::name(name, &metadata) == marker) {
            remove_folder(names, root, name)?;
        }
    }

    remove_marker(names, root, marker)
}

fn remove_folder(names: &dyn Namespace, root: &Path, name: &str) -> Result<(), IoError> {
    let folder = root.join(name);

    // Readers that outlive the log recognize the deletion by the topic id.
    names.remove(&folder.join(PartitionMetadata::FILE_NAME))?;
    names.remove_dir_all(&folder)?;
    names.sync_dir(root)?;

    info!(dir = %root.display(), name, "removed a partition directory that cannot be renamed");
    Ok(())
}

fn remove_marker(names: &dyn Namespace, root: &Path, marker: &str) -> Result<(), IoError> {
    names.remove(&root.join(marker))?;
    names.sync_dir(root)
}

fn read_metadata(names: &dyn Namespace, folder: &Path) -> Result<Option<Vec<u8>>, IoError> {
    match names.read(&folder.join(PartitionMetadata::FILE_NAME), DirInner::METADATA_SIZE_MAX) {
        // A damaged partition can be deleted too.
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Ok(None),
        read => read,
    }
}
