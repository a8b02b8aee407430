//! Benchmark errors.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// An error that prevented a measurement or made it invalid.
#[derive(Debug)]
pub(crate) enum BenchError {
    /// An I/O error in a bare loop, a report or the working directory.
    Io {
        /// The operation, as a verb.
        what: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A thread could not be started.
    Thread(io::Error),
    /// The backend under test failed.
    Backend(Box<kseg_io_backends::IoError>),
    /// The log under test failed.
    Log(Box<kseg_log::Error>),
    /// A batch could not be encoded.
    Encode(Box<kseg_format::EncodeError>),
    /// A batch could not be read.
    Decode(Box<kseg_format::DecodeError>),
    /// A candidate produced a wrong result.
    Wrong {
        /// The value that was checked.
        what: String,
        /// The correct value.
        expected: u64,
        /// The actual value.
        found: u64,
    },
    /// The scenario cannot run on this machine or with these backends, and is skipped.
    Unsuited(String),
    /// The caller stopped the run.
    Stopped,
    /// The request is invalid, such as an unknown scenario or a value out of range.
    Asked(String),
    /// A segment file that was written or replayed contains a damaged batch.
    InvalidBatch {
        /// The segment file.
        path: PathBuf,
        /// The byte position of the batch.
        position: u64,
        /// A description of the damage.
        cause: String,
    },
    /// The store under test failed.
    Store(Box<kseg_store::Error>),
}

impl BenchError {
    /// Returns a function that adds the operation and path to an I/O error.
    #[inline]
    pub(crate) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BenchError {
        move |source| BenchError::Io { what, path: path.to_owned(), source }
    }

    /// Returns a function that adds the operation to an I/O error of a consumer's socket.
    pub(crate) fn socket(what: &'static str) -> impl FnOnce(io::Error) -> BenchError {
        BenchError::io(what, Path::new("a consumer's socket"))
    }
}

/// Fails with [`BenchError::Wrong`] unless `found` is `expected`.
#[inline]
pub(crate) fn expect(what: &str, expected: u64, found: u64) -> Result<(), BenchError> {
    if expected == found {
        return Ok(());
    }
    Err(BenchError::Wrong { what: what.to_owned(), expected, found })
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BenchError::Io { what, path, source } => write!(f, "cannot {what} {}: {source}", path.display()),
            BenchError::Thread(error) => write!(f, "cannot start a thread: {error}"),
            BenchError::Backend(error) => write!(f, "the backend failed: {error}"),
            BenchError::Log(error) => write!(f, "the log failed: {error}"),
            BenchError::Store(error) => write!(f, "the store failed: {error}"),
            BenchError::Encode(error) => write!(f, "cannot encode a batch: {error}"),
            BenchError::Decode(error) => write!(f, "cannot decode a batch: {error}"),
            BenchError::Wrong { what, expected, found } => {
                write!(f, "wrong result for {what}: expected {expected}, found {found}")
            }
            BenchError::Unsuited(why) | BenchError::Asked(why) => f.write_str(why),
            BenchError::InvalidBatch { path, position, cause } => {
                write!(f, "invalid batch in {} at position {position}: {cause}", path.display())
            }
            BenchError::Stopped => f.write_str("stopped"),
        }
    }
}

// The message includes the cause.
impl std::error::Error for BenchError {}

macro_rules! from {
    ($($variant:ident: $source:ty),* $(,)?) => {$(
        impl From<$source> for BenchError {
            fn from(error: $source) -> BenchError {
                BenchError::$variant(Box::new(error))
            }
        }
    )*};
}

from! {
    Backend: kseg_io_backends::IoError,
    Log: kseg_log::Error,
    Store: kseg_store::Error,
    Encode: kseg_format::EncodeError,
    Decode: kseg_format::DecodeError,
}
