//! Classifying errors by the response that they require, and by how far they reach.
//!
//! A full disk or a process limit does not take a directory offline, and nor does a store's missing segment. A device error
//! does. `Reach` decides. The data is intact, and the next call can succeed.

use std::error::Error as StdError;
use std::io;
use std::path::Path;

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

/// The part of a store that a failed I/O call affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only the call fails. The cause can pass, like a full disk or a lack of descriptors or permissions.
    Call,
    /// A file of one partition is missing or too short. Like a corrupt batch, it affects no other partition.
    Partition,
    /// The device has failed or become read-only, or a shared file is gone. The store goes offline.
    Store,
}

impl Reach {
    pub(crate) fn of(error: &IoError) -> Reach {
        use io::ErrorKind::{InvalidData, NotFound, PermissionDenied, UnexpectedEof, WouldBlock};

        match (error.verdict(), error.kind()) {
            (Verdict::NoSpace | Verdict::Unsupported | Verdict::Misuse | Verdict::Fenced, _) => Reach::Call,
            (_, PermissionDenied | WouldBlock) => Reach::Call,
            _ if error.is_resource_limit() => Reach::Call,
            (_, NotFound | UnexpectedEof | InvalidData) if is_in_partition(error.path()) => Reach::Partition,
            _ => Reach::Store,
        }
    }
}

/// Returns whether `path` is a partition's folder, or one of the files that such a folder has.
fn is_in_partition(path: &Path) -> bool {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let is_folder = |path| name(path).rsplit_once('-').is_some_and(|(_, index)| index.parse::<u32>().is_ok());

    // A store can have a name like `data-1`.
    let is_shared = ["kseg-journal.", "kseg-manifest"].iter().any(|file| name(path).starts_with(file));
    is_folder(path) || (path.parent().is_some_and(is_folder) && !is_shared)
}

/// Returns whether `error` shows that the process lacks the permission for a file.
pub fn is_permission_denied(error: &Error) -> bool {
    error.io().is_some_and(|io| io.kind() == io::ErrorKind::PermissionDenied)
}

/// Returns `None` if the class depends on the error's source.
fn own(error: &(dyn StdError + 'static)) -> Option<ErrorClass> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return match error {
            Error::Io(io) if Reach::of(io) == Reach::Partition => Some(ErrorClass::Corrupt),
            Error::Io(io) => Some(of_io(io)),
            Error::Fenced { .. } | Error::NotDurable { .. } | Error::Offline { .. } => {
                Some(ErrorClass::ReopenRequired)
            }
            Error::DurableRecordsCorrupt { .. }
            | Error::RecoveryRefused { .. }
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
            E::Io(io) if io.verdict() == Verdict::Absent => Some(ErrorClass::Corrupt),
            E::Io(io) => Some(of_io(io)),
            E::Aborted { .. } | E::OffsetOverflow { .. } => Some(ErrorClass::Corrupt),
            _ => None,
        };
    }
    match error.downcast_ref::<DecodeError>() {
        Some(DecodeError::CodecDisabled { .. } | DecodeError::Newer(_)) => Some(ErrorClass::Other),
        Some(DecodeError::OutOfMemory { .. }) => Some(ErrorClass::ProcessLimit),
        Some(error) if error.is_limit() => Some(ErrorClass::Other),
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

impl Error {
    /// Returns whether stored data is damaged or missing.
    pub(crate) fn is_damage(&self) -> bool {
        ErrorClass::of(self) == ErrorClass::Corrupt
    }

    /// Returns whether the disk or a quota has no block or inode left.
    pub(crate) fn is_disk_full(&self) -> bool {
        ErrorClass::of(self) == ErrorClass::DiskFull
    }
}
