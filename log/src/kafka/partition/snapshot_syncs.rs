//! Remembers which producer snapshots are synced, because the task of a roll and the next flush both need the same one.
//!
//! Only a snapshot that the open log has written itself can count as synced. Each write has its own flag, so a sync that began
//! before a truncation cannot vouch for a later file at the same offset.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_format::Offset;

use crate::error::Result;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The recent snapshots of a log, each with whether it is synced.
#[derive(Debug, Default)]
pub(super) struct SnapshotSyncs(Mutex<BTreeMap<Offset, Arc<AtomicBool>>>);

impl SnapshotSyncs {
    /// Notes a write of the snapshot at `offset`, and forgets those below `durable`, which no flush will sync again.
    pub(super) fn note_written(&self, offset: Offset, is_synced: bool, durable: Offset) {
        let mut snapshots = self.0.lock();
        while let Some(oldest) = snapshots.first_entry().filter(|oldest| *oldest.key() < durable) {
            oldest.remove();
        }
        snapshots.insert(offset, Arc::new(AtomicBool::new(is_synced)));
    }

    /// Notes that the last shutdown has synced any snapshot at `offset`, unless the open has written it again.
    pub(super) fn note_closed(&self, offset: Offset) {
        self.0.lock().entry(offset).or_insert_with(|| Arc::new(AtomicBool::new(true)));
    }

    /// Notes that a failed write may have changed the snapshot at `offset`.
    pub(super) fn forget(&self, offset: Offset) {
        self.0.lock().remove(&offset);
    }

    /// Calls `sync`, unless the snapshot at `offset` has been synced since its last write.
    pub(super) fn sync_once(&self, offset: Offset, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let flag = self.0.lock().get(&offset).cloned();
        let Some(is_synced) = flag else { return sync() };

        // Relaxed: the flag publishes no memory.
        if !is_synced.load(Ordering::Relaxed) {
            sync()?;
            is_synced.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}
