//! Replaces the previous backup with the staged one, atomically for everything that opens the directory.
//!
//! While the directory is not a whole backup, a notice takes the place of `kseg-topics.json`. It makes the file invalid,
//! so nothing opens the directory for writing.
//!
//! | Notice | Staged manifest | State |
//! |---|---|---|
//! | No | Any | A whole backup. A staging folder is discarded. |
//! | Yes | No | An unfinished first backup |
//! | Yes | Yes | Committed. [`apply`] finishes it, and can be repeated. |
//!
//! The staging folder holds the manifest and the other files of the root. Its presence shows that staged files may exist
//! elsewhere: those of a partition are in the partition's folder, because a power loss can tear a move between folders.
//!
//! A first backup and a restore write the files of all partitions, and then sync them concurrently. Each file with contents and each
//! folder takes one sync, which makes five for a small partition. A segment of 1 MiB or more is also synced as soon as it is copied.
//! A restore runs recovery only for a broker's directory, and for a store with producer ids or lost records, which takes further syncs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LEADER_EPOCHS};
use kseg_format::metadata_files::{CleanShutdown, PartitionMetadata};
use kseg_format::{Offset, Uuid};
use kseg_io_backends::{Entry, Held, IoError, Kind, Op, OpenHow, wait_all, write_all};
use kseg_log::LogDir;
use kseg_log::directory::{DirKind, parse_dir_name};
use kseg_log::internal::files::dir_lock;
use kseg_log::internal::inspect::Offloaded;
use kseg_log::internal::store::move_entry;
use kseg_log::internal::{inspect, own_files};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};

use super::manifest::{self, BackupManifest, PartitionCopy, is_partition};
use crate::space::remote::DELETED_TOPIC_PREFIX;
use crate::sync::try_for_each;
use crate::{Backend, Error, Result};

pub(super) const STAGING: &str = own_files::BACKUP_STAGING;
pub(super) const LOCK: &str = dir_lock::LOCK;
/// The end of the name of a partition's staged file.
const STAGED: &str = ".staged";
/// The prefixes of the files that a backup or its opening adds, and that must not outlive it.
const LEFTOVERS: [&str; 11] = [
    CleanShutdown::FILE_NAME,
    HIGH_WATERMARKS,
    own_files::UNFINISHED_COPY,
    own_files::RESERVE_PREFIX,
    own_files::JOURNAL_PREFIX,
    own_files::PENDING_PREFIX,
    own_files::MANIFEST,
    own_files::OLD_RESUME_POINTS,
    own_files::POSITIONS_PREFIX,
    "kseg-topics.",
    DELETED_TOPIC_PREFIX,
];
/// The number of threads for steps that mix syncs with other calls. A file system can combine their syncs.
const SYNC_THREADS: usize = 16;

/// Returns the path of a staged file that holds the bytes of the file `name` from `position` on.
pub(super) fn staged_path(folder: &Path, name: &str, position: u64) -> PathBuf {
    // A new folder is renamed as a whole.
    let is_new = folder.file_name().and_then(|name| name.to_str()).is_some_and(is_staged_folder);
    folder.join(if is_new { name.to_owned() } else { format!("{name}@{position}{STAGED}") })
}

/// Returns the temporary name of the folder of a new partition.
pub(super) fn staged_folder(number: usize) -> String {
    format!("{STAGING}.{number}")
}

/// Returns whether `dir` is a backup that is incomplete or not completely applied.
pub(crate) fn is_unfinished(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    inspect::is_unfinished_backup(backend, dir).map_err(Error::storage)
}

/// Takes the lock that an open store holds.
pub(super) fn lock(backend: &dyn Backend, dir: &Path) -> Result<Box<dyn Held>> {
    dir_lock::lock(backend.names(), dir).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked { path: error.path().to_owned() },
        _ => Error::storage(error),
    })
}

/// Prepares a directory for opening, if a backup to it was interrupted.
///
/// # Errors
/// Fails if the directory has never held a whole backup.
pub(crate) fn finish_interrupted(backend: &dyn Backend, dir: &Path) -> Result<()> {
    if !matches!(backend.names().stat(&dir.join(STAGING)), Ok(Some(_))) && !is_unfinished(backend, dir)? {
        return Ok(());
    }
    let _lock = lock(backend, dir)?;
    if recover(backend, dir)? {
        return Ok(());
    }
    Err(Error::invalid_at(dir, "the backup is unfinished; run it again"))
}

