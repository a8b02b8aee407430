//! Replaces the previous backup with the staged one, atomically for everything that opens the directory.
//!
//! While the directory is not a whole backup, a notice takes the place of `kseg-topics.json`. It makes the file invalid,
//! so no release opens the directory for writing.
//!
//! | Notice | Staged manifest | State |
//! |---|---|---|
//! | No | Any | A whole backup. A staging folder is discarded. |
//! | Yes | No | An unfinished first backup |
//! | Yes | Yes | Committed. [`apply`] finishes it, and can be repeated. |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kseg_format::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{Offset, PartitionMetadata, Uuid};
use kseg_io_backends::{Entry, Held, IoError, Kind, Namespace, Op, OpenHow, write_all};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use kseg_log::{DirKind, LogDir, parse_dir_name};

use super::manifest::{self, Manifest, PartitionCopy, is_partition};
use crate::sync::try_for_each;
use crate::{Backend, Error, Result};

pub(super) const STAGING: &str = "kseg-backup.tmp";
pub(super) const LOCK: &str = ".lock";
pub(super) const CONFIG_FILE: &str = "kseg-config.json";
/// A parser reports the unknown field by its name.
const NOTICE: &[u8] = b"{\"this backup is unfinished; run the backup again\": true}\n";
/// The prefixes of the files that opening a backup adds, and that must not outlive it.
const LEFTOVERS: [&str; 3] = [".kseg-reserve-", "kseg-positions.", "kseg-topics."];
/// The number of concurrent syncs. A file system can combine them.
const SYNC_THREADS: usize = 16;

/// Returns the name of a staged file that holds the bytes of the file `name` from `position` on.
pub(super) fn tail_name(name: &str, position: u64) -> String {
    format!("{name}@{position}")
}

/// Returns whether `dir` is a backup that is incomplete or not completely applied.
pub(crate) fn is_unfinished(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let (names, path) = (backend.names(), dir.join(LogDir::TOPICS_FILE));
    Ok(matches!(names.stat(&path), Ok(Some(stat)) if stat.len == NOTICE.len() as u64)
        && super::read_file(backend, &path)?.is_some_and(|contents| contents == NOTICE))
}

pub(super) fn mark_unfinished(backend: &dyn Backend, dir: &Path) -> Result<()> {
    backend.names().replace(&dir.join(LogDir::TOPICS_FILE), NOTICE).map_err(Error::storage)
}

/// Takes the lock that an open store holds.
pub(super) fn lock(backend: &dyn Backend, dir: &Path) -> Result<Box<dyn Held>> {
    let path = dir.join(LOCK);
    backend.names().lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::Locked { path },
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
    Err(Error::invalid(format!("{}: the backup is unfinished; run it again", dir.display())))
}

/// Finishes a committed backup and discards any other. Returns `false` for an unfinished first backup.
pub(super) fn recover(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let mut whole = !is_unfinished(backend, dir)?;
    // A killed process may not have synced its last step.
    backend.names().sync_dir(dir).map_err(Error::storage)?;
    if !whole && let Some(manifest) = Manifest::read(backend, &dir.join(STAGING))? {
        backend.names().sync_dir(&dir.join(STAGING)).map_err(Error::storage)?;
        apply(backend, dir, &manifest, true).map_err(Error::storage)?;
        whole = true;
    }
    remove_staging(backend.names(), dir).map_err(Error::storage)?;
    Ok(whole)
}

/// Removes the staging folder, unless it holds a committed backup.
pub(super) fn abandon(backend: &dyn Backend, dir: &Path) -> Result<()> {
    let staged =
        backend.names().stat(&dir.join(STAGING).join(manifest::FILE_NAME)).map_err(Error::storage)?;
    if staged.is_some() { Ok(()) } else { remove_staging(backend.names(), dir).map_err(Error::storage) }
}

fn remove_staging(names: &dyn Namespace, dir: &Path) -> Result<(), IoError> {
    names.remove_dir_all(&dir.join(STAGING))?;
    names.sync_dir(dir)
}

/// Syncs the staged `files` and `folders`, commits the backup and applies it.
pub(super) fn commit(
    backend: &dyn Backend,
    dir: &Path,
    manifest: &Manifest,
    files: &[PathBuf],
    folders: &[PathBuf],
) -> Result<()> {
    let (names, threads) = (backend.names(), threads(backend));
    let text = serde_json::to_vec(manifest).map_err(Error::storage)?;
    try_for_each(threads, files, |file| names.sync_file(file))
        .and_then(|()| try_for_each(threads, folders, |folder| names.sync_dir(folder)))
        .and_then(|()| names.sync_dir(dir))
        .and_then(|()| names.replace(&dir.join(STAGING).join(manifest::FILE_NAME), &text))
        .map_err(Error::storage)?;
    if !is_unfinished(backend, dir)? {
        mark_unfinished(backend, dir)?;
    }
    apply(backend, dir, manifest, false).and_then(|()| remove_staging(names, dir)).map_err(Error::storage)
}

