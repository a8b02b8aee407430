//! The backend through which a store uses its [`Reserve`] and keeps [held files](crate::space::holds).

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::custom::{Request, Wrapped, Wrapper};
use kseg_io_backends::internal::WrappedFile;
use kseg_io_backends::{
    Backend, Call, Done, Gather, Held, IoError, Namespace, Op, OpenHow, RawFile, Through, Ticket,
};

use super::{Permit, Reserve, is_full};

/// A backend wrapper that takes space from the reserve when the disk is full.
#[derive(Debug)]
pub(crate) struct ReserveBackend {
    reserve: Arc<Reserve>,
    /// Whether segments use the reserve as other files do.
    is_for_repair: bool,
}

impl ReserveBackend {
    /// Wraps the store's own backend.
    pub(crate) fn new(reserve: &Arc<Reserve>) -> Wrapped<Self> {
        let wrapper = ReserveBackend { reserve: Arc::clone(reserve), is_for_repair: false };
        Wrapped::new(Arc::clone(&reserve.backend), wrapper)
    }

    /// Wraps the backend with buffered I/O, which a repair needs.
    pub(crate) fn buffered(reserve: &Arc<Reserve>) -> Wrapped<Self> {
        let wrapper = ReserveBackend { reserve: Arc::clone(reserve), is_for_repair: true };
        Wrapped::new(Arc::clone(&reserve.outside), wrapper)
    }

    /// Writes a file that has just received a spare, which may be too small.
    fn write_spare(
        &self,
        names: &dyn Namespace,
        path: &Path,
        contents: &[u8],
        sync: bool,
    ) -> Result<(), IoError> {
        self.reserve.retry(path, contents.len() as u64, || names.write(path, contents, sync))
    }

    fn move_file(&self, names: &dyn Namespace, from: &Path, to: &Path) -> Result<(), IoError> {
        self.reserve.retry(to, 0, || names.rename(from, to))
    }
}

fn sync_parent(names: &dyn Namespace, path: &Path) -> Result<(), IoError> {
    path.parent().map_or(Ok(()), |dir| names.sync_dir(dir))
}

impl Wrapper for ReserveBackend {
    const CHANGES_BYTES: bool = false;
    // `open` gives each writable file a wrapper of its own.
    const WRAPS_FILES: bool = false;

    fn around<T>(
        &self,
        request: &Request<'_>,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        if request.call == Call::CreateDir { self.reserve.retry(&request.path(), 0, call) } else { call() }
    }

