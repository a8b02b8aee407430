//! The error type.

use std::sync::Arc;
use std::{fmt, io};

use kseg_io_backends::{IoError, Verdict};

/// An error from a [`Journal`](crate::Journal).
#[derive(Clone)]
#[non_exhaustive]
pub enum Error {
    /// The entry is too large, or the journal or the disk has no space for it. The journal stays usable.
    Full,
    /// The journal was closed.
    Closed,
    /// A write or sync failed. The entry may still be replayed, and every later call fails.
    Io(Arc<IoError>),
    /// Another program has removed, renamed or replaced a file of the journal, and every later call fails.
    ///
    /// A replay can no longer find the committed entries. Make their changes durable, and then [`remove`](crate::remove) the rest.
    Removed(Arc<IoError>),
}

/// Prints the message, also when `main` returns the error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns whether `error` leaves the journal usable.
pub(crate) fn is_shortage(error: &IoError) -> bool {
    error.verdict() == Verdict::NoSpace || error.is_resource_limit()
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Self {
        if is_shortage(&error) { Error::Full } else { Error::Io(Arc::new(error)) }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Full => io::ErrorKind::StorageFull,
            Error::Closed => io::ErrorKind::Other,
            Error::Io(cause) | Error::Removed(cause) => cause.kind(),
        };
        io::Error::new(kind, error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Full => f.write_str("the journal has no space for the entry"),
            Error::Closed => f.write_str("the journal is closed"),
            Error::Io(error) | Error::Removed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {}
