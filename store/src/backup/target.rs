//! The directory of a backup: its lock, and the checks that keep a backup from destroying other data.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Batch, Batches, Offset, TopicPartition, Uuid};
use kseg_io_backends::{Held, Kind, RawFile};
use kseg_log::internal::inspect;
use kseg_log::internal::own_files::UNFINISHED_COPY;
use kseg_log::read::ReadEvent;
use kseg_log::{Log, LogDir};

use super::commit::{self, LOCK, STAGING};
use super::cut::{Cut, Source, directory_identity};
use super::manifest::{self, BackupManifest, PartitionCopy};
use super::scan::Directory;
use super::{Failure, create_marked, readers_of, write_notice};
use crate::topics::positions::{self, Key, Overflow};
use crate::{Backend, Error, Result};

/// The entries of a directory that counts as empty. A backup can leave the last three before it has written its notice.
const IGNORED: [&str; 4] = ["lost+found", LOCK, UNFINISHED_COPY, "kseg-topics.json.tmp"];

pub(super) struct Target {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) path: PathBuf,
    pub(super) staging: PathBuf,
    /// The previous backup, without the segments whose `.log` files have changed.
    pub(super) previous: BackupManifest,
    _lock: Box<dyn Held>,
}

impl Target {
    /// Checks and locks `path`, and creates an empty staging folder in it.
    pub(super) fn lock(backend: Arc<dyn Backend>, path: &Path, source: &dyn Source) -> Result<Target> {
        let (path, names) = (resolve(&*backend, path)?, backend.names());
        let source_path = resolve(&*backend, source.path())?;
        let exists = |path: PathBuf| matches!(names.stat(&path), Ok(Some(_)));
        if path.starts_with(&source_path) || source_path.starts_with(&path) {
            return Err(refusal(&path, "it overlaps the store's directory"));
        }
        if path.parent().is_some_and(|parent| exists(parent.join(LogDir::TOPICS_FILE))) {
            return Err(refusal(&path, "it is inside another store"));
        }
        let readers = readers_of(source.backend(), source.path());
        match names.stat(&path).map_err(Error::storage)? {
            None => create_marked(&*backend, &path, &readers).map_err(Error::storage)?,
            Some(stat) if stat.kind != Kind::Dir => return Err(refusal(&path, "it is not a directory")),
            Some(_) => {}
        }
        inspect::check_version(&*backend, &path)?;
        // The first check keeps a lock file out of an unrelated directory, and out of one that cannot be made private.
        if check_kind(&*backend, &path)? {
            readers.restrict(&*backend, &path).map_err(Error::storage)?;
        }
        let lock = commit::lock(&*backend, &path)?;
        if check_kind(&*backend, &path)? {
            // A later backup finds the mark and does not sync the directory's name again.
            names.sync_ancestors(&path).map_err(Error::storage)?;
            write_notice(&*backend, &path, inspect::BACKUP_NOTICE).map_err(Error::storage)?;
        }
        let previous = match commit::recover(&*backend, &path)? {
            true => BackupManifest::read(&*backend, &path)?,
            false => None,
        };
        let (staging, is_update) = (path.join(STAGING), previous.is_some());
        let mut target =
            Target { backend, path, staging, previous: previous.unwrap_or_default(), _lock: lock };
        if is_update {
            target.check_source(source)?;
            target.check_unwritten()?;
        }

        readers.restrict(&*target.backend, &target.path).map_err(Error::storage)?;
        target.backend.names().create_dir_durably(&target.staging).map_err(Error::storage)?;
        Ok(target)
    }

