//! Results that the readers of one partition reuse while the files behind them are unchanged.
//!
//! Each result is stored with the [`Stamp`]s that its files had before they were read. A stamp that is not settled proves
//! nothing, so readers do the full work right after a change, and always on a backend that reports no versions.
//!
//! A folder's stamp does not cover the sizes of its files. A reader compares the size of each sealed segment that it opens,
//! and discards the listing if it differs.
//!
//! For 20 ms after a change of the folder, each call costs as much as a handle's first. That period is 2 s if the file system has coarse
//! times. It never ends if the folder's time is in the future.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::Backend;

use super::intact::Intact;
use super::layout::SegmentSet;
use super::partition::ClaimedStart;
use super::snapshot::Stamp;
use super::tail::JournalView;
use crate::files::manifest::PartitionClaim;
use crate::files::offset_checkpoint::CHECKPOINTS;
use crate::sync::Mutex;

/// The state shared by the readers of one partition on one backend. It keeps no file open.
#[derive(Default)]
pub struct ReadCache {
    /// Keyed by the folder and the claim of a closed store.
    pub(super) segments: Memo<(Stamp, Option<Arc<PartitionClaim>>), Arc<SegmentSet>>,
    /// The partition's entry in each checkpoint.
    pub(super) checkpoints: [Memo<Stamp, Option<Offset>>; CHECKPOINTS.len()],
    pub(super) start: Memo<Vec<Stamp>, ClaimedStart>,
    /// The highest log start offset that the folder or the manifest has had.
    pub(super) highest_start: Mutex<Option<Offset>>,
    /// The view that keeps the journal's index between readers.
    pub(super) journal: Mutex<Option<JournalView>>,
    /// The latest state of the data directory in which it had no pending file of the partition.
    pub(super) not_parked: Memo<Stamp, ()>,
    /// The latest check that found no loss.
    pub(super) intact: Mutex<Option<Intact>>,
    pub(crate) never_compacted: Memo<Vec<Stamp>, bool>,
    pub(crate) compaction_bound: Memo<Stamp, Option<Offset>>,
}

impl fmt::Debug for ReadCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadCache").finish_non_exhaustive()
    }
}

/// One result, and the key that describes its inputs. Its lock is never held during I/O.
#[derive(Debug, Default)]
pub(crate) struct Memo<Key, Value>(Mutex<Option<(Key, Value)>>);

impl<Key, Value: Clone> Memo<Key, Value> {
    /// Returns the result if its key `is_current`.
    pub(super) fn get(&self, is_current: impl FnOnce(&Key) -> bool) -> Option<Value> {
        let stored = self.0.lock();
        let (key, value) = stored.as_ref()?;
        is_current(key).then(|| value.clone())
    }

    pub(super) fn set(&self, key: Key, value: Value) {
        *self.0.lock() = Some((key, value));
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the result for `key`, and calls `load` if there is none. Stores neither errors nor results without a key.
    pub(crate) fn get_or_load<E>(
        &self,
        key: Option<Key>,
        load: impl FnOnce() -> Result<Value, E>,
    ) -> Result<Value, E>
    where
        Key: PartialEq,
    {
        let Some(key) = key else {
            // If the clock was set back, a change can repeat the stored stamp.
            self.clear();
            return load();
        };
        if let Some(value) = self.get(|known| *known == key) {
            return Ok(value);
        }

        let value = load()?;
        self.set(key, value.clone());
        Ok(value)
    }
}

/// Returns the stamps of the files with these `names` in `dir`, if all are settled.
pub(crate) fn settled_stamps(backend: &dyn Backend, dir: &Path, names: &[&str]) -> Option<Vec<Stamp>> {
    names.iter().map(|name| Stamp::settled(backend, &dir.join(name))).collect()
}
