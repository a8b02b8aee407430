//! The error type of this crate.

mod damage;
mod kind;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::kind::ErrorKind;
pub(crate) use self::kind::kind_of_class;

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a store. Use [`kind`](Error::kind) to decide how to respond.
#[derive(Clone)]
#[non_exhaustive]
pub enum Error {
    /// The store was closed, or the topic was deleted.
    Closed {
        /// The directory of the store or partition.
        path: PathBuf,
    },
    /// The store is already open for writing, in this process or another.
    Locked {
        /// The directory, or its lock file.
        path: PathBuf,
    },
    /// A record, or a group of records appended atomically, is too large. It was not written.
    RecordTooLarge {
        /// The partition's directory.
        path: PathBuf,
        /// The encoded size in bytes.
        size: usize,
        /// The largest size allowed.
        limit: usize,
    },
    /// A name, setting, record or other argument is invalid.
    InvalidInput {
        /// A description of the problem.
        message: String,
    },
    /// Appends failed after their [`Ack`](crate::Ack) was dropped.
    RecordsLost {
        /// The partition's directory.
        path: PathBuf,
        /// The number of records.
        count: u64,
        /// The cause of the failure.
        source: Arc<Error>,
    },
    /// An offset has been deleted or is beyond the end of the partition.
    OffsetOutOfRange {
        /// The partition's directory.
        path: PathBuf,
        /// The requested offset.
        offset: u64,
        /// The nearest valid offset.
        resume_from: u64,
    },
    /// An I/O operation failed or stored data is corrupt.
    Storage(Arc<dyn std::error::Error + Send + Sync>),
    /// Two or more errors occurred.
    Multiple(Vec<Error>),
    /// A conditional append would not have got its expected offset. It was not written.
    #[non_exhaustive]
    UnexpectedOffset {
        /// The partition's directory.
        path: PathBuf,
        /// The offset that the caller expected.
        expected: u64,
        /// The offset that the first record would have got. All records before it are acknowledged.
        actual: u64,
    },
    /// An append would exceed the size cap of its topic. It was not written.
    #[non_exhaustive]
    PartitionFull {
        /// The partition's directory.
        path: PathBuf,
        /// The cap in bytes.
        limit: u64,
    },
}

impl Error {
    pub(crate) fn storage(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Storage(error.into().into())
    }

    /// Converts the error of a deletion. A topic's policy makes it invalid input.
    pub(crate) fn of_deletion(error: kseg_log::Error) -> Error {
        match error {
            kseg_log::Error::Policy { .. } => Error::invalid(error),
            other => other.into(),
        }
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Error {
        Error::InvalidInput { message: message.to_string() }
    }

    /// Creates an [`Error::InvalidInput`] about `path`.
    pub(crate) fn invalid_at(path: &Path, problem: impl fmt::Display) -> Error {
        Error::invalid(format_args!("{}: {problem}", path.display()))
    }

    /// Returns whether the cause is a disk or a quota without free blocks or inodes.
    pub(crate) fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let is_reported = matches!(self, Error::Storage(_)) && self.kind() == ErrorKind::DiskFull;
        is_reported
            || std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source())
                .filter_map(|error| error.downcast_ref::<std::io::Error>())
                .any(|error| matches!(error.kind(), StorageFull | QuotaExceeded))
    }

    /// Returns `Ok` if `errors` is empty.
    pub(crate) fn combine(mut errors: Vec<Error>) -> Result<()> {
        if errors.len() > 1 { Err(Error::Multiple(errors)) } else { errors.pop().map_or(Ok(()), Err) }
    }
}

/// Shows the message, because this is the form that `unwrap` and `main` print.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Closed { path } => {
                write!(f, "{}: the store was closed or the topic was deleted", path.display())
            }
            Error::Locked { path } => write!(
                f,
                "{}: the store is already open; close it, clone its handle or use Store::open_read_only",
                path.display()
            ),
            Error::RecordTooLarge { path, size, limit } => write!(
                f,
                "{}: an append of {size} bytes exceeds the limit of {limit} bytes \
                 (max.message.bytes, segment.bytes, max_bytes or the size limit of a transaction)",
                path.display()
            ),
            Error::InvalidInput { message } => f.write_str(message),
            Error::RecordsLost { path, count, source } => {
                write!(f, "{}: failed to store {count} unacknowledged records: {source}", path.display())
            }
            Error::OffsetOutOfRange { path, offset, resume_from } if offset > resume_from => {
                write!(
                    f,
                    "{}: offset {offset} is out of range; the partition ends at {resume_from}",
                    path.display()
                )
            }
            Error::OffsetOutOfRange { path, offset, resume_from } => {
                write!(f, "{}: offset {offset} is out of range; resume from {resume_from}", path.display())
            }
            Error::UnexpectedOffset { path, expected, actual } => {
                write!(f, "{}: expected the next offset to be {expected}, found {actual}", path.display())
            }
            Error::PartitionFull { path, limit } => write!(
                f,
                "{}: the append would exceed the partition's cap of {limit} bytes; delete consumed records or \
                 raise max_bytes",
                path.display()
            ),
            Error::Storage(source) => match self.resume_offset() {
                Some(offset) => write!(f, "{source}; resume from offset {offset}"),
                None => source.fmt(f),
            },
            Error::Multiple(errors) => {
                write!(f, "{} errors:", errors.len())?;
                errors.iter().try_for_each(|error| write!(f, "\n- {error}"))
            }
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::RecordsLost { source, .. } => Some(&**source),
            Error::Storage(source) => source.source(),
            _ => None,
        }
    }
}

impl From<kseg_log::Error> for Error {
    fn from(error: kseg_log::Error) -> Error {
        use kseg_log::Error as E;
        match error {
            E::Closed { dir } | E::ShutDown { dir } => Error::Closed { path: dir },
            E::Locked { path } => Error::Locked { path },
            E::RecordTooLarge { dir, size, limit } => {
                Error::RecordTooLarge { path: dir, size, limit: limit.try_into().unwrap_or(0) }
            }
            E::RecordSetTooLarge { dir, size, limit } => {
                Error::RecordTooLarge { path: dir, size, limit: limit.try_into().unwrap_or(usize::MAX) }
            }
            E::OffsetOutOfRange { dir, offset, log_start, log_end } => Error::OffsetOutOfRange {
                path: dir,
                offset: offset.get().try_into().unwrap_or(0),
                resume_from: offset.min(log_end).max(log_start).get().try_into().unwrap_or(0),
            },
            E::Validation { .. }
            | E::InvalidRecord { .. }
            | E::InvalidArgument { .. }
            | E::Config(_)
            | E::NotADirectory { .. }
            | E::PartitionFolder { .. }
            | E::TopicName { .. }
            | E::Topic { .. } => Error::invalid(error),
            _ => Error::storage(error),
        }
    }
}
