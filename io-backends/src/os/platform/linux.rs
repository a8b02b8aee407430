//! System calls and feature probes for Linux.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU32;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Advice as OsAdvice, AtFlags, FallocateFlags, OFlags, SeekFrom, StatxFlags};
use rustix::io::{Errno, ReadWriteFlags, retry_on_intr};

use crate::align::Align;
use crate::op::{Advice, Reserve, Through};
use crate::os::activity::count_sync_call;
use crate::os::aligned_buf::{ALIGN, Pool};
use crate::os::direct_io::block_size;
use crate::os::probe::Unavailable;
use crate::os::syscalls;
pub(crate) use crate::os::syscalls::{await_write_back, is_cached, is_only_opener, is_resident, set_lock};

/// `RWF_DONTCACHE`, Linux 6.14.
const DONT_CACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);

/// File system types from `statfs(2)`.
const EXT4: u32 = 0xef53;
const XFS: u32 = 0x5846_5342;
const TMPFS: u32 = 0x0102_1994;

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
pub(crate) fn read_cached(file: &File, into: &mut [u8], at: u64) -> io::Result<usize> {
    match rustix::io::preadv2(file, &mut [IoSliceMut::new(into)], at, ReadWriteFlags::NOWAIT) {
        // tmpfs has no device, and rejects the flag.
        Err(Errno::OPNOTSUPP) if file_system(file) == Some(TMPFS) => Ok(rustix::io::pread(file, into, at)?),
        result => Ok(result?),
    }
}

/// Passes a hint about `range` to the kernel.
pub(crate) fn advise(file: &File, range: &Range<u64>, advice: Advice) -> io::Result<()> {
    let advice = match advice {
        Advice::Normal => OsAdvice::Normal,
        Advice::Sequential => OsAdvice::Sequential,
        Advice::Random => OsAdvice::Random,
        Advice::WillNeed => OsAdvice::WillNeed,
        Advice::DontNeed => OsAdvice::DontNeed,
        Advice::Background => return Ok(()),
        Advice::WriteBack => return syscalls::write_back(file, range),
    };
    // The system call treats a length of 0 as "to the end of the file".
    if let Some(size) = std::num::NonZeroU64::new(range.end.saturating_sub(range.start)) {
        rustix::fs::fadvise(file, range.start, Some(size), advice)?;
    }
    Ok(())
}

/// Allocates `size` bytes at `at` without writing them.
pub(crate) fn allocate(file: &File, at: u64, size: u64, how: Reserve) -> io::Result<()> {
    let flags = if how == Reserve::Blocks { FallocateFlags::KEEP_SIZE } else { FallocateFlags::empty() };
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

/// Reopens `file`, located at `path`, with `O_DIRECT`. Also returns the alignment that writes require.
pub(crate) fn open_direct(file: &File, path: &Path) -> io::Result<(File, Align)> {
    let refused = |probe, error: io::Error| match Errno::from_io_error(&error) {
        Some(Errno::INVAL | Errno::OPNOTSUPP) => no_direct(probe, error.raw_os_error()),
        _ => error,
    };
    let reported = reported_alignment(file)?;
    let direct = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(path)
        .map_err(|error| refused("open(O_DIRECT)", error))?;
    let align = match reported {
        Some(align) => align,
        None => probed_alignment(&direct).map_err(|error| refused("pread(O_DIRECT)", error))?,
    };
    Ok((direct, align))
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
        None if file_system(file) != Some(TMPFS) => Ok(None),
        _ => Err(no_direct("statx(STATX_DIOALIGN)", None)),
    }
}

/// Tries a direct read of one file system block, which is a multiple of the sector size. Success with a smaller
/// size would prove nothing, because some file systems serve unaligned requests from the page cache.
fn probed_alignment(direct: &File) -> io::Result<Align> {
    let block = block_size(direct.metadata()?.blksize()).next_power_of_two();
    let mut buffer = Arc::new(Pool::default()).take(block as usize);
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

/// Returns whether preallocating blocks speeds up buffered writes, which was measured only on ext4. XFS
/// preallocates by itself, and on tmpfs it would consume memory.
pub(crate) fn benefits_from_preallocation(file: &File) -> bool {
    file_system(file) == Some(EXT4)
}

/// Returns whether the file system is known to sync an overwrite without allocating blocks.
pub(crate) fn overwrites_in_place(file: &File) -> bool {
    matches!(file_system(file), Some(EXT4 | XFS))
}

fn file_system(file: &File) -> Option<u32> {
    u32::try_from(i128::from(rustix::fs::fstatfs(file).ok()?.f_type)).ok()
}
