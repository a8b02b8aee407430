//! Adding restored topics to an existing store.
//!
//! A backup or an archive first writes a complete store into a staging folder. Each topic then moves out of it under a
//! deletion marker, so the next open removes a topic that is incomplete. Removing the marker commits it.
//!
//! The topic gets a new id. Its predecessor may have had later records, whose offsets it will use again.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::LogDir;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::DirContents;
use kseg_log::internal::inspect::{self, Offloaded};
use kseg_log::internal::own_files::{RESTORE_STAGING, deletion_marker};

use super::builder::Purpose;
use crate::backup::{self, Directory, Source, TopicEntry};
use crate::handles::store::check_not_reserved;
use crate::topics::config::{Settings, pairs};
use crate::topics::positions::{Key, Slot};
use crate::{Backend, Error, ReadOnlyStore, RecoveryReport, Result, Store, TopicConfig};

/// The settings that remove records. A topic keeps their values even if it has inherited them from its directory.
const CLEANUP_KEYS: [&str; 3] = ["cleanup.policy", "retention.bytes", "retention.ms"];

impl ReadOnlyStore {
    /// Copies the topic `name` from this backup into the closed store at `path`, with its settings, offsets and consumer
    /// positions. The store's other topics are not changed. Returns the report from opening the store.
    ///
    /// The topic gets a new id, so backups, archives and forwarders treat it like a topic that was created again. It is
    /// durable when the call returns. After an error or a crash, the store opens with the whole topic or without it.
    ///
    /// # Errors
    /// - [`Error::Locked`] if the store or the backup is open.
    /// - [`Error::InvalidInput`] if `path` is not a store or has a topic of that name, or if the backup lacks the topic
    ///   or its offloaded records.
    /// - [`Error::Storage`] after an I/O error, or if a record of the topic is corrupt or lost.
    pub fn restore_topic(&self, name: &str, path: impl AsRef<Path>) -> Result<RecoveryReport> {
        self.topic(name)?;
        let source = Directory::open(self.backend.clone(), &self.path)?.only(name);
        if source.is_locked() {
            return Err(Error::Locked { path: self.path.clone() });
        }

        let import = Import::begin(self.backend.clone(), path.as_ref(), vec![name.to_owned()])?;
        backup::copy_directory(source, &import.staging, &mut |_, _| {})?;
        Ok(import.finish()?.0)
    }
}

/// A store that is locked to receive topics. Dropping it discards what is staged.
#[derive(Debug)]
pub struct Import {
    store: Store,
    topics: Vec<String>,
    /// The path at which the caller must create a closed store with the topics.
    pub staging: PathBuf,
}

impl Import {
    /// Opens the store at `path`, and checks that it has none of `topics`.
    pub fn begin(backend: Arc<dyn Backend>, path: &Path, topics: Vec<String>) -> Result<Import> {
        if !matches!(LogDir::inspect(&*backend, path)?, DirContents::DataDir) {
            return Err(Error::invalid_at(path, "the target is not a store"));
        }

        let store = Store::builder().custom_backend(backend).open_for(path, Purpose::Import)?;
        let existing = store.topics();
        for name in &topics {
            check_not_reserved(name)?;
            if existing.contains(name) {
                return Err(Error::invalid(format!(
                    "{}: the topic {name} exists, and a restore never overwrites one; delete it first, or restore to \
                     another directory",
                    path.display()
                )));
            }
        }

        // A store cannot be directly inside another one.
        let staging = store.path().join(RESTORE_STAGING).join("store");
        Ok(Import { store, topics, staging })
    }

    /// Moves the topics into the store, and closes it. Returns the report of its recovery, and the new id of each topic.
    pub fn finish(self) -> Result<(RecoveryReport, BTreeMap<String, Uuid>)> {
        let catalog = &self.store.shared.catalog;
        let staged = Directory::new(catalog.backend.clone(), &self.staging);
        let mut ids = BTreeMap::new();
        for name in &self.topics {
            // If the rollback fails too, the next open repeats it.
            let roll_back = |_: &Error| {
                let entries = catalog.backend.names().list_names(catalog.dir.path()).unwrap_or_default();
                drop(catalog.resume_deletions(&entries));
            };
            let id = self.add(&staged, name).inspect_err(roll_back)?;
            ids.insert(name.clone(), id);
        }

        remove_staging(&*catalog.backend, self.store.path())?;
        self.store.close()?;
        Ok((self.store.recovery().clone(), ids))
    }