fn threads(backend: &dyn Backend) -> usize {
    if backend.name() == "memory" { 1 } else { SYNC_THREADS }
}

/// Moves the staged files into place and removes the obsolete ones. `resumed` is set if an earlier call was interrupted.
fn apply(backend: &dyn Backend, dir: &Path, manifest: &Manifest, resumed: bool) -> Result<(), IoError> {
    let (names, staging) = (backend.names(), dir.join(STAGING));
    let staged = names_in(names.list(&staging)?);
    let mut present = BTreeSet::new();
    for entry in names.list(dir)? {
        let Ok(name) = entry.name.into_string() else { continue };
        let is_deleted = matches!(parse_dir_name(&name), Ok((_, DirKind::Deleted)));
        let is_current =
            name == LogDir::TOPICS_FILE || (name == "kseg-positions.1" && !manifest.overflow.is_empty());
        if manifest.partitions.contains_key(&name) {
            present.insert(name);
        } else if entry.kind == Kind::Dir && (is_partition(&name) || is_deleted) {
            names.remove_dir_all(&dir.join(name))?;
        } else if entry.kind == Kind::File
            && !is_current
            && LEFTOVERS.iter().any(|prefix| name.starts_with(prefix))
        {
            names.remove(&dir.join(name))?;
        }
    }
    for name in manifest.partitions.keys().filter(|name| !present.contains(*name)) {
        names.rename(&staging.join(name), &dir.join(name))?;
    }
    try_for_each(threads(backend), &Vec::from_iter(&present), |&name| {
        let (folder, staged) = (dir.join(name), staged.contains(name).then(|| staging.join(name)));
        let changed = update_folder(backend, &folder, staged.as_deref(), &manifest.partitions[name])?;
        if changed || resumed { names.sync_dir(&folder) } else { Ok(()) }
    })?;
    let last = [manifest::FILE_NAME, LogDir::TOPICS_FILE];
    for name in staged
        .iter()
        .filter(|name| !manifest.partitions.contains_key(*name) && !last.contains(&name.as_str()))
    {
        names.rename(&staging.join(name), &dir.join(name))?;
    }
    // The staged manifest and topics stay, so that these steps can be repeated.
    for name in last {
        let contents = names.read(&staging.join(name), u64::MAX)?;
        let missing = || IoError::new("read", staging.join(name), std::io::ErrorKind::NotFound.into());
        names.replace(&dir.join(name), &contents.ok_or_else(missing)?)?;
    }
    Ok(())
}

/// Applies the staged files of a partition, and removes the files that `copy` does not name. Returns whether any name changed.
fn update_folder(
    backend: &dyn Backend,
    folder: &Path,
    staged: Option<&Path>,
    copy: &PartitionCopy,
) -> Result<bool, IoError> {
    let (names, mut changed) = (backend.names(), false);
    let mut kept = BTreeSet::from([LEADER_EPOCHS.to_owned()]);
    kept.extend((copy.id != Uuid::ZERO).then(|| PartitionMetadata::FILE_NAME.to_owned()));
    for (&base, segment) in &copy.segments {
        kept.extend(segment.files(base).map(|file| file.0));
        kept.extend(
            segment.has_markers.then(|| file_name(Offset::new(base), FileKind::TxnIndex, Suffix::None)),
        );
    }
    let files = names.list(folder)?.into_iter().filter(|entry| entry.kind == Kind::File);
    for name in names_in(files).difference(&kept).filter(|name| !name.contains(".cut")) {
        changed |= names.remove(&folder.join(name))?;
    }
    let Some(staged) = staged else { return Ok(changed) };
    for name in names_in(names.list(staged)?) {
        match name.split_once('@').and_then(|(file, position)| Some((file, position.parse().ok()?))) {
            Some((file, position)) => write_tail(backend, &staged.join(&name), &folder.join(file), position)?,
            None => {
                names.rename(&staged.join(&name), &folder.join(&name))?;
                changed = true;
            }
        }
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
        tail.read_at(&mut bytes, skip)?;
        write_all(&*file, position.saturating_add(skip), Bytes::from(bytes).into())?;
    }
    if len == 0 { Ok(()) } else { file.submit(Op::Flush { metadata: false }).wait().result.map(drop) }
}

fn names_in(entries: impl IntoIterator<Item = Entry>) -> BTreeSet<String> {
    entries.into_iter().filter_map(|entry| entry.name.into_string().ok()).collect()
}
