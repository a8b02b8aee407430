//! Stops a log whose active file another program has removed, renamed or replaced.
//!
//! Writes and syncs still succeed on such a file. A check takes two system calls, so a flush makes one only after 64 KiB of
//! new batches. A roll, a close, a checkpoint of the journal and a store's maintenance always do.

use crate::error::Result;
use crate::kafka::partition::Inner;
use crate::sync::Ordering;

impl Inner {
    /// Fences the log if its active file has lost its name. The caller must not hold the writer lock.
    pub(crate) fn check_active_file(&self) -> Result<()> {
        if self.check_active_name().is_ok() {
            return Ok(());
        }

        // The log itself moves or removes that file only under this lock.
        let writer = self.writer.lock();
        let Err(error) = self.check_active_name() else { return Ok(()) };
        if self.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.fence.set(&error);
        drop(writer);

        self.settle_failed(&error);
        Err(self.fenced())
    }

    pub(super) fn check_active_name(&self) -> kseg_segment::Result<()> {
        self.segments().active().map_or(Ok(()), |active| active.check_name())
    }
}
