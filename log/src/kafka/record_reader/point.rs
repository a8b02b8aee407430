//! The fast path for reading one record, with a blocking or a started read.

use std::sync::Arc;

use kseg_format::internal::RecordCursor;
use kseg_format::{Batch, Offset, Record};
use kseg_segment::Segment;

use crate::embedded::hooks;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::{Inner, Log};

/// The place of a readable offset.
struct Place {
    segment: Arc<Segment>,
    /// The offset after the segment's readable batches.
    end: Offset,
    is_in_tail: bool,
    /// The log's count of truncations.
    truncations: u64,
}

impl Log {
    /// Returns the verified, committed record at `offset`, normally with one read.
    ///
    /// `None` means that the caller must use [`Log::records`], which handles gaps, transactions and errors. `buffer` grows
    /// to at most 256 KiB. `scratch` holds the decompressed batch.
    #[doc(hidden)]
    pub fn try_record_at<'b>(
        &self,
        offset: Offset,
        buffer: &'b mut Vec<u8>,
        scratch: &'b mut Vec<u8>,
    ) -> Option<Record<'b>> {
        let log = &*self.inner;

        // Excludes truncation. A swap needs no lock, because no position is carried from one segment to another.
        let truncations = log.truncations.read();
        let place = log.place_of(offset)?;
        let batch = if place.is_in_tail {
            buffer.clear();
            hooks::tail(log).copy(offset, 0, buffer)?;
            Batch::parse(buffer).ok()?
        } else {
            place.segment.try_read_batch(offset, buffer)?
        };
        drop(truncations);

        log.record_in(batch, offset, place.end, scratch)
    }
}

/// Works like [`try_record_at`](Log::try_record_at) without blocking, and passes the record to `take`.
pub async fn try_record_async<T>(log: &Log, offset: Offset, take: impl FnOnce(Record<'_>) -> T) -> Option<T> {
    let log = &*log.inner;
    let place = || {
        // Waits for a running truncation, so that the marks count it.
        let _truncations = log.truncations.read();
        log.place_of(offset).filter(|place| !place.is_in_tail)
    };

    // A future that is never polled again must not keep a deleted segment open.
    let Place { segment, end, truncations, .. } = place()?;
    let read = segment.start_read(offset, 1)?;
    drop(segment);

    let (_, bytes) = read.await?;
    if place()?.truncations != truncations {
        return None;
    }
    log.record_in(Batch::parse(&bytes).ok()?, offset, end, &mut Vec::new()).map(take)
}

impl Inner {
    #[inline]
    fn place_of(&self, offset: Offset) -> Option<Place> {
        self.check_health().ok()?;
        self.check_open().ok()?;

        let marks = self.marks.read();
        let readable = marks.readable_start()..marks.readable_end(Isolation::Committed);
        let (is_in_tail, truncations) = (marks.is_in_tail(offset), marks.truncations);
        drop(marks);
        if !readable.contains(&offset) {
            return None;
        }

        let segments = self.segments.read();
        let (segment, later) = segments.as_slice()[segments.floor_index(offset)?..].split_first()?;
        let end = later.first().map_or(readable.end, |next| next.base_offset().min(readable.end));
        Some(Place { segment: Arc::clone(segment), end, is_in_tail, truncations })
    }

    /// Returns the record at `offset`, if `batch` is intact, ends before `end` and is part of no transaction.
    #[inline]
    fn record_in<'b>(
        &self,
        batch: Batch<'b>,
        offset: Offset,
        end: Offset,
        scratch: &'b mut Vec<u8>,
    ) -> Option<Record<'b>> {
        if batch.last_offset() >= end || batch.is_transactional() || batch.is_control() {
            return None;
        }

        // A reader streams a larger batch.
        let mut records = batch.verify().ok()?.records(scratch, RecordCursor::BUFFERED_MAX).ok()?;
        if batch.records_count() > Some(batch.last_offset_delta()) {
            records.pass(usize::try_from(offset.get() - batch.base_offset()?.get()).ok()?);
        }
        let record = records.map_while(Result::ok).find(|record| record.offset() >= offset)?;

        self.note_read(record.timestamp());
        (record.offset() == offset).then_some(record)
    }
}
