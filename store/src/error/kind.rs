//! The categories of errors.

use std::error::Error as StdError;
use std::{fmt, io};

use kseg_io_backends::IoError;
use kseg_log::internal::store::ErrorClass;
use kseg_log::read::ReadError;

use super::Error;

/// The category of an [`Error`], which determines how to respond to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A sync or the device failed, so the files are in an unknown state. Close the store and open it again.
    ///
    /// From a read-only store, it can also mean that a writer must open the store to recover it.
    ReopenRequired,
    /// Stored data is damaged or missing. Continue at [`Error::resume_offset`], use
    /// [`self_repair`](crate::StoreBuilder::self_repair), or close the store and run `kseg repair`.
    Corrupt,
    /// The process has run out of file descriptors, memory maps, memory or threads, or has reached its file size limit.
    /// Raise the limit or release resources, and retry.
    ProcessLimit,
    /// The disk or a quota has no free blocks or inodes. Free some space and retry.
    DiskFull,
    /// See [`Error::PartitionFull`].
    PartitionFull,
    /// See [`Error::UnexpectedOffset`].
    UnexpectedOffset,
    /// See [`Error::OffsetOutOfRange`].
    OffsetOutOfRange,
    /// See [`Error::RecordTooLarge`].
    RecordTooLarge,
    /// See [`Error::InvalidInput`].
    InvalidInput,
    /// See [`Error::Locked`]. It is also the kind for a position that another [`Consumer`](crate::Consumer) owns.
    Locked,
    /// See [`Error::Closed`].
    Closed,
    /// The store's archive is unreachable, damaged, used by another writer or not attached. Local records are unaffected.
    Archive,
    /// Any other failure, such as a denied permission. Later releases may give such errors their own kinds.
    Other,
}

impl Error {
    /// Returns the category of the error.
    ///
    /// [`RecordsLost`](Error::RecordsLost) has the kind of its cause. [`Multiple`](Error::Multiple) has the most
    /// serious kind among its errors, which is the one listed first in [`ErrorKind`].
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Closed { .. } => ErrorKind::Closed,
            Error::Locked { .. } => ErrorKind::Locked,
            Error::RecordTooLarge { .. } => ErrorKind::RecordTooLarge,
            Error::InvalidInput { .. } => ErrorKind::InvalidInput,
            Error::OffsetOutOfRange { .. } => ErrorKind::OffsetOutOfRange,
            Error::UnexpectedOffset { .. } => ErrorKind::UnexpectedOffset,
            Error::PartitionFull { .. } => ErrorKind::PartitionFull,
            Error::RecordsLost { source, .. } => source.kind(),
            Error::Multiple(errors) => {
                errors.iter().map(Error::kind).min_by_key(|&kind| kind as u8).unwrap_or(ErrorKind::Other)
            }
            Error::Storage(source) => kind_of(&**source),
        }
    }

    /// Creates an [`Error::Storage`] of the given kind from a message.
    pub(crate) fn with_kind(kind: ErrorKind, message: impl fmt::Display) -> Error {
        Error::storage(Message { kind, text: message.to_string() })
    }

    /// Creates an [`Error::Storage`] with the kind of `cause`, and `context` before its message.
    #[doc(hidden)]
    pub fn with_context(context: impl fmt::Display, cause: &io::Error) -> Error {
        Error::with_kind(kind_of(cause), format_args!("{context}: {cause}"))
    }
}

#[derive(Debug)]
struct Message {
    kind: ErrorKind,
    text: String,
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for Message {}

/// Keeps the error as the inner one, and selects the nearest kind.
impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match error.kind() {
            ErrorKind::Corrupt => io::ErrorKind::InvalidData,
            ErrorKind::DiskFull => io::ErrorKind::StorageFull,
            ErrorKind::PartitionFull => io::ErrorKind::QuotaExceeded,
            ErrorKind::InvalidInput | ErrorKind::RecordTooLarge => io::ErrorKind::InvalidInput,
            ErrorKind::Locked => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}

fn kind_of(error: &(dyn StdError + 'static)) -> ErrorKind {
    if let Some(message) = error.downcast_ref::<Message>() {
        return message.kind;
    }
    match error.downcast_ref::<ReadError>() {
        Some(ReadError::Log(error)) => return kind_of(error),
        Some(ReadError::NoSegments { .. } | ReadError::InvalidSegment { .. }) => return ErrorKind::Corrupt,
        Some(ReadError::ReplayNeeded { .. }) => return ErrorKind::ReopenRequired,
        _ => {}
    }
    if let Some(number) = error.downcast_ref().and_then(io::Error::raw_os_error) {
        return kind_of(&IoError::new("", "", io::Error::from_raw_os_error(number)));
    }

    // The cleaner's `source` skips the error that it wraps.
    let class = match error.downcast_ref::<kseg_cleaner::Error>() {
        Some(kseg_cleaner::Error::Log(error)) => ErrorClass::of(error),
        Some(kseg_cleaner::Error::Segment(error)) => ErrorClass::of(error),
        Some(kseg_cleaner::Error::Io(error)) => ErrorClass::of(error),
        _ => ErrorClass::of(error),
    };
    kind_of_class(class)
}

pub(crate) fn kind_of_class(class: ErrorClass) -> ErrorKind {
    match class {
        ErrorClass::DiskFull => ErrorKind::DiskFull,
        ErrorClass::Corrupt => ErrorKind::Corrupt,
        ErrorClass::ReopenRequired => ErrorKind::ReopenRequired,
        ErrorClass::ProcessLimit => ErrorKind::ProcessLimit,
        ErrorClass::Other => ErrorKind::Other,
    }
}
