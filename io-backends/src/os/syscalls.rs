//! System calls for which there is no safe wrapper.

use std::io;
#[cfg(not(portable))]
use std::{fs::File, ops::Range, os::fd::AsRawFd};

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

#[cfg(not(portable))]
use crate::os::{activity::count_other_calls, lock::LockMode};

/// Atomically replaces the `len` bytes at `base` with private zero pages.
///
/// # Safety
/// The range must be page-aligned and within one mapping that stays mapped during the call. All references
/// into it must be to atomics.
pub(crate) unsafe fn detach(base: *mut u8, len: usize, writable: bool) -> io::Result<()> {
    let protection = if writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
    let flags = MapFlags::PRIVATE | MapFlags::FIXED;
    // SAFETY: the caller guarantees that `MAP_FIXED` replaces only pages of its own mapping.
    let mapped = unsafe { mmap_anonymous(base.cast(), len, protection, flags) };
    mapped.map(drop).map_err(io::Error::from)
}

/// Atomically makes the descriptor `file` refer to the open file description of `with`.
#[cfg(not(portable))]
pub(crate) fn replace_description(file: &File, with: &File) -> io::Result<()> {
    // SAFETY: both descriptors are open, and stay open with their owners. The call takes no pointers.
    let result = unsafe { libc::dup3(with.as_raw_fd(), file.as_raw_fd(), libc::O_CLOEXEC) };
    if result >= 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Starts write-back of the range with `sync_file_range(2)`, without waiting for it.
#[cfg(not(portable))]
pub(crate) fn write_back(file: &File, range: &Range<u64>) -> io::Result<()> {
    sync_file_range(file, range, libc::SYNC_FILE_RANGE_WRITE)
}

/// Waits for the running write-back of the range, then starts that of the pages which are dirty again.
///
/// An error is not reported again by a later sync of `file`.
#[cfg(not(portable))]
pub(crate) fn await_write_back(file: &File, range: &Range<u64>) -> io::Result<()> {
    sync_file_range(file, range, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
}

/// Writes the range and waits for it, without flushing the device's cache. An error is not reported again by a later sync of `file`.
///
/// With all three flags, Linux submits the writes as those of a sync. It throttles any others heavily while the device has reads.
#[cfg(not(portable))]
pub(crate) fn complete_write_back(file: &File, range: &Range<u64>) -> io::Result<()> {
    let waits = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_file_range(file, range, waits | libc::SYNC_FILE_RANGE_WRITE)
}

#[cfg(not(portable))]
fn sync_file_range(file: &File, range: &Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    // Skip empty ranges: the system call treats length 0 as "to the end of the file".
    let size = range.end.saturating_sub(range.start);
    let (Ok(at), Ok(size @ 1..)) = (i64::try_from(range.start), i64::try_from(size)) else { return Ok(()) };
    count_other_calls(1);
    // SAFETY: the descriptor is open, and the call takes no pointers.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), at, size, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Writes all dirty pages of the file and waits for them, without flushing the device's cache.
///
/// This is a side effect of `FIEMAP_FLAG_SYNC`. overlayfs forwards that call, and ignores `sync_file_range(2)`.
#[cfg(not(portable))]
pub(crate) fn write_dirty_pages(file: &File) -> io::Result<()> {
    /// `struct fiemap` without its array of extents.
    #[repr(C)]
    #[derive(Default)]
    struct Fiemap {
        start: u64,
        length: u64,
        flags: u32,
        mapped_extents: u32,
        extent_count: u32,
        reserved: u32,
    }
    const FS_IOC_FIEMAP: rustix::ioctl::Opcode = rustix::ioctl::opcode::read_write::<Fiemap>(b'f', 11);
    const FIEMAP_FLAG_SYNC: u32 = 1;

    let mut request = Fiemap { length: 1, flags: FIEMAP_FLAG_SYNC, ..Fiemap::default() };
    count_other_calls(1);
    // SAFETY: the descriptor is open. With an extent count of 0, the kernel accesses only `request`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut request) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns a bit for each of the 64 pages of `map` from `first_page` on, which is set if the page is in memory.
#[cfg(not(portable))]
pub(crate) fn resident_mask(map: &memmap2::MmapRaw, first_page: usize) -> io::Result<u64> {
    let page = crate::os::mmap::page_size() as usize;
    let start = first_page * page;
    assert!(start < map.len(), "the first page is within the mapping");
    let mut pages = [0_u8; u64::BITS as usize];
    let len = (map.len() - start).min(pages.len() * page);

    count_other_calls(1);
    // SAFETY: the range is within the mapping, and `pages` has one byte for each of its pages.
    let result =
        unsafe { libc::mincore(map.as_mut_ptr().wrapping_add(start).cast(), len, pages.as_mut_ptr()) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(pages.iter().rev().fold(0, |mask, page| (mask << 1) | u64::from(page & 1)))
}

/// Returns the number of pages of the non-empty `range` in the page cache, according to `cachestat(2)` of Linux 6.5.
#[cfg(not(portable))]
pub(crate) fn cachestat(file: &File, range: &Range<u64>) -> io::Result<u64> {
    /// `libc` exports it for only some targets. MIPS has no call with this number, and fails it.
    const SYS_CACHESTAT: libc::c_long = 451;
    debug_assert!(!range.is_empty(), "a length of 0 means the whole file");

    let request = [range.start, range.end - range.start];
    let mut counts = [0_u64; 5];
    count_other_calls(1);
    // SAFETY: the descriptor is open, and the arrays have the layouts of `struct cachestat_range` and `struct cachestat`.
    let result =
        unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), request.as_ptr(), counts.as_mut_ptr(), 0) };
    if result == 0 { Ok(counts[0]) } else { Err(io::Error::last_os_error()) }
}

/// Returns for each page of `range` whether it is in the page cache, according to `mincore(2)`.
///
/// The kernel reports every page as cached if the process neither owns the file nor may write to it.
#[cfg(not(portable))]
pub(crate) fn mincore(file: &File, range: &Range<u64>) -> io::Result<impl Iterator<Item = bool> + use<>> {
    let page = crate::os::mmap::page_size();
    let start = range.start / page * page;
    let len = usize::try_from(range.end.saturating_sub(start)).map_err(io::Error::other)?;

    // `mmap` and `munmap`.
    count_other_calls(2);
    let map = memmap2::MmapOptions::new().offset(start).len(len).map_raw_read_only(file)?;
    resident_pages(&map, len)
}

/// Returns whether all pages in the first `len` bytes of `map` are in the page cache.
#[cfg(not(portable))]
pub(crate) fn is_resident(map: &memmap2::MmapRaw, len: usize) -> io::Result<bool> {
    Ok(resident_pages(map, len)?.all(|is_resident| is_resident))
}

/// Returns for each page in the first `len` bytes of `map` whether it is in the page cache.
#[cfg(not(portable))]
fn resident_pages(map: &memmap2::MmapRaw, len: usize) -> io::Result<impl Iterator<Item = bool> + use<>> {
    assert!(len <= map.len(), "the pages are within the mapping");
    let mut pages = vec![0_u8; len.div_ceil(crate::os::mmap::page_size() as usize)];

    count_other_calls(1);
    // SAFETY: the mapping has `len` bytes, and `pages` has one byte for each of their pages. The kernel rejects an
    // address that is not page-aligned.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), len, pages.as_mut_ptr()) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(pages.into_iter().map(|page| page & 1 == 1))
}

/// Returns whether the kernel grants a write lease on `file`, and releases that lease.
#[cfg(not(portable))]
pub(crate) fn can_lease(file: &File) -> bool {
    /// Not exported by `libc`.
    const F_SETSIG: libc::c_int = 10;
    // SAFETY: the descriptor is open, and these commands take an integer.
    let fcntl = |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) == 0 };
    // The kernel grants a write lease only to a sole opener. Breaking it sends a signal, so select one that is ignored.
    fcntl(F_SETSIG, libc::SIGURG)
        && fcntl(libc::F_SETLEASE, libc::F_WRLCK)
        && fcntl(libc::F_SETLEASE, libc::F_UNLCK)
}