    /// Checks that the previous backup is from `source`, which shares its id, a topic id or its records with it.
    fn check_source(&self, source: &dyn Source) -> Result<()> {
        let previous = &self.previous;
        // A backup without any id has nothing to lose.
        let same_id = if previous.store.is_some() {
            previous.store == source.id()?
        } else {
            previous.topics.is_empty()
        };
        if same_id {
            return Ok(());
        }

        let snapshot = inspect::DirSnapshot::load(source.backend(), source.path())?;
        let topics = snapshot.topics()?;
        let mut ids = previous.topics.iter().filter(|(_, topic)| topic.id != Uuid::ZERO);
        if ids.any(|(name, old)| topics.get(name).is_some_and(|topic| topic.id == old.id)) {
            return Ok(());
        }

        // The store may have lost its id. A copy has another directory, and a new store has not deleted these topics.
        let is_same_directory =
            previous.directory.is_some() && previous.directory == directory_identity(source)?;
        if is_same_directory
            && previous.topics.values().all(|old| snapshot.stored.manifest.deleted.contains(&old.id))
        {
            return Ok(());
        }
        if previous.store.is_none() && self.shares_records(source) {
            return Ok(());
        }
        Err(refusal(&self.path, "it is a backup of another store"))
    }

    /// Returns whether `source` has a batch of each topic in the backup, as it does after they were restored with new ids.
    fn shares_records(&self, source: &dyn Source) -> bool {
        let shares_batch = |folder: &str| {
            let mut segments =
                self.previous.partitions.get(folder).into_iter().flat_map(|copy| &copy.segments);
            segments.any(|(&base, segment)| {
                let [(name, _), ..] = segment.files(base);
                let file = source.open(&source.path().join(folder).join(name));
                file.and_then(|file| segment.starts_like(&*file)).unwrap_or(false)
            })
        };
        self.previous.topics.keys().all(|name| {
            // A colon is the character after the digits.
            let near = self.previous.partitions.range(format!("{name}-0")..format!("{name}-:"));
            let is_own = |folder: &&String| folder.rsplit_once('-').is_some_and(|(topic, _)| topic == name);
            near.map(|(folder, _)| folder).filter(is_own).any(|folder| shares_batch(folder))
        })
    }

    /// Returns the previous copy of a partition of `cut`, unless it belongs to an earlier topic of that name.
    pub(super) fn previous_copy(&self, cut: &Cut, partition: &TopicPartition) -> Option<&PartitionCopy> {
        let copy = self.previous.partitions.get(&partition.to_string())?;
        (copy.id == cut.topics[&partition.topic].id).then_some(copy)
    }

    /// Checks that the backup has no records that `cut` lacks, as it would if the store were an older copy.
    pub(super) fn check_not_ahead(&self, cut: &Cut) -> Result<()> {
        for (partition, span) in &cut.partitions {
            if let Some(copy) = self.previous_copy(cut, partition)
                && copy.end > span.end.get()
            {
                let reason =
                    format!("its {partition} ends at offset {}, and the store's at {}", copy.end, span.end);
                return Err(refusal(&self.path, &reason));
            }
        }
        Ok(())
    }

    /// Checks that the segment `file` still starts with the batches that the backup has of it, unless it may be compacted.
    ///
    /// Otherwise the store has lost records, or is a copy that went its own way, and the backup may be the only good copy.
    pub(super) fn check_continued(
        &self,
        source: &dyn Source,
        cut: &Cut,
        (partition, base): (&TopicPartition, i64),
        file: &dyn RawFile,
    ) -> Result<()> {
        let segment = self.previous_copy(cut, partition).and_then(|copy| copy.segments.get(&base));
        let Some(segment) = segment.filter(|segment| !segment.is_journalled) else { return Ok(()) };

        // A crash can separate a compaction from its checkpoint.
        let policy = cut.topics[&partition.topic].config.get("cleanup.policy");
        if policy.is_some_and(|policy| policy.contains("compact"))
            || segment.is_prefix_of(file).map_err(Error::storage)?
            || source.find_compacted(&[partition])?.is_some()
            || is_repaired_below(file, cut.partitions[partition].start)
        {
            return Ok(());
        }
        Err(refusal(
            &self.path,
            &format!("its {partition} has other records than the store's from offset {base} on"),
        ))
    }

