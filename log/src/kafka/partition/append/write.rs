//! Step 4 of an append: the write to the active segment.

use std::ops::Range;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_segment::Segment;

use crate::error::{Error, Result};
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::LogPosition;

impl Inner {
    /// Appends `batches` at the `end` of the segment, indexes them, and returns their positions in the file.
    #[inline(always)]
    pub(super) fn write_batches(
        &self,
        active: &Segment,
        end: LogPosition,
        batches: Bytes,
        last_offset: Offset,
    ) -> Result<Range<u64>> {
        let len = batches.len() as u64;

        match active.append(last_offset, batches) {
            Ok(position) => Ok(position..position + len),
            Err(source) => Err(self.append_failed(active, end, source)),
        }
    }

    /// Wraps a write error and fences the log if necessary. `end` is the end of `active` before the write.
    #[cold]
    fn append_failed(&self, active: &Segment, end: LogPosition, source: kseg_segment::Error) -> Error {
        let error = self.wrap(source);
        // Leftover bytes are not covered by the log end offset, so nothing may be appended after them.
        if error.fences() || active.size() != end.position {
            self.fence.set(&error);
        }
        error
    }
}
