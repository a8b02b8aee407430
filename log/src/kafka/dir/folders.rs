//! Listing, naming and creating partition directories.

use std::path::{Path, PathBuf};

use kseg_format::metadata_files::{CleanShutdown, MetaProperties, PartitionMetadata};
use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::{Entry, IoError, Kind, wait_all};
use tracing::info;

use super::remove_in_place::move_partition_folder;
use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::dir_lock::LOCK;
use crate::files::offset_checkpoint::{CHECKPOINTS, OffsetCheckpoint};
use crate::kafka::topic_name::{
    CLUSTER_METADATA_TOPIC, DirKind, REMOTE_LOG_INDEX_CACHE, check_topic_name, is_canonical, parse_dir_name,
};
use crate::own_files::{self, Place};

impl LogDir {
    /// Returns the partitions in this data directory, sorted. Skips `-delete`, `-stray` and `-future`
    /// directories.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be listed.
    pub fn partitions(&self) -> Result<Vec<TopicPartition>> {
        let _call = self.inner.enter()?;
        self.inner.partitions()
    }

    /// Returns whether the partition exists in this data directory.
    ///
    /// # Errors
    /// [`Error::Io`] if the lookup fails.
    #[doc(hidden)]
    pub fn has(&self, partition: &TopicPartition) -> Result<bool> {
        check_partition(partition)?;
        let _call = self.inner.enter()?;
        self.inner.track_health(self.inner.exists(partition))
    }

    /// Returns the number of partitions, including those being moved in.
    pub(crate) fn load(&self) -> Result<usize> {
        let _call = self.inner.enter()?;
        let counts = |kind: &DirKind| matches!(kind, DirKind::Current | DirKind::Future);
        Ok(self.inner.folders()?.iter().filter(|(.., kind)| counts(kind)).count())
    }
}

impl DirInner {
    pub(crate) fn folder(&self, partition: &TopicPartition) -> PathBuf {
        self.path.join(partition.to_string())
    }

    /// Returns whether anything has the path of a partition's folder.
    pub(super) fn exists(&self, partition: &TopicPartition) -> Result<bool> {
        Ok(self.options.backend.names().stat(&self.folder(partition))?.is_some())
    }

    /// Returns whether a partition has a folder. Fails if a file has its path.
    pub(super) fn has_folder(&self, partition: &TopicPartition) -> Result<bool> {
        let path = self.folder(partition);
        match self.track_health(self.options.backend.names().stat(&path).map_err(Error::from))? {
            Some(stat) if stat.kind != Kind::Dir => Err(Error::NotADirectory { path, found: "a file" }),
            found => Ok(found.is_some()),
        }
    }

    /// Lists the partition directories that have canonical names.
    pub(crate) fn folders(&self) -> Result<Vec<(String, TopicPartition, DirKind)>> {
        Ok(self.canonical_folders(&self.options.backend.names().list_names(&self.path)?))
    }

    /// Returns the partition directories among `entries` that have canonical names.
    pub(super) fn canonical_folders(&self, entries: &[Entry]) -> Vec<(String, TopicPartition, DirKind)> {
        let mut folders = Vec::new();
        for (name, partition, kind) in entries.iter().filter_map(parse_folder) {
            if has_canonical_name(name, kind) && !self.standalone.hides(name) {
                folders.push((name.to_owned(), partition, kind));
            }
        }
        folders
    }

    /// Renames directories such as `t-007` or `t-+7`, which Kafka accepts, to `t-7`, unless that name is
    /// taken or they are standalone logs. Updates the directory's `entries`.
    pub(super) fn normalize_folder_names(&self, entries: &mut Vec<Entry>) -> Result<()> {
        let names = self.options.backend.names();
        let mut renamed = false;
        for (name, partition, kind) in entries.iter().filter_map(parse_folder) {
            let is_misnamed = !has_canonical_name(name, kind) && !self.standalone.contains(name);
            if is_misnamed && !self.exists(&partition)? {
                move_partition_folder(
                    &*self.options.backend,
                    &self.path.join(name),
                    &self.folder(&partition),
                )?;
                info!(dir = %self.path.display(), name, to = %partition, "renamed partition directory to its canonical name");
                renamed = true;
            }
        }
        if renamed {
            names.sync_dir(&self.path)?;
            *entries = names.list(&self.path)?;
        }
        Ok(())
    }

