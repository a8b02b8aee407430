//! The system calls that take a path, relative to an open directory or to the working directory.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::{AtFlags, CWD, Dir, DirEntry, FileType, Mode, OFlags};
use rustix::io::retry_on_intr;

use crate::os::platform;

/// A path, and the directory from which it starts.
#[derive(Clone, Debug)]
pub(crate) struct Located<'p> {
    /// `None` for the working directory.
    start: Option<Arc<File>>,
    /// Empty for the open directory itself.
    pub(crate) path: &'p Path,
}

/// Whether a call follows a symbolic link at the end of its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    Follow,
    Keep,
}

/// The attributes of a file. The standard library cannot query them relative to a directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attributes {
    pub(crate) kind: FileType,
    /// The permission bits, with the sticky bit and the set-id bits.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) device: u64,
    pub(crate) inode: u64,
    pub(crate) len: u64,
    /// The bytes of the allocated blocks.
    pub(crate) allocated: u64,
    pub(crate) modified: SystemTime,
    /// The seconds and nanoseconds of the last change of the inode.
    pub(crate) changed: (i64, u32),
    pub(crate) created: Option<SystemTime>,
}

impl Attributes {
    pub(crate) fn of(metadata: &Metadata) -> io::Result<Attributes> {
        Ok(Attributes {
            kind: FileType::from_raw_mode(metadata.mode() as _),
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            device: metadata.dev(),
            inode: metadata.ino(),
            len: metadata.len(),
            // `st_blocks` counts units of 512 bytes on every file system.
            allocated: metadata.blocks().saturating_mul(512),
            modified: metadata.modified()?,
            changed: (metadata.ctime(), metadata.ctime_nsec() as u32),
            created: metadata.created().ok(),
        })
    }

    /// Returns the device and inode number.
    pub(crate) fn key(&self) -> (u64, u64) {
        (self.device, self.inode)
    }
}

impl<'p> Located<'p> {
    pub(crate) fn plain(path: &'p Path) -> Self {
        Located { start: None, path }
    }

    pub(crate) fn inside(dir: Arc<File>, path: &'p Path) -> Self {
        Located { start: Some(dir), path }
    }

    /// Returns another `path` with the same start.
    pub(crate) fn with<'q>(&self, path: &'q Path) -> Located<'q> {
        Located { start: self.start.clone(), path }
    }

    pub(crate) fn parent(&self) -> Self {
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        self.with(parent.unwrap_or(Path::new(".")))
    }

    /// Returns the open directory, if the path starts from one.
    pub(crate) fn start(&self) -> Option<&File> {
        self.start.as_deref()
    }

    /// Returns whether this is the open directory itself.
    pub(crate) fn is_start(&self) -> bool {
        self.start.is_some() && self.path.as_os_str().is_empty()
    }

    /// Returns the first two arguments of a system call.
    pub(crate) fn arguments(&self) -> (BorrowedFd<'_>, &Path) {
        match &self.start {
            Some(dir) if self.path.as_os_str().is_empty() => (dir.as_fd(), Path::new(".")),
            Some(dir) => (dir.as_fd(), self.path),
            None => (CWD, self.path),
        }
    }

    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        self.open_with_mode(flags, 0)
    }

    pub(crate) fn open_with_mode(&self, flags: OFlags, mode: u32) -> io::Result<File> {
        let (start, path) = self.arguments();
        let mode = Mode::from_raw_mode(mode as _);
        Ok(retry_on_intr(|| rustix::fs::openat(start, path, flags | OFlags::CLOEXEC, mode))?.into())
    }

    pub(crate) fn attributes(&self, link: Link) -> io::Result<Attributes> {
        platform::attributes(self, link)
    }

    pub(crate) fn is(&self, kind: FileType, link: Link) -> bool {
        self.attributes(link).is_ok_and(|found| found.kind == kind)
    }

    pub(crate) fn create_dir(&self, mode: u32) -> io::Result<()> {
        let (start, path) = self.arguments();
        Ok(rustix::fs::mkdirat(start, path, Mode::from_raw_mode(mode as _))?)
    }

    pub(crate) fn rename(&self, to: &Located<'_>) -> io::Result<()> {
        let ((start, path), (new_start, new_path)) = (self.arguments(), to.arguments());
        Ok(rustix::fs::renameat(start, path, new_start, new_path)?)
    }

    pub(crate) fn remove_file(&self) -> io::Result<()> {
        let (start, path) = self.arguments();
        Ok(rustix::fs::unlinkat(start, path, AtFlags::empty())?)
    }

    pub(crate) fn remove_dir(&self) -> io::Result<()> {
        let (start, path) = self.arguments();
        Ok(rustix::fs::unlinkat(start, path, AtFlags::REMOVEDIR)?)
    }

    /// Returns the entries of a directory, without `.` and `..`.
    pub(crate) fn entries(&self) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
        let entries = Dir::new(self.open(OFlags::DIRECTORY)?)?;
        let is_dot = |entry: &DirEntry| [c".", c".."].contains(&entry.file_name());
        Ok(entries.filter(move |entry| !entry.as_ref().is_ok_and(is_dot)).map(|entry| Ok(entry?)))
    }

    /// Removes a directory with its contents, and calls `remove_file` for each other entry. Follows no symbolic link in it.
    pub(crate) fn remove_tree(&self, remove_file: &dyn Fn(&Located<'_>) -> io::Result<()>) -> io::Result<()> {
        if self.is(FileType::Symlink, Link::Keep) {
            return self.remove_file();
        }

        let dir = Arc::new(self.open(OFlags::DIRECTORY | OFlags::NOFOLLOW)?);
        let dir = Located::inside(dir, Path::new(""));
        for entry in dir.entries()?.collect::<io::Result<Vec<_>>>()? {
            let child = dir.with(name_of(&entry).as_ref());
            let is_dir = match entry.file_type() {
                FileType::Unknown => child.is(FileType::Directory, Link::Keep),
                kind => kind == FileType::Directory,
            };
            match if is_dir { child.remove_tree(remove_file) } else { remove_file(&child) } {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        self.remove_dir()
    }
}

pub(crate) fn name_of(entry: &DirEntry) -> &OsStr {
    OsStr::from_bytes(entry.file_name().to_bytes())
}
