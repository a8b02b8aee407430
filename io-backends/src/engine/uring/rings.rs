//! The rings of one backend: one for each disk.
//!
//! A stalled disk fills its ring's slots, occupies its kernel workers, and can block its thread in a submission.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ring::Ring;
use crate::engine::std_namespace::SyncQueue;
use crate::os::file_sync::FileSync;
use crate::os::probe::Unavailable;
use crate::sync::DiskId;
use crate::sync::real::Mutex;
use crate::ticket::Ticket;

#[derive(Debug)]
pub(super) struct Rings {
    entries: u32,
    with_buffers: bool,
    /// The ring that has shown io_uring to be available. The first disk takes it.
    first: Arc<Ring>,
    by_disk: Mutex<BTreeMap<DiskId, Arc<Ring>>>,
}

// No caller code runs under the lock.
impl std::panic::RefUnwindSafe for Rings {}

impl Rings {
    /// Creates the first ring. The arguments are those of [`Ring::new`].
    pub(super) fn new(entries: u32, with_buffers: bool) -> Result<Rings, Unavailable> {
        let first = Arc::new(Ring::new(entries, with_buffers)?);
        Ok(Rings { entries, with_buffers, first, by_disk: Mutex::default() })
    }

    /// Returns the ring of `disk`, or the first ring while the process lacks the resources for another.
    pub(super) fn of(&self, disk: DiskId) -> Arc<Ring> {
        let mut by_disk = self.by_disk.lock();
        if by_disk.is_empty() {
            self.first.assign(disk);
            by_disk.insert(disk, Arc::clone(&self.first));
        }

        if !by_disk.contains_key(&disk)
            && let Ok(ring) = Ring::new(self.entries, self.with_buffers)
        {
            ring.assign(disk);
            by_disk.insert(disk, Arc::new(ring));
        }
        Arc::clone(by_disk.get(&disk).unwrap_or(&self.first))
    }
}

impl SyncQueue for Rings {
    fn start_sync(&self, disk: DiskId, sync: FileSync) -> Ticket {
        self.of(disk).start_sync(sync)
    }
}
