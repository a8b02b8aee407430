//! A wrapper that keeps a backend's calls in the directory that was locked.
//!
//! `DirAnchor::lock` opens the directory first, and the engine resolves paths relative to that descriptor. Errors and
//! `RawFile::path` show the caller's paths. If the directory was deleted, its files are missing and none can be
//! created.
//!
//! A call that cannot be redirected first compares the device and inode number. For a backend that bypasses the engine,
//! this happens only if its `stat` bypasses the engine too. Otherwise, the calls that bypass it are not checked.
//!
//! The cost is one descriptor per lock, and one `stat` per call that cannot be redirected.

use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::Path;
use std::sync::Arc;

use crate::backend::relief::{Attempts, Relief, is_full};
use crate::backend::{Backend, Namespace};
use crate::error::IoError;
use crate::os::anchor::{Anchor, Scope};
use crate::os::lock::Held;
use crate::sync::DiskId;
use crate::wrapper::Wrapper;
use crate::wrapper::backend::Wrapped;
use crate::wrapper::request::{Outcome, Request};

/// The identity of a locked directory. Backends that it [wraps](Self::wrap) do not access another directory that takes
/// the same path.
///
/// | Case | After the directory's path changes |
/// |---|---|
/// | Linux, while the lock is held | Calls continue in the original directory. |
/// | Other platforms, or a released lock | Calls fail. The check precedes each call and is not atomic with it. |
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
        lock: impl FnOnce(&dyn Backend) -> Result<Box<dyn Held>, IoError>,
    ) -> Result<(DirAnchor, Box<dyn Held>), IoError> {
        let names = backend.names();
        let create = || DirAnchor::create(names, dir, || names.create_dir_all(dir));
        let (stat, scope) = Scope::Trace(None).run(|| match names.stat(dir)? {
            None => create().and_then(|()| names.stat(dir)),
            found => Ok(found),
        });
        let modified = stat?.map(|stat| stat.modified);
        let redirected = match scope {
            Scope::Trace(Some(root)) => Some(Anchor::open(&root, true)),
            _ => None,
        };
        let anchor = match redirected {
            Some(Err(error)) if matches!(error.kind(), NotFound | NotADirectory) => None,
            redirected => redirected,
        };
        // The call did not reach an engine. Equal times show that the backend uses the real directory anyway.
        let is_real =
            || fs::metadata(dir).and_then(|real| real.modified()).is_ok_and(|at| Some(at) == modified);
        let anchor = anchor.or_else(|| is_real().then(|| Anchor::open(dir, false)));
        let anchor = anchor.transpose().map_err(|source| IoError::new("open", dir, source))?.map(Arc::new);
        let this = DirAnchor { dir: dir.into(), anchor };
        let lock = lock(&*this.wrap_relieved(Arc::clone(backend)))?;
        let guard = AnchoredLock { _lock: lock, anchor: this.anchor.clone() };
        Ok((this, Box::new(guard)))
    }

    /// Calls `spawn`, and runs the jobs that it passes to [`spawn_blocking`](crate::spawn_blocking) on the threads of this
    /// directory's disk.
    pub fn on_own_disk<T>(&self, spawn: impl FnOnce() -> T) -> T {
        match &self.anchor {
            Some(anchor) => anchor.disk().scope(spawn),
            None => spawn(),
        }
    }

    /// Returns the disk of the directory, or `None` if it has no real files.
    pub fn disk(&self) -> Option<DiskId> {
        self.anchor.as_ref().map(|anchor| anchor.disk())
    }

    /// Returns the relief from the deleted files that wait on the directory's disk.
    pub fn relief(&self) -> Relief {
        self.disk().map_or(Relief::NONE, Relief::of_disk)
    }

    /// Works like [`wrap`](Self::wrap), and applies the [`relief`](Self::relief).
    pub fn wrap_relieved(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        self.relief().wrap(self.wrap(backend))
    }

    /// Calls `create` for a directory that has no anchor yet, with the relief of the disk above it.
    ///
    /// # Errors
    /// Returns the last error of `create`.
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
            Some(anchor) => Arc::new(Wrapped::new(backend, Anchored { dir: Arc::clone(&self.dir), anchor })),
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
    dir: Arc<Path>,
    anchor: Arc<Anchor>,
}

impl Wrapper for Anchored {
    const CHANGES_BYTES: bool = false;
    const WRAPS_FILES: bool = false;

    fn around<T: Outcome>(
        &self,
        request: &Request<'_>,
        call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let path = request.path();
        let mut paths = [Some(&*path), request.new_path].into_iter().flatten();
        let Some(inside) = paths.find(|path| path.starts_with(&self.dir)) else {
            return Scope::Plain.run(call).0;
        };

        let scope =
            self.anchor.scope().map_err(|source| IoError::new(request.call.name(), inside, source))?;
        scope.run(call).0
    }
}
