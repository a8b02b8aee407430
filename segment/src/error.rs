//! The error type of this crate.

use std::fmt;
use std::path::{Path, PathBuf};

use kseg_format::transaction_index::AbortedError;
use kseg_format::{DecodeError, NewerFormat, Offset};
use kseg_index::IndexError;
use kseg_io_backends::{IoError, Verdict};

/// The result of a segment operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a segment operation.
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed. The inner error gives the operation, file and position.
    Io(IoError),
    /// A batch is corrupt.
    Corrupt {
        /// The `.log` file.
        path: PathBuf,
        /// Byte position at which the batch begins.
        position: u64,
        /// The invalid field and its position in the batch.
        source: DecodeError,
    },
    /// An index rejected an entry or a lookup.
    Index {
        /// The index file.
        path: PathBuf,
        /// The underlying index error.
        source: IndexError,
    },
    /// An entry of the transaction index cannot be read.
    Aborted {
        /// The transaction index.
        path: PathBuf,
        /// The decoding error and its position in the file.
        source: AbortedError,
    },
    /// An offset is below the segment's base offset, or more than `i32::MAX` above it.
    OffsetOverflow {
        /// The `.log` file.
        path: PathBuf,
        /// The segment's base offset.
        base_offset: Offset,
        /// The offset that does not fit.
        offset: Offset,
    },
    /// The `.log` file would exceed, or exceeds, [`MAX_SEGMENT_SIZE`](crate::MAX_SEGMENT_SIZE) bytes.
    TooLarge {
        /// The `.log` file.
        path: PathBuf,
        /// The current file size in bytes.
        size: u64,
        /// The size of the rejected append in bytes, or 0 if the file was too large when opened.
        adding: u64,
    },
    /// The caller passed an invalid argument.
    InvalidArgument {
        /// A description of the problem.
        what: String,
    },
    /// A [`RollingLog`](crate::RollingLog) lacks records that were durable, or its files contradict each other. Nothing was changed.
    #[non_exhaustive]
    Lost {
        /// The `.log` file, or the folder of the log.
        path: PathBuf,
        /// A description of the loss and its remedy.
        cause: String,
    },
    /// The segment has been closed.
    Closed {
        /// The `.log` file.
        path: PathBuf,
    },
    /// A file has a format that this release does not know. It is not damaged, and is neither truncated nor rebuilt.
    #[non_exhaustive]
    Newer {
        /// The `.log` file or transaction index.
        path: PathBuf,
        /// The unknown value.
        source: NewerFormat,
    },
}

/// Prints the message, also when `main` returns the error.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error {
    /// Returns the unqualified name of the Java exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            Error::Io(_) => "IOException",
            Error::Corrupt { source, .. } => source.kafka_name(),
            Error::Index { source, .. } => source.kafka_name(),
            Error::Aborted { source, .. } => source.kafka_name(),
            Error::OffsetOverflow { .. } => "LogSegmentOffsetOverflowException",
            Error::TooLarge { adding: 0, .. } | Error::Newer { .. } => "KafkaException",
            Error::TooLarge { .. } | Error::InvalidArgument { .. } => "IllegalArgumentException",
            Error::Closed { .. } | Error::Lost { .. } => "KafkaStorageException",
        }
    }

    pub(crate) fn is_resource_limit(&self) -> bool {
        matches!(self, Error::Io(error) if error.is_resource_limit())
    }

    pub(crate) fn corrupt(path: &Path, position: u64, source: DecodeError) -> Self {
        Error::Corrupt { path: path.to_path_buf(), position, source }
    }

    pub(crate) fn index(path: &Path, source: IndexError) -> Self {
        Error::Index { path: path.to_path_buf(), source }
    }

    pub(crate) fn has_verdict(&self, verdict: Verdict) -> bool {
        matches!(self, Error::Io(error) if error.verdict() == verdict)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(e) => e.fmt(f),
            Error::Corrupt { path, position, source } => {
                write!(f, "{}: at position {position}: {source}", path.display())
            }
            Error::Index { path, source } => write!(f, "{}: {source}", path.display()),
            Error::Aborted { path, source } => write!(f, "{}: {source}", path.display()),
            Error::OffsetOverflow { path, base_offset, offset } => write!(
                f,
                "{}: offset {offset} is outside the segment's range, from base offset {base_offset} to {base_offset} + {}",
                path.display(),
                i32::MAX
            ),
            Error::TooLarge { path, size, adding } => write!(
                f,
                "{}: segment too large: {size} existing bytes plus {adding} new bytes exceed the limit of {} bytes",
                path.display(),
                crate::MAX_SEGMENT_SIZE
            ),
            Error::Newer { path, source } => write!(f, "{}: {source}; use a newer kseg", path.display()),
            Error::InvalidArgument { what } => f.write_str(what),
            Error::Lost { path, cause } => write!(f, "{}: {cause}", path.display()),
            Error::Closed { path } => write!(f, "{}: the segment is closed", path.display()),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io(e) => e.source(),
            Error::Corrupt { source, .. } => Some(source),
            Error::Index { source, .. } => Some(source),
            Error::Aborted { source, .. } => Some(source),
            Error::Newer { source, .. } => Some(source),
            _ => None,
        }
    }
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Self {
        Error::Io(error)
    }
}
