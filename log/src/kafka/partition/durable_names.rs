//! Tracks which names in a log's folder are durable, so that no checkpoint or marker is durable before them.
//!
//! | A claim | Relies on | Call |
//! |---|---|---|
//! | The recovery point, and a clean shutdown | The names of the folder, and of new segments and snapshots | [`Inner::sync_dir_changes`] |
//! | A log start that the checkpoint omits | The removal of the earlier segments | [`Inner::sync_removal`], [`Inner::log_start_to_store`] |
//! | Any claim after a crash | The renames and truncations of the killed process | [`Inner::sync_inherited`] |

use kseg_format::Offset;
use kseg_io_backends::Verdict;

use crate::error::{Error, Result};
use crate::kafka::partition::Inner;
use crate::own_files::parent_of;
use crate::sync::Ordering;

impl Inner {
    /// Makes the next flush or close sync the directory. Call it after the change.
    pub(crate) fn note_dir_change(&self) {
        // Pairs with the load in `unsynced_dir_changes`.
        self.dir_changes.fetch_add(1, Ordering::Release);
    }

    /// Notes that the log is as its last clean shutdown left it.
    ///
    /// An empty active segment may be new, unless the state file names it or the open has found it in a closed folder.
    pub(super) fn note_intact(&self, has_durable_names: bool, has_closed_folder: bool) {
        let has_old_segments = has_closed_folder && self.dir_changes.load(Ordering::Acquire) == 1;
        let has_batches = self.segments().active().is_some_and(|active| active.size() > 0);

        if has_old_segments && !has_batches {
            self.snapshot_syncs.note_closed(self.log_end());
        }
        if self.recorder.is_standalone() || has_old_segments || has_batches {
            // Relaxed: no other thread has the log yet.
            self.intact_end.store(self.log_end().get(), Ordering::Relaxed);
            self.dir_changes_synced.fetch_max(has_durable_names.into(), Ordering::Relaxed);
        }
    }

    /// Returns whether nothing has changed since the last clean shutdown, so that the next one has nothing to sync.
    pub(crate) fn is_unchanged(&self) -> bool {
        let marks = self.marks();
        let end = Offset::new(self.intact_end.load(Ordering::Relaxed));

        [marks.appended_end(), marks.log_end.offset, marks.durable] == [end; 3]
            && (marks.truncations, marks.swaps) == (0, 0)
            && self.dir_changes.load(Ordering::Acquire) == 1
            && !self.has_unsynced_removal()
    }

    /// Returns the number of changes to the directory's entries, unless all of them are synced.
    pub(crate) fn unsynced_dir_changes(&self) -> Option<u64> {
        // Pairs with `note_dir_change`.
        let made = self.dir_changes.load(Ordering::Acquire);
        (self.dir_changes_synced.load(Ordering::Acquire) < made).then_some(made)
    }

    /// Returns whether the folder has been synced since the log was opened.
    pub(crate) fn has_synced_folder(&self) -> bool {
        self.dir_changes_synced.load(Ordering::Acquire) > 0
    }

    /// Syncs the directory if its entries have changed since the last sync.
    pub(crate) fn sync_dir_changes(&self) -> Result<()> {
        let Some(made) = self.unsynced_dir_changes() else { return Ok(()) };
        self.fence_on(self.sync_folder_name())?;

        let synced = match self.backend.names().sync_dir(&self.dir) {
            // The directory was renamed or removed, so this log is being deleted.
            Err(e) if e.verdict() == Verdict::Absent => Ok(()),
            synced => synced.map_err(Error::from),
        };
        if synced.is_ok() {
            // Concurrent syncs can finish out of order, hence `fetch_max`. Pairs with the load above.
            self.dir_changes_synced.fetch_max(made, Ordering::Release);
        }
        self.fence_on(synced)
    }

    /// Syncs the data directory, if it has left that to the first sync of this new folder.
    pub(super) fn sync_folder_name(&self) -> Result<()> {
        let is_first = self.dir_changes_synced.load(Ordering::Acquire) == 0;
        if is_first && let Some(shared) = &self.shared {
            shared.folder_names.sync(self.backend.names(), parent_of(&self.dir))?;
        }
        Ok(())
    }

    /// Runs `remove`, which removes the oldest segments. That needs no sync of its own: it counts as durable after the sync of
    /// a later change.
    pub(super) fn removing_oldest<T>(&self, remove: impl FnOnce() -> T) -> T {
        // Relaxed: the lock of the segment list publishes the first store, and the second only lowers the value.
        self.removal_synced_at.store(u64::MAX, Ordering::Relaxed);
        let result = remove();
        let next_change = self.dir_changes.load(Ordering::Acquire) + 1;
        self.removal_synced_at.store(next_change, Ordering::Relaxed);
        result
    }

    /// Returns whether a power loss can bring back segments from before the first one.
    fn has_unsynced_removal(&self) -> bool {
        self.dir_changes_synced.load(Ordering::Acquire) < self.removal_synced_at.load(Ordering::Relaxed)
    }

    /// Makes the removal of the oldest segments durable.
    pub(crate) fn sync_removal(&self) -> Result<()> {
        if !self.has_unsynced_removal() {
            return Ok(());
        }
        self.note_dir_change();
        self.sync_dir_changes()
    }

    /// Returns the log start offset `start`, unless the names of the segments durably imply it.
    pub(crate) fn log_start_to_store(&self, start: Offset) -> Option<Offset> {
        let first = self.segments().first_base()?;
        (start > first || self.has_unsynced_removal()).then_some(start)
    }

    /// Syncs the folder and the length of the last segment after a crash.
    ///
    /// A killed process may have truncated the log without a sync. A power loss would then mix its old batches with new ones.
    pub(super) fn sync_inherited(&self) -> Result<()> {
        self.sync_dir_changes()?;
        Ok(self.backend.names().sync_file(&self.active()?.path())?)
    }
}
