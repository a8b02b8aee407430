//! Locks on files and directories, and claims of directories.
//!
//! On Linux, file locks are open-file-description locks. They conflict with each other, also within a process, and with the classic
//! fcntl locks that a Java broker takes. Closing another descriptor of the file does not release them. For other
//! platforms, see `platform/portable.rs` and `lock/table.rs`.
//!
//! Locks are released explicitly: a forked child shares the description, so closing it is not enough.
//!
//! A claim is an exclusive lock on a directory that applies only within this process.

pub(crate) mod mark;
#[cfg(portable)]
mod table;

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use rustix::fs::{FileType, FlockOperation, OFlags, flock};

use crate::error::{IoError, Verdict};
use crate::os::anchor::{Loan, attributes_at_open, borrow_or_open, resolve};
use crate::os::create::as_created;
use crate::os::create::{Opened, open_or_create};
use crate::os::located::{Link, Located};
use crate::os::platform::set_lock;
use crate::sync::real;

/// A guard that releases a file lock or directory claim when dropped.
///
/// It is returned by [`Namespace::lock`](crate::Namespace::lock) and
/// [`Namespace::claim`](crate::Namespace::claim).
pub trait Held: std::fmt::Debug + Send + Sync {}

/// Device and inode number.
type Key = (u64, u64);

/// Whether a lock admits other holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
}

/// Locks a file without waiting, and creates it if it is missing.
pub(crate) fn lock_file(at: &Located<'_>, mode: LockMode) -> io::Result<Box<dyn Held>> {
    #[cfg(not(portable))]
    let lock = FileLock::take(at, mode)?;
    #[cfg(portable)]
    let lock = table::Holder::take(at, mode)?;
    Ok(Box::new(lock))
}

/// Returns whether a file or directory has an exclusive lock.
#[cfg(not(portable))]
pub(crate) fn is_locked(at: &Located<'_>) -> io::Result<bool> {
    let file = at.open(OFlags::NONBLOCK)?;
    if file.metadata()?.is_dir() {
        return Ok(mark::get(file.as_fd()).is_some());
    }
    crate::os::syscalls::has_exclusive_lock(&file)
}

/// A lock on a file, released on drop.
#[derive(Debug)]
struct FileLock(File);

impl FileLock {
    fn take(at: &Located<'_>, mode: LockMode) -> io::Result<FileLock> {
        let access = if mode == LockMode::Exclusive { OFlags::RDWR } else { OFlags::RDONLY };
        loop {
            // Without O_NONBLOCK, opening a FIFO of this name would hang.
            let opened = open_or_create(at, access | OFlags::NONBLOCK)?;
            if let Some(lock) = FileLock::claim(opened, at, mode)? {
                return Ok(lock);
            }
        }
    }

