//! The error of a read that has reached damage.

use std::error::Error as StdError;
use std::fmt;

use super::Error;

/// A read error, with the offset after its damage.
#[derive(Debug)]
pub(super) struct DamagedRead {
    cause: Error,
    resume_from: u64,
}

impl Error {
    /// Returns the offset at which a new reader can continue after this error.
    ///
    /// For [`OffsetOutOfRange`](Error::OffsetOutOfRange), it is the nearest valid offset. If a reader of an open
    /// [`Store`](crate::Store) has reached damaged or missing records, it is the offset after them.
    pub fn resume_offset(&self) -> Option<u64> {
        match self {
            Error::OffsetOutOfRange { resume_from, .. } => Some(*resume_from),
            Error::Storage(source) => Some(source.downcast_ref::<DamagedRead>()?.resume_from),
            _ => None,
        }
    }

    /// Removes the resume offset from the error of an internal topic.
    pub(crate) fn without_resume_offset(self) -> Error {
        let Error::Storage(source) = &self else { return self };
        source.downcast_ref::<DamagedRead>().map(|read| read.cause.clone()).unwrap_or(self)
    }

    pub(crate) fn resuming_from(self, resume_from: u64) -> Error {
        Error::storage(DamagedRead { cause: self, resume_from })
    }
}

impl fmt::Display for DamagedRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; resume from offset {}", self.cause, self.resume_from)
    }
}

impl StdError for DamagedRead {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.source()
    }
}