/// Finishes a committed backup and discards any other. Returns `false` for an unfinished first backup.
pub(super) fn recover(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let (names, staging, whole) = (backend.names(), dir.join(STAGING), !is_unfinished(backend, dir)?);
    // A killed process may not have synced its last step.
    names.sync_dir(dir).map_err(Error::storage)?;
    if names.stat(&staging).map_err(Error::storage)?.is_none() {
        return Ok(whole);
    }
    if !whole && let Some(manifest) = BackupManifest::read(backend, &staging)? {
        names
            .sync_dir(&staging)
            .and_then(|()| apply(backend, dir, &manifest, true))
            .map_err(Error::storage)?;
        return Ok(true);
    }
    discard(backend, dir).map(|()| whole).map_err(Error::storage)
}

/// Removes everything that is staged. The removal is durable, so that a later commit cannot apply these files.
fn discard(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    let names = backend.names();
    let folders = names_in(names.list(dir)?.into_iter().filter(|entry| entry.kind == Kind::Dir));
    try_for_each(threads(backend), &Vec::from_iter(folders), |name| {
        let folder = dir.join(name);
        if is_partition(name) {
            for file in names_in(names.list(&folder)?).iter().filter(|file| file.ends_with(STAGED)) {
                names.remove(&folder.join(file))?;
            }
            return names.sync_dir(&folder);
        }
        if is_staged_folder(name) { names.remove_dir_all(&folder) } else { Ok(()) }
    })?;
    names.sync_dir(dir)?;
    names.remove_dir_all(&dir.join(STAGING))?;
    names.sync_dir(dir)
}

fn is_staged_folder(name: &str) -> bool {
    name.strip_prefix(STAGING)
        .and_then(|rest| rest.strip_prefix('.'))
        .is_some_and(|rest| rest.parse::<usize>().is_ok())
}

/// Syncs the staged `files` and `folders`, commits the backup and applies it. A file with contents is written first.
pub(super) fn commit(
    backend: &dyn Backend,
    dir: &Path,
    manifest: &BackupManifest,
    files: &[(PathBuf, Option<Vec<u8>>)],
    folders: &[PathBuf],
) -> Result<()> {
    let (names, threads) = (backend.names(), threads(backend));
    let text = serde_json::to_vec(manifest).map_err(Error::storage)?;

    let write = |(file, contents): &(PathBuf, Option<Vec<u8>>)| {
        contents.as_ref().map_or(Ok(()), |contents| names.write(file, contents, false))
    };
    try_for_each(threads, files, write).map_err(Error::storage)?;

    let files = files.iter().map(|(file, _)| (file.as_path(), Kind::File));
    let folders = folders.iter().map(PathBuf::as_path).chain([dir]).map(|folder| (folder, Kind::Dir));
    sync_all(backend, files.chain(folders)).map_err(Error::storage)?;

    super::FILE_LIMIT
        .replace(names, &dir.join(STAGING).join(manifest::FILE_NAME), &text)
        .map_err(Error::storage)?;
    if !is_unfinished(backend, dir)? {
        names.replace(&dir.join(LogDir::TOPICS_FILE), inspect::BACKUP_NOTICE).map_err(Error::storage)?;
    }
    apply(backend, dir, manifest, false).map_err(Error::storage)
}

/// Syncs files and folders concurrently, and returns the first error.
fn sync_all<'p>(backend: &dyn Backend, paths: impl Iterator<Item = (&'p Path, Kind)>) -> Result<(), IoError> {
    let synced = wait_all(paths.map(|(path, kind)| backend.names().start_sync(path, kind)));
    synced.into_iter().try_for_each(|done| done.result.map(drop))
}

fn threads(backend: &dyn Backend) -> usize {
    if backend.name() == "memory" { 1 } else { SYNC_THREADS.min(super::open_files_max()) }
}