    /// Checks that nothing was added to the backup, and forgets the segments that were changed or removed.
    ///
    /// Opening a backup, with the retention and compaction that follow, adds nothing, even if the process is killed.
    fn check_unwritten(&mut self) -> Result<()> {
        let written =
            |what: &str| refusal(&self.path, &format!("it was written to since the last backup ({what})"));
        let directory = Directory::new(self.backend.clone(), &self.path);
        let (found, previous) = (directory.topics()?, &mut self.previous);
        let overflow = Overflow::read(self.backend.clone(), &self.path)?;
        if overflow.iter().any(|(key, &offset)| !is_same_position(previous, key, None, offset)) {
            return Err(written("a position was saved"));
        }
        let mut names =
            found.topics.keys().chain(previous.topics.keys()).filter(|name| *name != positions::TOPIC);
        if let Some(name) = names.find(|name| found.topics.get(*name) != previous.topics.get(*name)) {
            return Err(written(&format!("topic {name} was created, changed or deleted")));
        }

        let key = |partition: &TopicPartition| (found.topics[&partition.topic].id, partition.partition);
        let mut backlog = inspect::Backlog::of(
            found.partitions.keys().map(|partition| (key(partition), kseg_format::Offset::ZERO)),
        );
        for partition in found.partitions.keys() {
            let folder = self.path.join(partition.to_string());
            backlog.read_pending(&*self.backend, key(partition), &folder).map_err(Error::storage)?;
        }
        backlog.read_journal(&*self.backend, &self.path).map_err(Error::storage)?;
        if !backlog.is_intact {
            return Err(written("it has a damaged journal"));
        }

        let has_crashed =
            !inspect::DirSnapshot::load(&*self.backend, &self.path).is_ok_and(|dir| dir.is_closed());
        for partition in found.partitions.keys() {
            let folder = self.path.join(partition.to_string());
            let journalled =
                Vec::from_iter(backlog.batches(key(partition)).map(|batch| batch.as_bytes())).concat();
            let copy = previous.partitions.entry(partition.to_string()).or_default();
            let entries = match self.backend.names().list(&folder) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                entries => entries.map_err(Error::storage)?,
            };
            let sizes: BTreeMap<_, _> =
                entries.iter().filter_map(|entry| Some((entry.name.to_str()?, entry.len))).collect();
            let count = copy.segments.len();
            let active = copy.segments.keys().next_back().copied();
            copy.segments.retain(|&base, segment| {
                let [log, offsets, times] =
                    segment.files(base).map(|(name, size)| sizes.get(&*name) == Some(&size));
                // A power loss can tear the indexes of an active segment without changing their size.
                segment.has_stale_indexes = !offsets || !times || (has_crashed && Some(base) == active);
                log
            });
            if journalled.is_empty()
                && copy.segments.len() == count
                && sizes.keys().filter(|name| name.ends_with(".log")).count() == count
            {
                continue;
            }
            let end = Offset::new(copy.end);
            let grew = match directory.end(partition, end) {
                Ok(found) => !journalled.is_empty() || found > end,
                Err(Failure::Changed(_)) => true,
                Err(Failure::Fatal(error)) => return Err(error),
            };
            if grew && !only_tidied(&self.backend, partition, &folder, &journalled, end, previous)? {
                return Err(written(&format!("{partition} has new records")));
            }
        }
        // A partition that lost its folder is copied again.
        previous
            .partitions
            .retain(|name, _| matches!(self.backend.names().stat(&self.path.join(name)), Ok(Some(_))));
        Ok(())
    }
}

