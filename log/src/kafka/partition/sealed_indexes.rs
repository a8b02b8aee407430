//! Syncs the indexes of small sealed segments together, instead of two files at each roll.
//!
//! This applies to a log without replicas. Its flush makes the batches of such a segment durable, and leaves the indexes to the next
//! checkpoint of the data directory, to the close, or to the roll after which [`WAITING_MAX`] segments wait.
//!
//! The offset from which they wait is stored: in `kseg-state`, or as the recovery point in Kafka's checkpoint. After a crash, the
//! open rebuilds the indexes of the small segments from there on.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::Segment;

use crate::error::Result;
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::Marks;
use crate::kafka::partition::segment_list::Segments;
use crate::sync::{Mutex, for_each};

/// The size above which two more syncs matter less than the work of a rebuild.
const SIZE_MAX: u64 = 1 << 20;
const WAITING_MAX: usize = 64;
const SEGMENTS_PER_THREAD: usize = 16;

/// Returns whether a writer may have left the indexes of a sealed `segment` without a sync.
pub(super) fn may_wait(segment: &Segment) -> bool {
    segment.size() <= SIZE_MAX
}

impl Segments {
    /// Returns the sealed segments from the one that has `from` on, whose records are below `end`.
    pub(super) fn sealed_between(&self, from: Offset, end: Offset) -> &[Arc<Segment>] {
        let first = self.floor_index(from).unwrap_or(0);
        self.as_slice().get(first..self.floor_index(end).unwrap_or(0)).unwrap_or_default()
    }
}

impl Inner {
    /// Returns whether a flush leaves the indexes of a sealed `segment` to [`sync_sealed_indexes`](Self::sync_sealed_indexes).
    pub(super) fn lets_indexes_wait(&self, segment: &Segment) -> bool {
        // No open could rebuild a transaction index that has lost its end.
        self.is_lean() && self.recorder.knows_contents() && may_wait(segment) && !segment.may_have_aborted()
    }

    fn with_waiting_indexes(&self, from: Offset, end: Offset) -> Vec<Arc<Segment>> {
        let segments = self.segments();
        let sealed = segments.sealed_between(from, end);
        sealed.iter().filter(|segment| self.lets_indexes_wait(segment)).cloned().collect()
    }

    /// Returns the offset below which the batches and the indexes of all sealed segments are durable.
    pub(crate) fn synced_end(&self, marks: &Marks) -> Offset {
        if self.with_waiting_indexes(marks.indexed_end, marks.durable).is_empty() {
            marks.durable
        } else {
            marks.indexed_end
        }
    }

    /// Syncs the indexes that wait, if they belong to too many segments.
    pub(super) fn limit_waiting_indexes(&self) -> Result<()> {
        let marks = self.marks();
        let count = self.segments().sealed_between(marks.indexed_end, marks.durable).len();
        if count < WAITING_MAX { Ok(()) } else { self.sync_sealed_indexes() }
    }

    /// Syncs the indexes that wait. A failed sync fences the log.
    pub(crate) fn sync_sealed_indexes(&self) -> Result<()> {
        let begun = self.marks();
        if begun.indexed_end >= begun.durable || self.check_usable().is_err() {
            return Ok(());
        }
        self.sync_indexes_between(begun.indexed_end, begun.durable)?;

        let mut marks = self.marks.write();
        if marks.truncations == begun.truncations {
            marks.indexed_end = marks.indexed_end.max(begun.durable);
        }
        Ok(())
    }

    /// Syncs the waiting indexes of the [sealed segments](Segments::sealed_between) from `from` to `end`.
    pub(super) fn sync_indexes_between(&self, from: Offset, end: Offset) -> Result<()> {
        let waiting = self.with_waiting_indexes(from, end);
        let failure = Mutex::new(None);
        for_each(waiting.len() / SEGMENTS_PER_THREAD, &waiting, |segment| {
            if let Err(error) = self.unless_removed(segment, segment.flush_indexes()) {
                failure.lock().get_or_insert(error);
            }
        });
        let failure = failure.lock().take();
        self.track_health(failure.map_or(Ok(()), Err))
    }
}
