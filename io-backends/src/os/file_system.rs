//! The properties of a file system that no call on a file reveals.
//!
//! The pages of a file on overlayfs belong to a file in the upper file system, and some calls do not reach them.
//!
//! | Call | On overlayfs | Replacement |
//! |---|---|---|
//! | `sync_file_range` | Does nothing | The writeback job writes whole files with `FIEMAP_FLAG_SYNC`, or else syncs them. Hints use `POSIX_FADV_DONTNEED`. |
//! | `RWF_NOWAIT`, `cachestat` | Fails, or finds no pages | `mincore`, if the process owns the file or has it open for writing |
//! | A write lease | Is granted despite a map | A removed file is freed at once. Only ext4, XFS, btrfs and tmpfs free it in steps. |

use std::fs::File;

use crate::op::Advice;
use crate::os::platform;
use crate::sync::real::OnceLock;

/// The type of the file system that stores a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
    Tmpfs,
    /// overlayfs, the root of most containers. The pages of each file belong to a file in another file system.
    Overlay,
    Other,
}

impl FileSystem {
    /// Returns whether preallocating blocks speeds up buffered writes, which was measured only on ext4. XFS
    /// preallocates by itself, and on tmpfs it would consume memory.
    pub(crate) fn benefits_from_preallocation(self) -> bool {
        self == FileSystem::Ext4
    }

    /// Returns whether it is known to sync an overwrite without allocating blocks, unless a reflink copy shares them.
    pub(crate) fn overwrites_in_place(self) -> bool {
        matches!(self, FileSystem::Ext4 | FileSystem::Xfs)
    }

    /// Returns whether a stream gains from padding, because an aligned write gets one folio of the page cache instead of single pages.
    pub(crate) fn benefits_from_padding(self) -> bool {
        static KERNEL: OnceLock<Option<(u32, u32)>> = OnceLock::new();

        let Some(first) = self.first_linux_for_padding() else { return false };
        KERNEL.get_or_init(platform::linux_with_huge_pages).is_some_and(|running| running >= first)
    }

    /// Returns the first version of Linux whose buffered writes allocate large folios by default, and whose writeback can skip the zeros.
    fn first_linux_for_padding(self) -> Option<(u32, u32)> {
        match self {
            // Source: `iomap_get_folio`, which passes the length to `fgf_set_order`.
            FileSystem::Xfs => Some((6, 6)),
            // Source: `ext4_set_inode_mapping_order`. It excludes `data=journal`, and in some versions `encrypt` and `verity`.
            FileSystem::Ext4 => Some((6, 16)),
            // It has large folios since 7.2, but the writeback of a range also writes the dirty pages that follow it. The zeros would add
            // a tenth to the bytes that the device writes, and stay allocated.
            FileSystem::Btrfs => None,
            // tmpfs needs the mount option `huge`, and overlayfs hides the file system that decides.
            FileSystem::Tmpfs | FileSystem::Overlay | FileSystem::Other => None,
        }
    }

    /// Returns whether renaming a file or opening it for writing can copy all of it.
    pub(crate) fn copies_on_change(self) -> bool {
        self == FileSystem::Overlay
    }

    /// Returns the hint that starts the writeback of a range that was just written.
    ///
    /// overlayfs ignores `sync_file_range(2)`. It forwards `POSIX_FADV_DONTNEED`, which starts writeback too, and evicts only
    /// clean pages.
    pub(crate) fn writeback_advice(self) -> Advice {
        if self == FileSystem::Overlay { Advice::DontNeed } else { Advice::WriteBack }
    }

    /// Returns whether the pages and maps of a file are known to belong to the inode that a descriptor refers to.
    ///
    /// If they do not, `cachestat(2)` reports no pages, and a lease is granted although the file is mapped.
    pub(crate) fn owns_pages(self) -> bool {
        !matches!(self, FileSystem::Overlay | FileSystem::Other)
    }
}

/// The file system of one file, which is queried on first use.
#[derive(Debug, Default)]
pub(crate) struct LazyFileSystem(OnceLock<FileSystem>);

impl LazyFileSystem {
    pub(crate) fn new(known: Option<FileSystem>) -> Self {
        let lazy = LazyFileSystem::default();
        if let Some(known) = known {
            lazy.0.get_or_init(|| known);
        }
        lazy
    }

    pub(crate) fn of(&self, file: &File) -> FileSystem {
        *self.0.get_or_init(|| platform::file_system(file))
    }
}
