//! The backend through which a store uses its [`Reserve`] and keeps [held files](crate::space::holds).

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kseg_io_backends::{
    Align, Backend, Done, Entry, FileCaps, Gather, Held, IoError, Kind, MapAccess, MappedRegion, Namespace,
    Op, OpenHow, RawFile, Stat, Through, Ticket,
};

use super::{Permit, Reserve, is_full};

/// A backend wrapper that takes space from the reserve when the disk is full.
#[derive(Debug)]
pub(crate) struct ReserveBackend {
    reserve: Arc<Reserve>,
    backend: Arc<dyn Backend>,
    /// Whether segments use the reserve as other files do.
    is_for_repair: bool,
}

impl ReserveBackend {
    /// Wraps the store's own backend.
    pub(crate) fn new(reserve: &Arc<Reserve>) -> Self {
        ReserveBackend {
            reserve: Arc::clone(reserve),
            backend: Arc::clone(&reserve.backend),
            is_for_repair: false,
        }
    }

    /// Wraps the backend with buffered I/O, which a repair needs.
    pub(crate) fn buffered(reserve: &Arc<Reserve>) -> Self {
        ReserveBackend {
            reserve: Arc::clone(reserve),
            backend: Arc::clone(&reserve.outside),
            is_for_repair: true,
        }
    }

    fn inner(&self) -> &dyn Namespace {
        self.backend.names()
    }

    /// Writes a file that has just received a spare, which may be too small.
    fn write_spare(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        self.reserve.retry(path, contents.len() as u64, || self.inner().write(path, contents, sync))
    }

    fn move_file(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.reserve.retry(to, 0, || self.inner().rename(from, to))
    }

    fn sync_parent(&self, path: &Path) -> Result<(), IoError> {
        path.parent().map_or(Ok(()), |dir| self.inner().sync_dir(dir))
    }
}