    pub(crate) fn partitions(&self) -> Result<Vec<TopicPartition>> {
        let folders = self.folders()?.into_iter();
        let mut found: Vec<_> =
            folders.filter(|(.., kind)| *kind == DirKind::Current).map(|(_, p, _)| p).collect();
        found.sort();
        Ok(found)
    }

    /// Works like [`partitions`](Self::partitions). A large store does not list its directory again, so it misses a folder
    /// that was copied into it while it was open.
    pub(crate) fn known_partitions(&self) -> Result<Vec<TopicPartition>> {
        let _call = self.enter()?;
        if let Some(partitions) = hooks::plain_partitions(self) {
            return Ok(partitions);
        }
        if hooks::knows_folders(self) { Ok(self.config.lock().partitions()) } else { self.partitions() }
    }

    /// Durably creates a partition directory, and discards the offsets and configuration of any earlier log
    /// of that name.
    pub(crate) fn make_folder(&self, partition: &TopicPartition, id: Option<Uuid>) -> Result<()> {
        self.forget_earlier_log(partition)?;
        let made = self.make_folder_at(&self.folder(partition), id);
        self.note_folders(&[partition], id, &made);
        made.inspect_err(|_| self.shared.folder_names.note_unsynced())
    }

    /// Works like [`make_folder`](Self::make_folder) without an id, and leaves the sync of the name to the log's first flush.
    pub(super) fn make_unsynced_folder(&self, partition: &TopicPartition) -> Result<()> {
        self.forget_earlier_log(partition)?;
        hooks::before_creating_partition(self, None)?;

        let made = self.options.backend.names().create_dir_all(&self.folder(partition)).map_err(Error::from);
        self.shared.folder_names.note_unsynced();
        self.note_folders(&[partition], None, &made);
        made
    }

    /// Makes the names of all folders durable.
    pub(super) fn sync_folder_names(&self) -> Result<()> {
        Ok(self.shared.folder_names.sync(self.options.backend.names(), &self.path)?)
    }

    /// Works like [`make_folder`](Self::make_folder) for many partitions, with concurrent syncs.
    pub(crate) fn make_folders_together(&self, partitions: &[&TopicPartition], id: Uuid) -> Result<()> {
        if partitions.is_empty() || (partitions.len() == 1 && !self.is_only_copy()) || id == Uuid::ZERO {
            return partitions.iter().try_for_each(|partition| self.make_folder(partition, Some(id)));
        }
        partitions.iter().try_for_each(|partition| self.forget_earlier_log(partition))?;
        hooks::before_creating_partition(self, Some(id))?;
        if hooks::make_new_folders(self, partitions, id)? {
            return Ok(());
        }

        let folders: Vec<_> = partitions.iter().map(|partition| self.folder(partition)).collect();
        let written = self.write_temporaries(&folders, id);

        // After a failure, a later call takes the folders that exist for durable ones.
        let naming = self.options.backend.names().start_sync(&self.path, Kind::Dir);
        let created = written.and_then(|temporaries| self.rename_temporaries(&folders, &temporaries));
        let named = naming.wait().result.map(drop);
        if named.is_err() {
            self.shared.folder_names.note_unsynced();
        }
        let made = named.and(created).map_err(Error::from);
        self.note_folders(partitions, Some(id), &made);
        made
    }

    /// Adds new folders to the tables in memory. A store adds a folder when it opens the log.
    fn note_folders(&self, partitions: &[&TopicPartition], id: Option<Uuid>, made: &Result<()>) {
        if self.is_only_copy() {
            return;
        }

        let mut config = self.config.lock();
        for partition in partitions {
            match made {
                Ok(()) => config.set_folder_id(partition, id.filter(|&id| id != Uuid::ZERO)),
                Err(_) => _ = config.untracked_topics.insert(partition.topic.clone()),
            }
        }
    }

    /// Creates `folders`, each with a temporary file for the topic `id`, and returns those files.
    fn write_temporaries(&self, folders: &[PathBuf], id: Uuid) -> Result<Vec<PathBuf>, IoError> {
        let names = self.options.backend.names();
        let contents = PartitionMetadata::new(id).to_bytes();

        let mut temporaries = Vec::new();
        for folder in folders {
            let temporary = folder.join(format!("{}.tmp", PartitionMetadata::FILE_NAME));
            names.create_dir_all(folder)?;
            names.write(&temporary, &contents, false)?;
            temporaries.push(temporary);
        }
        Ok(temporaries)
    }

