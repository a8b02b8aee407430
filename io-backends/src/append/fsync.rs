//! Syncs a file and advances its durable mark.

use std::sync::Arc;

use crate::append::state::FileState;
use crate::error::{IoError, Verdict};
use crate::op::Op;
use crate::sync::Ordering;

/// Work to do while a sync is in flight, such as starting those of other files.
pub(crate) type Meanwhile<'a> = Option<&'a mut dyn FnMut()>;

/// The sync state of a file. Guarded by the appender's sync lock, so at most one sync runs at a time.
#[derive(Debug)]
pub(crate) struct Syncer {
    /// The durable mark.
    pub(crate) durable: u64,
    /// Whether this appender has synced yet. Until then, existing contents may only be cached.
    ever: bool,
}

impl Syncer {
    /// Creates the state for a file with no bytes known to be durable.
    pub(crate) fn new() -> Self {
        Self { durable: 0, ever: false }
    }

    /// Returns whether the next flush needs a sync even if its own writes are write-through.
    pub(crate) fn needs_sync(&self, state: &FileState) -> bool {
        !self.ever || state.is_resized()
    }

    /// Makes the stable bytes before `target` durable, then publishes and returns the durable mark.
    ///
    /// Also syncs the length after a truncation. `through` means that each write was already durable.
    ///
    /// # Errors
    /// A failed sync fences the file and is never retried.
    pub(crate) fn bring_to(
        &mut self,
        target: u64,
        state: &FileState,
        through: bool,
        meanwhile: Meanwhile<'_>,
    ) -> Result<u64, IoError> {
        let FileState { file, marks, resized, .. } = state;
        // Pairs with the store in `note_resize`: a change seen here happened before the sync below.
        let resized = resized.swap(false, Ordering::AcqRel);
        if self.ever && !resized && self.durable >= target {
            return Ok(self.durable);
        }
        // With write-through, every write since the last sync is already durable.
        let covered = through && self.ever && !resized;
        // An earlier process may have truncated the file without a sync.
        let sync = Op::Flush { metadata: resized || !self.ever };
        let result = match meanwhile {
            _ if covered => Ok(0),
            None => file.submit(sync).wait().result,
            Some(meanwhile) => {
                let ticket = Arc::clone(file).start(sync);
                meanwhile();
                ticket.wait().result
            }
        };

        match result {
            Ok(_) => {
                *self = Self { durable: target, ever: true };
                marks.sync_to(target);
                Ok(target)
            }
            Err(error) => Err(marks.fence("flush", &file.path(), error.with_verdict(Verdict::Damaged))),
        }
    }
}