impl Backend for ReserveBackend {
    fn name(&self) -> &str {
        self.backend.name()
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let backend = &self.backend;
        let creates = matches!(how, OpenHow::Create | OpenHow::CreateNew);
        let open = || backend.open(path, how);
        let opened = if creates { self.reserve.in_turn(open) } else { open() };
        let inner = match opened {
            Ok(file) if how == OpenHow::Read => return Ok(file),
            Err(error) if is_full(&error) => {
                if creates && self.inner().stat(path)?.is_none() {
                    self.reserve.supply(path, 0, error)?;
                    backend.open(path, OpenHow::Write)?
                } else {
                    self.reserve.retry(path, 0, open)?
                }
            }
            opened => opened?,
        };
        let is_segment = !self.is_for_repair && path.extension().is_some_and(|extension| extension == "log");
        let is_index =
            path.extension().is_some_and(|extension| extension == "index" || extension == "timeindex");
        Ok(Arc::new(File { inner, reserve: self.reserve.clone(), is_segment, is_index }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.backend.check_dir(dir)
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.backend.drive(max_wait)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for ReserveBackend {
    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let Err(error) = self.reserve.in_turn(|| self.inner().write(path, contents, sync)) else {
            return Ok(());
        };
        // A copy-on-write file system needs space even to overwrite. An empty spare must not replace the old contents.
        if is_full(&error)
            && self.stat(path)?.is_some_and(|old| old.len > 0 && old.len == contents.len() as u64)
        {
            return self.replace(path, contents);
        }
        self.reserve.supply(path, contents.len() as u64, error)?;
        self.write_spare(path, contents, sync)?;
        // The spare has replaced the file that the failed write left. A later sync of the file does not cover that rename.
        self.sync_parent(path)
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let (names, len) = (self.inner(), contents.len() as u64);
        let error = match self.reserve.in_turn(|| names.replace(path, contents)) {
            Err(error) if is_full(&error) => error,
            replaced => return replaced,
        };
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let temporary = Path::new(&temporary);
        if names.read(path, len).is_ok_and(|old| old.as_deref() == Some(contents)) {
            names.remove(temporary)?;
            names.sync_file(path)?;
            return self.sync_parent(path);
        }
        self.reserve.supply(temporary, len, error).inspect_err(|_| drop(names.remove(temporary)))?;
        self.write_spare(temporary, contents, true).inspect_err(|_| drop(names.remove(temporary)))?;
        self.rename(temporary, path)?;
        self.sync_parent(path)?;
        // Take the blocks of the old file. An append reports it if the reserve stays short.
        let _ = self.reserve.refill();
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.reserve.retry(dir, 0, || self.inner().create_dir_all(dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.reserve.holds.rename(from, to, &|from, to| self.move_file(from, to))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        // Moving a spare here could replace a file that another process has just locked.
        let held = self.reserve.retry(path, 0, || self.inner().lock(path))?;
        Ok(Box::new(DirLock { reserve: self.reserve.clone(), _held: held }))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        if self.reserve.holds.move_away(path, &|from, to| self.move_file(from, to)) {
            return Ok(true);
        }
        // A copy-on-write file system needs space to remove a file.
        self.reserve.retry(path, 0, || self.inner().remove(path))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.reserve.holds.move_away(dir, &|from, to| self.move_file(from, to));
        self.reserve.retry(dir, 0, || self.inner().remove_dir_all(dir))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner().list_names(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inner().list(dir)
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.inner().stat(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner().sync_dir(dir)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.inner().sync_file(path)
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        self.inner().start_sync(path, kind)
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.inner().read(path, limit)
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.inner().lock_subdir(dir, parent_lock)
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.inner().is_locked(path)
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.inner().copies_on_change(path)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.inner().claim(dir)
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.inner().set_modified(path, to)
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.backend.names().available_space(path)
    }
}

/// The lock of a store's directory. Before its release, the reserve takes back the space that the shutdown has left.
#[derive(Debug)]
struct DirLock {
    reserve: Arc<Reserve>,
    _held: Box<dyn Held>,
}

impl Held for DirLock {}

impl Drop for DirLock {
    fn drop(&mut self) {
        // The next open reports it if the reserve stays short.
        let _ = self.reserve.refill();
    }
}

/// A file that is open for writing.
#[derive(Debug)]
struct File {
    inner: Arc<dyn RawFile>,
    reserve: Arc<Reserve>,
    /// Whether it is a `.log` file. These grow only while the reserve is complete, and use it only for a deletion.
    is_segment: bool,
    /// Whether it is an offset or time index. These leave out the entries that do not fit, and never grow into the reserve.
    is_index: bool,
}

impl File {
    /// Fails if the disk has no space to complete the reserve, which takes precedence over new records.
    #[inline]
    fn admit(&self) -> Result<(), IoError> {
        match self.reserve.refill() {
            Err(error) if is_full(&error) && !self.reserve.is_permitted() => {
                Err(IoError::new("write", self.path(), error.kind().into()))
            }
            _ => Ok(()),
        }
    }
}

impl RawFile for File {
    fn start(self: Arc<Self>, op: Op) -> Ticket {
        match op {
            Op::Flush { .. } => Arc::clone(&self.inner).start(op),
            Op::Write { .. } if self.is_segment && !Permit::covers_records() => {
                Arc::clone(&self.inner).start(op)
            }
            op => self.submit(op),
        }
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Arc::clone(&self.inner).start_read(at, len)
    }

    fn submit(&self, op: Op) -> Ticket {
        let bytes = match &op {
            Op::Reserve { .. } if self.is_segment && !Permit::covers_records() => match self.admit() {
                Ok(()) => return self.inner.submit(op),
                Err(error) => return Ticket::ready(Done::new(Err(error))),
            },
            // A queued write has been accepted already, when its space was preallocated.
            Op::Write { .. } if self.is_segment && !Permit::covers_records() => {
                return self.inner.submit(op);
            }
            Op::Write { .. } | Op::Reserve { .. } if self.is_index => {
                return self.reserve.in_turn(|| self.inner.submit(op));
            }
            Op::Write { data, .. } => data.len(),
            Op::Reserve { range, .. } => range.end.saturating_sub(range.start),
            Op::SetLen { .. } => 0,
            _ => return self.inner.submit(op),
        };
        let position = if let Op::Write { at, .. } = op { at } else { 0 };
        let submit = || self.inner.submit(op.clone()).wait().result;
        let result = self.reserve.retry_at(&self.path(), position, bytes, submit);
        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        if self.is_index {
            return self.reserve.in_turn(|| self.inner.write(at, data, through));
        }
        if !self.is_segment || Permit::covers_records() {
            let write = || self.inner.write(at, data.clone(), through).result;
            let result = self.reserve.retry_at(&self.path(), at, data.len(), write);
            return Done::written(result, data);
        }
        match self.admit() {
            Ok(()) => self.inner.write(at, data, through),
            // Direct I/O writes bytes that an append has queued. A refusal would fail that append, but not remove them.
            Err(_) if !self.inner.align().is_none() => self.inner.write(at, data, through),
            Err(error) => Done::written(Err(error), data),
        }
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
        self.inner.map(len, access)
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
}
