//! System calls and feature probes for Linux.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::num::NonZeroU32;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{
    Access, Advice as OsAdvice, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, RawDir, SeekFrom,
    StatFs, StatVfs, StatxFlags, StatxTimestamp,
};
use rustix::io::{Errno, ReadWriteFlags, retry_on_intr};

use crate::align::Align;
use crate::op::{Advice, Reserve, Through};
use crate::os::activity::{count_other_calls, count_sync_call};
use crate::os::aligned_buf::{ALIGN, shared_buffer};
use crate::os::direct_io::block_size;
use crate::os::file_system::FileSystem;
use crate::os::located::{Attributes, Link, Located};
use crate::os::lock::mark;
use crate::os::mmap::page_size;
use crate::os::probe::Unavailable;
use crate::os::syscalls;
pub(crate) use crate::os::syscalls::resident_mask;
pub(crate) use crate::os::syscalls::{
    await_write_back, complete_write_back, is_resident, set_lock, write_dirty_pages,
};

/// `RWF_DONTCACHE`, Linux 6.14.
const DONT_CACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);

/// Opens a file without requiring read permission.
pub(crate) const HANDLE: OFlags = OFlags::PATH;

/// Returns the attributes of the file at a location.
pub(crate) fn attributes(at: &Located<'_>, link: Link) -> io::Result<Attributes> {
    let (start, path) = at.arguments();
    let (flags, open_flags) = match link {
        Link::Follow => (AtFlags::empty(), HANDLE),
        Link::Keep => (AtFlags::SYMLINK_NOFOLLOW, HANDLE | OFlags::NOFOLLOW),
    };
    let stat = match rustix::fs::statx(start, path, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME) {
        // Old kernels and some containers lack `statx`.
        Err(Errno::NOSYS | Errno::PERM) => return Attributes::of(&at.open(open_flags)?.metadata()?),
        stat => stat?,
    };

    let has_birth_time = stat.stx_mask & StatxFlags::BTIME.bits() != 0;
    Ok(Attributes {
        kind: FileType::from_raw_mode(stat.stx_mode.into()),
        mode: u32::from(stat.stx_mode) & 0o7777,
        uid: stat.stx_uid,
        gid: stat.stx_gid,
        device: rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
        inode: stat.stx_ino,
        len: stat.stx_size,
        allocated: stat.stx_blocks.saturating_mul(512),
        modified: system_time(stat.stx_mtime).ok_or(io::ErrorKind::InvalidData)?,
        changed: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec),
        created: if has_birth_time { system_time(stat.stx_btime) } else { None },
    })
}

/// Returns the names and types in a directory that has not been read yet, without `.` and `..`.
pub(crate) fn list(dir: &File) -> io::Result<Vec<(OsString, FileType)>> {
    let mut entries = Vec::new();
    // A large buffer for each partition's folder would fragment the heap.
    let has_ended = list_into(&mut entries, RawDir::new(dir, &mut [MaybeUninit::uninit(); 8 << 10]), 128)?;
    if !has_ended {
        // One call returns about 25,000 entries. Only the pages that it fills take memory.
        let mut buffer = Vec::with_capacity(1 << 20);
        list_into(&mut entries, RawDir::new(dir, buffer.spare_capacity_mut()), usize::MAX)?;
    }
    Ok(entries)
}

/// Reads until the directory ends, or until there are `enough` entries and the buffer is empty. Returns whether it has ended.
fn list_into(
    entries: &mut Vec<(OsString, FileType)>,
    mut reader: RawDir<'_, &File>,
    enough: usize,
) -> io::Result<bool> {
    while entries.len() < enough || !reader.is_buffer_empty() {
        let entry = match reader.next() {
            // With an error, the directory has been removed.
            None | Some(Err(Errno::NOENT)) => return Ok(true),
            Some(Err(Errno::INTR)) => continue,
            Some(entry) => entry?,
        };
        if ![c".", c".."].contains(&entry.file_name()) {
            entries.push((OsStr::from_bytes(entry.file_name().to_bytes()).to_owned(), entry.file_type()));
        }
    }
    Ok(false)
}

fn system_time(time: StatxTimestamp) -> Option<SystemTime> {
    let seconds = Duration::from_secs(time.tv_sec.unsigned_abs());
    let whole =
        if time.tv_sec < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole?.checked_add(Duration::from_nanos(time.tv_nsec.into()))
}

