//! A log's access to its folder by path. The access ends when the log is closed, because another log may take the path.
//!
//! Closing waits for running changes and rejects later calls. Readers that continue after a close check the topic id
//! instead.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::{
    Backend, Done, Entry, Held, IoError, Kind, Namespace, OpenHow, RawFile, Stat, Ticket,
};

use crate::error::lease_ended;
use crate::sync::RwLock;

/// A guard that lets a backend access a log's folder. Dropping it waits for running changes and rejects later calls.
#[derive(Debug)]
pub(crate) struct Lease(Arc<LeasedBackend>);

impl Lease {
    pub(crate) fn new(inner: Arc<dyn Backend>, folder: &Path) -> Lease {
        Lease(Arc::new(LeasedBackend { inner, folder: folder.to_owned(), ended: RwLock::new(false) }))
    }

    /// Returns the backend that the log, its segments and their replacements must use.
    pub(crate) fn backend(&self) -> Arc<dyn Backend> {
        self.0.clone()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        *self.0.ended.write() = true;
    }
}

#[derive(Debug)]
struct LeasedBackend {
    inner: Arc<dyn Backend>,
    folder: PathBuf,
    /// Read-locked during a change. No other lock of the log is taken under it.
    ended: RwLock<bool>,
}

impl LeasedBackend {
    /// Runs a call that changes the folder. The lease cannot end meanwhile.
    fn change<T>(&self, call: impl FnOnce(&dyn Namespace) -> Result<T, IoError>) -> Result<T, IoError> {
        let ended = self.ended.read();
        if *ended { Err(lease_ended(&self.folder)) } else { call(self.inner.names()) }
    }

    /// Runs a call that changes nothing, and discards its result if it may be about another folder.
    fn inspect<T>(&self, call: impl FnOnce(&dyn Namespace) -> Result<T, IoError>) -> Result<T, IoError> {
        let result = call(self.inner.names());
        if *self.ended.read() { Err(lease_ended(&self.folder)) } else { result }
    }
}

#[deny(clippy::missing_trait_methods)]
impl Backend for LeasedBackend {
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
        let open = |_: &dyn Namespace| self.inner.open(path, how);
        if how == OpenHow::Read { self.inspect(open) } else { self.change(open) }
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.change(|_| self.inner.check_dir(dir))
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.inner.drive(max_wait)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for LeasedBackend {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.change(|names| names.create_dir_all(dir))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inspect(|names| names.list_names(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.inspect(|names| names.list(dir))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.inspect(|names| names.stat(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.change(|names| names.rename(from, to))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.change(|names| names.remove(path))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.change(|names| names.remove_dir_all(dir))
    }

    // A sync counts as a change. On another log's file, it would consume the report of a failed write-back.
    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.change(|names| names.sync_dir(dir))
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.change(|names| names.sync_file(path))
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        let started = self.change(|names| Ok(names.start_sync(path, kind)));
        started.unwrap_or_else(|error| Ticket::ready(Done::new(Err(error))))
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.inspect(|names| names.read(path, limit))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        self.change(|names| names.write(path, contents, sync))
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        self.change(|names| names.replace(path, contents))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.change(|names| names.lock(path))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.inner.names().is_locked(path)
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.change(|names| names.lock_subdir(dir, parent_lock))
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.inner.names().copies_on_change(path)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.change(|names| names.claim(dir))
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.change(|names| names.set_modified(path, to))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.inner.names().available_space(path)
    }
}
