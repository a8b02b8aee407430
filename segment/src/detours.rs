//! The places at which lookups continue after known damage.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::Offset;

use crate::Segment;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The first offset and the position of each intact part that follows damage.
#[derive(Debug)]
pub(crate) struct Detours {
    /// Spares a healthy segment the lock. Relaxed: the lock publishes the entries.
    has_entries: AtomicBool,
    entries: Mutex<BTreeMap<Offset, u64>>,
    /// The start and end positions of the damage that recovery passes.
    kept: Mutex<BTreeMap<u64, u64>>,
}

impl Detours {
    pub(crate) fn new() -> Detours {
        Detours {
            has_entries: AtomicBool::new(false),
            entries: Mutex::new(BTreeMap::new()),
            kept: Mutex::new(BTreeMap::new()),
        }
    }

    /// Returns the position after the last known damage below `offset`.
    #[inline]
    pub(crate) fn start_for(&self, offset: Offset) -> Option<u64> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return None;
        }
        self.entries.lock().range(..=offset).next_back().map(|(_, &position)| position)
    }

    /// Returns the position after the known damage at `position`.
    pub(crate) fn end_of(&self, position: u64) -> Option<u64> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return None;
        }
        self.kept.lock().get(&position).copied()
    }

    pub(crate) fn clear(&self) {
        if self.has_entries.load(Ordering::Relaxed) {
            self.entries.lock().clear();
            self.kept.lock().clear();
        }
    }
}

#[doc(hidden)]
impl Segment {
    /// Makes [`check`](Self::check) pass the damaged `bytes`, and lookups too, as [`skip_damage`](Self::skip_damage) does.
    ///
    /// The batches after them must start at `offset` or later. No file is changed.
    pub fn keep_damage(&self, bytes: Range<u64>, offset: Offset) {
        if !bytes.is_empty() {
            self.detours.kept.lock().insert(bytes.start, bytes.end);
        }
        self.skip_damage(offset, bytes.end);
    }

    /// Makes lookups of `offset` and later offsets start at `position` or later, until the segment is truncated.
    ///
    /// A lookup otherwise fails at a damaged header between its index entry and its batch. `position` must be the end of the
    /// segment or the start of a batch, and all intact batches before it must end below `offset`. No file is changed.
    pub fn skip_damage(&self, offset: Offset, position: u64) {
        self.detours.entries.lock().insert(offset, position);
        self.detours.has_entries.store(true, Ordering::Relaxed);
    }
}
