//! Creating a store's topic with one sync of the journal.
//!
//! | Step | Makes durable |
//! |---|---|
//! | The call commits a [line](crate::files::config::topic_lines), and creates the folders of a new topic without a sync | The entry |
//! | A checkpoint or the close syncs the new folders, and then replaces `kseg-topics.json` | The folders, before any frame is freed |
//! | After a crash, the open restores the folders of the topics that only the journal has | The same |
//!
//! Without room in the journal, the topic goes to the files as in any other directory. So does every later change of a topic, because
//! damage to the journal must not bring back a lower retention limit or a deleted topic.
//!
//! The lock of the configuration is held during each step. A line is committed without a wait for a checkpoint, which takes that lock.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::internal::group_size;
use kseg_io_backends::{Backend, Entry, IoError, Kind, Namespace, OpenHow, Verdict, wait_all};
use kseg_segment::{FileKind, Suffix, file_name, parse_file_name};

use super::manifest::claim_topics;
use crate::error::Result;
use crate::error::class::is_permission_denied;
use crate::file_limits;
use crate::files::chunk::Chunk;
use crate::files::config::topic_lines::TopicLines;
use crate::files::manifest::Change;
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::snapshot::{DirSnapshot, has_segment};
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir::DirInner;
use crate::kafka::dir_shared::mode::Mode;
use crate::own_files::MANIFEST;

/// The size of the largest line that goes to the journal.
const LINE_MAX: usize = 64 << 10;

impl DirInner {
    /// Returns whether new topics use the journal.
    fn journals_topics(&self) -> bool {
        self.shared.settings.mode == Mode::Store && self.store.journal.is_enabled()
    }
}

/// Calls `register`, which adds a topic, with a journal that can take it. The caller must not hold the configuration.
pub(crate) fn around_new_topic<T>(dir: &DirInner, register: impl FnOnce() -> Result<T>) -> Result<T> {
    if dir.journals_topics() && dir.config.lock().change_log.has_topics_file() {
        // The topic goes to the files instead, or reports the offline directory.
        drop(dir.store.journal.open());
    }

    let registered = register();
    if dir.config.lock().change_log.is_journalled() {
        dir.store.journal.after_new_topic();
    }
    registered
}

/// Commits the entry of the new topic `name`. Returns `false` if the journal does not take it.
pub(crate) fn journal_topic(dir: &DirInner, config: &mut ConfigResolver, name: &str) -> Result<bool> {
    if !dir.journals_topics() || dir.store.journal.created().is_none() {
        return Ok(false);
    }
    // A topic that has only folders keeps them, and the journal could not restore those.
    let has_folders = config.partitions_of(name).next().is_some();
    let line = if has_folders { None } else { config.change_log.journal_line(&config.topics, name) };
    let Some(line) = line.filter(|line| line.text.len() <= LINE_MAX) else { return Ok(false) };

    let manifest = &dir.shared.store.manifest;
    let earlier = manifest.read(|manifest| manifest.topic_lines.text.len());
    manifest.record([Change::TopicLines(line.clone())]);

    // Readers would miss a line that the manifest lacks.
    let is_committed = manifest.is_written() && dir.store.journal.try_commit(&Chunk::entry_of(&line))?;
    if !is_committed {
        let mut kept = manifest.read(|manifest| manifest.topic_lines.clone());
        kept.text.truncate(if kept.text.len() > line.text.len() { earlier } else { 0 });
        manifest.record([Change::TopicLines(TopicLines::default()), Change::TopicLines(kept)]);
        return Ok(false);
    }

    config.change_log.note_journalled(name);
    Ok(true)
}

/// Creates the folders of `partitions` without a sync, if the journal can restore them. Returns whether it did.
pub(crate) fn make_new_folders(dir: &DirInner, partitions: &[&TopicPartition], id: Uuid) -> Result<bool> {
    let config = dir.config.lock();
    if !partitions.iter().all(|partition| config.change_log.created.contains(&partition.topic)) {
        return Ok(false);
    }

    let names = dir.options.backend.names();
    for &partition in partitions {
        let folder = dir.folder(partition);
        names.create_dir_all(&folder)?;
        dir.shared.folder_names.note_unsynced();

        write_id_in_place(names, &folder, id, false)?;
        // A copy of the store must replace the epochs of any other moment.
        names.write(&folder.join(LEADER_EPOCHS), &[], false)?;
        dir.store.new_folders.lock().insert(partition.clone());
    }
    Ok(true)
}

/// Writes the `partition.metadata` of a topic that only the journal has.
///
/// A failed write leaves no torn file, which would be damage once the topic is listed. The open of the log restores a missing one.
fn write_id_in_place(names: &dyn Namespace, folder: &Path, id: Uuid, sync: bool) -> Result<(), IoError> {
    let path = folder.join(PartitionMetadata::FILE_NAME);
    let written = names.write(&path, &PartitionMetadata::new(id).to_bytes(), sync);
    if written.is_err() {
        drop(names.remove(&path));
    }
    written
}

