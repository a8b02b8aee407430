//! The places at which lookups continue after known damage.

use std::collections::BTreeMap;

use kseg_format::Offset;

use crate::Segment;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The first offset and the position of each intact part that follows damage.
#[derive(Debug)]
pub(crate) struct Detours {
    /// Spares a healthy segment the lock. Relaxed: the lock publishes the entries.
    has_entries: AtomicBool,
    entries: Mutex<BTreeMap<Offset, u64>>,
}

impl Detours {
    pub(crate) fn new() -> Detours {
        Detours { has_entries: AtomicBool::new(false), entries: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the position after the last known damage below `offset`.
    #[inline]
    pub(crate) fn start_for(&self, offset: Offset) -> Option<u64> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return None;
        }
        self.entries.lock().range(..=offset).next_back().map(|(_, &position)| position)
    }

    pub(crate) fn clear(&self) {
        if self.has_entries.load(Ordering::Relaxed) {
            self.entries.lock().clear();
        }
    }
}

impl Segment {
    /// Makes lookups of `offset` and later offsets start at `position` or later, until the segment is truncated.
    ///
    /// A lookup otherwise fails at a damaged header between its index entry and its batch. `position` must be the end of the
    /// segment or the start of a batch, and all intact batches before it must end below `offset`. No file is changed.
    pub fn skip_damage(&self, offset: Offset, position: u64) {
        self.detours.entries.lock().insert(offset, position);
        self.detours.has_entries.store(true, Ordering::Relaxed);
    }
}
