//! The `cleaner-offset-checkpoint` files, which record how far each log has been cleaned.
//!
//! Each data directory has one file, which applies only to its own logs. Any other log has one in its folder. If the file is malformed, those logs
//! are cleaned from the start, and a `.damaged` copy is saved before the file is rewritten.
//!
//! The file has an entry for every log, so rounds in quick succession share a write. A checkpoint that lags only repeats work.
//!
//! A checkpoint outside its log's range is reset to the log start offset. The file is raised only once the segments below that offset are
//! inactive and durable.
//!
//! Source: Kafka `LogCleanerManager.updateCheckpoints`, `OffsetCheckpointFile`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::checkpoint::CheckpointError;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Backend, Namespace, Stat};
use kseg_log::TopicPartition;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::store::with_cleaner_checkpoint;

use crate::error::{Error, Result};

type Offsets = BTreeMap<TopicPartition, Offset>;

/// The checkpoint files of the registered directories.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    backend: Arc<dyn Backend>,
    /// `backend`, wrapped for each directory that has an anchor.
    anchored: BTreeMap<PathBuf, Arc<dyn Backend>>,
    dirs: BTreeMap<PathBuf, CachedFile>,
}

#[derive(Debug)]
struct CachedFile {
    file: OffsetCheckpoint,
    offsets: Offsets,
    /// The metadata from before `offsets` were read, or `None` if they must be read again.
    stat: Option<Stat>,
    /// The raised offsets that the next write adds.
    unwritten: Offsets,
}

impl CachedFile {
    /// Reads the file, unless it is unchanged since the last call.
    fn refresh(&mut self, names: &dyn Namespace) -> Result<()> {
        let stat = names.stat(&self.file.path)?;
        let version = |stat: &Option<Stat>| stat.as_ref().map(|stat| stat.version);
        if stat.is_none() || stat != self.stat || version(&stat) != version(&self.stat) {
            self.offsets = self.file.read(names).map_err(from_log_error)?;
            self.stat = stat;
        }
        Ok(())
    }

    fn get(&self, partition: &TopicPartition) -> Option<Offset> {
        self.unwritten.get(partition).or_else(|| self.offsets.get(partition)).copied()
    }
}

impl Checkpoints {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Checkpoints {
        Checkpoints { backend, anchored: BTreeMap::new(), dirs: BTreeMap::new() }
    }

    /// Sets the directory that the path `dir` stands for. Without an anchor, it is whichever directory has the path.
    pub(crate) fn anchor(&mut self, dir: &Path, anchor: Option<&DirAnchor>) {
        match anchor {
            Some(anchor) => {
                self.anchored.insert(dir.to_path_buf(), anchor.wrap_relieved(self.backend.clone()))
            }
            None => self.anchored.remove(dir),
        };
    }

    fn backend(&self, dir: &Path) -> Arc<dyn Backend> {
        self.anchored.get(dir).unwrap_or(&self.backend).clone()
    }

    /// Registers a directory. Creates its file if it is missing, and otherwise reads it if it `checks`.
    pub(crate) fn add(&mut self, dir: &Path, checks: bool) -> Result<()> {
        if self.dirs.contains_key(dir) {
            return Ok(());
        }
        let mut file = OffsetCheckpoint::new(dir.join(CLEANER_OFFSETS));
        let backend = self.backend(dir);
        let names = backend.names();
        with_cleaner_checkpoint(dir, || match names.stat(&file.path)? {
            None => file.write(names, []).map_err(from_log_error),
            Some(_) if checks => file.read(names).map(drop).map_err(from_log_error),
            Some(_) => Ok(()),
        })?;
        let cached = CachedFile { file, offsets: Offsets::new(), stat: None, unwritten: Offsets::new() };
        self.dirs.insert(dir.to_path_buf(), cached);
        Ok(())
    }

    /// Fails unless `dir` is the parent of the log's `folder`.
    pub(crate) fn check_parent(&self, dir: &Path, folder: &Path) -> Result<()> {
        let parent = folder.parent().unwrap_or(folder);
        if dir == parent {
            return Ok(());
        }

        // The paths can be relative, empty or lead through a link.
        let identity = |path: &Path| -> Result<Option<u64>> {
            let stat = self.backend.names().stat(&path.join("."))?;
            Ok(stat.and_then(|stat| stat.identity))
        };
        let own = identity(parent)?;
        if own.is_some() && own == identity(dir)? {
            return Ok(());
        }

        let expected = format!("the parent folder of {}", folder.display());
        Err(Error::Config { name: "dir", expected, found: dir.display().to_string() })
    }