/// Returns the block counts of the file system at a location.
pub(crate) fn space_at(at: &Located<'_>) -> io::Result<StatVfs> {
    Ok(match at.start() {
        None => rustix::fs::statvfs(at.path)?,
        Some(dir) if at.path.as_os_str().is_empty() => rustix::fs::fstatvfs(dir)?,
        Some(_) => rustix::fs::fstatvfs(at.open(HANDLE)?)?,
    })
}

/// Returns a path that leads to a location without a descriptor. It needs `/proc` if the location starts from one.
pub(crate) fn path_to(at: &Located<'_>) -> PathBuf {
    at.start().map_or_else(|| at.path.to_owned(), |dir| Path::new(&link_to(dir)).join(at.path))
}

/// Writes `slices` at `at`, and returns the number of bytes written.
pub(crate) fn write_slices(
    file: &File,
    slices: &[IoSlice<'_>],
    at: u64,
    through: Through,
    dont_cache: bool,
) -> io::Result<usize> {
    let mut flags = if dont_cache { DONT_CACHE } else { ReadWriteFlags::empty() };
    if through == Through::Data {
        match rustix::io::pwritev2(file, slices, at, flags | ReadWriteFlags::DSYNC) {
            // Fall back to a write followed by a sync.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            result => return Ok(result?),
        }
    }
    let written = loop {
        if flags.is_empty() {
            break rustix::io::pwritev(file, slices, at)?;
        }
        match rustix::io::pwritev2(file, slices, at, flags) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => flags = ReadWriteFlags::empty(),
            result => break result?,
        }
    };
    if through == Through::Data {
        count_sync_call();
        file.sync_data()?;
    }
    Ok(written)
}

/// Reads the leading bytes at `at` that are in memory, without waiting for the device. Returns their number.
pub(crate) fn read_cached(
    file: &File,
    file_system: FileSystem,
    into: &mut [u8],
    at: u64,
) -> io::Result<usize> {
    // Both of these file systems reject `RWF_NOWAIT`.
    let cached = match file_system {
        FileSystem::Tmpfs => into.len(),
        FileSystem::Overlay => {
            let pages = resident_pages(file, &(at..at + into.len() as u64))?;
            let leading = pages.take_while(|&is_resident| is_resident).count() as u64;
            let bytes = (leading * page_size()).saturating_sub(at % page_size());
            into.len().min(bytes as usize)
        }
        _ => return Ok(rustix::io::preadv2(file, &mut [IoSliceMut::new(into)], at, ReadWriteFlags::NOWAIT)?),
    };

    if cached == 0 { Ok(0) } else { Ok(rustix::io::pread(file, &mut into[..cached], at)?) }
}

/// Returns the number of pages of the non-empty `range` that are in the page cache.
pub(crate) fn cached_pages(file: &File, file_system: FileSystem, range: &Range<u64>) -> io::Result<u64> {
    if file_system.owns_pages()
        && let Ok(pages) = syscalls::cachestat(file, range)
    {
        return Ok(pages);
    }
    Ok(resident_pages(file, range)?.filter(|&is_resident| is_resident).count() as u64)
}

/// Returns for each page of `range` whether it is in the page cache. Fails if the kernel hides that.
fn resident_pages(file: &File, range: &Range<u64>) -> io::Result<impl Iterator<Item = bool> + use<>> {
    count_other_calls(1);
    if !rustix::fs::fcntl_getfl(file)?.contains(OFlags::RDWR) {
        count_other_calls(2);
        let user = rustix::process::geteuid();
        if file.metadata()?.uid() != user.as_raw() && !user.is_root() && !can_reopen_writable(file) {
            return Err(Errno::PERM.into());
        }
    }
    syscalls::mincore(file, range)
}

/// Returns whether `file` is known to be the only open description of its inode in any process. Maps count as descriptions.
pub(crate) fn is_only_opener(file: &File) -> bool {
    file_system(file).owns_pages() && syscalls::can_lease(file)
}

/// Returns a path that leads to `file`, even after a rename.
fn link_to(file: &File) -> String {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd())
}

/// Returns whether `/proc` is mounted and the process may write to `file`.
pub(crate) fn can_reopen_writable(file: &File) -> bool {
    count_other_calls(1);
    rustix::fs::accessat(CWD, link_to(file), Access::WRITE_OK, AtFlags::EACCESS).is_ok()
}

