//! Errors from background tasks. These have no caller to return to, so the most recent one is stored.

use std::fmt;
use std::sync::Arc;
use tracing::warn;

use crate::error::Error;
use crate::error::class::ErrorClass;
use crate::runtime::clock::Clock;
use crate::sync::Mutex;

/// An error from a background task.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{task}: {error}")]
#[non_exhaustive]
pub struct BackgroundError {
    /// The name of the task, such as `flush-log`, `delete-file`, `delete-producer-snapshot` or
    /// `leader-epoch-cache-flush`.
    ///
    /// `roll` means that a leftover file had the new segment's name. `rebuild-producers` means that a
    /// truncation found a batch that conflicts with its producer's state.
    pub task: &'static str,
    /// The time of the failure, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The error message, including the file path.
    pub error: String,
    /// Not part of the stable API.
    #[doc(hidden)]
    pub class: ErrorClass,
}

/// An error or a warning that a background task can report.
pub(crate) trait Reportable: fmt::Display {
    fn class(&self) -> ErrorClass {
        ErrorClass::Other
    }
}

impl Reportable for String {}

impl Reportable for Error {
    fn class(&self) -> ErrorClass {
        ErrorClass::of(self)
    }
}

impl<T: Reportable> Reportable for &T {
    fn class(&self) -> ErrorClass {
        T::class(self)
    }
}

/// A slot for the most recent background error, shared between clones.
#[derive(Clone)]
pub(crate) struct BackgroundErrors {
    last: Arc<Mutex<Option<BackgroundError>>>,
    clock: Arc<dyn Clock>,
}

impl BackgroundErrors {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> BackgroundErrors {
        BackgroundErrors { last: Arc::new(Mutex::new(None)), clock }
    }

    /// Logs and stores the error in `result`, if any.
    pub(crate) fn note<T>(&self, task: &'static str, result: Result<T, impl Reportable>) {
        if let Err(error) = result {
            warn!(task, %error, "background work failed");
            let (at_ms, class) = (self.clock.now_ms(), error.class());
            let last = BackgroundError { task, at_ms, error: error.to_string(), class };
            *self.last.lock() = Some(last);
        }
    }

    pub(crate) fn last(&self) -> Option<BackgroundError> {
        self.last.lock().clone()
    }
}
