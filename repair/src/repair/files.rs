//! The partitions that a path selects, and the files of one partition.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::EpochEntry;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::producer_snapshot::{SnapshotEntry, decode_snapshot};
use kseg_format::{Batch, BatchHeader, Offset, TopicPartition};
use kseg_io_backends::IoError;
use kseg_io_backends::{Backend, Held, Kind, OpenHow};
use kseg_log::directory::{DirContents, DirKind, parse_dir_name};
use kseg_log::internal::files::{UnsyncedRoll, dir_lock, file_limits};
use kseg_log::internal::inspect::{
    DirSnapshot, FolderState, check_version, field, has_own_checkpoint, is_lone_log, is_rolling_log,
};
use kseg_log::internal::own_files::{ROLLING_CHECKPOINT, STATE};
use kseg_log::internal::repair::ProducerReplay;
use kseg_log::internal::store::standalone_partition;
use kseg_log::{Error, LogDir, Result};
use kseg_segment::{BatchReader, FileKind, Suffix, file_name, parse_file_name};

use super::plan::refuse;
use crate::verify::Problem;
use crate::verify::walk::{Item, Walk};

/// The size limit for files that are read whole.
pub(super) const SIDE_FILE_MAX: u64 = 256 << 20;

pub(super) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(super) fn segment_error(log: &Path, source: kseg_segment::Error) -> Error {
    Error::Segment { dir: parent(log).to_owned(), source }
}

/// A data directory, or one partition in it.
pub(super) struct Scope {
    pub(super) root: PathBuf,
    pub(super) partitions: Vec<(PathBuf, TopicPartition, DirKind)>,
    /// The directory before any change.
    pub(super) snapshot: DirSnapshot,
    pub(super) single: bool,
    pub(super) lock: Option<Box<dyn Held>>,
}

/// The topic that stands for a `RollingLog` whose folder names none.
pub(super) const ROLLING_TOPIC: &str = "__kseg_rolling";

impl Scope {
    pub(super) fn open(backend: &dyn Backend, path: &Path, dry_run: bool) -> Result<Scope> {
        let parse = |path: PathBuf| {
            let (id, kind) = parse_dir_name(path.file_name()?.to_str()?).ok()?;
            Some((path, id, kind))
        };
        let rolling = || (path.to_owned(), TopicPartition::new(ROLLING_TOPIC, 0), DirKind::Current);
        let standalone = standalone_log(backend, path);
        let only = match (LogDir::inspect(backend, path)?, parse(path.to_owned())) {
            (DirContents::DataDir, _) => None,
            (DirContents::Partition | DirContents::Other, None) if standalone.is_some() => {
                standalone.map(|partition| (path.to_owned(), partition, DirKind::Current))
            }
            (DirContents::Partition | DirContents::Other, None)
                if is_rolling_log(backend, path) && has_files_of_rolling_log(backend, path)? =>
            {
                Some(rolling())
            }
            (DirContents::Missing | DirContents::File, _) | (_, None) => {
                return refuse(path, "not a data directory or a partition folder named TOPIC-NUMBER");
            }
            (_, partition) => partition,
        };
        let (names, single) = (backend.names(), only.is_some());
        // A standalone log needs nothing from its parent, where other logs and programs can be at work.
        let has_id = || !matches!(names.stat(&path.join(PartitionMetadata::FILE_NAME)), Ok(None));
        let is_lone = single && is_lone_log(backend, path) && !has_id();
        let root = if single && !is_lone { parent(path) } else { path }.to_owned();
        check_version(backend, &root)?;

        let mut locks = Vec::new();
        if !dry_run && !is_lone {
            locks.push(dir_lock::lock(names, &root).map_err(lock_error)?);
        }
        let snapshot = DirSnapshot::read(backend, &root)?.infer_if_store(backend)?;
        if !is_lone {
            snapshot.check_not_journaled()?;
        }

        let mut partitions = Vec::from_iter(only);
        if !single {
            let folders =
                snapshot.folders()?.into_iter().filter(|folder| folder.state == FolderState::Present);
            partitions.extend(folders.map(|folder| (folder.path, folder.partition, folder.kind)));
            partitions.retain(|(_, _, kind)| matches!(kind, DirKind::Current | DirKind::Future));

            let others = snapshot.entries()?.iter().filter(|entry| entry.kind == Kind::Dir);
            for folder in
                others.map(|entry| root.join(&entry.name)).filter(|folder| parse(folder.clone()).is_none())
            {
                let lone = standalone_log(backend, &folder).filter(|_| is_lone_log(backend, &folder));
                partitions.extend(lone.map(|partition| (folder, partition, DirKind::Current)));
            }
        }

        // The lock of the directory does not exclude a log that does not belong to it.
        for (folder, ..) in &partitions {
            if !dry_run && (single || has_own_checkpoint(backend, folder)) {
                locks.push(names.lock_dir(folder).map_err(lock_error)?);
            }
        }
        let lock = (!dry_run).then(|| Box::new(Locks { _held: locks }) as Box<dyn Held>);
        Ok(Scope { root, partitions, single, lock, snapshot })
    }
}

