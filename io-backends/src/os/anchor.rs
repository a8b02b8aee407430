//! Resolves paths relative to an open directory, so that they keep their meaning if the directory's path changes.
//!
//! The directory reaches the engine in a thread-local scope. Wrapping backends in between therefore see the caller's
//! paths and need no support for it.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::OFlags;

use crate::os::file_system::FileSystem;
use crate::os::located::{Attributes, Link, Located};
use crate::os::platform::{self, HANDLE};
use crate::sync::DiskId;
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

/// Returns the file system of the current call's open directory, if `is_wanted` accepts that directory.
fn known_file_system(is_wanted: impl FnOnce(&Anchor) -> bool) -> Option<FileSystem> {
    let known = SCOPE.try_with(|scope| match &*scope.borrow() {
        Scope::Redirect(anchor, _) if is_wanted(anchor) => Some(anchor.file_system),
        _ => None,
    });
    known.ok().flatten()
}

/// Returns the file system of `path`. In an open directory, that takes no system call and ignores mounts below it.
pub(crate) fn file_system_at(path: &Path) -> FileSystem {
    let known = known_file_system(|anchor| path.starts_with(&anchor.root));
    known.unwrap_or_else(|| platform::file_system_at(&resolve(path)))
}

/// Returns the file system of a `device`, if that is known without a system call.
pub(crate) fn file_system_of(device: u64) -> Option<FileSystem> {
    known_file_system(|anchor| anchor.key.0 == device)
}

/// Returns the disk of `file`, which is at `path`. In an open directory, that takes no system call and ignores mounts below it.
pub(crate) fn disk_at(path: &Path, file: &File) -> DiskId {
    let known = SCOPE.try_with(|scope| match &*scope.borrow() {
        Scope::Redirect(anchor, _) if path.starts_with(&anchor.root) => Some(anchor.disk()),
        _ => None,
    });
    known
        .ok()
        .flatten()
        .unwrap_or_else(|| file.metadata().map_or(DiskId::UNKNOWN, |metadata| DiskId::of(&metadata)))
}

/// A directory, identified independently of its path.
#[derive(Debug)]
pub(crate) struct Anchor {
    root: Arc<Path>,
    /// Device and inode number.
    key: (u64, u64),
    /// Tells the directory from a later one with the same inode number.
    created: Option<SystemTime>,
    /// Whether calls reach the engine on the caller's thread, where it can see the scope.
    redirects: bool,
    file_system: FileSystem,
    /// `None` once it is released.
    handle: real::Mutex<Option<Arc<File>>>,
}

impl Anchor {
    pub(crate) fn open(root: &Path, redirects: bool) -> io::Result<Anchor> {
        let dir = Located::plain(root).open(HANDLE | OFlags::DIRECTORY)?;
        let attributes = Attributes::of(&dir.metadata()?)?;
        Ok(Anchor {
            root: root.into(),
            key: attributes.key(),
            created: attributes.created,
            redirects: redirects && cfg!(not(portable)),
            file_system: platform::file_system(&dir),
            handle: real::Mutex::new(Some(Arc::new(dir))),
        })
    }

    pub(crate) fn disk(&self) -> DiskId {
        DiskId::of_device(self.key.0)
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
        let created = if handle.is_some() { None } else { self.created };
        if let Some(dir) = handle
            && self.redirects
            && SCOPE.try_with(|_| ()).is_ok()
        {
            return Ok(Scope::Redirect(Arc::clone(self), dir));
        }

        match Located::plain(&self.root).attributes(Link::Follow) {
            Ok(found) if found.key() == self.key && created.is_none_or(|at| found.created == Some(at)) => {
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
