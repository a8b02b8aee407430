//! A wrapper that applies a [`Relief`] to every call that takes space.
//!
//! An appender [unwraps](RawFile::without_relief) its file and applies the relief itself. An append that succeeds therefore does
//! not pass through the wrapper, and a queued write that fails late is covered too.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::relief::Relief;
use super::{Backend, Entry, FileCaps, Kind, Namespace, OpenHow, RawFile, Stat};
use crate::align::Align;
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::os::lock::Held;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::ticket::Ticket;

impl Relief {
    /// Returns a backend that frees space when the disk is full, and then repeats the call.
    ///
    /// Removals and syncs are never repeated.
    pub fn wrap(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        if self.is_none() { backend } else { Arc::new(Relieved { inner: backend, relief: self.clone() }) }
    }
}

#[derive(Debug)]
struct Relieved {
    inner: Arc<dyn Backend>,
    relief: Relief,
}

#[deny(clippy::missing_trait_methods)]
impl Backend for Relieved {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn is_built_in(&self) -> bool {
        false
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        if how == OpenHow::Read {
            return self.inner.open(path, how);
        }

        let inner = self.relief.retry(|| self.inner.open(path, how))?;
        Ok(Arc::new(File { inner, relief: self.relief.clone() }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.check_dir(dir)
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.inner.drive(max_wait)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for Relieved {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.relief.retry(|| self.inner.names().create_dir_all(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.relief.retry(|| self.inner.names().rename(from, to))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        self.relief.retry(|| self.inner.names().write(path, contents, sync))
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        self.relief.retry(|| self.inner.names().replace(path, contents))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.relief.retry(|| self.inner.names().lock(path))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.relief.retry(|| self.inner.names().lock_subdir(dir, parent_lock))
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner.names().list(dir)
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner.names().list_names(dir)
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.inner.names().stat(path)
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.inner.names().remove(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.names().remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.names().sync_dir(dir)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.inner.names().sync_file(path)
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        self.inner.names().start_sync(path, kind)
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.inner.names().read(path, limit)
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.inner.names().is_locked(path)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.inner.names().claim(dir)
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.inner.names().set_modified(path, to)
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.inner.names().available_space(path)
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.inner.names().copies_on_change(path)
    }
}

/// A file that is open for writing.
#[derive(Debug)]
struct File {
    inner: Arc<dyn RawFile>,
    relief: Relief,
}

fn takes_space(op: &Op) -> bool {
    matches!(op, Op::Write { .. } | Op::Reserve { .. } | Op::SetLen { .. })
}

impl RawFile for File {
    fn submit(&self, op: Op) -> Ticket {
        if !takes_space(&op) {
            return self.inner.submit(op);
        }

        let result = self.relief.retry(|| self.inner.submit(op.clone()).wait().result);
        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        let write = |data| self.inner.write(at, data, through);
        let done = write(data);
        if done.result.is_ok() { done } else { self.relief.rewrite(done, write) }
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        if takes_space(&op) { self.submit(op) } else { Arc::clone(&self.inner).start(op) }
    }

    fn without_relief(&self) -> Option<(Arc<dyn RawFile>, Relief)> {
        Some((Arc::clone(&self.inner), self.relief.clone()))
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Arc::clone(&self.inner).start_read(at, len)
    }

    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn caps(&self) -> FileCaps {
        self.inner.caps()
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.inner.read_at(into, at)
    }

    fn len(&self) -> Result<u64, IoError> {
        self.inner.len()
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        self.relief.retry(|| self.inner.map(len, access))
    }

    #[allow(deprecated, reason = "forwards the call")]
    fn map_bytes(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        self.inner.map_bytes(range)
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.inner.as_fd()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }

    fn sync_failed(&self) {
        self.inner.sync_failed();
    }
}
