//! A second descriptor for a file, opened for direct I/O.
//!
//! Unaligned writes use the page cache. The kernel keeps both paths coherent unless they write to the same page
//! concurrently.
//!
//! The alignment comes from `statx(2)`.
//! If `statx` reports nothing, as on btrfs, the alignment is the file system's block size, at least 4 KiB, and a direct read probes for support.
//! Such a file system may still cache the data. tmpfs always does, and is refused.

use std::fs::File;
use std::io;
use std::num::NonZeroU32;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use rustix::io::Errno;

use crate::align::Align;
use crate::op::Gather;
use crate::os::aligned_buf::ALIGN;
use crate::os::located::Located;
use crate::os::platform;

/// Clamps the block size that a file system reports to a useful range.
pub(crate) fn block_size(reported: u64) -> u32 {
    reported.clamp(4096, 64 << 10) as u32
}

#[derive(Debug)]
pub(crate) struct Direct {
    file: Arc<File>,
    align: Align,
}

impl Direct {
    /// Reopens `file` at its location with `O_DIRECT`.
    ///
    /// # Errors
    /// Fails with kind `Unsupported` if the file system has no direct I/O.
    pub(crate) fn of(file: &File, at: &Located<'_>, writable: bool) -> io::Result<Self> {
        let (direct, align) = platform::open_direct(file, at, writable)?;
        // The path may refer to a different file by now.
        let (ours, theirs) = (file.metadata()?, direct.metadata()?);
        if (ours.dev(), ours.ino()) != (theirs.dev(), theirs.ino()) {
            return Err(Errno::STALE.into());
        }
        let block = block_size(ours.blksize());
        let block = NonZeroU32::new(block.next_multiple_of(align.offset.get())).unwrap_or(align.offset);
        Ok(Self { file: Arc::new(direct), align: Align::new(align.offset, align.memory, block) })
    }

    /// Requires whole blocks, for a file that may move to a device with larger sectors.
    pub(crate) fn with_whole_blocks(self) -> Self {
        let memory = NonZeroU32::new(ALIGN as u32).expect("a power of two");
        Self { align: Align::new(self.align.block, memory, self.align.block), ..self }
    }

    pub(crate) fn align(&self) -> Align {
        self.align
    }

    pub(crate) fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// Returns whether a read of `len` bytes at `at` is aligned for direct I/O.
    pub(crate) fn takes_read(&self, at: u64, len: usize) -> bool {
        let block = u64::from(self.align.block.get());
        len > 0 && at.is_multiple_of(block) && (len as u64).is_multiple_of(block)
    }

    /// Returns whether the write is aligned for direct I/O.
    pub(crate) fn takes(&self, at: u64, data: &Gather) -> bool {
        let (offset, memory) = (self.align.offset.get() as usize, self.align.memory.get() as usize);
        let fits = |part: &bytes::Bytes| {
            part.len().is_multiple_of(offset) && (part.as_ptr() as usize).is_multiple_of(memory)
        };
        at.is_multiple_of(offset as u64) && data.parts().iter().all(fits)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn direct_io_requires_every_part_to_be_aligned() {
        #[repr(align(4096))]
        struct Page([u8; 8192]);
        static PAGE: Page = Page([0; 8192]);
        let align = NonZeroU32::new(512).unwrap();
        let file = Arc::new(File::open("/dev/null").unwrap());
        let direct = Direct { file, align: Align::new(align, align, align) };
        let part = |range: std::ops::Range<usize>| Bytes::from_static(&PAGE.0[range]);
        assert!(direct.takes(512, &part(0..1024).into()));
        assert!(direct.takes(0, &vec![part(512..1024), part(4096..8192)].into()));
        assert!(!direct.takes(511, &part(0..1024).into()), "position");
        assert!(!direct.takes(0, &part(0..1000).into()), "size");
        assert!(!direct.takes(0, &part(256..768).into()), "address");
        assert!(!direct.takes(0, &vec![part(0..512), part(0..100)].into()), "one part of two");
    }
}
