//! Stops a log whose newest files another program has removed, renamed or replaced.
//!
//! Writes and syncs still succeed on such a file. Every flush therefore checks the names of the files that it has synced. A roll,
//! a close, a checkpoint of the journal and a store's maintenance check that of the active one.
//!
//! In a store, the effect depends on the file:
//!
//! - After the loss of an open active segment, the partition refuses appends until the store is reopened, and `close` fails. The journal
//!   keeps the small commits since the change.
//! - If that segment's descriptor was closed, the next write notices a missing file, with the same result. So does maintenance while
//!   journalled records wait for the segment.
//! - If an active segment is shortened in place, a read or `verify` reports the missing bytes as damage. Later appends are stored.
//! - Another segment is missed by the call that needs it. The partition is then `Degraded`, and retention still deletes later segments.
//! - The manifest is written again at its next sync.

use kseg_format::Offset;

use crate::error::Result;
use crate::kafka::partition::{Inner, Writer};
use crate::sync::Ordering;

/// An offset that only the active segment can hold.
const LAST: Offset = Offset::new(i64::MAX);

impl Inner {
    /// Fences the log if its active file has lost its name. The caller must not hold the writer lock.
    pub(crate) fn check_active_file(&self) -> Result<()> {
        self.check_files_from(None, LAST)
    }

    /// Works like [`check_active_file`](Self::check_active_file) for the segment of `offset` and all later ones. A caller that holds the
    /// writer lock passes it.
    pub(super) fn check_files_from(&self, writer: Option<&Writer>, offset: Offset) -> Result<()> {
        if self.check_names_from(offset).is_ok() {
            return Ok(());
        }

        // The log itself moves or removes a listed file only under this lock.
        let guard = writer.is_none().then(|| self.writer.lock());
        let Err(error) = self.check_names_from(offset) else { return Ok(()) };
        if self.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.fence.set(&error);
        drop(guard);

        self.settle_failed(&error);
        Err(self.fenced())
    }

    pub(super) fn check_active_name(&self) -> kseg_segment::Result<()> {
        self.check_names_from(LAST)
    }

    fn check_names_from(&self, offset: Offset) -> kseg_segment::Result<()> {
        self.segments().starting_at(offset).iter().try_for_each(|segment| segment.check_name())
    }
}
