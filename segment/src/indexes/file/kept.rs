//! The descriptor of an index that is written often, as with a flush after each append. Opening the file costs more than the write.

use std::sync::Arc;

use kseg_io_backends::internal::{DiskId, JobClass};
use kseg_io_backends::{Backend, RawFile, spawn_blocking};

use crate::eviction::{Evict, INDEX_FILES, Usage, is_limited};
use crate::sync::{Mutex, is_simulated};

/// Counts the opens of one index file, and keeps it open once they repeat. Replacing the value closes the file.
#[derive(Debug, Default)]
pub(crate) struct KeptFile {
    opens: u8,
    slot: Option<Arc<Slot>>,
}

/// The entry in the eviction queue.
#[derive(Debug)]
struct Slot {
    file: Mutex<Option<Arc<dyn RawFile>>>,
    disk: DiskId,
    usage: Usage,
}

impl KeptFile {
    pub(crate) fn get(&self) -> Option<Arc<dyn RawFile>> {
        let slot = self.slot.as_ref()?;
        slot.usage.touch();
        slot.file.lock().clone()
    }

    /// Notes that `file` was opened for a write.
    pub(crate) fn offer(&mut self, backend: &dyn Backend, file: &Arc<dyn RawFile>) {
        // A simulation would rarely get to the usual number.
        let opens_min = if is_simulated() { 2 } else { 8 };
        self.opens = self.opens.saturating_add(1);
        if self.opens >= opens_min {
            self.keep(backend, file);
        }
    }

    /// Keeps `file` open until the process needs the descriptor.
    pub(crate) fn keep(&mut self, backend: &dyn Backend, file: &Arc<dyn RawFile>) {
        if !is_limited(backend) {
            return;
        }

        let disk = DiskId::of_file(&**file);
        let slot = Arc::new(Slot { file: Mutex::new(Some(Arc::clone(file))), disk, usage: Usage::default() });
        INDEX_FILES.get().admit_on(disk, slot.clone());
        *self = KeptFile { opens: 0, slot: Some(slot) };
    }
}

impl Evict for Slot {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn try_evict(&self) -> bool {
        // Closing the file can start its writeback, so that happens outside the lock.
        let file = self.file.lock().take();
        drop(file);
        true
    }

    fn waits_for(&self) -> Option<DiskId> {
        self.file.lock().is_some().then_some(self.disk)
    }

    fn evict_in_background(self: Arc<Self>, disk: DiskId) {
        let mut file = self.file.lock().take();
        let close = move || {
            drop(file.take());
            false
        };
        disk.scope(|| JobClass::Deferred.scope(|| spawn_blocking(close)));
    }
}
