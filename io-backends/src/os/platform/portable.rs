//! Substitutes for the functions in `linux.rs`, using only calls that are common to Unix systems.
//!
//! Hints are ignored. Other missing calls report that they are unsupported, and their callers fall back.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, FileType, FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;

use crate::align::Align;
use crate::op::{Advice, Reserve, Through};
use crate::os::activity::count_sync_call;
use crate::os::file_system::FileSystem;
use crate::os::located::{Attributes, Link, Located, name_of};
use crate::os::lock::LockMode;
use crate::os::probe::Unavailable;

/// Whether `flock` and fcntl locks conflict. If so, `flock` alone excludes a broker, and taking both would fail.
const UNIFIED_LOCKS: bool = cfg!(any(
    target_vendor = "apple",
    target_os = "freebsd",
    target_os = "netbsd",
    target_os = "openbsd",
    target_os = "dragonfly",
    target_os = "illumos"
));

/// Locks the whole file without waiting. `None` releases the lock.
pub(crate) fn set_lock(file: &File, mode: Option<LockMode>) -> io::Result<()> {
    let operation = match mode {
        Some(LockMode::Shared) => FlockOperation::NonBlockingLockShared,
        Some(LockMode::Exclusive) => FlockOperation::NonBlockingLockExclusive,
        None => FlockOperation::NonBlockingUnlock,
    };
    // If `flock` then fails, the caller closes the file, which releases the fcntl lock.
    if !UNIFIED_LOCKS {
        fcntl_lock(file, operation)?;
    }
    Ok(flock(file, operation)?)
}

pub(crate) fn write_slices(
    file: &File,
    slices: &[IoSlice<'_>],
    at: u64,
    through: Through,
    _dont_cache: bool,
) -> io::Result<usize> {
    let written = rustix::io::pwritev(file, slices, at)?;
    if through == Through::Data {
        count_sync_call();
        file.sync_data()?;
    }
    Ok(written)
}

pub(crate) fn read_cached(_: &File, _: FileSystem, _into: &mut [u8], _at: u64) -> io::Result<usize> {
    Err(Errno::NOSYS.into())
}

pub(crate) fn advise(_: &File, _: &Range<u64>, _: Advice) -> io::Result<()> {
    Ok(())
}

pub(crate) fn allocate(_: &File, _at: u64, _size: u64, _: Reserve) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

pub(crate) fn sendfile(_: BorrowedFd<'_>, _: BorrowedFd<'_>, _: &mut u64, _: usize) -> Result<usize, Errno> {
    Err(Errno::NOSYS)
}

pub(crate) fn seek_data(_: BorrowedFd<'_>, _at: u64) -> Result<u64, Errno> {
    Err(Errno::NOSYS)
}

pub(crate) fn open_direct(_: &File, _: &Located<'_>, _writable: bool) -> io::Result<(File, Align)> {
    Err(linux_only("direct"))
}

pub(crate) fn dont_cache(_: &File) -> io::Result<()> {
    Err(linux_only("dontcache"))
}

pub(crate) fn file_system(_: &File) -> FileSystem {
    FileSystem::Other
}

pub(crate) fn file_system_at(_: &Located<'_>) -> FileSystem {
    FileSystem::Other
}

pub(crate) fn linux_with_huge_pages() -> Option<(u32, u32)> {
    None
}

pub(crate) fn access_acl(_: &Path) -> io::Result<Option<Vec<u8>>> {
    Ok(None)
}

pub(crate) fn is_host_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub(crate) fn can_reopen_writable(_: &File) -> bool {
    false
}

pub(crate) fn reopen_writable(_: &File) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

pub(crate) fn cached_pages(_: &File, _: FileSystem, _: &Range<u64>) -> io::Result<u64> {
    Err(Errno::NOSYS.into())
}

pub(crate) fn write_dirty_pages(_: &File) -> io::Result<()> {
    Err(Errno::NOSYS.into())
}

fn linux_only(what: &'static str) -> io::Error {
    let remedy = "use Linux, or the std backend without a cache mode";
    Unavailable { what, probe: "this platform", errno: None, remedy }.into()
}

/// Reports that the state of the pages is unknown.
pub(crate) fn is_resident(_map: &memmap2::MmapRaw, _len: usize) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, because write-back cannot be started either. Only a sync writes the data.
pub(crate) fn await_write_back(_file: &File, _range: &Range<u64>) -> io::Result<()> {
    Ok(())
}

/// Does nothing. The next sync writes the range.
pub(crate) fn complete_write_back(_file: &File, _range: &Range<u64>) -> io::Result<()> {
    Ok(())
}

/// Returns `false`, because other openers cannot be detected.
pub(crate) fn is_only_opener(_file: &File) -> bool {
    false
}

pub(crate) fn check_mapped_writes(_: &File) -> io::Result<()> {
    Err(linux_only("mmap"))
}

pub(crate) fn populate(_: &memmap2::MmapRaw) -> io::Result<()> {
    Err(linux_only("mmap"))
}

pub(crate) fn resident_mask(_: &memmap2::MmapRaw, _first_page: usize) -> io::Result<u64> {
    Err(linux_only("mmap"))
}

pub(crate) fn next_hole(_: &File, _: u64) -> Option<u64> {
    None
}

pub(crate) const HANDLE: rustix::fs::OFlags = rustix::fs::OFlags::empty();

/// No anchor redirects calls here, so a location starts from a descriptor only while a tree is removed.
pub(crate) fn attributes(at: &Located<'_>, link: Link) -> io::Result<Attributes> {
    use rustix::fs::OFlags;

    Attributes::of(&match (at.start(), link) {
        (None, Link::Follow) => std::fs::metadata(at.path)?,
        (None, Link::Keep) => std::fs::symlink_metadata(at.path)?,
        (Some(_), _) => at.open(OFlags::NONBLOCK | OFlags::NOFOLLOW)?.metadata()?,
    })
}

pub(crate) fn space_at(at: &Located<'_>) -> io::Result<rustix::fs::StatVfs> {
    Ok(rustix::fs::statvfs(at.path)?)
}

pub(crate) fn list(dir: &File) -> io::Result<Vec<(OsString, FileType)>> {
    let mut entries = Vec::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            entries.push((name_of(&entry).to_owned(), entry.file_type()));
        }
    }
    Ok(entries)
}

pub(crate) fn path_to(at: &Located<'_>) -> PathBuf {
    at.path.to_owned()
}

pub(crate) fn file_len(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.len())
}

pub(crate) fn inode_of(file: BorrowedFd<'_>) -> io::Result<(u64, u64)> {
    Ok(inode(&rustix::fs::fstat(file)?))
}

pub(crate) fn inode_at(path: &Path) -> io::Result<(u64, u64)> {
    Ok(inode(&rustix::fs::stat(path)?))
}

#[allow(clippy::unnecessary_cast, reason = "the types differ between platforms")]
fn inode(stat: &rustix::fs::Stat) -> (u64, u64) {
    (stat.st_dev as u64, stat.st_ino as u64)
}
