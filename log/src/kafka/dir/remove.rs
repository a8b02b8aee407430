//! Deleting partitions and marking them as stray.
//!
//! - Deleting or moving a partition is a rename that is durable before the call returns.
//!   A folder that cannot be renamed is [removed in place](super::remove_in_place), after a copy if its data must stay.
//! - The offsets of a deleted partition leave the checkpoint files before its name is registered again.

use std::sync::{Arc, Weak};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{TopicPartition, Uuid};

use super::folders::check_partition;
use super::move_folder::{copy_atomically, try_rename};
use super::{DirInner, LogDir};
use crate::embedded::hooks;
use tracing::{info, warn};

use crate::error::{Error, Result};
use crate::kafka::topic_name::{DirKind, dir_name};
use crate::runtime::random::unique;
use crate::runtime::removals::Removal;

impl LogDir {
    /// Deletes a partition and any copy of it being moved in. Returns whether the partition existed.
    ///
    /// The partition directory is renamed immediately, and removed after the data directory's
    /// `file.delete.delay.ms`, or earlier if space is low. After a crash, the next open finishes the removal.
    /// A directory that cannot be renamed, such as one in a container's image, is removed immediately.
    ///
    /// The log is closed, but regions already returned to readers stay readable. The partition can be
    /// recreated immediately.
    ///
    /// # Errors
    /// - [`Error::Io`] on an I/O failure. The log is closed, but its files remain.
    /// - [`Error::NotADirectory`] if the partition's path is a file, which is left in place.
    /// - [`Error::Offline`] if the directory is offline.
    ///
    /// Source: Kafka `LogManager.asyncDelete`.
    pub fn delete(&self, partition: &TopicPartition) -> Result<bool> {
        self.inner.delete(partition, true)
    }

    /// Closes a partition and renames its directory to `-stray`, keeping the data. Returns whether the
    /// partition existed.
    ///
    /// A directory that cannot be renamed, such as one in a container's image, is copied. That needs disk space.
    ///
    /// # Errors
    /// Those of [`delete`](Self::delete).
    ///
    /// Source: Kafka `LogManager.asyncDelete` with `isStray`.
    pub fn mark_stray(&self, partition: &TopicPartition) -> Result<bool> {
        Ok(self.inner.rename_away(partition, DirKind::Stray, true)?.is_some())
    }

    /// Reads the topic id from the partition's `partition.metadata`. Returns `None` if the file does not
    /// exist.
    ///
    /// # Errors
    /// [`Error::SmallFile`] if the file is malformed, or [`Error::Io`] if it cannot be read.
    pub fn topic_id(&self, partition: &TopicPartition) -> Result<Option<Uuid>> {
        let _call = self.inner.enter()?;
        self.inner.topic_id(partition)
    }
}

impl DirInner {
    /// The size limit for reading `partition.metadata`.
    pub(super) const METADATA_SIZE_MAX: u64 = 64 * 1024;

    pub(super) fn topic_id(&self, partition: &TopicPartition) -> Result<Option<Uuid>> {
        let path = self.folder(partition).join(PartitionMetadata::FILE_NAME);
        let Some(bytes) = self.options.backend.names().read(&path, Self::METADATA_SIZE_MAX)? else {
            return Ok(None);
        };
        match PartitionMetadata::parse(&bytes) {
            Ok(metadata) => Ok(Some(metadata.topic_id)),
            Err(source) => Err(Error::SmallFile { path, source }),
        }
    }

    /// Deletes a partition and its future logs. `notify` is false after a move, which the cleaner already
    /// knows about.
    pub(crate) fn delete(self: &Arc<Self>, partition: &TopicPartition, notify: bool) -> Result<bool> {
        let _call = self.serve()?;
        self.delete_future(partition)?;

        let Some(name) = self.rename_away(partition, DirKind::Deleted, notify)? else { return Ok(false) };
        self.remove_later(name);
        Ok(true)
    }

    /// Closes a log and durably renames its directory with the suffix of `kind`. Returns the new name if the
    /// partition existed. Notifies the cleaner if `notify` is set.
    fn rename_away(
        self: &Arc<Self>,
        partition: &TopicPartition,
        kind: DirKind,
        notify: bool,
    ) -> Result<Option<String>> {
        let _call = self.serve()?;
        let renamed = self.rename_folder(partition, kind, notify, true)?;
        if let Some(name) = &renamed {
            let written = self.checkpoint_deletion(std::slice::from_ref(partition));
            if written.is_err() && kind == DirKind::Deleted {
                self.retry_removal(name.clone());
            }
            written?;
        }
        Ok(renamed)
    }

