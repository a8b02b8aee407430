//! Files registered with a ring.

use std::fmt;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak};

use super::Ring;

/// A file that the kernel holds for the ring, by its place in the table.
pub(crate) struct FixedFile {
    uring: Weak<Ring>,
    pub(super) place: u32,
}

impl Ring {
    /// Has the kernel hold `file` for the ring; none where it does not, or there is no more room.
    pub(crate) fn register(self: &Arc<Self>, file: &File) -> Option<Arc<FixedFile>> {
        let place = self.files.lock().pop()?;
        match self.uring.submitter().register_files_update(place, &[file.as_raw_fd()]) {
            Ok(1) => Some(Arc::new(FixedFile { uring: Arc::downgrade(self), place })),
            _ => {
                self.files.lock().push(place);
                None
            }
        }
    }
}

impl fmt::Debug for FixedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FixedFile").field("place", &self.place).finish_non_exhaustive()
    }
}

impl Drop for FixedFile {
    fn drop(&mut self) {
        // Where the ring is gone, so is its table.
        let Some(ring) = self.uring.upgrade() else { return };
        // Writes in flight hold the file for themselves.
        if ring.uring.submitter().register_files_update(self.place, &[-1]).is_ok() {
            ring.files.lock().push(self.place);
        }
    }
}
