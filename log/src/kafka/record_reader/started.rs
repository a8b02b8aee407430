//! Refilling a reader's buffer without blocking: from the tail, the page cache, or an asynchronous read.
//!
//! This is a fast path. It leaves gaps, transactions, closed files and all errors to [`LogSource::fill`].

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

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
    read: BatchRead,
    /// The reader's position.
    offset: Offset,
    /// The offsets that the segment can hold.
    offsets: Range<Offset>,
    /// The offset at which reading stopped at the start.
    readable_end: Offset,
}

impl StartedFill {
    /// Returns whether the bytes have arrived, as they have at once if they were cached.
    pub fn is_ready(&self) -> bool {
        self.read.is_ready()
    }
}

impl LogSource {
    /// Refills an exhausted buffer from the tail. Returns `false` if the tail does not have its position. Does no I/O.
    pub fn fill_from_tail(&self, buffer: &mut RecordBuffer) -> bool {
        let offset = buffer.position();
        self.marks_for(offset).is_some_and(|marks| marks.is_in_tail(offset))
            && buffer.load_tail(hooks::tail(&self.log))
    }

    /// Returns whether a read after an exhausted buffer would return a record, and has nothing else to report. Does no I/O.
    pub fn has_next(&self, buffer: &RecordBuffer) -> bool {
        self.marks_for(buffer.position()).is_some()
    }

    /// Returns the number of times that compaction has replaced segments. Does no I/O.
    pub fn swaps(&self) -> u64 {
        self.log.marks().swaps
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
        Some(StartedFill { read, offset, offsets, readable_end: marks.readable_end(self.seen.isolation) })
    }

    /// Waits for a started read, and returns whether it has refilled the buffer.
    pub fn finish_fill(&self, started: StartedFill, buffer: &mut RecordBuffer) -> bool {
        let StartedFill { read, offset, offsets, readable_end } = started;
        read.wait().is_some_and(|found| self.load(found, offset..readable_end, offsets, buffer))
    }

    /// The async form of [`finish_fill`](Self::finish_fill). It must not be called again after it is ready.
    pub fn poll_fill(
        &self,
        started: &mut StartedFill,
        buffer: &mut RecordBuffer,
        context: &mut Context<'_>,
    ) -> Poll<bool> {
        let found = ready!(Pin::new(&mut started.read).poll(context));
        let readable = started.offset..started.readable_end;
        Poll::Ready(found.is_some_and(|found| self.load(found, readable, started.offsets.clone(), buffer)))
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
    fn load(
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
