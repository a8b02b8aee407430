//! Committed records that a replay could not write to a full disk.
//!
//! They wait in the log's tail. A store knows about tails, but any other caller must see one log:
//!
//! - The offsets that a call reports include these records, and record readers return them.
//! - A call that needs them in a segment writes them first, or fails for lack of space.

use std::sync::Arc;

use kseg_format::Offset;

use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::Marks;

impl Inner {
    /// Returns the offsets to report to a caller. They have no valid locations.
    #[inline]
    pub(crate) fn reported_marks(&self) -> Marks {
        self.with_waiting_records(self.marks())
    }

    /// Returns `marks` with the ends that the waiting records reach.
    #[inline]
    pub(super) fn with_waiting_records(&self, mut marks: Marks) -> Marks {
        if self.mode != Mode::Store {
            marks.log_end.offset = marks.log_end.offset.max(marks.tail_end);
            marks.high_watermark.offset = marks.high_watermark.offset.max(marks.tail_end);
        }
        marks
    }

    #[inline]
    pub(super) fn has_waiting_records(&self) -> bool {
        self.mode != Mode::Store && hooks::tail(self).size() > 0
    }

    /// Returns whether records wait, and `offset` is above the end of the segments.
    pub(super) fn has_waiting_records_before(&self, offset: Offset) -> bool {
        self.has_waiting_records() && offset > self.log_end()
    }

    /// Moves the waiting records to the segments. The caller holds no lock of the log.
    pub(super) fn write_waiting_records(self: &Arc<Self>) -> Result<()> {
        if self.has_waiting_records() { hooks::write_tail(self) } else { Ok(()) }
    }
}