/// Gives the descriptor `file` write access. It keeps its number, its cache mode and its [`mark`].
pub(crate) fn reopen_writable(file: &File) -> io::Result<()> {
    count_other_calls(4);
    let cache_mode = rustix::fs::fcntl_getfl(file)? & OFlags::DIRECT;
    let flags = cache_mode | OFlags::RDWR | OFlags::CLOEXEC;

    let writable = retry_on_intr(|| rustix::fs::open(link_to(file), flags, Mode::empty()))?;
    mark::copy(file.as_fd(), writable.as_fd());
    syscalls::replace_description(file, &writable.into())
}

/// Passes a hint about `range` to the kernel.
pub(crate) fn advise(file: &File, range: &Range<u64>, advice: Advice) -> io::Result<()> {
    let advice = match advice {
        Advice::Normal => OsAdvice::Normal,
        Advice::Sequential => OsAdvice::Sequential,
        Advice::Random => OsAdvice::Random,
        Advice::WillNeed => OsAdvice::WillNeed,
        Advice::DontNeed => OsAdvice::DontNeed,
        Advice::Background | Advice::WillWrite => return Ok(()),
        Advice::WriteBack => return syscalls::write_back(file, range),
    };
    // The system call treats a length of 0 as "to the end of the file".
    if let Some(size) = std::num::NonZeroU64::new(range.end.saturating_sub(range.start)) {
        count_other_calls(1);
        rustix::fs::fadvise(file, range.start, Some(size), advice)?;
    }
    Ok(())
}

/// Allocates `size` bytes at `at` without writing them.
pub(crate) fn allocate(file: &File, at: u64, size: u64, how: Reserve) -> io::Result<()> {
    let flags = if how == Reserve::Blocks { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
    count_other_calls(1);
    Ok(rustix::fs::fallocate(file, flags, at, size)?)
}

/// Sends up to `count` bytes from position `at`, and advances it.
pub(crate) fn sendfile(
    to: BorrowedFd<'_>,
    from: BorrowedFd<'_>,
    at: &mut u64,
    count: usize,
) -> Result<usize, Errno> {
    rustix::fs::sendfile(to, from, Some(at), count)
}

/// Seeks to the first position from `at` that is not in a hole.
pub(crate) fn seek_data(file: BorrowedFd<'_>, at: u64) -> Result<u64, Errno> {
    rustix::fs::seek(file, SeekFrom::Data(at))
}

/// Reopens `file` at its location with `O_DIRECT`. Also returns the alignment that writes require.
pub(crate) fn open_direct(file: &File, at: &Located<'_>, writable: bool) -> io::Result<(File, Align)> {
    let refused = |probe, error: io::Error| match Errno::from_io_error(&error) {
        Some(Errno::INVAL | Errno::OPNOTSUPP) => no_direct(probe, error.raw_os_error()),
        _ => error,
    };
    let reported = reported_alignment(file)?;
    let access = if writable { OFlags::RDWR } else { OFlags::RDONLY };
    let direct = at.open(access | OFlags::DIRECT).map_err(|error| refused("open(O_DIRECT)", error))?;
    let align = match reported {
        Some(align) => align,
        None => probed_alignment(&direct).map_err(|error| refused("pread(O_DIRECT)", error))?,
    };
    Ok((direct, align))
}

/// Returns the length of a file without reading its times.
///
/// From Linux 6.13, reading them makes the next write store a new time, which dirties the inode and slows the next sync.
/// Source: Linux `Documentation/filesystems/multigrain-ts.rst`.
pub(crate) fn file_len(file: &File) -> io::Result<u64> {
    match rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::SIZE) {
        Ok(stat) if stat.stx_mask & StatxFlags::SIZE.bits() != 0 => Ok(stat.stx_size),
        _ => Ok(file.metadata()?.len()),
    }
}

/// Returns the device and inode number of an open file. Like [`file_len`], it does not read the times.
pub(crate) fn inode_of(file: BorrowedFd<'_>) -> io::Result<(u64, u64)> {
    inode(file, Path::new(""), AtFlags::EMPTY_PATH)
}

/// Works like [`inode_of`] for the file at `path`.
pub(crate) fn inode_at(path: &Path) -> io::Result<(u64, u64)> {
    inode(CWD, path, AtFlags::empty())
}