    /// Locks a file that was opened at this location. Returns `None` if it was removed or replaced since: the next caller would
    /// lock a different file.
    fn claim(opened: Opened, at: &Located<'_>, mode: LockMode) -> io::Result<Option<FileLock>> {
        let Opened { file, metadata, .. } = opened;
        set_lock(&file, Some(mode)).map_err(explain_conflict)?;
        let lock = FileLock(file);
        match at.attributes(Link::Follow) {
            Ok(named) if named.key() == key(&metadata) => Ok(Some(lock)),
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Held for FileLock {}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the last descriptor releases the lock.
        let _ = set_lock(&self.0, None);
    }
}

/// A lock on a directory, released on drop.
///
/// It is a `flock`, because an exclusive record lock needs a descriptor that is open for writing.
#[derive(Debug)]
pub(crate) struct DirLock(Arc<File>);

impl DirLock {
    pub(crate) fn take(at: &Located<'_>, mode: LockMode) -> io::Result<DirLock> {
        let dir = borrow_or_open(at, Loan::Lock)?;
        let operation = match mode {
            LockMode::Shared => FlockOperation::NonBlockingLockShared,
            LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
        };
        flock(&dir, operation).map_err(|error| explain_conflict(error.into()))?;

        if mode == LockMode::Exclusive {
            // A reader could query the `flock` only by taking it.
            mark::lower(dir.as_fd(), 0);
        }
        Ok(DirLock(dir))
    }
}

impl Held for DirLock {}

impl Drop for DirLock {
    fn drop(&mut self) {
        mark::raise(self.0.as_fd(), u64::MAX);
        // If this fails, closing the last descriptor releases the lock.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// An exclusive lock on a directory, and shared locks on its parent and the parent's lock file.
#[derive(Debug)]
pub(crate) struct SubdirLock {
    _own: DirLock,
    _parent: Option<DirLock>,
    _parent_file: Option<Box<dyn Held>>,
}

impl SubdirLock {
    pub(crate) fn take(path: &Path, parent_lock: &str) -> Result<SubdirLock, IoError> {
        let failed = |source| IoError::new("lock", path, source);
        let file = fs::canonicalize(path).map_err(failed)?.with_file_name(parent_lock);
        let parent_file = match lock_file(&Located::plain(&file), LockMode::Shared)
            .map_err(|e| IoError::new("lock", &file, e))
        {
            Err(error) if error.verdict() == Verdict::Denied && matches!(file.try_exists(), Ok(false)) => {
                None
            }
            taken => Some(taken?),
        };

        let parent = file.parent().expect("the path of a file has a parent");
        let parent = match DirLock::take(&Located::plain(parent), LockMode::Shared) {
            // A directory without read permission cannot be opened.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            taken => Some(taken.map_err(|source| IoError::new("lock", parent, source))?),
        };

        let own = DirLock::take(&resolve(path), LockMode::Exclusive).map_err(failed)?;
        Ok(SubdirLock { _own: own, _parent: parent, _parent_file: parent_file })
    }
}

impl Held for SubdirLock {}

/// A claim on a directory, released on drop.
#[derive(Debug)]
pub(crate) struct Claim(ClaimKey);

/// Includes the creation time, if available, because a deleted directory's inode number can be reused while
/// it is still claimed.
type ClaimKey = (Key, Option<SystemTime>);

static CLAIMED: LazyLock<real::Mutex<HashSet<ClaimKey>>> = LazyLock::new(Default::default);

impl Claim {
    pub(crate) fn take(dir: &Located<'_>) -> io::Result<Claim> {
        let known = attributes_at_open(dir).or_else(|| as_created(dir));
        let found = known.map_or_else(|| dir.attributes(Link::Follow), Ok)?;
        if found.kind != FileType::Directory {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let claim = (found.key(), found.created);
        if CLAIMED.lock().insert(claim) { Ok(Claim(claim)) } else { Err(claimed()) }
    }
}

impl Held for Claim {}

impl Drop for Claim {
    fn drop(&mut self) {
        CLAIMED.lock().remove(&self.0);
    }
}

fn key(metadata: &Metadata) -> Key {
    (metadata.dev(), metadata.ino())
}

/// Returns the error for a directory that is already claimed.
pub(crate) fn claimed() -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, "the directory is already claimed elsewhere in this process")
}

/// Returns the error for a contended lock.
pub(crate) fn held() -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, "the lock is held by another process or elsewhere in this one")
}

/// Replaces the two error numbers that POSIX allows for a conflict.
fn explain_conflict(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::PermissionDenied => held(),
        _ => error,
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::fs::OpenOptions;

    use super::*;

    fn open(path: &Path) -> File {
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
    }

    #[test]
    fn a_stale_claim_does_not_block_a_reused_inode_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("t-0");
        fs::create_dir(&path).unwrap();
        let _gone = Claim::take(&Located::plain(&path)).unwrap();
        for _ in 0..20 {
            fs::remove_dir(&path).unwrap();
            // Creation times have the resolution of the kernel's clock tick.
            std::thread::sleep(std::time::Duration::from_millis(20));
            fs::create_dir(&path).unwrap();
            let metadata = fs::metadata(&path).unwrap();
            // Without creation times, a reused inode number cannot be detected.
            if let Err(error) = metadata.created() {
                return crate::skip::skip("creation-times", error);
            }
            drop(Claim::take(&Located::plain(&path)).unwrap());
        }
    }

    #[test]
    fn a_lock_on_a_removed_or_replaced_file_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".lock");
        let removed = open(&path);
        fs::remove_file(&path).unwrap();
        assert!(
            FileLock::claim(Opened::existing(removed).unwrap(), &Located::plain(&path), LockMode::Exclusive)
                .unwrap()
                .is_none()
        );
        let replaced = open(&path);
        fs::write(dir.path().join("other"), b"").unwrap();
        fs::rename(dir.path().join("other"), &path).unwrap();
        assert!(
            FileLock::claim(Opened::existing(replaced).unwrap(), &Located::plain(&path), LockMode::Exclusive)
                .unwrap()
                .is_none()
        );
        // The next caller locks the file that now has this name.
        let held = FileLock::take(&Located::plain(&path), LockMode::Exclusive).unwrap();
        assert_eq!(key(&held.0.metadata().unwrap()), key(&fs::metadata(&path).unwrap()));
    }

    #[test]
    fn drop_unlocks_a_description_that_is_still_shared() {
        let dir = tempfile::tempdir().unwrap();
        let sub = dir.path().join("t-0");
        fs::create_dir(&sub).unwrap();
        let held = FileLock::take(&Located::plain(&dir.path().join(".lock")), LockMode::Exclusive).unwrap();
        let _inherited = held.0.try_clone().unwrap();
        drop(held);
        let held = SubdirLock::take(&sub, ".lock").unwrap();
        let _inherited = held._own.0.try_clone().unwrap();
        drop(held);
        assert!(SubdirLock::take(&sub, ".lock").is_ok());
    }
}