/// Moves the staged files into place and removes the obsolete ones. `resumed` is set if an earlier call was interrupted.
fn apply(backend: &dyn Backend, dir: &Path, manifest: &BackupManifest, resumed: bool) -> Result<(), IoError> {
    let (names, staging) = (backend.names(), dir.join(STAGING));
    for (name, &number) in &manifest.new_folders {
        if names.stat(&dir.join(name))?.is_none() {
            move_entry(backend, &dir.join(staged_folder(number)), &dir.join(name))?;
        }
    }
    for entry in names.list(dir)? {
        let Some(name) = entry.name.to_str().filter(|name| !manifest.partitions.contains_key(*name)) else {
            continue;
        };
        let is_deleted = matches!(parse_dir_name(name), Ok((_, DirKind::Deleted)));
        let is_leftover =
            name != LogDir::TOPICS_FILE && LEFTOVERS.iter().any(|prefix| name.starts_with(prefix));
        if entry.kind == Kind::Dir && (is_partition(name) || is_deleted || is_staged_folder(name)) {
            names.remove_dir_all(&dir.join(name))?;
        } else if entry.kind == Kind::File && is_leftover {
            names.remove(&dir.join(name))?;
        }
    }
    try_for_each(threads(backend), &Vec::from_iter(&manifest.partitions), |&(name, copy)| {
        let changed = update_folder(backend, &dir.join(name), copy)?;
        if changed || resumed { names.sync_dir(&dir.join(name)) } else { Ok(()) }
    })?;
    // These files are copied, so that the steps can be repeated.
    let read = |name: &str| {
        let missing = || IoError::new("read", staging.join(name), std::io::ErrorKind::NotFound.into());
        names.read(&staging.join(name), super::FILE_LIMIT.size_max)?.ok_or_else(missing)
    };
    let files = Vec::from_iter(
        names_in(names.list(&staging)?).into_iter().filter(|name| name != LogDir::TOPICS_FILE),
    );
    try_for_each(threads(backend), &files, |name| names.write(&dir.join(name), &read(name)?, true))?;
    names.sync_dir(dir)?;
    names.replace(&dir.join(LogDir::TOPICS_FILE), &read(LogDir::TOPICS_FILE)?)?;
    names.remove_dir_all(&staging)?;
    names.sync_dir(dir)
}

/// Applies the staged files of a partition, and removes the files that `copy` does not name. Returns whether it did either.
fn update_folder(backend: &dyn Backend, folder: &Path, copy: &PartitionCopy) -> Result<bool, IoError> {
    let (names, mut changed) = (backend.names(), false);
    let mut kept = BTreeSet::from([LEADER_EPOCHS.to_owned()]);
    kept.extend((copy.id != Uuid::ZERO).then(|| PartitionMetadata::FILE_NAME.to_owned()));
    kept.extend(copy.offloaded.then(|| Offloaded::FILE_NAME.to_owned()));
    for (&base, segment) in &copy.segments {
        kept.extend(segment.files(base).map(|file| file.0));
        kept.extend(
            segment.has_markers.then(|| file_name(Offset::new(base), FileKind::TxnIndex, Suffix::None)),
        );
    }
    let files = names.list(folder)?.into_iter().filter(|entry| entry.kind == Kind::File);
    for name in names_in(files).difference(&kept).filter(|name| !name.contains(".cut")) {
        let (path, staged) =
            (folder.join(name), name.strip_suffix(STAGED).and_then(|name| name.split_once('@')));
        match staged
            .filter(|(file, _)| kept.contains(*file))
            .map(|(file, position)| (folder.join(file), position.parse()))
        {
            Some((file, Ok(0))) => names.rename(&path, &file)?,
            Some((file, Ok(position))) => {
                write_tail(backend, &path, &file, position)?;
                names.remove(&path)?;
            }
            _ => _ = names.remove(&path)?,
        }
        changed = true;
    }
    Ok(changed)
}

/// Durably writes the contents of `tail` to `file` at `position`.
fn write_tail(backend: &dyn Backend, tail: &Path, file: &Path, position: u64) -> Result<(), IoError> {
    const STEP: usize = 1 << 20;
    let (tail, file) = (backend.open(tail, OpenHow::Read)?, backend.open(file, OpenHow::Write)?);
    let len = tail.len()?;
    for skip in (0..len).step_by(STEP) {
        let mut bytes = vec![0; (len - skip).min(STEP as u64) as usize];
        let read = tail.read_at(&mut bytes, skip)?;
        if read < bytes.len() {
            let cause = format!("the file ends at position {} instead of {len}", skip + read as u64);
            return Err(IoError::new(
                "read",
                tail.path(),
                std::io::Error::new(std::io::ErrorKind::UnexpectedEof, cause),
            ));
        }
        write_all(&*file, position.saturating_add(skip), Bytes::from(bytes).into())?;
    }
    if len == 0 { Ok(()) } else { file.submit(Op::Flush { metadata: false }).wait().result.map(drop) }
}

fn names_in(entries: impl IntoIterator<Item = Entry>) -> BTreeSet<String> {
    entries.into_iter().filter_map(|entry| entry.name.into_string().ok()).collect()
}
