//! The start offset of each leader epoch in a log.
//!
//! Entries increase strictly in both epoch and offset. The cache does no I/O: its caller writes
//! the checkpoint file after a change. A new entry must be persisted before recovery stops checking its batch. A removal
//! may be persisted later, because opening a log trims extra entries.
//!
//! Source: Kafka `LeaderEpochFileCache`.

use kseg_format::checkpoint::EpochEntry;
use kseg_format::{LeaderEpoch, Offset};

use crate::error::{Error, Result};

/// The largest number of leader elections that is believed to have happened without a checkpoint entry.
pub const EPOCH_JUMP_MAX: i32 = 10_000;

/// The end of a leader epoch, used to find where two replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EpochEnd {
    /// The largest known epoch at or below the requested one, or the requested epoch if there is none.
    pub epoch: LeaderEpoch,
    /// The exclusive end offset of the epoch.
    pub end_offset: Offset,
}

/// An in-memory list of a log's leader epochs and their start offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderEpochCache {
    entries: Vec<EpochEntry>,
}

impl LeaderEpochCache {
    /// Creates an empty cache.
    pub(crate) fn new() -> LeaderEpochCache {
        LeaderEpochCache::default()
    }

    /// Builds a cache by calling [`assign`](Self::assign) for each entry in order. Later entries replace
    /// conflicting earlier ones.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a negative epoch or offset.
    pub(crate) fn from_entries(entries: impl IntoIterator<Item = EpochEntry>) -> Result<LeaderEpochCache> {
        let mut cache = LeaderEpochCache::new();
        for entry in entries {
            cache.assign(entry.epoch, entry.start_offset)?;
        }
        Ok(cache)
    }

    /// Records that `epoch` starts at `start_offset`, and returns whether the entries have changed.
    ///
    /// Does nothing if `epoch` is already the latest and starts at or before that offset. Otherwise first
    /// removes entries with an equal or higher epoch or start offset.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] on a negative epoch or offset; nothing is changed.
    pub(crate) fn assign(&mut self, epoch: LeaderEpoch, start_offset: Offset) -> Result<bool> {
        if epoch.get() < 0 || start_offset.get() < 0 {
            let what = format!(
                "invalid leader epoch {epoch} with start offset {start_offset}: neither may be negative"
            );
            return Err(Error::InvalidArgument { what });
        }
        if self.knows(epoch, start_offset) {
            return Ok(false);
        }
        self.pop_while(|entry| entry.epoch >= epoch || entry.start_offset >= start_offset);
        self.entries.push(EpochEntry { epoch, start_offset });
        Ok(true)
    }

    /// Whether the latest entry is of this epoch, and begins at `start_offset` or before.
    pub(crate) fn knows(&self, epoch: LeaderEpoch, start_offset: Offset) -> bool {
        self.latest().is_some_and(|last| last.epoch == epoch && last.start_offset <= start_offset)
    }

    /// Removes the entries that start at or after `end_offset`, and returns whether there were any. Does nothing for a negative offset.
    #[must_use = "the checkpoint file may have to be written"]
    pub(crate) fn truncate_from_end(&mut self, end_offset: Offset) -> bool {
        end_offset.get() >= 0 && self.pop_while(|entry| entry.start_offset >= end_offset)
    }

    /// Trims the cache to a new log start offset, and returns whether the entries have changed.
    ///
    /// The epoch that contains `start_offset` now starts there, and earlier epochs are removed. Unlike Kafka,
    /// this requests no file write if nothing changed.
    #[must_use = "the checkpoint file may have to be written"]
    pub(crate) fn truncate_from_start(&mut self, start_offset: Offset) -> bool {
        let removed = self.entries.partition_point(|entry| entry.start_offset <= start_offset);
        if removed == 0 {
            return false;
        }
        let last = self.entries[removed - 1];
        let changed = removed > 1 || last.start_offset != start_offset;
        self.entries.drain(..removed - 1);
        self.entries[0].start_offset = start_offset;
        changed
    }

    /// Removes all entries. The checkpoint must be written even if there were none, because the file may have zero length.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    /// Returns where `epoch` ends. The latest epoch ends at `log_end_offset`.
    ///
    /// Returns `None` if `epoch` is -1 (undefined) or above all known epochs.
    pub(crate) fn end_offset_for(&self, epoch: LeaderEpoch, log_end_offset: Offset) -> Option<EpochEnd> {
        if epoch.get() == -1 {
            return None;
        }
        if self.latest().is_some_and(|last| last.epoch == epoch) {
            return Some(EpochEnd { epoch, end_offset: log_end_offset });
        }
        let higher = self.entries.partition_point(|entry| entry.epoch <= epoch);
        let end_offset = self.entries.get(higher)?.start_offset;
        let floor = higher.checked_sub(1).map_or(epoch, |index| self.entries[index].epoch);
        Some(EpochEnd { epoch: floor, end_offset })
    }

    /// Returns the epoch that contains `offset`, or `None` if the offset precedes the first entry.
    pub(crate) fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        let after = self.entries.partition_point(|entry| entry.start_offset <= offset);
        after.checked_sub(1).map(|index| self.entries[index].epoch)
    }

    /// Returns the entry with the highest epoch.
    pub(crate) fn latest(&self) -> Option<EpochEntry> {
        self.entries.last().copied()
    }

    /// Returns the entry with the lowest epoch.
    pub(crate) fn earliest(&self) -> Option<EpochEntry> {
        self.entries.first().copied()
    }

    /// Returns all entries in ascending order.
    pub(crate) fn entries(&self) -> &[EpochEntry] {
        &self.entries
    }

    /// Returns whether the cache has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes trailing entries that match `goes`. Returns whether any were removed.
    fn pop_while(&mut self, goes: impl Fn(&EpochEntry) -> bool) -> bool {
        let kept = self.entries.iter().rposition(|entry| !goes(entry)).map_or(0, |index| index + 1);
        let removed = kept < self.entries.len();
        self.entries.truncate(kept);
        removed
    }
}

#[cfg(test)]
mod tests;