/// Returns the entries of a folder that [`make_new_folders`] has created, for the first open of its log.
pub(crate) fn take_new_folder(dir: &DirInner, partition: &TopicPartition) -> Option<Vec<Entry>> {
    let is_new = dir.store.new_folders.lock().remove(partition);
    is_new.then(|| {
        [LEADER_EPOCHS, PartitionMetadata::FILE_NAME].map(|name| Entry::new(name, Kind::File, 0)).into()
    })
}

/// Syncs the folders of the topics that only the journal has. Call it before `kseg-topics.json` is replaced.
pub(crate) fn sync_new_folders(dir: &DirInner, config: &ConfigResolver) -> Result<()> {
    let mut paths = Vec::new();
    for name in &config.change_log.created {
        for index in 0..config.topics.0.get(name).map_or(0, |topic| topic.partitions) {
            let partition = TopicPartition::new(name, index);
            let folder = dir.folder(&partition);
            let is_synced = dir.logs.lock().get(&partition).is_some_and(|log| log.inner.has_synced_folder());

            paths.push((folder.join(PartitionMetadata::FILE_NAME), Kind::File));
            paths.extend((!is_synced).then_some((folder, Kind::Dir)));
        }
    }

    let synced = sync_all(&*dir.options.backend, &paths)
        .and_then(|()| dir.shared.folder_names.sync(dir.options.backend.names(), &dir.path));
    dir.track_health(synced.map_err(Into::into))
}

/// Moves the journal's topics to `kseg-topics.json`. Call it before a frame is freed.
pub(crate) fn list_journalled_topics(dir: &DirInner) -> Result<()> {
    let mut config = dir.config.lock();
    if !config.change_log.is_journalled() {
        return Ok(());
    }
    sync_new_folders(dir, &config)?;

    let ConfigResolver { topics, change_log, saved, .. } = &mut *config;
    dir.track_health(change_log.rewrite(&*dir.options.backend, &dir.path, topics, saved))?;
    claim_topics(dir, &config, &[]);
    Ok(())
}

/// Syncs `paths` concurrently. The missing ones belong to a topic that is being created or deleted.
fn sync_all(backend: &dyn Backend, paths: &[(PathBuf, Kind)]) -> Result<(), IoError> {
    for paths in paths.chunks(group_size(paths.len())) {
        let started = paths.iter().map(|(path, kind)| backend.names().start_sync(path, *kind));
        for done in wait_all(started) {
            match done.result {
                Err(error)
                    if error.verdict() == Verdict::Absent || error.kind() == ErrorKind::NotADirectory => {}
                synced => _ = synced?,
            }
        }
    }
    Ok(())
}

/// Restores what a power loss has taken from the folders of the new topics. Returns whether there are any.
///
/// # Errors
/// Fails for an I/O error, except a full disk or a missing permission.
pub fn restore_new_folders(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<bool> {
    let partitions = snapshot.new_partitions();
    if !snapshot.awaited_folders(backend).is_empty() {
        // A kill or a failed sync can leave a line only in the page cache, and its folders must not outlast it.
        let path = snapshot.root().join(MANIFEST);
        let stored = file_limits::MANIFEST.read(backend.names(), &path)?;
        match stored.map_or(Ok(()), |bytes| backend.names().replace(&path, &bytes)) {
            Err(error) if error.verdict() == Verdict::NoSpace => backend.names().sync_file(&path)?,
            replaced => replaced?,
        }
    }

    for (partition, id) in &partitions {
        let has_records = snapshot.durable_end(partition) > Some(Offset::ZERO);
        match restore_folder(backend, &snapshot.root().join(partition.to_string()), *id, has_records) {
            // The partition is then unavailable, and the others can free space.
            Err(error) if error.is_disk_full() || is_permission_denied(&error) => {}
            restored => restored?,
        }
    }
    Ok(!partitions.is_empty())
}

/// A folder that `has_records` in its segments was durable, so the checks of its log report its loss.
fn restore_folder(backend: &dyn Backend, folder: &Path, id: Uuid, has_records: bool) -> Result<()> {
    let names = backend.names();
    match names.stat(folder)? {
        None if !has_records => names.create_dir_all(folder)?,
        Some(stat) if stat.kind == Kind::Dir => {}
        _ => return Ok(()),
    }

    // After a failed sync, only the page cache may have the id.
    if read_topic_id(backend, folder)?.is_none_or(|found| found == id) {
        write_id_in_place(names, folder, id, true)?;
    }
    backend.open(&folder.join(LEADER_EPOCHS), OpenHow::Create)?;

    // An empty first segment would hide the loss of a later one, whose other files remain.
    let entries = names.list_names(folder)?;
    let mut files = entries.iter().filter_map(|entry| parse_file_name(entry.name.to_str()?));
    let has_rolled = files.any(|file| file.offset > Offset::ZERO);
    if !has_records && !has_rolled && !has_segment(&entries) {
        backend.open(&folder.join(file_name(Offset::ZERO, FileKind::Log, Suffix::None)), OpenHow::Create)?;
    }
    Ok(())
}