    /// Gives the `temporaries` in `folders` their names. The steps are those of `Namespace::replace`.
    ///
    /// A store syncs a folder once it has a segment. If the files are lost before that, opening the log restores them.
    fn rename_temporaries(&self, folders: &[PathBuf], temporaries: &[PathBuf]) -> Result<(), IoError> {
        let names = self.options.backend.names();
        let sync_all = |paths: &[PathBuf], kind| {
            let synced = wait_all(paths.iter().map(|path| names.start_sync(path, kind)));
            synced.into_iter().try_for_each(|done| done.result.map(drop))
        };

        sync_all(temporaries, Kind::File)?;
        for temporary in temporaries {
            names.rename(temporary, &temporary.with_extension(""))?;
        }
        if self.is_only_copy() { Ok(()) } else { sync_all(folders, Kind::Dir) }
    }

    fn forget_earlier_log(&self, partition: &TopicPartition) -> Result<()> {
        hooks::check_partition(self, partition, &mut None)?;
        self.drop_stale_offsets(partition)?;
        self.save_partition_config(partition, None)?;
        Ok(())
    }

    pub(crate) fn make_folder_at(&self, folder: &Path, id: Option<Uuid>) -> Result<()> {
        hooks::before_creating_partition(self, id)?;
        let names = self.options.backend.names();
        names.create_dir_all(folder)?;
        if let Some(id) = id.filter(|&id| id != Uuid::ZERO) {
            self.write_id(folder, id)?;
        }
        names.sync_dir(&self.path)?;
        Ok(())
    }

    /// Writes the topic's id to a partition's folder, durably.
    pub(super) fn write_id(&self, folder: &Path, id: Uuid) -> Result<()> {
        let path = folder.join(PartitionMetadata::FILE_NAME);
        Ok(self.options.backend.names().replace(&path, &PartitionMetadata::new(id).to_bytes())?)
    }
}

/// Returns the name, partition and kind of an entry that is a partition directory.
pub(super) fn parse_folder(entry: &Entry) -> Option<(&str, TopicPartition, DirKind)> {
    let name = entry.name.to_str().filter(|_| entry.kind == Kind::Dir)?;
    let (partition, kind) = parse_dir_name(name).ok()?;
    check_topic_name(&partition.topic).is_ok().then_some((name, partition, kind))
}

/// Rejects invalid topic names and negative partition numbers before they are used in a path.
pub(super) fn check_partition(partition: &TopicPartition) -> Result<()> {
    let topic = &partition.topic;
    check_topic_name(topic).map_err(|source| Error::TopicName { topic: topic.clone(), source })?;
    if partition.partition < 0 {
        return Err(Error::InvalidArgument {
            what: format!("partition {partition}: the partition number must not be negative"),
        });
    }
    Ok(())
}

/// Returns whether `name` is a standard data directory entry other than a partition.
pub(super) fn is_known_name(name: &str) -> bool {
    let others = [
        LOCK,
        CleanShutdown::FILE_NAME,
        MetaProperties::FILE_NAME,
        "bootstrap.checkpoint",
        REMOTE_LOG_INDEX_CACHE,
    ];
    let plain = name.strip_suffix(".tmp").unwrap_or(name);
    others.contains(&plain)
        || own_files::contains(Place::DataDir, name)
        || CHECKPOINTS.iter().any(|ours| *ours == plain || OffsetCheckpoint::is_backup_name(plain, ours))
}

/// Lists the entries that are neither partitions nor standard files.
pub(super) fn unknown_names(entries: &[Entry]) -> Vec<String> {
    let mut unknown = Vec::new();
    for entry in entries {
        let name = entry.name.to_string_lossy();
        let partitions = || parse_dir_name(&name).is_ok_and(|(_, kind)| has_canonical_name(&name, kind));
        let known = is_known_name(&name) || (entry.kind == Kind::Dir && partitions());
        if !known {
            unknown.push(name.into_owned());
        }
    }
    unknown
}

/// Returns whether the directory contains a partition other than the KRaft metadata log.
pub(super) fn has_partitions(entries: &[Entry]) -> bool {
    let is_one = |name: &str| {
        parse_dir_name(name).is_ok_and(|(partition, _)| partition.topic != CLUSTER_METADATA_TOPIC)
    };
    entries.iter().any(|e| e.kind == Kind::Dir && e.name.to_str().is_some_and(is_one))
}

/// Returns false for a current partition directory that is not named exactly `<topic>-<partition>`.
fn has_canonical_name(name: &str, kind: DirKind) -> bool {
    kind != DirKind::Current || is_canonical(name)
}