    fn open(&self, backend: &dyn Backend, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let creates = matches!(how, OpenHow::Create | OpenHow::CreateNew);
        let open = || backend.open(path, how);
        let opened = if creates { self.reserve.in_turn(open) } else { open() };
        let inner = match opened {
            Ok(file) if how == OpenHow::Read => return Ok(file),
            Err(error) if is_full(&error) => {
                if creates && backend.names().stat(path)?.is_none() {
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
        Ok(Arc::new(WrappedFile::new(inner, File { reserve: self.reserve.clone(), is_segment, is_index })))
    }

    fn write(&self, names: &dyn Namespace, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let Err(error) = self.reserve.in_turn(|| names.write(path, contents, sync)) else {
            return Ok(());
        };
        // A copy-on-write file system needs space even to overwrite. An empty spare must not replace the old contents.
        if is_full(&error)
            && names.stat(path)?.is_some_and(|old| old.len > 0 && old.len == contents.len() as u64)
        {
            return self.replace(names, path, contents);
        }
        self.reserve.supply(path, contents.len() as u64, error)?;
        self.write_spare(names, path, contents, sync)?;
        // The spare has replaced the file that the failed write left. A later sync of the file does not cover that rename.
        sync_parent(names, path)
    }

    fn replace(&self, names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let len = contents.len() as u64;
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
            return sync_parent(names, path);
        }
        self.reserve.supply(temporary, len, error).inspect_err(|_| drop(names.remove(temporary)))?;
        self.write_spare(names, temporary, contents, true).inspect_err(|_| drop(names.remove(temporary)))?;
        self.rename(names, temporary, path)?;
        sync_parent(names, path)?;
        // Take the blocks of the old file. An append reports it if the reserve stays short.
        let _ = self.reserve.refill();
        Ok(())
    }

    fn rename(&self, names: &dyn Namespace, from: &Path, to: &Path) -> Result<(), IoError> {
        self.reserve.holds.rename(from, to, &|from, to| self.move_file(names, from, to))
    }

    fn lock(&self, names: &dyn Namespace, path: &Path) -> Result<Box<dyn Held>, IoError> {
        // Moving a spare here could replace a file that another process has just locked.
        let held = self.reserve.retry(path, 0, || names.lock(path))?;
        Ok(Box::new(DirLock { reserve: self.reserve.clone(), _held: held }))
    }

    fn remove(&self, names: &dyn Namespace, path: &Path) -> Result<bool, IoError> {
        if self.reserve.holds.move_away(path, &|from, to| self.move_file(names, from, to)) {
            return Ok(true);
        }
        // A copy-on-write file system needs space to remove a file.
        self.reserve.retry(path, 0, || names.remove(path))
    }

    fn remove_dir_all(&self, names: &dyn Namespace, dir: &Path) -> Result<(), IoError> {
        self.reserve.holds.move_away(dir, &|from, to| self.move_file(names, from, to));
        self.reserve.retry(dir, 0, || names.remove_dir_all(dir))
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

/// The wrapper of a file that is open for writing.
#[derive(Debug)]
struct File {
    reserve: Arc<Reserve>,
    /// Whether it is a `.log` file. These grow only while the reserve is complete, and use it only for a deletion.
    is_segment: bool,
    /// Whether it is an offset or time index. These leave out the entries that do not fit, and never grow into the reserve.
    is_index: bool,
}

impl File {
    /// Fails if the disk has no space to complete the reserve, which takes precedence over new records.
    #[inline]
    fn admit(&self, file: &dyn RawFile) -> Result<(), IoError> {
        match self.reserve.refill() {
            Err(error) if is_full(&error) && !self.reserve.is_permitted() => {
                Err(IoError::new("write", file.path(), error.kind().into()))
            }
            _ => Ok(()),
        }
    }
}

impl Wrapper for File {
    const CHANGES_BYTES: bool = false;

    fn submit(&self, file: &dyn RawFile, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        let bytes = match &op {
            Op::Reserve { .. } if self.is_segment && !Permit::covers_records() => match self.admit(file) {
                Ok(()) => return file.submit(op),
                Err(error) => return Ticket::ready(Done::new(Err(error))),
            },
            // A queued write has been accepted already, when its space was preallocated.
            Op::Write { .. } if self.is_segment && !Permit::covers_records() => return forward(op),
            Op::Write { .. } | Op::Reserve { .. } if self.is_index => {
                return self.reserve.in_turn(|| file.submit(op));
            }
            Op::Write { data, .. } => data.len(),
            Op::Reserve { range, .. } => range.end.saturating_sub(range.start),
            Op::SetLen { .. } => 0,
            _ => return forward(op),
        };
        let position = if let Op::Write { at, .. } = op { at } else { 0 };
        let submit = || file.submit(op.clone()).wait().result;
        let result = self.reserve.retry_at(&file.path(), position, bytes, submit);
        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    #[inline]
    fn write_at(&self, file: &dyn RawFile, at: u64, data: Gather, through: Through) -> Done {
        if self.is_index {
            return self.reserve.in_turn(|| file.write(at, data, through));
        }
        if !self.is_segment || Permit::covers_records() {
            let write = || file.write(at, data.clone(), through).result;
            let result = self.reserve.retry_at(&file.path(), at, data.len(), write);
            return Done::written(result, data);
        }
        match self.admit(file) {
            Ok(()) => file.write(at, data, through),
            // Direct I/O writes bytes that an append has queued. A refusal would fail that append, but not remove them.
            Err(_) if !file.align().is_none() => file.write(at, data, through),
            Err(error) => Done::written(Err(error), data),
        }
    }
}
