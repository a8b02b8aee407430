//! A log's access to its folder by path. The access ends when the log is closed, because another log may take the path.
//!
//! Closing waits for running changes and rejects later calls. Readers that continue after a close check the topic id
//! instead.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::custom::{Request, Wrapped, Wrapper};
use kseg_io_backends::{Backend, Call, IoError};

use crate::error::lease_ended;
use crate::sync::RwLock;

/// A guard that lets a backend access a log's folder. Dropping it waits for running changes and rejects later calls.
#[derive(Debug)]
pub(crate) struct Lease(Arc<Wrapped<Leased>>);

impl Lease {
    pub(crate) fn new(inner: Arc<dyn Backend>, folder: &Path) -> Lease {
        let leased = Leased { folder: folder.to_owned(), ended: RwLock::new(false) };
        Lease(Arc::new(Wrapped::new(inner, leased)))
    }

    /// Returns the backend that the log, its segments and their replacements must use.
    pub(crate) fn backend(&self) -> Arc<dyn Backend> {
        self.0.clone()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        *self.0.wrapper().ended.write() = true;
    }
}

#[derive(Debug)]
struct Leased {
    folder: PathBuf,
    /// Read-locked during a change. No other lock of the log is taken under it.
    ended: RwLock<bool>,
}

impl Wrapper for Leased {
    const CHANGES_BYTES: bool = false;
    const WRAPS_FILES: bool = false;

    fn around<T>(
        &self,
        request: &Request<'_>,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        if request.call == Call::Hint {
            return call();
        }

        if request.is_read_only {
            // After the end, the result may be about another folder.
            let result = call();
            return if *self.ended.read() { Err(lease_ended(&self.folder)) } else { result };
        }

        // The lease cannot end during a change. A sync counts as one: on another log's file, it would consume the report of a
        // failed write-back.
        let ended = self.ended.read();
        if *ended { Err(lease_ended(&self.folder)) } else { call() }
    }
}
