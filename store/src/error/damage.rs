//! The resume offset of a read that has reached damage.
//!
//! Programs downcast the source of an [`Error::Storage`], so no wrapper can carry the offset. A table has it instead.

use std::error::Error as StdError;
use std::sync::{Arc, Weak};

use super::Error;
use crate::sync::StaticMutex;

static DAMAGED_READS: StaticMutex<Vec<DamagedRead>> = StaticMutex::new(Vec::new());

/// A read error, with the offset after its damage.
struct DamagedRead {
    /// The reference keeps another error from getting the same address.
    source: Weak<dyn StdError + Send + Sync>,
    resume_from: u64,
}

impl DamagedRead {
    fn is_of(&self, error: &Error) -> bool {
        matches!(error, Error::Storage(source) if std::ptr::addr_eq(Arc::as_ptr(source), self.source.as_ptr()))
    }
}

impl Error {
    /// Returns the offset at which a new reader can continue after this error.
    ///
    /// For [`OffsetOutOfRange`](Error::OffsetOutOfRange), it is the nearest valid offset. If a reader has reached damaged
    /// or missing records, it is the offset after them. A [`ReadOnlyStore`](crate::ReadOnlyStore) gives none if the damage
    /// is at the end of the log, or hides the start of the next batch.
    pub fn resume_offset(&self) -> Option<u64> {
        match self {
            Error::OffsetOutOfRange { resume_from, .. } => Some(*resume_from),
            Error::Storage(_) => {
                Some(DAMAGED_READS.lock().iter().rfind(|read| read.is_of(self))?.resume_from)
            }
            _ => None,
        }
    }

    /// Removes the resume offset from the error of an internal topic.
    pub(crate) fn without_resume_offset(self) -> Error {
        DAMAGED_READS.lock().retain(|read| !read.is_of(&self));
        self
    }

    pub(crate) fn resuming_from(self, resume_from: u64) -> Error {
        let Error::Storage(source) = &self else { return self };

        let mut reads = DAMAGED_READS.lock();
        reads.retain(|read| read.source.strong_count() > 0);
        reads.push(DamagedRead { source: Arc::downgrade(source), resume_from });
        self
    }
}
