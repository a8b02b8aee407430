//! Detects kernel and file system features with system calls instead of version checks.

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::io;
use std::io::IoSliceMut;
use std::num::NonZeroU32;

use rustix::fs::StatxFlags;
use rustix::io::{Errno, ReadWriteFlags};

use crate::align::Align;

/// `RWF_DONTCACHE`, Linux 6.14.
pub(crate) const DONT_CACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);

/// File system types from `statfs(2)`.
const EXT4: u32 = 0xef53;
const XFS: u32 = 0x5846_5342;

/// An error indicating that a requested I/O feature is not available on this system.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unavailable {
    /// The requested feature, such as `"io_uring"`, `"direct"` or `"dontcache"`.
    pub what: &'static str,
    /// The system call that was used to test for the feature.
    pub probe: &'static str,
    /// The call's error number, or `None` if it succeeded but did not report support.
    pub errno: Option<i32>,
    /// Advice on how to enable the feature or do without it.
    pub remedy: &'static str,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is unavailable: {} ", self.what, self.probe)?;
        match self.errno {
            Some(errno) => write!(f, "failed with {}", io::Error::from_raw_os_error(errno))?,
            None => f.write_str("does not report support")?,
        }
        write!(f, "; {}", self.remedy)
    }
}

impl Error for Unavailable {}

impl From<Unavailable> for io::Error {
    fn from(unavailable: Unavailable) -> Self {
        io::Error::new(io::ErrorKind::Unsupported, unavailable)
    }
}

/// Returns the error for a file system without direct I/O.
pub(crate) fn no_direct(probe: &'static str, source: Option<io::Error>) -> io::Error {
    let errno = source.and_then(|error| error.raw_os_error());
    let remedy = "use Linux 6.1 or later and a file system with direct I/O (ext4, XFS), or a backend \
                  without +direct";
    Unavailable { what: "direct", probe, errno, remedy }.into()
}

/// Returns the alignment required for direct writes to `file`.
///
/// # Errors
/// Fails if the file system does not report support for direct I/O.
pub(crate) fn direct_alignment(file: &File) -> io::Result<Align> {
    const PROBE: &str = "statx(STATX_DIOALIGN)";
    let flags = rustix::fs::AtFlags::EMPTY_PATH;
    let stat = rustix::fs::statx(file, "", flags, StatxFlags::DIOALIGN)
        .map_err(|errno| no_direct(PROBE, Some(errno.into())))?;
    let known = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
    let (offset, memory) = (stat.stx_dio_offset_align, stat.stx_dio_mem_align);
    match (NonZeroU32::new(offset), NonZeroU32::new(memory)) {
        // This crate's buffers cannot meet a stricter alignment than `ALIGN`.
        (Some(offset), Some(memory)) if known && memory.get() as usize <= crate::os::aligned_buf::ALIGN => {
            Ok(Align::new(offset, memory, offset))
        }
        _ => Err(no_direct(PROBE, None)),
    }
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

/// Returns the type of the file system, on Linux only.
fn file_system(file: &File) -> Option<u32> {
    #[cfg(target_os = "linux")]
    {
        rustix::fs::fstatfs(file).ok()?.f_type.try_into().ok()
    }
    #[cfg(not(target_os = "linux"))]
    {
        let _ = file;
        None
    }
}
