//! Flushing: syncing segments and their directory, then advancing the recovery point.

use std::sync::Arc;
use std::time::Instant;

use kseg_format::Offset;
use kseg_io_backends::Verdict;

use crate::error::{Error, Result};
use crate::partition::segment_list::Segments;
use crate::partition::{Inner, Log};
use crate::sync::Ordering;

impl Log {
    /// Makes everything below the log end offset durable, and moves the recovery point there. With `force_active` an
    /// empty active segment is flushed too, as at an orderly stop.
    ///
    /// Appends go on meanwhile; what they add is not covered. Whoever flushes or waits for records to be durable at the same
    /// time is served by the same syncs.
    ///
    /// # Errors
    /// [`Error::Segment`] where a sync fails: the log takes no more appends until it is opened again, and the recovery
    /// point stays.
    ///
    /// Source: Kafka `UnifiedLog.flush`.
    pub fn flush(&self, force_active: bool) -> Result<()> {
        let log_end = self.log_end_offset();
        if force_active {
            let flushed = self.inner.flush_to(log_end, true);
            self.inner.settle_durable();
            return flushed;
        }
        self.inner.flush_for(log_end)
    }
}

impl Inner {
    /// Makes durable what lies below `end` (with `inclusive`, also a segment that begins there), then moves the recovery
    /// point. Holds no lock across I/O; tells nobody who waits.
    pub(crate) fn flush_to(&self, end: Offset, inclusive: bool) -> Result<()> {
        self.check_health()?;
        if self.closed.load(Ordering::Acquire) {
            // One that is being closed in an orderly way is durable at the end of that.
            drop(self.writer.lock());
        }
        let flushed = self.track_health(self.flush_once(end, inclusive));
        // Pairs with the store of `close`, which lets go of files that are still to be looked at here.
        if flushed.is_err() && self.closed.load(Ordering::Acquire) {
            drop(self.writer.lock());
            return if self.marks.read().durable >= end { Ok(()) } else { flushed };
        }
        flushed
    }

    /// One round of syncs; moves no mark where a truncation came in between.
    fn flush_once(&self, end: Offset, inclusive: bool) -> Result<()> {
        // The marks come first: a truncation that is not in them shows when the sync is done.
        let begun = self.marks();
        let flush_end = if inclusive { end.next() } else { end };
        if flush_end <= begun.durable {
            return Ok(());
        }
        if self.fence.is_set() {
            return Err(self.fenced());
        }
        if self.closed.load(Ordering::Acquire) && !self.abandoned.load(Ordering::Acquire) {
            // The partition has moved, and this is its old place.
            return Ok(());
        }
        let segments = self.segments();
        let active = segments.active().map_or(Offset::ZERO, |s| s.base_offset());
        // A truncation may have gone below `end`; a roll may have gone above the log end.
        let reached = end.min(begun.log_end.offset.max(active));
        self.sync_segments(&segments, begun.durable, flush_end)?;
        self.sync_dir_changes()?;
        if self.marks.write().flushed(reached, &begun) {
            self.last_flush_ms.store(self.clock.now_ms(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Flushes the segments of a list that may hold offsets of `[from, to)`.
    fn sync_segments(&self, segments: &Segments, from: Offset, to: Offset) -> Result<()> {
        let active = segments.active().map(|s| s.base_offset());
        for segment in segments.range(from, to)? {
            let sealed = active != Some(segment.base_offset());
            let begin = Instant::now();
            let flushed = self.fence_on(segment.flush(sealed).map_err(|e| self.wrap(e)));
            // One that has left the log meanwhile need not be durable, and its files may be gone.
            let left = || !self.segments().as_slice().iter().any(|s| Arc::ptr_eq(s, segment));
            if flushed.is_err() && !self.fence.is_set() && left() {
                continue;
            }
            flushed?;
            let took = begin.elapsed();
            self.pressure.flushed(took);
            if let Some(health) = &self.health {
                health.counters.flushed(took);
            }
        }
        Ok(())
    }

    /// Makes durable the names of segments that were made since this was done last.
    pub(crate) fn sync_dir_changes(&self) -> Result<()> {
        // Pairs with the additions: what was counted has its name.
        let made = self.dir_changes.load(Ordering::Acquire);
        if self.dir_changes_synced.load(Ordering::Acquire) >= made {
            return Ok(());
        }
        let synced = match self.backend.names().sync_dir(&self.dir) {
            // It has been renamed or removed, and the log in it is about to go.
            Err(e) if e.verdict() == Verdict::Absent => Ok(()),
            synced => synced.map_err(Error::from),
        };
        if synced.is_ok() {
            // Two may do this at a time, and the one that counted less may be the later one. Pairs with the load above.
            self.dir_changes_synced.fetch_max(made, Ordering::Release);
        }
        self.fence_on(synced)
    }
}