    fn add(&self, staged: &Directory, name: &str) -> Result<Uuid> {
        let (catalog, root) = (&self.store.shared.catalog, self.store.path());
        let names = catalog.backend.names();
        let missing = || Error::invalid_at(root, format!("the source no longer has the topic {name}"));
        let entry = staged.topics()?.topics.remove(name).ok_or_else(missing)?;
        let logs = staged_logs(staged, name, &entry)?;
        let settings = self.settings(staged, name, entry.config)?;
        let saved = ReadOnlyStore::open(staged.path(), catalog.backend.clone())?.saved_positions()?;

        let topic = catalog.dir.import_topic(name, pairs(&settings), &logs, |id| {
            names.write(&root.join(deletion_marker::name(name, id)), &[], true)?;
            names.sync_dir(root)
        })?;
        catalog.load(name, &topic, &Default::default())?;
        catalog.dir.checkpoint()?;

        let mut positions = Vec::new();
        for ((_, index), consumers) in saved.into_iter().filter(|((topic, _), _)| topic == name) {
            for (consumer, offset) in consumers {
                positions
                    .push((Key::encode(name, topic.id, Slot::Partition(index), &consumer), Some(offset)));
            }
        }
        if !positions.is_empty() {
            self.store.shared.positions.append(catalog, positions)?;
        }

        names.remove(&root.join(deletion_marker::name(name, topic.id))).map_err(Error::storage)?;
        names.sync_dir(root).map_err(Error::storage)?;
        Ok(topic.id)
    }

    /// Adds the [`CLEANUP_KEYS`] to `settings` for which the store has other defaults than the source.
    fn settings(&self, staged: &Directory, name: &str, mut settings: Settings) -> Result<Settings> {
        let resolve = |dir| ConfigResolver::read(staged.backend(), dir, &ConfigSources::default());
        let source = resolve(staged.path())?.topic(name);
        let target = resolve(self.store.path())?.topic(name);

        for key in CLEANUP_KEYS {
            if let Some((value, _)) = source.get(key)
                && target.get(key).is_none_or(|(default, _)| default != value)
            {
                settings.entry(key.to_owned()).or_insert_with(|| value.to_owned());
            }
        }
        Ok(settings)
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        let catalog = &self.store.shared.catalog;
        let is_locked = !*catalog.closed.lock();
        if is_locked {
            // The next open removes what remains.
            let _ = remove_staging(&*catalog.backend, self.store.path());
        }
    }
}

/// Returns the folder, the start offset and the cleaner's checkpoint of each partition of a staged topic.
fn staged_logs(
    staged: &Directory,
    name: &str,
    entry: &TopicEntry,
) -> Result<Vec<(PathBuf, Offset, Option<Offset>)>> {
    let compacted = staged.compacted()?;
    let mut logs = Vec::new();
    for index in 0..entry.partitions {
        let partition = TopicPartition::new(name, index.cast_signed());
        let folder = staged.path().join(partition.to_string());
        if entry.partitions > TopicConfig::MAX_PARTITIONS
            && staged.backend().names().stat(&folder).map_err(Error::storage)?.is_none()
        {
            let (count, max) = (entry.partitions, TopicConfig::MAX_PARTITIONS);
            return Err(Error::invalid(format!(
                "topic {name}: partition {index} of {count} is missing, and a store creates at most {max}"
            )));
        }
        // A topic that another tool has created may lack a partition.
        staged.backend().names().create_dir_all(&folder).map_err(Error::storage)?;
        if let Some(offloaded) = Offloaded::read(staged.backend(), &folder)? {
            return Err(Error::invalid(format!(
                "{partition}: the older records are only in {:?}; restore the topic from that archive",
                offloaded.archive
            )));
        }

        let (start, _) = inspect::layout(staged.shared_backend(), &folder).map_err(Error::storage)?;
        logs.push((folder, start, compacted.get(&partition).copied()));
    }
    Ok(logs)
}

/// Removes the staging folder of the locked store `root`, if it has one.
pub(super) fn remove_staging(backend: &dyn Backend, root: &Path) -> Result<()> {
    let staging = root.join(RESTORE_STAGING);
    if backend.names().stat(&staging).map_err(Error::storage)?.is_some() {
        backend.names().remove_dir_all(&staging).map_err(Error::storage)?;
    }
    Ok(())
}
