//! The fast path for reading one record.

use kseg_format::{Batch, Offset, Record};

use crate::inspect::read_only::file_scan::DECOMPRESSED_MAX;
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;

impl Log {
    /// See [`StoreLog::try_record_at`](crate::store_api::StoreLog::try_record_at).
    pub(crate) fn read_one<'b>(
        &self,
        offset: Offset,
        buffer: &'b mut Vec<u8>,
        scratch: &'b mut Vec<u8>,
    ) -> Option<Record<'b>> {
        let log = &*self.inner;
        log.check_health().ok()?;
        log.check_open().ok()?;
        // Excludes truncation. A swap needs no lock, because no position is carried from one segment to another.
        let truncations = log.truncations.read();
        let (readable, is_in_tail) = {
            let marks = log.marks.read();
            (marks.readable_start()..marks.readable_end(Isolation::Committed), marks.is_in_tail(offset))
        };
        if !readable.contains(&offset) {
            return None;
        }
        let segments = log.segments();
        let (segment, later) = segments.as_slice()[segments.floor_index(offset)?..].split_first()?;
        let end = later.first().map_or(readable.end, |next| next.base_offset().min(readable.end));
        let batch = if is_in_tail {
            buffer.clear();
            log.tail.copy(offset, 0, buffer)?;
            Batch::parse(buffer).ok()?
        } else {
            segment.try_read_batch(offset, buffer)?
        };
        drop(truncations);
        if batch.last_offset() >= end || batch.is_transactional() || batch.is_control() {
            return None;
        }
        let mut records = batch.verify().ok()?.records(scratch, DECOMPRESSED_MAX).ok()?;
        if batch.records_count() > Some(batch.last_offset_delta()) {
            records.pass(usize::try_from(offset.get() - batch.base_offset()?.get()).ok()?);
        }
        let record = records.map_while(Result::ok).find(|record| record.offset() >= offset)?;
        log.note_read(record.timestamp());
        (record.offset() == offset).then_some(record)
    }
}
