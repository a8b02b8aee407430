//! Closing a store. The manifest records that, and the journal's files stay.
//!
//! | Run | Close | Syncs besides those of the logs |
//! |---|---|---|
//! | A *short* one has only appended, and left at most 256 KiB of frames | Appends to the manifest. The frames stay. | None, or one if a log ends with records that skipped the journal |
//! | Any other | Empties the journal, replaces the manifest and writes the checkpoints | About eight |
//!
//! A power loss can undo a short close. The replay then finds all records in their segments, and changes nothing. Until the manifest is
//! durable, the frames are the evidence of those records. A run that removes anything is not short, so no replay can undo a removal.

use crate::error::Result;
use crate::files::manifest::{Change, Close, modified_ns};
use crate::kafka::dir::DirInner;
use crate::kafka::partition::Log;
use crate::own_files::TOPICS;
use crate::sync::Ordering;

/// Returns whether the end of `log` is known without this run's changes to the manifest. Damage could otherwise pass for a torn write.
pub(crate) fn has_end_in_frames(log: &Log) -> bool {
    let store = &log.inner.store;
    log.log_end_offset().get() <= store.journal.end().get().max(store.opened_end.load(Ordering::Relaxed))
}

impl DirInner {
    /// Returns whether the run was short, as far as the manifest and the journal show. All logs are closed.
    pub(crate) fn has_only_appended(&self) -> bool {
        let manifest = &self.shared.store.manifest;
        manifest.is_store()
            && !self.stores_watermarks()
            && manifest.has_only_grown()
            && self.store.journal.created().is_some_and(|journal| journal.can_stay())
    }

    /// Returns whether the directory has a checkpoint of high watermarks.
    pub(crate) fn stores_watermarks(&self) -> bool {
        self.shared.store.manifest.read(|manifest| !manifest.is_store || manifest.has_watermarks)
    }

    /// Records that the store is closed. Returns `false` if the disk is too full for that.
    pub(crate) fn record_close(&self, is_journal_spent: bool, broker_epoch: Option<i64>) -> Result<bool> {
        let manifest = &self.shared.store.manifest;
        let mark = if is_journal_spent { self.store.journal.last_mark()? } else { None };
        let topics_modified = Some(match manifest.has_only_extended() {
            true => self.store.modified[1],
            false => modified_ns(self.options.backend.names().stat(&self.path.join(TOPICS))?),
        });

        manifest.record([Change::Identity(self.store.identity)]);
        self.track_health(
            manifest.record_close(Close { is_journal_spent, broker_epoch, topics_modified }, mark),
        )
    }
}