    /// Returns a partition's entry, or `None` if its directory is unregistered or the file is malformed.
    pub(crate) fn get(&mut self, dir: &Path, partition: &TopicPartition) -> Result<Option<Offset>> {
        let backend = self.backend(dir);
        let Some(cached) = self.dirs.get_mut(dir) else { return Ok(None) };
        cached.refresh(backend.names())?;
        Ok(cached.get(partition))
    }

    /// Raises a partition's entry in memory. The next [`update`](Self::update) of its directory writes it.
    pub(crate) fn raise(&mut self, dir: &Path, partition: &TopicPartition, offset: Offset) {
        if let Some(cached) = self.dirs.get_mut(dir) {
            cached.unwritten.insert(partition.clone(), offset);
        }
    }

    /// Returns each directory that has unwritten entries, with one of their partitions.
    pub(crate) fn unwritten(&self) -> Vec<(PathBuf, TopicPartition)> {
        let first = |cached: &CachedFile| cached.unwritten.keys().next().cloned();
        self.dirs.iter().filter_map(|(dir, cached)| Some((dir.clone(), first(cached)?))).collect()
    }

    /// Rewrites a directory's file: adds the raised entries, drops the partitions that are neither `known` nor have a folder, then
    /// applies `set` and `remove`. A failure discards the raised entries.
    pub(crate) fn update(
        &mut self,
        dir: &Path,
        known: impl Fn(&TopicPartition) -> bool,
        set: Option<(&TopicPartition, Offset)>,
        remove: Option<&TopicPartition>,
    ) -> Result<()> {
        let backend = self.backend(dir);
        let Some(cached) = self.dirs.get_mut(dir) else { return Ok(()) };
        let unwritten = std::mem::take(&mut cached.unwritten);

        with_cleaner_checkpoint(dir, || {
            cached.refresh(backend.names())?;

            // Most partitions that are deleted have no entry.
            let removes_nothing = remove.is_some_and(|partition| cached.get(partition).is_none());
            if removes_nothing && set.is_none() && unwritten.is_empty() && cached.file.damage().is_none() {
                return Ok(());
            }

            cached.stat = None;
            let mut offsets = std::mem::take(&mut cached.offsets);
            offsets.extend(unwritten);
            // Another manager or `Cleaner::compact` may have written an entry, and readers need it to explain the log's gaps.
            let folders = LazyCell::new(|| names_in(backend.names(), dir));
            let may_have_folder = |partition: &TopicPartition| {
                folders.as_ref().map_or(true, |names| names.contains(&partition.to_string()))
            };
            offsets.retain(|partition, _| {
                Some(partition) != remove && (known(partition) || may_have_folder(partition))
            });
            offsets.extend(set.map(|(partition, offset)| (partition.clone(), offset)));
            cached.file.write(backend.names(), offsets.iter().map(|(p, &o)| (p, o))).map_err(from_log_error)
        })
    }

    /// Removes a partition's entry, even if the directory is not registered.
    pub(crate) fn remove(&mut self, dir: &Path, partition: &TopicPartition) -> Result<()> {
        if self.dirs.contains_key(dir) {
            return self.update(dir, |_| true, None, Some(partition));
        }
        let mut file = OffsetCheckpoint::new(dir.join(CLEANER_OFFSETS));
        with_cleaner_checkpoint(dir, || file.set(self.backend(dir).names(), partition, None))
            .map_err(from_log_error)
    }

    /// Returns the errors of files that were malformed when last read.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = &CheckpointError> {
        self.dirs.values().filter_map(|cached| cached.file.damage())
    }
}

/// Returns the names of the entries of `dir`.
fn names_in(names: &dyn Namespace, dir: &Path) -> Result<BTreeSet<String>> {
    let entries = names.list_names(&dir.join("."))?;
    Ok(entries.iter().map(|entry| entry.name.to_string_lossy().into_owned()).collect())
}

/// Converts a log error, mapping I/O errors to [`Error::Io`].
fn from_log_error(error: kseg_log::Error) -> Error {
    match error {
        kseg_log::Error::Io(error) => Error::Io(error),
        other => Error::Log(other),
    }
}
