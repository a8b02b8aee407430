//! A backend wrapper that reports calls to a callback.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::{Backend, Namespace, OpenHow, RawFile};
use crate::error::IoError;
use crate::testing::hook::{Call, Hook, Hooked, Plan, backend_by_field};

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

/// A backend wrapper that invokes a callback before and after each [`Call`].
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
    inner: Hooked<Watcher>,
}

struct Watcher(Box<Callback>);

type Callback = dyn Fn(Moment, Call, &Path) + Send + Sync;

impl Watched {
    /// Wraps `inner`. The callback receives the stage, kind and path of each call.
    pub fn new(
        inner: Arc<dyn Backend>,
        callback: impl Fn(Moment, Call, &Path) + Send + Sync + 'static,
    ) -> Self {
        Self { inner: Hooked::new(inner, Watcher(Box::new(callback))) }
    }
}

backend_by_field!(Watched, inner);

impl Hook for Watcher {
    fn before(&self, call: Call, path: &Path, _size: u64) -> Plan {
        (self.0)(Moment::Before, call, path);
        Plan::Go
    }

    fn after(&self, call: Call, path: &Path, bytes: Option<u64>) {
        (self.0)(if bytes.is_some() { Moment::Done } else { Moment::Failed }, call, path);
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watcher")
    }
}
