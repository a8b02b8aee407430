//! A backend wrapper that reports calls to a callback.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use crate::backend::{Backend, Namespace, OpenHow, RawFile};
use crate::error::IoError;
use crate::testing::double::{backend_by_inner, is_visible};
use crate::wrapper::Wrapper;
use crate::wrapper::backend::Wrapped;
use crate::wrapper::request::{Call, Request};

/// The stage of a call at which [`Watched`] invokes its callback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// The call is about to start. It is blocked until the callback returns.
    Before,
    /// The call succeeded, or an asynchronous operation was submitted.
    Done,
    /// The call failed.
    Failed,
}

/// A backend wrapper that invokes a callback before and after each [`Call`], except `Claim`, `CheckDir` and `Hint`.
///
/// The callback runs on the calling thread, and the wrapper holds no lock. It can record the order of calls,
/// or block to delay one. It must not call the backend.
///
/// ```
/// use std::path::Path;
/// use std::sync::{Arc, Mutex};
///
/// use kseg_io_backends::{Backend, Call, Moment, Watched, open};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let seen = Arc::new(Mutex::new(Vec::new()));
/// let notes = seen.clone();
/// let watched = Watched::new(open("memory")?, move |moment, call, _path| {
///     if moment == Moment::Done {
///         notes.lock().unwrap().push(call);
///     }
/// });
/// watched.names().create_dir_all(Path::new("/d"))?;
/// watched.names().replace(Path::new("/d/file"), b"contents")?;
/// assert_eq!(*seen.lock().unwrap(), [Call::CreateDir, Call::Replace]);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Watched {
    inner: Wrapped<Watcher>,
}

struct Watcher(Box<Callback>);

type Callback = dyn Fn(Moment, Call, &Path) + Send + Sync;

impl Watched {
    /// Wraps `inner`. The callback receives the stage, kind and path of each call.
    pub fn new(
        inner: Arc<dyn Backend>,
        callback: impl Fn(Moment, Call, &Path) + Send + Sync + 'static,
    ) -> Self {
        Self { inner: Wrapped::new(inner, Watcher(Box::new(callback))) }
    }
}

backend_by_inner!(Watched);

impl Watcher {
    fn report(&self, moment: Moment, request: &Request<'_>) {
        if is_visible(request.call) {
            (self.0)(moment, request.call, &request.path());
        }
    }
}

impl Wrapper for Watcher {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn before(&self, request: &Request<'_>) {
        self.report(Moment::Before, request);
    }

    fn after(&self, request: &Request<'_>, result: Result<u64, &IoError>) {
        self.report(if result.is_ok() { Moment::Done } else { Moment::Failed }, request);
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watcher")
    }
}
