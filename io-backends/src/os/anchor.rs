//! Resolves paths relative to an open directory, so that they keep their meaning if the directory's path changes.
//!
//! The directory reaches the engine in a thread-local scope. Wrapping backends in between therefore see the caller's
//! paths and need no support for it.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::OFlags;

use crate::os::create::open_dir;
use crate::os::file_system::FileSystem;
use crate::os::platform;
use crate::sync::DiskId;
use crate::sync::real;

/// Opens a directory without requiring read permission, if the platform can.
#[cfg(not(portable))]
const HANDLE: OFlags = OFlags::PATH;
#[cfg(portable)]
const HANDLE: OFlags = OFlags::empty();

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
    /// The prefix `root` is replaced by `link`, which leads to the open directory.
    Redirect { root: Arc<Path>, link: PathBuf, file_system: FileSystem, _open: Arc<File> },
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

/// Returns the path to pass to the operating system for `path`.
pub(crate) fn resolve(path: &Path) -> Cow<'_, Path> {
    let redirected = SCOPE.try_with(|scope| match &mut *scope.borrow_mut() {
        Scope::Plain => None,
        Scope::Trace(last) => {
            *last = Some(path.to_path_buf());
            None
        }
        Scope::Redirect { root, link, .. } => {
            Some(link.iter().chain(path.strip_prefix(root).ok()?).collect::<PathBuf>())
        }
    });
    redirected.ok().flatten().map_or(Cow::Borrowed(path), Cow::Owned)
}

/// Returns the file system of `path`. In an open directory, that takes no system call and ignores mounts below it.
pub(crate) fn file_system_at(path: &Path) -> FileSystem {
    let known = SCOPE.try_with(|scope| match &*scope.borrow() {
        Scope::Redirect { root, file_system, .. } if path.starts_with(root) => Some(*file_system),
        _ => None,
    });
    known.ok().flatten().unwrap_or_else(|| platform::file_system_at(&resolve(path)))
}

/// A directory, identified independently of its path.
#[derive(Debug)]
pub(crate) struct Anchor {
    root: Arc<Path>,
    /// Device and inode number.
    key: (u64, u64),
    /// Whether calls reach the engine on the caller's thread, where it can see the scope.
    redirects: bool,
    file_system: FileSystem,
    handle: real::Mutex<Handle>,
}

#[derive(Clone, Debug)]
enum Handle {
    Open(Arc<File>),
    /// The inode number can now be reused, so the creation time is compared too.
    Released(Option<SystemTime>),
}

impl Anchor {
    pub(crate) fn open(root: &Path, redirects: bool) -> io::Result<Anchor> {
        let dir = open_dir(root, HANDLE)?;
        let key = key(&dir.metadata()?);
        Ok(Anchor {
            root: root.into(),
            key,
            redirects,
            file_system: platform::file_system(&dir),
            handle: real::Mutex::new(Handle::Open(Arc::new(dir))),
        })
    }

    pub(crate) fn disk(&self) -> DiskId {
        DiskId::of_device(self.key.0)
    }

    /// Closes the descriptor, which would otherwise keep the file system mounted.
    pub(crate) fn release(&self) {
        let mut handle = self.handle.lock();
        if let Handle::Open(dir) = &*handle {
            *handle = Handle::Released(dir.metadata().and_then(|metadata| metadata.created()).ok());
        }
    }

    /// Returns a scope that redirects a call to the open directory, without checking [`leads_here`](Self::leads_here).
    pub(crate) fn redirect(&self) -> Option<Scope> {
        let Handle::Open(dir) = self.handle.lock().clone() else { return None };
        (self.redirects && cfg!(not(portable)) && SCOPE.try_with(|_| ()).is_ok()).then(|| {
            // Unlike `/proc/self`, this also works after the main thread has exited.
            let link = PathBuf::from(format!("/proc/thread-self/fd/{}", dir.as_raw_fd()));
            Scope::Redirect { root: Arc::clone(&self.root), link, file_system: self.file_system, _open: dir }
        })
    }

    /// Returns whether a redirected call reaches the directory. Without `/proc`, for example after a `chroot`, every file
    /// appears to be missing.
    pub(crate) fn leads_here(&self, scope: &Scope) -> bool {
        matches!(scope, Scope::Redirect { link, .. } if fs::metadata(link).is_ok_and(|found| key(&found) == self.key))
    }

    /// Returns the scope for one call on a path in the directory.
    ///
    /// # Errors
    /// Fails if the call cannot be redirected and the path no longer leads to the directory.
    pub(crate) fn scope(&self) -> io::Result<Scope> {
        if let Some(scope) = self.redirect().filter(|scope| self.leads_here(scope)) {
            return Ok(scope);
        }
        let created = match *self.handle.lock() {
            Handle::Open(_) => None,
            Handle::Released(created) => created,
        };
        match fs::metadata(&self.root) {
            Ok(found)
                if key(&found) == self.key && created.is_none_or(|at| found.created().ok() == Some(at)) =>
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

fn key(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
