//! The health of a data directory. The first device error takes all of its logs offline.

use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::task::Waker;

use tracing::error;

use crate::error::class::Reach;
use crate::error::{Error, Result};
use crate::sync::env::spawn_job;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The waiting readers of one log.
pub(crate) trait WaitingReaders: Send + Sync {
    /// Removes all readers and returns their wakers.
    fn take_all(&self) -> Vec<Waker>;
}

/// The health of a data directory, shared by its logs.
pub(crate) struct DirHealth {
    dir: PathBuf,
    is_store: bool,
    /// Set once, after `cause` is stored.
    offline: AtomicBool,
    cause: Mutex<Option<String>>,
    /// The waiting readers of each log.
    waiters: Mutex<Vec<Weak<dyn WaitingReaders>>>,
}

/// A guard that takes the directory offline unless it is disarmed.
struct OfflineOnDrop<'h>(Option<&'h DirHealth>);

impl Drop for OfflineOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(health) = self.0 {
            health.fail("a write of journalled records panicked".to_owned());
        }
    }
}

/// Runs `work`, and takes the directory offline if it panics, so that no checkpoint frees a half-applied entry.
///
/// The state of the thread cannot show this, because the caller may be unwinding from a panic of its own.
pub(crate) fn offline_on_panic<T>(health: Option<&DirHealth>, work: impl FnOnce() -> T) -> T {
    let mut guard = OfflineOnDrop(health);
    let result = work();
    guard.0.take();
    result
}

impl DirHealth {
    pub(crate) fn new(dir: &Path, is_store: bool) -> Self {
        DirHealth {
            dir: dir.to_path_buf(),
            is_store,
            offline: AtomicBool::new(false),
            cause: Mutex::new(None),
            waiters: Mutex::default(),
        }
    }

    /// Returns [`Error::Offline`] if the directory has failed.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        // Pairs with the Release in `fail`, which publishes the cause.
        if self.offline.load(Ordering::Acquire) { Err(self.error()) } else { Ok(()) }
    }

    #[cold]
    fn error(&self) -> Error {
        Error::Offline { dir: self.dir.clone(), cause: self.cause().unwrap_or_default() }
    }

    /// Returns the number of open logs, plus some that have been closed.
    pub(crate) fn log_count(&self) -> usize {
        self.waiters.lock().len()
    }

    /// Returns why the directory is offline, or `None` if it is online.
    pub(crate) fn cause(&self) -> Option<String> {
        self.cause.lock().clone()
    }

    /// Takes the directory offline if `error` is a device failure. A full disk is not: reads still work, and
    /// writes resume when space is freed.
    pub(crate) fn note(&self, error: &Error) {
        let Some(io) = error.io() else { return };
        let is_failure = match Reach::of(io) {
            Reach::Call => false,
            // A broker relies on its replicas instead.
            Reach::Partition => !self.is_store || io.path() == self.dir,
            Reach::Store => true,
        };
        if is_failure {
            self.fail(error.to_string());
        }
    }

    pub(crate) fn fail(&self, cause: String) {
        let mut first = self.cause.lock();
        if first.is_none() {
            error!(dir = %self.dir.display(), cause, "data directory is now offline");
            *first = Some(cause);
            self.offline.store(true, Ordering::Release);
            drop(first);
            self.wake_readers();
        }
    }

    /// Registers a log's table of waiting readers, which are woken if the directory fails.
    pub(crate) fn register(&self, readers: Weak<dyn WaitingReaders>) {
        let mut all = self.waiters.lock();
        if all.len() == all.capacity() {
            all.retain(|readers| readers.strong_count() > 0);
        }
        all.push(readers);
    }

    fn wake_readers(&self) {
        let wakers =
            self.waiters.lock().iter().filter_map(Weak::upgrade).flat_map(|log| log.take_all()).collect();
        wake_elsewhere(wakers);
    }
}

/// Wakes the readers of a failed log, from a new thread if possible, because the caller may hold a writer lock.
pub(crate) fn wake_elsewhere(wakers: Vec<Waker>) {
    if !wakers.is_empty() {
        let wake = move || wakers.into_iter().for_each(Waker::wake);
        if spawn_job("kseg-offline", wake.clone()).is_err() {
            wake();
        }
    }
}