#[derive(Debug)]
struct Locks {
    _held: Vec<Box<dyn Held>>,
}

impl Held for Locks {}

fn lock_error(error: IoError) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock => Error::Locked { path: error.path().to_owned() },
        _ => Error::Io(error),
    }
}

/// Returns the partition that stands for a `Log` in `folder`, whose name need not be that of a partition.
fn standalone_log(backend: &dyn Backend, folder: &Path) -> Option<TopicPartition> {
    let has_state = matches!(backend.names().stat(&folder.join(STATE)), Ok(Some(_)));
    folder.file_name().filter(|_| has_state).map(standalone_partition)
}

/// Returns whether `dir` has the checkpoint of a `RollingLog`, both indexes of a segment, or a segment that starts with a valid batch.
///
/// Other programs also name a `.log` or an `.index` after an offset.
fn has_files_of_rolling_log(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let entries = backend.names().list_names(dir)?;
    let names = BTreeSet::from_iter(entries.iter().filter_map(|entry| entry.name.to_str()));
    if names.contains(ROLLING_CHECKPOINT) {
        return Ok(true);
    }

    for base in names.iter().filter_map(|name| Some(parse_file_name(name)?.offset)) {
        let name = |kind| file_name(base, kind, Suffix::None);
        let has = |kind| names.contains(&*name(kind));
        if has(FileKind::OffsetIndex) && has(FileKind::TimeIndex) {
            return Ok(true);
        }

        if has(FileKind::Log) {
            let mut walk = Walk::open(backend, &dir.join(name(FileKind::Log)), base, None, &[], false)?;
            if matches!(walk.next()?, Some(Item::Batch { .. })) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// A listing of a partition folder.
pub(super) struct Files<'a> {
    pub(super) backend: &'a dyn Backend,
    pub(super) dir: &'a Path,
    pub(super) sizes: BTreeMap<(Offset, FileKind), u64>,
    /// Whether compaction was interrupted while it replaced segments.
    pub(super) has_swap: bool,
    /// The `.deleted` files and their sizes.
    pub(super) deleted: Vec<(PathBuf, u64)>,
    pub(super) unsynced_rolls: Vec<UnsyncedRoll>,
}

impl<'a> Files<'a> {
    fn new(backend: &'a dyn Backend, dir: &'a Path) -> Self {
        Files {
            backend,
            dir,
            sizes: BTreeMap::new(),
            has_swap: false,
            deleted: Vec::new(),
            unsynced_rolls: Vec::new(),
        }
    }

    pub(super) fn list(backend: &'a dyn Backend, dir: &'a Path) -> Result<Self> {
        let mut files = Files::new(backend, dir);
        for entry in backend.names().list(dir)? {
            let Some(name) = entry.name.to_str() else { continue };
            files.has_swap |= name.ends_with(".swap");
            files.unsynced_rolls.extend(UnsyncedRoll::parse(name));
            let Some(file) = parse_file_name(name) else { continue };
            let expected = file_name(file.offset, file.kind, file.suffix);
            match file.suffix {
                Suffix::None if entry.kind != Kind::File || name != expected => {
                    return refuse(
                        &dir.join(name),
                        format!("not a regular file named {expected}; rename it or move it away"),
                    );
                }
                Suffix::None => drop(files.sizes.insert((file.offset, file.kind), entry.len)),
                Suffix::Deleted => files.deleted.push((dir.join(name), entry.len)),
                Suffix::Cleaned | Suffix::Swap => {}
            }
        }
        Ok(files)
    }

    /// Lists only the segment at `base` of an open log, whose batches take `size` bytes.
    pub(super) fn of_segment(
        backend: &'a dyn Backend,
        dir: &'a Path,
        base: Offset,
        size: u64,
    ) -> Result<Self> {
        let mut files = Files::new(backend, dir);
        for kind in [FileKind::Log, FileKind::TxnIndex] {
            if let Some(stat) = backend.names().stat(&files.path(base, kind))? {
                files.sizes.insert((base, kind), if kind == FileKind::Log { size } else { stat.len });
            }
        }
        Ok(files)
    }

    pub(super) fn path(&self, offset: Offset, kind: FileKind) -> PathBuf {
        self.dir.join(file_name(offset, kind, Suffix::None))
    }

    pub(super) fn size(&self, offset: Offset, kind: FileKind) -> Option<u64> {
        self.sizes.get(&(offset, kind)).copied()
    }

    pub(super) fn offsets(&self, kind: FileKind) -> Vec<Offset> {
        self.sizes.keys().filter(|file| file.1 == kind).map(|file| file.0).collect()
    }

    /// Reads a side file. A missing file is empty.
    pub(super) fn read(&self, path: &Path) -> Result<Vec<u8>> {
        Ok(self.backend.names().read(path, SIDE_FILE_MAX)?.unwrap_or_default())
    }

    /// Returns the snapshot at `offset`, if it exists and is valid.
    pub(super) fn snapshot(&self, offset: Offset) -> Result<Option<Vec<SnapshotEntry>>> {
        let bytes =
            file_limits::SNAPSHOT.read(self.backend.names(), &self.path(offset, FileKind::Snapshot))?;
        Ok(decode_snapshot(&bytes.unwrap_or_default()).ok())
    }

    /// Returns the offset after the last batch that the indexes place at or after `position`.
    pub(super) fn indexed_end(&self, base: Offset, position: u64) -> Option<Offset> {
        let read = |kind| self.read(&self.path(base, kind)).unwrap_or_default();
        let int = |entry: &[u8], at| u32::from_be_bytes(field(entry, at));
        let timed: BTreeSet<u32> =
            read(FileKind::TimeIndex).chunks_exact(12).map(|entry| int(entry, 8)).collect();
        // Indexes have no checksum, so the position or the time index must confirm an entry.
        let last = read(FileKind::OffsetIndex)
            .chunks_exact(8)
            .map(|entry| (int(entry, 0), u64::from(int(entry, 4))))
            .filter(|&(offset, at)| at > 0 && (at == position || at > position && timed.contains(&offset)))
            .max()?;
        base.checked_add(i64::from(last.0) + 1)
    }

    /// Returns the producers in the snapshot at `offset`, or no producers.
    pub(super) fn producers(&self, offset: Offset) -> Result<ProducerReplay> {
        Ok(ProducerReplay::new(self.snapshot(offset)?.unwrap_or_default()))
    }

    /// Visits the batches in a byte range that is known to be valid.
    pub(super) fn batches(
        &self,
        base: Offset,
        bytes: Range<u64>,
        mut visit: impl FnMut(u64, Batch<'_>) -> Result<()>,
    ) -> Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let path = self.path(base, FileKind::Log);
        let file = self.backend.open(&path, OpenHow::Read)?;
        let mut reader = BatchReader::new(&*file, bytes.start, bytes.end);
        while let Some((position, batch)) = reader.next().map_err(|error| segment_error(&path, error))? {
            visit(position, batch)?;
        }
        Ok(())
    }

    /// Visits the good batches of a segment. Returns whether there is damage other than a torn tail.
    pub(super) fn scan(
        &self,
        base: Offset,
        mut visit: impl FnMut(&mut Walk<'_>, u64, &BatchHeader) -> Result<()>,
    ) -> Result<bool> {
        let mut walk = Walk::open(self.backend, &self.path(base, FileKind::Log), base, None, &[], false)?;
        let mut damaged = false;
        while let Some(item) = walk.next()? {
            match item {
                Item::Batch { position, header } => {
                    visit(&mut walk, position, &header)?;
                }
                Item::Damage(found) if found.problem.is_newer() => match found.header {
                    Some(header) => visit(&mut walk, found.bytes.start, &header)?,
                    None => return refuse(&self.path(base, FileKind::Log), found.message),
                },
                Item::Damage(damage) => damaged |= damage.problem != Problem::TornTail,
                Item::Zeros(_) => {}
            }
        }
        Ok(damaged)
    }
}

/// Returns the leader epochs of a log that is reduced to `offsets`.
pub(super) fn epochs_within(epochs: &[EpochEntry], offsets: Range<Offset>) -> Vec<EpochEntry> {
    let first = epochs.iter().rposition(|entry| entry.start_offset <= offsets.start).unwrap_or(0);
    let kept = epochs[first..].iter().filter(|entry| entry.start_offset < offsets.end);
    kept.map(|entry| EpochEntry { start_offset: entry.start_offset.max(offsets.start), ..*entry }).collect()
}
