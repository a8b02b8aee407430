//! Compares cached bytes with the device by direct reads, which need no eviction and leave the cache warm.
//!
//! Many file systems serve some `O_DIRECT` reads from the cache without a notice. This module therefore trusts only ext4 and XFS,
//! and only if the kernel reports that it has direct I/O for the file.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use super::PIECE;
use crate::RawFile;
use crate::os::direct_io::Direct;
use crate::os::file_read::FileRead;

/// The smallest block size of ext4.
const BLOCK_MIN: usize = 1024;

/// A descriptor whose reads come from the device.
pub(super) struct Device(Direct);

impl Device {
    /// Opens `file` for direct reads, if they are certain to bypass the cache.
    pub(super) fn of(file: &dyn RawFile) -> Option<Device> {
        let file = File::from(file.as_fd()?.try_clone_to_owned().ok()?);
        open_direct(&file).map(Device)
    }

    /// Returns whether the device is certain to hold the cached `range` of `file`. `piece` is a buffer.
    pub(super) fn confirms(&self, file: &dyn RawFile, range: &Range<u64>, piece: &mut Vec<u8>) -> bool {
        // Whole blocks, so that each piece starts at one.
        let start = range.start / BLOCK_MIN as u64 * BLOCK_MIN as u64;
        let len = (range.end - start) as usize;

        let read =
            FileRead::direct(Arc::clone(self.0.file()), file.path().into(), start, len, self.0.align());
        let Some(stored) = read.run().into_bytes().ok().filter(|stored| stored.len() == len) else {
            return false;
        };

        piece.resize(PIECE.min(len), 0);
        stored.chunks(PIECE).zip((start..).step_by(PIECE)).all(|(stored, at)| {
            let cached = &mut piece[..stored.len()];
            !has_zero_block(stored)
                && file.read_at(cached, at).is_ok_and(|count| count == stored.len())
                && cached == stored
        })
    }
}

/// Returns whether a block has only zeros, as one does whose first write has failed. Its page must be evicted, because ext4 could
/// treat the block as initialized in a later write.
fn has_zero_block(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK_MIN).any(|block| block.iter().all(|&byte| byte == 0))
}

#[cfg(target_os = "linux")]
fn open_direct(file: &File) -> Option<Direct> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{AtFlags, StatxFlags, statx};

    use crate::os::file_system::FileSystem;
    use crate::os::platform;

    if !matches!(platform::file_system(file), FileSystem::Ext4 | FileSystem::Xfs) {
        return None;
    }

    // The alignment is 0 where ext4 uses the cache, as with `data=journal`. Linux before 6.1 reports none.
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    if stat.stx_mask & StatxFlags::DIOALIGN.bits() == 0 || stat.stx_dio_offset_align == 0 {
        return None;
    }

    let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
    Direct::of(file, &crate::os::located::Located::plain(path.as_ref()), false).ok()
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_: &File) -> Option<Direct> {
    None
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::OpenHow;

    #[test]
    fn only_equal_bytes_without_a_block_of_zeros_are_confirmed() {
        let (dir, backend) = (tempfile::tempdir().unwrap(), crate::open("std").unwrap());
        let create = |name: &str, contents: &[u8]| {
            let path = dir.path().join(name);
            backend.names().write(&path, contents, true).unwrap();
            backend.open(&path, OpenHow::Write).unwrap()
        };

        let mut contents = vec![7; 3 * PIECE + 100];
        contents[..BLOCK_MIN].fill(0);
        let stored = create("stored", &contents);
        let Some(device) = Device::of(&*stored) else {
            return println!("SKIPPED: the temporary directory has no reliable direct I/O");
        };

        // A second file stands for a cache that differs in its last byte.
        *contents.last_mut().unwrap() = 8;
        let changed = create("changed", &contents);

        let end = contents.len() as u64;
        let confirms = |cache: &dyn RawFile, range| device.confirms(cache, &range, &mut Vec::new());
        assert!(confirms(&*stored, 1500..end));
        assert!(confirms(&*changed, 1500..end - 1));
        assert!(!confirms(&*changed, 1500..end), "a changed byte");
        assert!(!confirms(&*stored, 1000..end), "a block of zeros");
        assert!(!confirms(&*stored, 1500..end + 1), "a short file");
    }
}
