//! A wrapper that keeps a backend's calls in the directory that was locked.
//!
//! `DirAnchor::lock` opens the directory first, and the engine reaches it through `/proc/thread-self/fd/N`. Errors and
//! `RawFile::path` show the caller's paths. If the directory was deleted, its files are missing and none can be
//! created.
//!
//! A call that cannot be redirected first compares the device and inode number. For a backend that bypasses the engine,
//! this happens only if its `stat` bypasses the engine too. Otherwise, the calls that bypass it are not checked.
//!
//! The cost is one descriptor per lock, and up to one `stat` per call that takes a path.

use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::backend::relief::{Attempts, Relief, is_full};
use crate::backend::{Backend, Entry, Kind, Namespace, OpenHow, RawFile, Stat};
use crate::error::IoError;
use crate::op::Done;
use crate::os::anchor::{Anchor, Scope};
use crate::os::lock::Held;
use crate::sync::DiskId;
use crate::ticket::Ticket;

/// The identity of a locked directory. Backends that it [wraps](Self::wrap) do not access another directory that takes
/// the same path.
///
/// | Case | After the directory's path changes |
/// |---|---|
/// | Linux, while the lock is held | Calls continue in the original directory. |
/// | Other platforms, no `/proc`, or a released lock | Calls fail. The check precedes each call and is not atomic with it. |
/// | A backend that does its own system calls, or forwards calls to another thread | The same as the previous case. |
/// | A backend without real files, such as `memory` | Nothing is checked. |
///
/// Only calls that take a path are affected. Reads and writes of open files have no added cost.
#[derive(Clone, Debug)]
pub struct DirAnchor {
    /// The path that callers use. A wrapping backend may pass another one to the engine.
    dir: Arc<Path>,
    anchor: Option<Arc<Anchor>>,
}

impl DirAnchor {
    /// Identifies the directory `dir`, creating it if it is missing, and calls `lock` to lock that directory.
    ///
    /// The returned guard holds the lock and one more descriptor.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened, or with the error of `lock`.
    pub fn lock(
        backend: &Arc<dyn Backend>,
        dir: &Path,
        lock: impl FnOnce(&dyn Namespace) -> Result<Box<dyn Held>, IoError>,
    ) -> Result<(DirAnchor, Box<dyn Held>), IoError> {
        let names = backend.names();
        let create = || DirAnchor::create(names, dir, || names.create_dir_all(dir));
        let (stat, scope) = Scope::Trace(None).run(|| match names.stat(dir)? {
            None => create().and_then(|()| names.stat(dir)),
            found => Ok(found),
        });
        let modified = stat?.map(|stat| stat.modified);
        let anchor = match scope {
            Scope::Trace(Some(root)) if root.is_dir() => Some(Anchor::open(&root, true)),
            // The call did not reach an engine. Equal times show that the backend uses the real directory anyway.
            _ if fs::metadata(dir).and_then(|real| real.modified()).is_ok_and(|at| Some(at) == modified) => {
                Some(Anchor::open(dir, false))
            }
            _ => None,
        };
        let anchor = anchor.transpose().map_err(|source| IoError::new("open", dir, source))?.map(Arc::new);
        let this = DirAnchor { dir: dir.into(), anchor };
        let lock = lock(this.wrap_relieved(Arc::clone(backend)).names())?;
        let guard = AnchoredLock { _lock: lock, anchor: this.anchor.clone() };
        Ok((this, Box::new(guard)))
    }

    /// Calls `spawn`, and runs the jobs that it passes to [`spawn_blocking`](crate::spawn_blocking) on the threads of this
    /// directory's disk. Not part of the stable API.
    #[doc(hidden)]
    pub fn on_own_disk<T>(&self, spawn: impl FnOnce() -> T) -> T {
        match &self.anchor {
            Some(anchor) => anchor.disk().scope(spawn),
            None => spawn(),
        }
    }

    /// Returns the disk of the directory, or `None` if it has no real files. Not part of the stable API.
    #[doc(hidden)]
    pub fn disk(&self) -> Option<DiskId> {
        self.anchor.as_ref().map(|anchor| anchor.disk())
    }

    /// Returns the relief from the deleted files that wait on the directory's disk. Not part of the stable API.
    #[doc(hidden)]
    pub fn relief(&self) -> Relief {
        self.disk().map_or(Relief::NONE, Relief::of_disk)
    }

    /// Works like [`wrap`](Self::wrap), and applies the [`relief`](Self::relief). Not part of the stable API.
    #[doc(hidden)]
    pub fn wrap_relieved(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        self.relief().wrap(self.wrap(backend))
    }