fn inode(from: BorrowedFd<'_>, path: &Path, flags: AtFlags) -> io::Result<(u64, u64)> {
    match rustix::fs::statx(from, path, flags, StatxFlags::INO) {
        Ok(stat) => Ok((rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino)),
        // Old kernels and some containers lack `statx`.
        Err(_) => Ok(rustix::fs::statat(from, path, flags).map(|stat| (stat.st_dev, stat.st_ino))?),
    }
}

/// Returns the alignment from `statx(2)`, or `None` if it is not reported, as on btrfs and before Linux 6.1.
fn reported_alignment(file: &File) -> io::Result<Option<Align>> {
    let reported = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .ok()
        .filter(|stat| stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0)
        .map(|stat| [stat.stx_dio_offset_align, stat.stx_dio_mem_align].map(NonZeroU32::new));
    match reported {
        // This crate's buffers cannot meet a stricter alignment than `ALIGN`.
        Some([Some(offset), Some(memory)]) if memory.get() as usize <= ALIGN => {
            Ok(Some(Align::new(offset, memory, offset)))
        }
        // tmpfs would pass the probe: it accepts `O_DIRECT` and still caches.
        None if file_system(file) != FileSystem::Tmpfs => Ok(None),
        _ => Err(no_direct("statx(STATX_DIOALIGN)", None)),
    }
}

/// Tries a direct read of one file system block, which is a multiple of the sector size. Success with a smaller
/// size would prove nothing, because some file systems serve unaligned requests from the page cache.
fn probed_alignment(direct: &File) -> io::Result<Align> {
    let block = block_size(direct.metadata()?.blksize()).next_power_of_two();
    let mut buffer = shared_buffer(block as usize);
    retry_on_intr(|| rustix::io::pread(direct, &mut buffer[..], 0))?;
    let [block, memory] = [block, ALIGN as u32].map(|size| NonZeroU32::new(size).expect("a power of two"));
    Ok(Align::new(block, memory, block))
}

fn no_direct(probe: &'static str, errno: Option<i32>) -> io::Error {
    let remedy = "use a file system with direct I/O (ext4, XFS, btrfs), or a backend without +direct";
    Unavailable { what: "direct", probe, errno, remedy }.into()
}

/// Checks that `file` supports `RWF_DONTCACHE` by reading one byte with that flag.
pub(crate) fn dont_cache(file: &File) -> io::Result<()> {
    let mut byte = [0; 1];
    match rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut byte)], 0, DONT_CACHE) {
        Ok(_) => Ok(()),
        Err(errno @ (Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL)) => {
            let remedy = "use Linux 6.14 or later and a file system that supports it (ext4, XFS), or a backend \
                          without +dontcache";
            let errno = Some(errno.raw_os_error());
            Err(Unavailable { what: "dontcache", probe: "preadv2(RWF_DONTCACHE)", errno, remedy }.into())
        }
        Err(errno) => Err(errno.into()),
    }
}

/// Returns the type of the file system from `statfs(2)`.
pub(crate) fn file_system(file: &File) -> FileSystem {
    count_other_calls(1);
    file_system_from(rustix::fs::fstatfs(file))
}

/// Works like [`file_system`] for the file at a location.
pub(crate) fn file_system_at(at: &Located<'_>) -> FileSystem {
    match at.start() {
        None => file_system_from(rustix::fs::statfs(at.path)),
        Some(_) => at.open(HANDLE).map_or(FileSystem::Other, |file| file_system(&file)),
    }
}

