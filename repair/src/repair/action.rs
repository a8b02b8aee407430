//! File operations. Each is durable before the next starts, and no file is ever partly replaced.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, IoError, Op, OpenHow, RawFile, Verdict, write_all};
use kseg_log::Result;
use kseg_log::internal::files::parked;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::internal::repair::finish_folder;
use kseg_log::internal::repair::restore_new_folders;
use kseg_log::internal::store::move_entry;
use kseg_segment::{FileKind, Headers};

use super::boundary::Prepend;
use super::files::{parent, segment_error};
use super::manifest::{self, Update};

const COPY_BYTES: u64 = 1 << 20;

/// The most bytes of one segment that [`Save::Damage`] keeps.
const SAVED_DAMAGE_MAX: u64 = 2 << 20;

/// The part of a rewritten segment that goes to a `.cut` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Save {
    File,
    /// Only the replaced bytes, as far as there is room.
    Damage,
    /// Nothing, because the disk is full. The only edit replaces the end of the file.
    Nothing,
}

impl Save {
    /// Returns whether `edits` change only the end of a file of `size` bytes, which then needs no copy.
    pub(super) fn is_in_place(self, edits: &[Edit], size: u64) -> bool {
        let written_max = match self {
            Save::File => 0,
            // An empty batch has nothing that an interrupted write could lose.
            Save::Damage => kseg_format::BATCH_OVERHEAD,
            Save::Nothing => return true,
        };
        matches!(edits, [only] if only.bytes.end >= size && only.batches.len() <= written_max)
    }
}

/// A byte range of a segment and the batches that replace it.
#[derive(Clone, Debug)]
pub(super) struct Edit {
    pub(super) bytes: Range<u64>,
    pub(super) batches: Bytes,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    /// Finishes or rolls back the interrupted compaction in a folder.
    FinishSwap(PathBuf),
    /// Edits or creates a segment and saves the original. The edits are in file order.
    Rewrite(PathBuf, Vec<Edit>, Save),
    Prepend(Prepend),
    /// Removes the last `bytes` of a segment, which the next segment has too.
    Shorten {
        log: PathBuf,
        bytes: u64,
    },
    /// Builds the offset index, the time index or both for a valid segment.
    Reindex {
        log: PathBuf,
        kinds: Vec<FileKind>,
        base: Offset,
        interval: u64,
    },
    /// Writes a file and saves the original.
    Replace(PathBuf, Vec<u8>),
    /// Writes a file that a broker would correct by itself, unless the disk is full.
    ReplaceIfSpace(PathBuf, Vec<u8>),
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    SetAside(PathBuf),
    /// Sets aside the shared files and the folders that remain from an earlier copy.
    SetAsideLeftOver(Vec<PathBuf>),
    /// Deletes files from one folder.
    Delete(Vec<PathBuf>),
    /// Creates the folder of a partition if it is missing, and moves its journalled records there.
    RestoreFolder {
        root: PathBuf,
        partition: TopicPartition,
        id: Option<Uuid>,
    },
    /// Completes the folders of the topics that only the journal of this data directory has.
    RestoreNewFolders(PathBuf),
    /// Updates the manifest in a data directory.
    UpdateManifest(PathBuf, Vec<Update>),
}

impl Action {
    /// Returns the size of the batches that the action adds to a segment.
    pub(super) fn new_bytes(&self) -> u64 {
        let Action::Rewrite(_, edits, _) = self else { return 0 };
        edits.iter().map(|edit| edit.batches.len() as u64).sum()
    }

    pub(super) fn apply(self, shared: &Arc<dyn Backend>) -> Result<()> {
        let backend = &**shared;
        let names = backend.names();
        match self {
            Action::FinishSwap(dir) => finish_folder(backend, &dir)?,
            Action::Rewrite(path, edits, saved) => rewrite(backend, &path, edits, saved)?,
            Action::Prepend(prepend) => prepend.apply(backend)?,
            Action::Shorten { log, bytes } => shorten(backend, &log, bytes)?,
            Action::Reindex { log, kinds, base, interval } => reindex(backend, &log, &kinds, base, interval)?,
            Action::Replace(path, contents) => {
                save(backend, &path, 0)?;
                names.replace(&path, &contents)?;
            }
            Action::ReplaceIfSpace(path, contents) => match names.replace(&path, &contents) {
                Err(error) if error.verdict() == Verdict::NoSpace => {
                    names.remove(&suffixed(&path, "tmp"))?;
                }
                written => written?,
            },
            Action::SetAsideLeftOver(paths) => _ = kseg_log::internal::repair::set_aside(backend, &paths)?,
            Action::Rename { from, to } => {
                names.rename(&from, &to)?;
                names.sync_dir(parent(&to))?;
            }
            Action::SetAside(path) => {
                move_entry(backend, &path, &backup_path(backend, &path)?)?;
                names.sync_dir(parent(&path))?;
            }
            Action::RestoreFolder { root, partition, id } => restore_folder(backend, &root, &partition, id)?,
            Action::RestoreNewFolders(root) => {
                _ = restore_new_folders(backend, &DirSnapshot::read(backend, &root)?)?
            }
            Action::UpdateManifest(root, updates) => manifest::apply(shared, &root, updates)?,
            Action::Delete(paths) => {
                paths.iter().try_for_each(|path| names.remove(path).map(drop))?;
                paths.first().map_or(Ok(()), |path| names.sync_dir(parent(path)))?;
            }
        }
        Ok(())
    }
}

