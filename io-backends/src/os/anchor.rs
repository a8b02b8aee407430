//! Resolves paths relative to an open directory, so that they keep their meaning if the directory's path changes.
//!
//! The directory reaches the engine in a thread-local scope. Wrapping backends in between therefore see the caller's
//! paths and need no support for it.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::OFlags;

use crate::os::file_system::FileSystem;
use crate::os::located::{Attributes, Link, Located};
use crate::os::platform::{self, HANDLE};
use crate::sync::DiskId;
use crate::sync::Ordering;
use crate::sync::real;

thread_local! {
    static SCOPE: RefCell<Scope> = const { RefCell::new(Scope::Plain) };
}

/// How the engine treats the paths of the current call.
#[derive(Default)]
pub(crate) enum Scope {
    /// Paths are used as given.
    #[default]
    Plain,
    /// Paths are used as given, and the last one is recorded.
    Trace(Option<PathBuf>),
    /// Paths below the anchor's root start from the open directory.
    Redirect(Arc<Anchor>, Arc<File>),
}

impl Scope {
    /// Runs `call` in this scope. Also returns the scope as the call left it.
    pub(crate) fn run<T>(self, call: impl FnOnce() -> T) -> (T, Scope) {
        struct Restore(Scope);
        impl Drop for Restore {
            fn drop(&mut self) {
                swap(std::mem::take(&mut self.0));
            }
        }
        let _outer = Restore(swap(self));
        (call(), swap(Scope::Plain))
    }
}

/// Installs `scope` and returns the previous one.
fn swap(scope: Scope) -> Scope {
    // A store in another thread-local may close after this one was destroyed.
    SCOPE.try_with(|current| current.replace(scope)).unwrap_or_default()
}

/// Returns the location to pass to the operating system for `path`.
pub(crate) fn resolve(path: &Path) -> Located<'_> {
    let redirected = SCOPE.try_with(|scope| match &mut *scope.borrow_mut() {
        Scope::Plain => None,
        Scope::Trace(last) => {
            *last = Some(path.to_path_buf());
            None
        }
        Scope::Redirect(anchor, dir) => {
            Some(Located::inside(Arc::clone(dir), path.strip_prefix(&anchor.root).ok()?))
        }
    });
    redirected.ok().flatten().unwrap_or(Located::plain(path))
}

/// Passes the open directory of the current call to `query`.
fn known<T>(query: impl FnOnce(&Anchor, &Arc<File>) -> Option<T>) -> Option<T> {
    let known = SCOPE.try_with(|scope| match &*scope.borrow() {
        Scope::Redirect(anchor, dir) => query(anchor, dir),
        _ => None,
    });
    known.ok().flatten()
}

/// A use that changes the state of a directory's descriptor, so that only one caller can share the anchor's.
#[derive(Clone, Copy)]
pub(crate) enum Loan {
    Lock,
    Listing,
}

/// Opens the directory `at` for reading. The first `loan` of each kind in an open directory takes no system call.
pub(crate) fn borrow_or_open(at: &Located<'_>, loan: Loan) -> io::Result<Arc<File>> {
    let borrowed = known(|anchor, dir| {
        let is_free = at.is_start() && anchor.can_lend[loan as usize].swap(false, Ordering::Relaxed);
        is_free.then(|| Arc::clone(dir))
    });
    borrowed.map_or_else(|| at.open(OFlags::DIRECTORY).map(Arc::new), Ok)
}

/// Returns the attributes that the directory `at` had when it was opened, if it is that of the current call.
pub(crate) fn attributes_at_open(at: &Located<'_>) -> Option<Attributes> {
    known(|anchor, _| at.is_start().then_some(anchor.attributes))
}

/// Works like [`platform::is_host_root`]. An open directory asks once.
pub(crate) fn is_host_root() -> bool {
    let known = known(|anchor, _| Some(*anchor.is_host_root.get_or_init(platform::is_host_root)));
    known.unwrap_or_else(platform::is_host_root)
}

/// Returns the file system of `path`. In an open directory, that takes no system call and ignores mounts below it.
pub(crate) fn file_system_at(path: &Path) -> FileSystem {
    let known = known(|anchor, _| path.starts_with(&anchor.root).then_some(anchor.file_system));
    known.unwrap_or_else(|| platform::file_system_at(&resolve(path)))
}

/// Returns the file system of a `device`, if that is known without a system call.
pub(crate) fn file_system_of(device: u64) -> Option<FileSystem> {
    known(|anchor, _| (anchor.attributes.device == device).then_some(anchor.file_system))
}

/// Returns the disk of `file`, which is at `path`. In an open directory, that takes no system call and ignores mounts below it.
pub(crate) fn disk_at(path: &Path, file: &File) -> DiskId {
    known(|anchor, _| path.starts_with(&anchor.root).then(|| anchor.disk()))
        .unwrap_or_else(|| file.metadata().map_or(DiskId::UNKNOWN, |metadata| DiskId::of(&metadata)))
}

/// A directory, identified independently of its path.
#[derive(Debug)]
pub(crate) struct Anchor {
    root: Arc<Path>,
    attributes: Attributes,
    is_host_root: real::OnceLock<bool>,
    /// Whether the handle is still free for each [`Loan`]. Relaxed: it publishes no other data.
    can_lend: [real::AtomicBool; 2],
    /// Whether calls reach the engine on the caller's thread, where it can see the scope.
    redirects: bool,
    file_system: FileSystem,
    /// `None` once it is released.
    handle: real::Mutex<Option<Arc<File>>>,
}

impl Anchor {
    pub(crate) fn open(root: &Path, redirects: bool) -> io::Result<Anchor> {
        let at = Located::plain(root);
        let readable = at.open(OFlags::DIRECTORY);
        let can_lend = [readable.is_ok(); 2].map(real::AtomicBool::new);
        let dir = readable.or_else(|_| at.open(HANDLE | OFlags::DIRECTORY))?;
        let attributes = Attributes::of(&dir.metadata()?)?;
        Ok(Anchor {
            root: root.into(),
            attributes,
            is_host_root: real::OnceLock::new(),
            can_lend,
            redirects: redirects && cfg!(not(portable)),
            file_system: platform::file_system(&dir),
            handle: real::Mutex::new(Some(Arc::new(dir))),
        })
    }

    pub(crate) fn disk(&self) -> DiskId {
        DiskId::of_device(self.attributes.device)
    }

    /// Closes the descriptor, which would otherwise keep the file system mounted.
    pub(crate) fn release(&self) {
        *self.handle.lock() = None;
    }

    /// Returns the scope for one call on a path in the directory.
    ///
    /// # Errors
    /// Fails if the call cannot be redirected and the path no longer leads to the directory.
    pub(crate) fn scope(self: &Arc<Self>) -> io::Result<Scope> {
        let handle = self.handle.lock().clone();
        // The inode number of an open directory is not reused.
        let created = if handle.is_some() { None } else { self.attributes.created };
        if let Some(dir) = handle
            && self.redirects
            && SCOPE.try_with(|_| ()).is_ok()
        {
            return Ok(Scope::Redirect(Arc::clone(self), dir));
        }

        match Located::plain(&self.root).attributes(Link::Follow) {
            Ok(found)
                if found.key() == self.attributes.key()
                    && created.is_none_or(|at| found.created == Some(at)) =>
            {
                Ok(Scope::Plain)
            }
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Err(error)
            }
            _ => Err(io::Error::new(
                io::ErrorKind::StaleNetworkFileHandle,
                format!(
                    "{} was moved, deleted or replaced after it was opened; reopen it at its current path",
                    self.root.display()
                ),
            )),
        }
    }
}
