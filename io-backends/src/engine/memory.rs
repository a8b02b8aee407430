//! The `memory` engine: an in-memory file system for tests, models, examples and benchmark baselines.
//!
//! It meets every contract of the traits except durability: a flush does nothing. Relative paths start at the
//! root.
//!
//! Lock order: the tree, then one file. Two files are never locked at once.

mod contents;
mod lock;
mod tree;

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rustix::io::Errno;

use crate::align::Align;
use crate::backend::{Backend, FileCaps, Incidental, Namespace, OpenHow, RawFile, read_now};
use crate::engine::memory::contents::Contents;
use crate::engine::memory::lock::Lock;
use crate::engine::memory::tree::Tree;
use crate::error::IoError;
use crate::op::{Done, Op, Reserve};
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::sync::{DiskRwLock as RwLock, now};
use crate::ticket::Ticket;

/// A backend that stores files in memory. A file lasts as long as the backend or one of its handles.
#[derive(Debug)]
pub struct MemoryBackend {
    tree: Tree,
}

impl MemoryBackend {
    /// Gives an existing `path` the times that it has in `other`, if it exists there.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "only the simulated disk calls it"))]
    pub(crate) fn copy_times(&self, other: &MemoryBackend, path: &Path) {
        if let Ok(Some(stat)) = other.names().stat(path) {
            self.tree.copy_times(path, stat);
        }
    }

    /// Creates an empty file system. Modification times come from the system clock, or from a counter under
    /// loom.
    pub fn new() -> Self {
        Self { tree: Tree::new() }
    }
}

impl Default for MemoryBackend {
    fn default() -> Self {
        Self::new()
    }
}

impl Backend for MemoryBackend {
    fn name(&self) -> &str {
        "memory"
    }

    fn is_built_in(&self) -> bool {
        true
    }

    fn names(&self) -> &dyn Namespace {
        &self.tree
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        match self.tree.open(path, how) {
            Ok(file) => Ok(Arc::new(MemoryFile { path: path.into(), file, writable: how != OpenHow::Read })),
            Err(error) => Err(IoError::new("open", path, error)),
        }
    }

    fn check_dir(&self, _dir: &Path) -> Result<(), IoError> {
        Ok(())
    }
}

/// The state shared by a file's directory entry and its handles.
#[derive(Debug)]
struct Inode {
    contents: RwLock<Contents>,
    lock: Lock,
}

impl Inode {
    fn new() -> Self {
        let contents = Contents::new(now());
        Self { contents: RwLock::new(contents), lock: Lock::default() }
    }
}

#[derive(Debug)]
struct MemoryFile {
    path: PathBuf,
    file: Arc<Inode>,
    writable: bool,
}

impl MemoryFile {
    fn change(&self, change: impl FnOnce(&mut Contents) -> io::Result<u64>) -> io::Result<u64> {
        if !self.writable {
            return Err(Errno::BADF.into());
        }
        let now = now();
        let mut contents = self.file.contents.write();
        let result = change(&mut contents)?;
        contents.times = contents::Times::at(now);
        contents.version = contents::new_version();
        Ok(result)
    }

    fn error(&self, op: &'static str, source: io::Error) -> IoError {
        IoError::new(op, &self.path, source)
    }
}

impl RawFile for MemoryFile {
    fn path(&self) -> PathBuf {
        self.path.clone()
    }

    fn align(&self) -> Align {
        Align::NONE
    }

    fn caps(&self) -> FileCaps {
        let address = Incidental(Some(Arc::as_ptr(&self.file).addr()));
        FileCaps { write_through: true, descriptor: false, address, ..FileCaps::NONE }
    }

    fn submit(&self, op: Op) -> Ticket {
        let done = match op {
            Op::Write { at, data, .. } => {
                let result = self
                    .change(|contents| contents.write(at, data.parts()))
                    .map_err(|source| self.error("write", source).with_range(at, data.len()));
                Done::written(result, data)
            }
            Op::Flush { .. } | Op::Advise { .. } => Done::new(Ok(0)),
            Op::SetLen { len } => Done::new(
                self.change(|contents| contents.set_len(len))
                    .map_err(|source| self.error("set length", source).with_range(len, 0)),
            ),
            Op::Reserve { range, how } => {
                let reserve = |contents: &mut Contents| match how {
                    _ if range.is_empty() => Ok(contents.len()),
                    Reserve::Blocks => Ok(contents.len()),
                    Reserve::BlocksAndLen => contents.grow(range.end),
                    Reserve::Zeroed => contents.grow(range.end).inspect(|_| contents.zero(range.clone())),
                };
                Done::new(self.change(reserve).map_err(|source| {
                    self.error("reserve", source)
                        .with_range(range.start, range.end.saturating_sub(range.start))
                }))
            }
        };
        Ticket::ready(done)
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        self.submit(op)
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Ticket::ready(read_now(&*self, at, len))
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        Ok(self.file.contents.read().read(at, into))
    }

    fn len(&self) -> Result<u64, IoError> {
        Ok(self.file.contents.read().len())
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        let map = || {
            if access == MapAccess::Write && !self.writable {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let mut contents = self.file.contents.write();
            inside(len as u64, contents.len())?;
            Ok(MappedRegion::blocks(contents.blocks(len), len, access))
        };
        map().map_err(|source| self.error("map", source).with_range(0, len as u64))
    }

    #[allow(unsafe_code, reason = "copies under one lock, which needs no contract")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        let copy = || {
            if range.start > range.end {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "the range ends before it begins"));
            }
            let contents = self.file.contents.read();
            inside(range.end, contents.len())?;
            contents.copy(range.start, range.end - range.start).map(Bytes::from)
        };
        copy().map_err(|source| {
            self.error("map", source).with_range(range.start, range.end.saturating_sub(range.start))
        })
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn may_be_cached(&self, _range: Range<u64>) -> bool {
        false
    }
}

fn inside(end: u64, len: u64) -> io::Result<()> {
    if end > len {
        let why = format!("cannot map up to position {end}: the file has {len} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(())
}
