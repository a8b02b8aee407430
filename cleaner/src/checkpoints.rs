//! The `cleaner-offset-checkpoint` files, which record how far each log has been cleaned.
//!
//! Each data directory has one file, which applies only to its own logs. If the file is malformed, those logs
//! are cleaned from the start, and a `.damaged` copy is saved before the file is rewritten.
//!
//! Source: Kafka `LogCleanerManager.updateCheckpoints`, `OffsetCheckpointFile`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{CheckpointError, Offset};
use kseg_io_backends::{Backend, DirAnchor};
use kseg_log::{OffsetCheckpoint, TopicPartition};

use crate::error::{Error, Result};

type Offsets = BTreeMap<TopicPartition, Offset>;

/// The checkpoint files of the registered directories.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    backend: Arc<dyn Backend>,
    /// `backend`, wrapped for each directory that has an anchor.
    anchored: BTreeMap<PathBuf, Arc<dyn Backend>>,
    dirs: BTreeMap<PathBuf, OffsetCheckpoint>,
}

impl Checkpoints {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Checkpoints {
        Checkpoints { backend, anchored: BTreeMap::new(), dirs: BTreeMap::new() }
    }

    /// Sets the directory that the path `dir` stands for. Without an anchor, it is whichever directory has the path.
    pub(crate) fn anchor(&mut self, dir: &Path, anchor: Option<&DirAnchor>) {
        match anchor {
            Some(anchor) => self.anchored.insert(dir.to_path_buf(), anchor.wrap(self.backend.clone())),
            None => self.anchored.remove(dir),
        };
    }

    fn backend(&self, dir: &Path) -> Arc<dyn Backend> {
        self.anchored.get(dir).unwrap_or(&self.backend).clone()
    }

    /// Registers a directory. Creates its file if it is missing, and checks it otherwise.
    pub(crate) fn add(&mut self, dir: &Path) -> Result<()> {
        if self.dirs.contains_key(dir) {
            return Ok(());
        }
        let mut file = OffsetCheckpoint::new(dir.join(CLEANER_OFFSETS));
        let backend = self.backend(dir);
        let names = backend.names();
        match names.stat(file.path())? {
            None => file.write(names, []).map_err(from_log_error)?,
            Some(_) => drop(file.read(names).map_err(from_log_error)?),
        }
        self.dirs.insert(dir.to_path_buf(), file);
        Ok(())
    }

    /// Unregisters a directory without changing its file.
    pub(crate) fn forget(&mut self, dir: &Path) {
        self.dirs.remove(dir);
    }

    /// Returns a directory's entries, or none if it is unregistered or its file is malformed.
    pub(crate) fn read(&mut self, dir: &Path) -> Result<Offsets> {
        let backend = self.backend(dir);
        match self.dirs.get_mut(dir) {
            Some(file) => file.read(backend.names()).map_err(from_log_error),
            None => Ok(Offsets::new()),
        }
    }

    /// Rewrites a directory's file: drops the partitions rejected by `retain`, then applies `set` and
    /// `remove`.
    pub(crate) fn update(
        &mut self,
        dir: &Path,
        retain: impl Fn(&TopicPartition) -> bool,
        set: Option<(&TopicPartition, Offset)>,
        remove: Option<&TopicPartition>,
    ) -> Result<()> {
        let backend = self.backend(dir);
        let Some(file) = self.dirs.get_mut(dir) else { return Ok(()) };
        let mut offsets = file.read(backend.names()).map_err(from_log_error)?;
        let count = offsets.len();
        offsets.retain(|partition, _| retain(partition));
        if let Some((partition, offset)) = set {
            offsets.insert(partition.clone(), offset);
        }
        if let Some(partition) = remove {
            offsets.remove(partition);
        }
        // Most partitions that are deleted have no entry.
        if remove.is_some() && set.is_none() && offsets.len() == count && file.damage().is_none() {
            return Ok(());
        }
        file.write(backend.names(), offsets.iter().map(|(p, &o)| (p, o))).map_err(from_log_error)
    }

    /// Removes a partition's entry, even if the directory is not registered.
    pub(crate) fn remove(&mut self, dir: &Path, partition: &TopicPartition) -> Result<()> {
        let backend = self.backend(dir);
        let mut other = OffsetCheckpoint::new(dir.join(CLEANER_OFFSETS));
        let file = self.dirs.get_mut(dir).unwrap_or(&mut other);
        file.set(backend.names(), partition, None).map_err(from_log_error)
    }

    /// Returns the errors of files that were malformed when last read.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = &CheckpointError> {
        self.dirs.values().filter_map(OffsetCheckpoint::damage)
    }
}

/// Converts a log error, mapping I/O errors to [`Error::Io`].
fn from_log_error(error: kseg_log::Error) -> Error {
    match error {
        kseg_log::Error::Io(error) => Error::Io(error),
        other => Error::Log(other),
    }
}