/// Returns the major and minor version of the kernel, if it was built with transparent huge pages, which large folios need.
///
/// Source: Linux, `mapping_set_folio_order_range`.
pub(crate) fn linux_with_huge_pages() -> Option<(u32, u32)> {
    rustix::fs::stat("/sys/kernel/mm/transparent_hugepage").ok()?;

    let system = rustix::system::uname();
    let mut numbers = system.release().to_str().ok()?.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns the POSIX access ACL of `path` in the kernel's format, if it has more entries than the mode.
pub(crate) fn access_acl(path: &Path) -> io::Result<Option<Vec<u8>>> {
    /// `XATTR_SIZE_MAX`.
    const BYTES_MAX: usize = 64 << 10;

    let mut bytes = Vec::with_capacity(BYTES_MAX);
    match rustix::fs::getxattr(path, "system.posix_acl_access", rustix::buffer::spare_capacity(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns whether this process may use the blocks that a file system reserves for root.
///
/// Source: Linux, `ext4_has_free_clusters`, which requires the host's root or a capability in the initial user namespace.
pub(crate) fn is_host_root() -> bool {
    // The host's root owns `/proc`. A user namespace shows it as 0 only if its own root is that user.
    static OWNS_PROC: LazyLock<bool> =
        LazyLock::new(|| rustix::fs::stat("/proc").is_ok_and(|proc| proc.st_uid == 0));
    rustix::process::geteuid().is_root() && *OWNS_PROC
}

fn file_system_from(stat: Result<StatFs, Errno>) -> FileSystem {
    // The field's type depends on the target, and only its low 32 bits are used.
    match stat.map(|stat| i128::from(stat.f_type) as u32) {
        Ok(0xef53) => FileSystem::Ext4,
        Ok(0x5846_5342) => FileSystem::Xfs,
        Ok(0x9123_683e) => FileSystem::Btrfs,
        Ok(0x0102_1994) => FileSystem::Tmpfs,
        Ok(0x794c_7630) => FileSystem::Overlay,
        _ => FileSystem::Other,
    }
}

/// Fails unless a store to a populated map of `file` is sure to need no further disk space.
pub(crate) fn check_mapped_writes(file: &File) -> io::Result<()> {
    /// `FS_EXTENT_FL`, which only ext4 reports. overlayfs hides the type of its upper file system, but not this flag.
    const HAS_EXTENTS: u32 = 0x8_0000;
    static CAN_POPULATE: crate::sync::real::OnceLock<Result<(), Option<i32>>> =
        crate::sync::real::OnceLock::new();

    let file_system = file_system(file);
    let overwrites_in_place = match file_system {
        FileSystem::Overlay => {
            rustix::fs::ioctl_getflags(file).is_ok_and(|flags| flags.bits() & HAS_EXTENTS != 0)
        }
        other => other == FileSystem::Tmpfs || other.overwrites_in_place(),
    };
    if !overwrites_in_place {
        let remedy = if file_system == FileSystem::Overlay {
            "this is overlayfs, which hides whether a full disk could raise SIGBUS unless its upper layer is on ext4, so \
             mount a volume here, or use the std backend"
        } else {
            "a full disk could raise SIGBUS here, so use ext4, XFS or tmpfs, or the std backend"
        };
        return Err(Unavailable { what: "mmap", probe: "the file system", errno: None, remedy }.into());
    }

    if let Err(errno) = *CAN_POPULATE.get_or_init(|| probe_populate(populate)) {
        let remedy = "use Linux 5.14 or later, or the std backend";
        return Err(Unavailable { what: "mmap", probe: "madvise(MADV_POPULATE_WRITE)", errno, remedy }.into());
    }
    Ok(())
}

/// Fails if `populate` is rejected, with that error number, or if it has no effect.
///
/// Some versions of Oracle's UEK accept the number of the advice as `MADV_DONTEXEC`.
fn probe_populate(populate: fn(&memmap2::MmapRaw) -> io::Result<()>) -> Result<(), Option<i32>> {
    // A lack of memory says nothing about the kernel.
    let Ok(map) = memmap2::MmapMut::map_anon(1).map(memmap2::MmapRaw::from) else { return Ok(()) };

    match populate(&map) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Err(error.raw_os_error()),
        Ok(()) if resident_mask(&map, 0).is_ok_and(|mask| mask == 0) => Err(None),
        _ => Ok(()),
    }
}

/// Makes all pages of `map` present and writable, and returns an error where a store would raise `SIGBUS` (madvise(2)).
pub(crate) fn populate(map: &memmap2::MmapRaw) -> io::Result<()> {
    map.advise(memmap2::Advice::PopulateWrite)
}

/// Returns the start of the first hole at or after `from`. The end of the file counts as one.
pub(crate) fn next_hole(file: &File, from: u64) -> Option<u64> {
    count_other_calls(1);
    rustix::fs::seek(file, SeekFrom::Hole(from)).ok()
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn advice_that_is_accepted_must_also_populate() {
        assert_eq!(probe_populate(|map| map.advise(memmap2::Advice::Normal)), Err(None));
        assert_eq!(probe_populate(|_| Err(Errno::INVAL.into())), Err(Some(libc::EINVAL)));
        assert_eq!(probe_populate(memmap2::MmapRaw::lock), Ok(()));
    }
}
