//! Refilling a reader's buffer without blocking: from the tail, the page cache, or an asynchronous read.
//!
//! This is a fast path. It leaves gaps, transactions, closed files and all errors to [`LogSource::fill`].

use std::ops::Range;

use bytes::Bytes;
use kseg_format::{Batch, Batches, Offset};
use kseg_segment::internal::BatchRead;
use kseg_segment::{FileKind, Suffix, file_name};

use super::{LogSource, RecordBuffer};
use crate::embedded::hooks;
use crate::kafka::partition::marks::Marks;

/// A read for a reader's next batches.
#[derive(Debug)]
pub struct StartedFill {
    /// The read, whose result goes to [`LogSource::finish_fill`].
    pub read: BatchRead,
    /// The offsets from the reader's position to the one at which reading stopped at the start.
    pub readable: Range<Offset>,
    /// The offsets that the segment can hold.
    pub offsets: Range<Offset>,
}

impl LogSource {
    /// Refills an exhausted buffer from the tail. Returns `false` if the tail does not have its position. Does no I/O.
    pub fn fill_from_tail(&self, buffer: &mut RecordBuffer) -> bool {
        let offset = buffer.position();
        self.marks_for(offset).is_some_and(|marks| marks.is_in_tail(offset))
            && buffer.load_tail(hooks::tail(&self.log), offset)
    }

    /// Returns the number of times that compaction has replaced segments, if a read after an exhausted buffer would return
    /// a record and has nothing else to report. Does no I/O.
    pub fn swaps_if_readable(&self, buffer: &RecordBuffer) -> Option<u64> {
        self.marks_for(buffer.position()).map(|marks| marks.swaps)
    }

    /// Starts reading the batches after an exhausted buffer from their segment, unless that could block.
    pub fn start_fill(&self, buffer: &RecordBuffer) -> Option<StartedFill> {
        let offset = buffer.position();
        let marks = self.marks_for(offset).filter(|marks| !marks.is_in_tail(offset))?;

        let segments = self.log.segments();
        let (segment, later) = segments.as_slice()[segments.floor_index(offset)?..].split_first()?;
        let offsets =
            segment.base_offset()..later.first().map_or(marks.log_end.offset, |next| next.base_offset());

        let read = segment.start_read(offset, buffer.read_size())?;
        Some(StartedFill { read, readable: offset..marks.readable_end(self.seen.isolation), offsets })
    }

    /// Returns the marks if `offset` is readable, and nothing has happened that the reader must be told about.
    fn marks_for(&self, offset: Offset) -> Option<Marks> {
        self.log.check_health().ok()?;
        self.log.check_open().ok()?;

        // Waits for a running truncation, so that the marks count it.
        let _truncations = self.log.truncations.read();
        let marks = self.log.marks();
        let is_readable = (marks.readable_start()..marks.readable_end(self.seen.isolation)).contains(&offset);
        (is_readable && marks.truncations == self.seen.truncations).then_some(marks)
    }

    /// Moves the leading `readable` batches in `bytes`, which are at `position` of a segment with `offsets`, to the buffer.
    /// Returns whether that has refilled it.
    pub fn finish_fill(
        &self,
        (position, bytes): (u64, Bytes),
        readable: Range<Offset>,
        offsets: Range<Offset>,
        buffer: &mut RecordBuffer,
    ) -> bool {
        // A read ahead can be much older than its use.
        if buffer.position() != readable.start || self.marks_for(readable.start).is_none() {
            return false;
        }

        let end = readable.end.min(offsets.end);
        let is_plain =
            |batch: &Batch<'_>| batch.last_offset() < end && !batch.is_transactional() && !batch.is_control();
        let len =
            Batches::new(&bytes).map_while(Result::ok).take_while(is_plain).map(|batch| batch.size()).sum();
        if len == 0 {
            return false;
        }

        let path = self.log.dir.join(file_name(offsets.start, FileKind::Log, Suffix::None));
        buffer.load_bytes(path, position, &bytes, len, offsets);
        true
    }
}
