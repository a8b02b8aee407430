//! The free disk space, and how a lack of it makes logs eligible earlier.
//!
//! If the writers have less space left than the logs have cleanable bytes, `min.cleanable.dirty.ratio` is divided by eight. Once appends
//! fail, any cleanable byte is enough, and the directory's compacted logs of at least 64 KiB are rolled first.

use kseg_log::Log;

use crate::dirty::Rules;

/// The room that a disk has left for the writers of its compacted logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::exhaustive_enums, reason = "only the store uses it")]
pub enum Space {
    /// Each log can wait for its own ratio.
    Enough,
    /// The disk may fill before a log reaches its `min.cleanable.dirty.ratio`.
    Short,
    /// Appends fail until compaction frees space.
    Exhausted,
}

impl Space {
    /// Queries the disk of `logs`, which come with their cleanable bytes.
    pub fn of<'l>(logs: impl IntoIterator<Item = (&'l Log, u64)>) -> Space {
        let logs = Vec::from_iter(logs);
        let Some(free) = logs.first().and_then(|(log, _)| free_space(log)) else { return Space::Enough };
        let needed = logs.iter().map(|(log, _)| log.compaction_space()).max().unwrap_or(0);
        let dirty: u64 = logs.iter().map(|(_, bytes)| bytes).sum();

        if free < needed || logs.iter().any(|(log, _)| log.awaits_compaction()) {
            Space::Exhausted
        } else if free - needed < dirty {
            Space::Short
        } else {
            Space::Enough
        }
    }
}

impl Rules {
    /// Returns the rules for a disk with little space. A ratio of 1 still means never.
    #[doc(hidden)]
    pub fn with_space(self, space: Space) -> Rules {
        let ratio = match (space, self.min_cleanable_dirty_ratio) {
            (Space::Short, ratio @ ..1.0) => ratio / 8.0,
            (Space::Exhausted, ..1.0) => 0.0,
            (_, ratio) => ratio,
        };
        Rules { min_cleanable_dirty_ratio: ratio, ..self }
    }
}

/// Returns the free space on the disk of `log`, if it is known.
pub(crate) fn free_space(log: &Log) -> Option<u64> {
    log.backend().names().available_space(log.dir())
}

/// Returns the part of the free space that compaction of `log` does not need.
pub(crate) fn free_space_for_writers(log: &Log) -> Option<u64> {
    free_space(log).map(|free| free.saturating_sub(log.compaction_space()))
}