/// Takes an open-file-description lock on the whole file without waiting. `None` releases it.
#[cfg(not(portable))]
pub(crate) fn set_lock(file: &File, mode: Option<LockMode>) -> io::Result<()> {
    lock_command(file, libc::F_OFD_SETLK, mode, 0..0).map(drop)
}

/// Returns whether another open file description or process has an exclusive lock on the file.
#[cfg(not(portable))]
pub(crate) fn has_exclusive_lock(file: &File) -> io::Result<bool> {
    Ok(lock_command(file, libc::F_OFD_GETLK, Some(LockMode::Shared), 0..0)?.0 == libc::F_WRLCK)
}

/// Works like [`set_lock`] for a range that is not empty.
#[cfg(not(portable))]
pub(crate) fn set_range_lock(
    file: impl AsRawFd,
    mode: Option<LockMode>,
    range: Range<u64>,
) -> io::Result<()> {
    lock_command(&file, libc::F_OFD_SETLK, mode, range).map(drop)
}

/// Returns the start of a lock in `range` that another open file description or process holds.
#[cfg(not(portable))]
pub(crate) fn first_locked(file: impl AsRawFd, range: Range<u64>) -> io::Result<Option<u64>> {
    let (kind, start) = lock_command(&file, libc::F_OFD_GETLK, Some(LockMode::Exclusive), range)?;
    Ok((kind != libc::F_UNLCK).then_some(start))
}

/// Runs `F_OFD_SETLK` or `F_OFD_GETLK`, and returns the resulting lock's type and start. `0..0` is the whole file.
#[cfg(not(portable))]
fn lock_command(
    file: &impl AsRawFd,
    command: libc::c_int,
    mode: Option<LockMode>,
    range: Range<u64>,
) -> io::Result<(libc::c_int, u64)> {
    // The kernel expects 64-bit offsets, which glibc's `flock` lacks on 32-bit targets.
    #[cfg(not(target_env = "gnu"))]
    use libc::flock;
    #[cfg(target_env = "gnu")]
    use libc::flock64 as flock;

    // SAFETY: `flock` consists of integers, for which zero is valid.
    let mut lock: flock = unsafe { std::mem::zeroed() };
    lock.l_start = range.start.cast_signed();
    lock.l_len = (range.end - range.start).cast_signed();
    lock.l_type = match mode {
        Some(LockMode::Shared) => libc::F_RDLCK,
        Some(LockMode::Exclusive) => libc::F_WRLCK,
        None => libc::F_UNLCK,
    } as libc::c_short;
    // SAFETY: the descriptor is open, and both commands access only `lock`, which outlives the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if result == 0 {
        Ok((lock.l_type.into(), lock.l_start.cast_unsigned()))
    } else {
        Err(io::Error::last_os_error())
    }
}