    /// Calls `create` for a directory that has no anchor yet, with the relief of the disk above it. Not part of the stable API.
    ///
    /// # Errors
    /// Returns the last error of `create`.
    #[doc(hidden)]
    pub fn create(
        names: &dyn Namespace,
        dir: &Path,
        create: impl Fn() -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        let error = match create() {
            Err(error) if is_full(&error) => error,
            created => return created,
        };

        let relief = disk_above(names, dir).map_or(Relief::NONE, Relief::of_disk);
        if relief.helps(&error, &mut Attempts::default()) { relief.retry(create) } else { Err(error) }
    }

    /// Returns a backend that forwards to `backend` and applies this anchor to the paths in the directory.
    pub fn wrap(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        match self.anchor.clone() {
            Some(anchor) => Arc::new(Anchored { inner: backend, dir: Arc::clone(&self.dir), anchor }),
            None => backend,
        }
    }
}

/// Returns the disk of the nearest existing directory above `dir`, if `names` has real files.
fn disk_above(names: &dyn Namespace, dir: &Path) -> Option<DiskId> {
    dir.ancestors().find_map(|above| {
        let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        let (_, scope) = Scope::Trace(None).run(|| names.stat(above));
        let Scope::Trace(Some(real)) = scope else { return None };
        fs::metadata(real).ok().map(|metadata| DiskId::of(&metadata))
    })
}

#[derive(Debug)]
struct AnchoredLock {
    _lock: Box<dyn Held>,
    anchor: Option<Arc<Anchor>>,
}

impl Held for AnchoredLock {}

impl Drop for AnchoredLock {
    fn drop(&mut self) {
        if let Some(anchor) = &self.anchor {
            anchor.release();
        }
    }
}

#[derive(Debug)]
struct Anchored {
    inner: Arc<dyn Backend>,
    dir: Arc<Path>,
    anchor: Arc<Anchor>,
}

impl Anchored {
    fn call<T>(
        &self,
        op: &'static str,
        path: &Path,
        call: impl FnOnce(&dyn Namespace) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let scope = if path.starts_with(&self.dir) { self.anchor.scope() } else { Ok(Scope::Plain) };
        scope.map_err(|source| IoError::new(op, path, source))?.run(|| call(self.inner.names())).0
    }

    /// Works like [`call`](Self::call) for a call that has no effect if its directory is unreachable. A result that
    /// `is_found` shows that the redirection works, which saves the system call that checks it.
    fn attempt<T>(
        &self,
        op: &'static str,
        path: &Path,
        is_found: impl FnOnce(&T) -> bool,
        call: impl Fn(&dyn Namespace) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        if let Some(scope) = self.anchor.redirect().filter(|_| path.starts_with(&self.dir)) {
            let (result, scope) = scope.run(|| call(self.inner.names()));
            // Only a failure to resolve the path is repeated, and never a failed write or sync.
            let is_final =
                |error: &IoError| !matches!(error.kind(), NotFound | NotADirectory | PermissionDenied);
            if result.as_ref().map_or_else(is_final, is_found) || self.anchor.leads_here(&scope) {
                return result;
            }
        }
        self.call(op, path, call)
    }
}

impl Backend for Anchored {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        self.attempt("open", path, |_| true, |_| self.inner.open(path, how))
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.inner.drive(max_wait)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for Anchored {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.call("make directory", dir, |names| names.create_dir_all(dir))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.attempt("list", dir, |_| true, |names| names.list_names(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.attempt("list", dir, |_| true, |names| names.list(dir))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.attempt("stat", path, Option::is_some, |names| names.stat(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        let inside = if from.starts_with(&self.dir) { from } else { to };
        self.attempt("rename", inside, |()| true, |names| names.rename(from, to))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.call("remove", path, |names| names.remove(path))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.call("remove directory", dir, |names| names.remove_dir_all(dir))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.attempt("sync directory", dir, |()| true, |names| names.sync_dir(dir))
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.attempt("fsync", path, |()| true, |names| names.sync_file(path))
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        let op = if kind == Kind::Dir { "sync directory" } else { "fsync" };
        let started = self.call(op, path, |names| Ok(names.start_sync(path, kind)));
        started.unwrap_or_else(|error| Ticket::ready(Done::new(Err(error))))
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.attempt("read", path, Option::is_some, |names| names.read(path, limit))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        self.attempt("write", path, |()| true, |names| names.write(path, contents, sync))
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        self.attempt("replace", path, |()| true, |names| names.replace(path, contents))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.call("lock", path, |names| names.lock(path))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.call("lock", path, |names| Ok(names.is_locked(path))).unwrap_or(false)
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.call("lock", dir, |names| names.lock_subdir(dir, parent_lock))
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.call("stat", path, |names| Ok(names.copies_on_change(path))).unwrap_or(false)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.attempt("claim", dir, |_| true, |names| names.claim(dir))
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.call("set time", path, |names| names.set_modified(path, to))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.attempt("stat", path, Option::is_some, |names| Ok(names.available_space(path))).ok()?
    }
}
