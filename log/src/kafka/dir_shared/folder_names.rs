//! Tracks whether the names of a data directory's folders are durable.

use std::path::Path;

use kseg_io_backends::{IoError, Namespace};

use crate::sync::{AtomicU64, Ordering};

/// Counts the folders that were created without a successful sync of the data directory. One later sync covers all of them.
#[derive(Debug, Default)]
pub(crate) struct FolderNames {
    made: AtomicU64,
    /// The value of `made` when the last successful sync started.
    synced: AtomicU64,
}

impl FolderNames {
    /// Call it after the creation of the folder, and before its log is opened.
    pub(crate) fn note_unsynced(&self) {
        // Pairs with the load in `sync`.
        self.made.fetch_add(1, Ordering::Release);
    }

    /// Syncs the data directory `root` if it has a folder whose name may not be durable.
    pub(crate) fn sync(&self, names: &dyn Namespace, root: &Path) -> Result<(), IoError> {
        let made = self.made.load(Ordering::Acquire);
        if self.synced.load(Ordering::Acquire) < made {
            names.sync_dir(root)?;
            // Concurrent syncs can finish out of order. Pairs with the load above.
            self.synced.fetch_max(made, Ordering::Release);
        }
        Ok(())
    }
}
