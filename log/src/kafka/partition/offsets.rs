//! Reading and moving the log start offset, the high watermark and the last stable offset.

use std::sync::Arc;

use kseg_format::Offset;
use tracing::{info, warn};

use crate::embedded::hooks;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::marks::Marks;
use crate::kafka::partition::{Inner, Log, Writer};

/// # Offsets and the high watermark
impl Log {
    /// Returns the high watermark. Records below it are committed.
    pub fn high_watermark(&self) -> Offset {
        self.inner.reported_marks().high_watermark.offset
    }

    /// Returns the offset at which read-committed consumers stop: the lower of the high watermark and the
    /// [first unstable offset](super::state::LogState::first_unstable).
    pub fn last_stable_offset(&self) -> Offset {
        self.inner.reported_marks().last_stable().offset
    }

    /// Returns the first offset not known to be durable. Crash recovery starts at the segment containing it.
    pub fn recovery_point(&self) -> Offset {
        self.inner.marks().recovery_point
    }

    /// Raises the high watermark to `offset`, at most to the log end offset, and returns its new value.
    ///
    /// It never moves backwards, so concurrent producers can call this in any order.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::Offset;
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// assert_eq!(log.advance_high_watermark(Offset::new(2)), Offset::new(2));
    /// assert_eq!(log.advance_high_watermark(Offset::new(1)), Offset::new(2));
    /// assert_eq!(log.advance_high_watermark(Offset::new(9)), Offset::new(3));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn advance_high_watermark(&self, offset: Offset) -> Offset {
        let set = self.inner.advance_high_watermark(offset);
        if self.inner.has_waiting_records() { self.high_watermark() } else { set }
    }

    /// Sets the high watermark, clamped to the log, and returns its new value.
    ///
    /// A lower value hides committed records again. This is for followers; writers use
    /// [`advance_high_watermark`](Log::advance_high_watermark).
    ///
    /// Source: Kafka `UnifiedLog.updateHighWatermark`. Unlike in Kafka, a later read never adjusts the value.
    pub fn update_high_watermark(&self, offset: Offset) -> Offset {
        if self.inner.has_waiting_records() {
            // Readers expect the waiting records directly after the high watermark.
            return self.high_watermark();
        }
        self.inner.move_high_watermark(|_| offset)
    }

    /// Raises the log start offset and returns `true` if it changed.
    ///
    /// Earlier records become unreadable, and the next retention pass deletes segments entirely below the
    /// offset. A standalone log persists the offset before returning, unless the disk is full. A data
    /// directory persists it with its next checkpoint.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is above the high watermark. [`Error::Policy`] for a tiered topic.
    ///
    /// Source: Kafka `UnifiedLog.maybeIncrementLogStartOffset`.
    pub fn increment_log_start_offset(&self, offset: Offset) -> Result<bool> {
        if self.inner.has_waiting_records_before(offset) {
            self.inner.write_waiting_records()?;
        }
        self.inner.locked(|writer| {
            let moved = self.inner.increment_log_start(writer, offset)?;
            self.inner.tolerate_full_disk(self.inner.recorder.start_raised(&self.inner))?;
            Ok(moved)
        })
    }

    /// Returns the lowest truncation offset since the previous call.
    pub(crate) fn take_dropped(&self) -> Option<Offset> {
        self.inner.marks.write().dropped_from.take()
    }
}

impl Inner {
    pub(crate) fn advance_high_watermark(&self, offset: Offset) -> Offset {
        self.move_high_watermark(|marks| marks.high_watermark.offset.max(offset))
    }

    /// Commits the records below the durable offset that `end` returns under the writer lock, if the log has no replicas.
    pub(crate) fn commit_below(&self, end: impl Fn() -> Offset) {
        if self.mode == Mode::Unreplicated {
            self.move_high_watermark(|marks| marks.high_watermark.offset.max(end()));
        }
    }

    /// Commits the records below `end`, unless a truncation has followed the marks with which their sync has `begun`.
    ///
    /// A caller that holds the writer lock passes the `writer`.
    pub(super) fn commit_flushed(&self, writer: Option<&mut Writer>, end: Offset, begun: &Marks) {
        let target = |marks: &Marks| {
            let current = marks.high_watermark.offset;
            if marks.truncations == begun.truncations { current.max(end) } else { current }
        };
        match writer {
            Some(writer) => self.set_high_watermark(writer, target),
            None => self.move_high_watermark(target),
        };
    }

    fn move_high_watermark(&self, target: impl Fn(&Marks) -> Offset) -> Offset {
        let set = self.locked(|writer| Ok(self.set_high_watermark(writer, target)));
        // The update fails if the directory is offline. Return the unchanged value.
        set.unwrap_or_else(|_| self.marks().high_watermark.offset)
    }

    #[inline]
    fn set_high_watermark(&self, writer: &mut Writer, target: impl Fn(&Marks) -> Offset) -> Offset {
        let has_unlisted = writer.producers.unlisted_markers_end().is_some();
        if has_unlisted {
            // A reader must not see the new value before the transactions that it leaves unstable.
            let mut marks = self.marks();
            let next = marks.set_high_watermark(target(&marks));
            self.list_markers_from(writer, next);
            if next > self.marks().high_watermark.offset {
                self.refresh_first_unstable(writer, next);
            }
        }

        let (before, set, is_stable) = {
            let mut marks = self.marks.write();
            let before = marks.high_watermark.offset;
            let next = target(&marks);
            (before, marks.set_high_watermark(next), marks.first_unstable.is_none())
        };
        if set < before {
            let dir = self.dir.display();
            warn!(%dir, before = before.get(), now = set.get(), "the high watermark has moved backwards");
        }
        if !is_stable || has_unlisted || writer.producers.first_unstable().is_some() {
            self.high_watermark_moved(writer);
        }
        set
    }

    pub(crate) fn increment_log_start(self: &Arc<Self>, writer: &mut Writer, offset: Offset) -> Result<bool> {
        self.check_changeable(writer)?;
        let not_tiered = self.check_not_tiered();
        // Recovery empties a log that ends below its start, and a replay could not restore a batch that spans it.
        let before = self.marks();
        if offset > before.durable.max(before.log_start) {
            hooks::before_raising_start(self, writer)?;
        }
        {
            let mut marks = self.marks.write();
            if offset > marks.high_watermark.offset {
                return Err(self.out_of_range(offset, marks.log_start, marks.high_watermark.offset));
            }
            if offset <= marks.log_start {
                return Ok(false);
            }
            not_tiered?;
            marks.log_start = offset;
            marks.recovery_point = marks.recovery_point.max(offset);
        }
        info!(dir = %self.dir.display(), offset = offset.get(), "log start offset raised");
        self.trim_epochs(writer, offset);
        writer.producers.log_start_moved(offset);
        self.refresh_first_unstable(writer, before.high_watermark.offset);
        Ok(true)
    }
}
