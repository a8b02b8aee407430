//! Files registered with a ring.

use std::fmt;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak};

use super::Ring;

/// A slot in a ring's registered file table, freed on drop.
pub(crate) struct FixedFile {
    uring: Weak<Ring>,
    pub(super) place: u32,
}

impl Ring {
    /// Registers `file` with the ring. Returns `None` if the table is full or the kernel refuses.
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
        // A dropped ring has already freed its table.
        let Some(ring) = self.uring.upgrade() else { return };
        // In-flight writes hold their own reference to the file.
        if ring.uring.submitter().register_files_update(self.place, &[-1]).is_ok() {
            ring.files.lock().push(self.place);
        }
    }
}