    /// Works like [`rename_away`](Self::rename_away), but leaves the partition in the checkpoint files. Without
    /// `sync`, the caller must sync the data directory.
    pub(super) fn rename_folder(
        self: &Arc<Self>,
        partition: &TopicPartition,
        kind: DirKind,
        notify: bool,
        sync: bool,
    ) -> Result<Option<String>> {
        check_partition(partition)?;
        let _call = self.serve()?;
        self.with_partition_lock(partition, || {
            let names = self.options.backend.names();
            let folder = self.folder(partition);
            let has_folder = self.has_folder(partition)?;
            let open = self.logs.lock().get(partition).cloned();
            hooks::before_removing_partition(self, partition, open.as_deref())?;
            self.logs.lock().remove(partition);
            let notified = if notify { self.notify_removal(partition) } else { Ok(()) };
            if let Some(log) = &open {
                log.abandon();
            }
            self.track_health(notified)?;
            if !has_folder {
                self.config.lock().remove_folder(partition);
                return Ok(None);
            }
            let name = dir_name(partition, kind, unique());
            let to = self.path.join(&name);
            let is_renamed = self.track_health(try_rename(names, &folder, &to).map_err(Error::from))?;
            if !is_renamed {
                if kind == DirKind::Stray {
                    self.track_health(
                        copy_atomically(&*self.options.backend, &folder, &to).map_err(Error::from),
                    )?;
                }
                self.remove_partition_in_place(partition)?;
            }

            // Saved settings must outlive the folder.
            if sync || !self.config.lock().is_saved(partition, None) {
                let synced = self.track_health(names.sync_dir(&self.path).map_err(Error::from));
                if synced.is_err() && kind == DirKind::Deleted {
                    self.retry_removal(name.clone());
                }
                synced?;
            }
            self.forget(partition);
            self.save_partition_config(partition, None)?;
            match kind {
                DirKind::Stray => warn!(dir = %folder.display(), to = name, "partition renamed as stray"),
                _ if is_renamed => {
                    info!(dir = %folder.display(), to = name, "partition renamed for deletion")
                }
                _ => {}
            }
            Ok(Some(name))
        })
    }

    /// Discards compaction progress, so that a recreated partition is not treated as already compacted.
    ///
    /// Source: Kafka `LogManager.asyncDelete`, `LogCleaner.updateCheckpoints`.
    pub(super) fn notify_removal(&self, partition: &TopicPartition) -> Result<()> {
        match self.compaction() {
            // An attached cleaner is the only writer of its checkpoint.
            Some(compaction) => compaction.leaves(partition, &self.path),
            None => self.set_cleaner_offset(partition, None),
        }
    }

    pub(super) fn remove_later(self: &Arc<Self>, name: String) {
        let delay = u64::try_from(self.options.config.file_delete_delay_ms).unwrap_or(0);
        self.schedule_removal(name, delay, false);
        self.shared.removals.check_space(0);
    }

    /// Works like [`remove_later`](Self::remove_later) after a lack of descriptors. The rename may still need its sync.
    pub(crate) fn retry_removal(self: &Arc<Self>, name: String) {
        const DELAY_MS: u64 = 10_000;
        self.schedule_removal(name, DELAY_MS, true);
    }

    fn schedule_removal(self: &Arc<Self>, name: String, delay_ms: u64, needs_sync: bool) {
        let dir: Weak<DirInner> = Arc::downgrade(self);
        let folder = name.clone();
        let task = move || {
            let Some(dir) = dir.upgrade() else { return false };
            let Ok(_call) = dir.serve() else { return false };

            let names = dir.options.backend.names();
            let synced = if needs_sync { names.sync_dir(&dir.path) } else { Ok(()) };
            let removed = synced.and_then(|()| names.remove_dir_all(&dir.path.join(&name)));

            // After any other error, the next open removes the leftovers.
            if removed.as_ref().is_err_and(|error| error.is_resource_limit()) {
                dir.retry_removal(name.clone());
            }
            let is_removed = removed.is_ok();
            match dir.track_health(removed.map_err(Error::from)) {
                Ok(()) => info!(dir = %dir.path.display(), name, "partition deleted"),
                Err(error) => dir.background_errors.note("kafka-delete-logs", Err::<(), _>(error)),
            }
            is_removed
        };
        self.shared.removals.add(Removal::of_folder(folder, task), delay_ms);
    }
}