pub(super) fn restore_folder(
    backend: &dyn Backend,
    root: &Path,
    partition: &TopicPartition,
    id: Option<Uuid>,
) -> Result<()> {
    let names = backend.names();
    let folder = root.join(partition.to_string());
    names.create_dir_durably(&folder)?;

    let Some(id) = id.filter(|&id| id != Uuid::ZERO) else { return Ok(()) };
    let metadata = folder.join(PartitionMetadata::FILE_NAME);
    if names.stat(&metadata)?.is_none() {
        names.replace(&metadata, &PartitionMetadata::new(id).to_bytes())?;
    }
    parked::deliver(backend, root, partition, id)
}

fn suffixed(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

/// Returns an unused name of the form that recovery uses for the same kind of file.
pub(super) fn backup_path(backend: &dyn Backend, path: &Path) -> Result<PathBuf> {
    let is_checkpoint = path.to_string_lossy().ends_with("-offset-checkpoint");
    let first = suffixed(path, if is_checkpoint { "damaged" } else { "cut" });
    let (mut candidate, mut number) = (first.clone(), 0u64);
    while backend.names().stat(&candidate)?.is_some() {
        number += 1;
        candidate = suffixed(&first, &number.to_string());
    }
    Ok(candidate)
}

/// Fills `<original>.tmp`, which gets the owner, mode and modification time of `original`, and renames it to `to`.
pub(super) fn publish(
    backend: &dyn Backend,
    original: &Path,
    to: &Path,
    fill: impl FnOnce(&dyn RawFile) -> Result<()>,
) -> Result<()> {
    let (names, temp) = (backend.names(), suffixed(original, "tmp"));
    names.remove(&temp)?;
    let file = backend.open(&temp, OpenHow::CreateNew)?;
    let written = fill(&*file).and_then(|()| {
        if let Some(stat) = names.stat(original)? {
            names.set_modified(&temp, stat.modified)?;
        }
        Ok(file.submit(Op::Flush { metadata: true }).wait().result?)
    });
    written.inspect_err(|_| drop(names.remove(&temp)))?;
    names.rename(&temp, to)?;
    Ok(names.sync_dir(parent(to))?)
}

/// Copies `range` to position `at` and returns the position after it. Chunks of zeros stay sparse.
pub(super) fn copy(from: &dyn RawFile, mut range: Range<u64>, to: &dyn RawFile, mut at: u64) -> Result<u64> {
    while !range.is_empty() {
        let len = COPY_BYTES.min(range.end - range.start);
        let mut chunk = vec![0; len as usize];
        if from.read_at(&mut chunk, range.start)? < chunk.len() {
            return Err(IoError::new("read", from.path(), ErrorKind::UnexpectedEof.into()).into());
        }
        range.start += len;
        if range.is_empty() || chunk.iter().any(|&byte| byte != 0) {
            write_all(to, at, Bytes::from(chunk).into())?;
        }
        at += len;
    }
    Ok(at)
}

/// Saves a copy of the file from `position` on, if it has such bytes.
fn save(backend: &dyn Backend, path: &Path, position: u64) -> Result<()> {
    let Some(stat) = backend.names().stat(path)?.filter(|stat| stat.len > position) else { return Ok(()) };
    let file = backend.open(path, OpenHow::Read)?;
    publish(backend, path, &backup_path(backend, path)?, |to| {
        copy(&*file, position..stat.len, to, 0).map(drop)
    })
}

/// Saves the bytes that `edits` replace, up to a limit. Zeros are not worth a file.
pub(super) fn save_damage(backend: &dyn Backend, path: &Path, edits: &[Edit]) -> Result<()> {
    let free = backend.names().available_space(parent(path)).unwrap_or(u64::MAX);
    let limit = SAVED_DAMAGE_MAX.min(free / 16);
    let file = backend.open(path, OpenHow::Read)?;

    let mut saved = Vec::new();
    for Edit { bytes, .. } in edits {
        let start = saved.len();
        let len = (bytes.end - bytes.start).min(limit - start as u64);
        saved.resize(start + len as usize, 0);
        file.read_at(&mut saved[start..], bytes.start)?;
    }

    if saved.iter().any(|&byte| byte != 0) {
        backend.names().write(&backup_path(backend, path)?, &saved, true)?;
    }
    Ok(())
}

fn rewrite(backend: &dyn Backend, path: &Path, edits: Vec<Edit>, saved: Save) -> Result<()> {
    let file = backend.open(path, OpenHow::Create)?;
    let size = file.len()?;
    let save_from = |position| match saved {
        Save::File => save(backend, path, position),
        Save::Damage => save_damage(backend, path, &edits),
        Save::Nothing => Ok(()),
    };

    if let [Edit { bytes, batches }] = &edits[..]
        && saved.is_in_place(&edits, size)
    {
        save_from(bytes.start)?;
        if !batches.is_empty() {
            write_all(&*file, bytes.start, batches.clone().into())?;
        }
        file.submit(Op::SetLen { len: bytes.start + batches.len() as u64 }).wait().result?;
        file.submit(Op::Flush { metadata: true }).wait().result?;
        return Ok(());
    }
    save_from(0)?;
    publish(backend, path, path, |to| {
        let (mut read, mut written) = (0, 0);
        for Edit { bytes, batches } in edits {
            let at = copy(&*file, read..bytes.start, to, written)?;
            (read, written) = (bytes.end, at + batches.len() as u64);
            write_all(to, at, batches.into())?;
        }
        copy(&*file, read..size, to, written)?;
        // Batches move. An empty index is valid for both files, whereas a missing one makes a broker truncate at the damage.
        Ok(backend.names().replace(&path.with_extension("index"), &[])?)
    })
}

/// Truncates a file by `bytes`, and keeps the modification time, which retention can depend on.
fn shorten(backend: &dyn Backend, path: &Path, bytes: u64) -> Result<()> {
    let stat = backend.names().stat(path)?;
    let stat = stat.ok_or_else(|| IoError::new("truncate", path, ErrorKind::NotFound.into()))?;
    let file = backend.open(path, OpenHow::Create)?;

    file.submit(Op::SetLen { len: stat.len.saturating_sub(bytes) }).wait().result?;
    backend.names().set_modified(path, stat.modified)?;
    file.submit(Op::Flush { metadata: true }).wait().result?;
    Ok(())
}

/// Builds the indexes in memory, so that each can be replaced atomically.
fn reindex(backend: &dyn Backend, log: &Path, kinds: &[FileKind], base: Offset, interval: u64) -> Result<()> {
    let file = backend.open(log, OpenHow::Read)?;
    let mut headers = Headers::new(&*file, 0, file.len()?);
    let (mut offsets, mut times) = (Vec::new(), Vec::new());
    let (mut indexed, mut largest, mut time_entry) = (0, -1, Vec::new());
    loop {
        let (position, header) = match headers.next() {
            Ok(Some(next)) => next,
            // Only preallocated space can follow the batches.
            Ok(None) | Err(kseg_segment::Error::Corrupt { .. }) => break,
            Err(error) => return Err(segment_error(log, error)),
        };
        let (Some(relative), Ok(at)) = (header.last_offset().relative_to(base), i32::try_from(position))
        else {
            break;
        };
        let relative = relative.get().to_be_bytes();
        if let Some(time) = header.max_timestamp().filter(|time| time.get() > largest) {
            largest = time.get();
            time_entry.clear();
            time_entry.extend(largest.to_be_bytes().into_iter().chain(relative));
        }
        if position - indexed > interval {
            offsets.extend(relative.into_iter().chain(at.to_be_bytes()));
            times.append(&mut time_entry);
            indexed = position;
        }
    }
    times.append(&mut time_entry);
    for (kind, entries) in [(FileKind::TimeIndex, times), (FileKind::OffsetIndex, offsets)] {
        if kinds.contains(&kind) {
            backend.names().replace(&log.with_extension(kind.extension()), &entries)?;
        }
    }
    Ok(())
}