/// Returns whether the records from `end` on are those that opening a store appends to its positions: tombstones for
/// deleted topics, the entries of the overflow table, and positions that are lowered to the end of their partition.
fn only_tidied(
    backend: &Arc<dyn Backend>,
    partition: &TopicPartition,
    folder: &Path,
    journalled: &[u8],
    end: Offset,
    backup: &BackupManifest,
) -> Result<bool> {
    if partition.topic != positions::TOPIC {
        return Ok(false);
    }
    let (mut saved, mut scratch, mut is_tidy) = (BTreeMap::new(), Vec::new(), true);
    let mut check = |batch: Batch<'_>| -> Result<()> {
        for record in batch.records(&mut scratch, 64 << 20).map_err(Error::storage)? {
            let record = record.map_err(Error::storage)?;
            let Some(value) = record.value() else { continue };
            let key = String::from_utf8_lossy(record.key().unwrap_or_default());
            let position = String::from_utf8_lossy(value).parse::<u64>().ok();
            if record.offset() < end {
                saved.extend(position.map(|position| (key.into_owned(), position)));
                continue;
            }

            let before = saved.get(&*key).copied();
            is_tidy &= position.is_some_and(|position| is_same_position(backup, &key, before, position));
        }
        Ok(())
    };

    // A power loss can leave a new partition without a segment.
    if !inspect::layout(backend, folder).map_err(Error::storage)?.1.is_empty() {
        let mut reader = Log::open_read_only(folder, backend.clone()).map_err(Error::storage)?;
        while let Some(event) = reader.next_event().map_err(Error::storage)? {
            if let ReadEvent::Batch { batch, .. } = event {
                check(batch)?;
            }
        }
    }
    Batches::new(journalled).flatten().try_for_each(check)?;
    Ok(is_tidy)
}

/// Returns whether `position` is the backup's own for `key`, or that one lowered. `saved` is the value in its internal topic.
fn is_same_position(backup: &BackupManifest, key: &str, saved: Option<u64>, position: u64) -> bool {
    let Some(before) = backup.overflow.get(key).copied().or(saved) else { return false };
    position == before || (position < before && end_for_position(backup, key) == Some(position))
}

/// Returns the end of the partition that the position `key` refers to.
fn end_for_position(backup: &BackupManifest, key: &str) -> Option<u64> {
    let folder = Key::parse(key)?.partition()?.to_string();
    Some(backup.partitions.get(&folder)?.end.unsigned_abs())
}

/// Fails unless `path` is empty or a backup. Returns whether it is empty.
fn check_kind(backend: &dyn Backend, path: &Path) -> Result<bool> {
    let entries = backend.names().list(path).map_err(Error::storage)?;
    let is_empty = entries.iter().all(|entry| IGNORED.iter().any(|name| entry.name == *name));
    if is_empty
        || entries.iter().any(|entry| entry.name == manifest::FILE_NAME)
        || commit::is_unfinished(backend, path)?
    {
        return Ok(is_empty);
    }
    Err(refusal(path, "it is not empty and is not a backup"))
}

/// Returns whether a segment has an empty batch below the log `start`, with which a repair has replaced deleted records.
fn is_repaired_below(file: &dyn RawFile, start: kseg_log::Offset) -> bool {
    let mut walk = kseg_log::kseg_segment::Headers::new(file, 0, file.len().unwrap_or(0));
    let headers = std::iter::from_fn(|| Some(walk.next().ok()??.1));
    headers.take_while(|header| header.last_offset() < start).any(|header| header.records_count() == Some(0))
}

pub(super) fn refusal(path: &Path, reason: &str) -> Error {
    Error::invalid_at(path, format!("cannot back up here, because {reason}; use a new directory"))
}

/// Returns the absolute form of a path that may not exist, without symbolic links and `..`.
fn resolve(backend: &dyn Backend, path: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(path)
        .map_err(|error| Error::invalid(format!("invalid backup path {path:?}: {error}")))?;
    let mut resolved = PathBuf::new();
    for component in absolute.components() {
        match component {
            Component::ParentDir => _ = resolved.pop(),
            other => resolved.push(other),
        }
        // A backend that translates paths would not understand the result.
        if let Ok(Some(real)) = backend.names().real_path(&resolved)
            && resolved.canonicalize().is_ok_and(|direct| direct == real)
        {
            resolved = real;
        }
    }
    Ok(resolved)
}
