//! Classifying errors by the response that they require.

use std::error::Error as StdError;
use std::io;

use kseg_format::DecodeError;
use kseg_io_backends::{IoError, Verdict};

use super::Error;

/// The response that an error requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The disk or a quota is full.
    DiskFull,
    /// Stored data is damaged.
    Corrupt,
    /// The log or its directory must be opened again.
    ReopenRequired,
    /// The process has reached a resource limit.
    ProcessLimit,
    /// Any other error.
    Other,
}

impl ErrorClass {
    /// Returns the class of the first error in the chain of sources that has one.
    pub fn of(error: &(dyn StdError + 'static)) -> ErrorClass {
        std::iter::successors(Some(error), |&error| error.source()).find_map(own).unwrap_or(ErrorClass::Other)
    }
}

/// Returns whether `error` shows that the process lacks the permission for a file.
pub fn is_permission_denied(error: &Error) -> bool {
    match error {
        Error::Io(io) | Error::Segment { source: kseg_segment::Error::Io(io), .. } => {
            io.kind() == io::ErrorKind::PermissionDenied
        }
        _ => false,
    }
}

/// Returns `None` if the class depends on the error's source.
fn own(error: &(dyn StdError + 'static)) -> Option<ErrorClass> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return match error {
            Error::Io(io) => Some(of_io(io)),
            Error::Fenced { .. } | Error::NotDurable { .. } | Error::Offline { .. } => {
                Some(ErrorClass::ReopenRequired)
            }
            Error::DurableRecordsCorrupt { .. }
            | Error::Lost { .. }
            | Error::Checkpoint(_)
            | Error::SmallFile { .. }
            | Error::Topics { .. }
            | Error::TopicId { .. }
            | Error::SharedTopicId { .. }
            | Error::Duplicate { .. }
            | Error::Metadata { .. } => Some(ErrorClass::Corrupt),
            // These bytes came from the caller.
            Error::Decode { .. } | Error::Validation { .. } => Some(ErrorClass::Other),
            _ => None,
        };
    }
    if let Some(error) = error.downcast_ref::<kseg_segment::Error>() {
        use kseg_segment::Error as E;
        return match error {
            E::Io(io) => Some(of_io(io)),
            E::Aborted { .. } | E::OffsetOverflow { .. } => Some(ErrorClass::Corrupt),
            _ => None,
        };
    }
    match error.downcast_ref::<DecodeError>() {
        Some(DecodeError::CodecDisabled { .. }) => Some(ErrorClass::Other),
        Some(_) => Some(ErrorClass::Corrupt),
        None => error.downcast_ref::<IoError>().map(of_io),
    }
}

fn of_io(error: &IoError) -> ErrorClass {
    use io::ErrorKind::{FileTooLarge, InvalidData, UnexpectedEof, WouldBlock};
    match (error.verdict(), error.kind()) {
        (Verdict::Damaged, InvalidData | UnexpectedEof) => ErrorClass::Corrupt,
        // A failed sync has this verdict even on a full disk.
        (Verdict::Damaged | Verdict::Fenced, _) => ErrorClass::ReopenRequired,
        // `RLIMIT_FSIZE`, and `EAGAIN` from starting a thread.
        (Verdict::NoSpace, FileTooLarge) | (_, WouldBlock) => ErrorClass::ProcessLimit,
        (Verdict::NoSpace, _) => ErrorClass::DiskFull,
        _ if error.is_resource_limit() => ErrorClass::ProcessLimit,
        _ => ErrorClass::Other,
    }
}
