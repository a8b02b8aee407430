//! Dividing a batch, for copies that took its first records from the journal.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use kseg_format::{Batch, BatchOptions, Offset, RecordBatchBuilder};

/// The largest batch that is divided, after decompression.
const RECORDS_BYTES_MAX: usize = 64 << 20;

/// Encodes the records of `batch` with the given `offsets` again, with the last offset in a batch of its own.
///
/// The checksum of that batch depends only on its record, so it identifies the record in whichever batch it is stored.
/// Returns `None` if `batch` is invalid, or not one that a store writes.
pub fn split_last(batch: &Batch<'_>, offsets: Range<Offset>) -> Option<Bytes> {
    let (mut out, last) = (BytesMut::new(), Offset::new(offsets.end.get().checked_sub(1)?));
    recut(batch, offsets.start..last, &mut out)?;
    recut(batch, last..offsets.end, &mut out)?;
    Some(out.freeze())
}

/// Adds the records of `batch` with the given `offsets` to `out`, as one uncompressed batch, unless there are none.
fn recut(batch: &Batch<'_>, offsets: Range<Offset>, out: &mut BytesMut) -> Option<()> {
    if batch.producer_id().is_some() || batch.is_control() || batch.records_count().is_none() {
        return None;
    }
    let options = options_like(batch)?;
    let base_offset = options.base_offset.max(offsets.start);
    let last_offset = Some(batch.last_offset().min(Offset::new(offsets.end.get().checked_sub(1)?)));
    let mut builder = RecordBatchBuilder::new(BatchOptions { base_offset, last_offset, ..options });
    let mut scratch = Vec::new();
    for record in batch.verify().ok()?.records(&mut scratch, RECORDS_BYTES_MAX).ok()? {
        let record = record.ok()?;
        if offsets.contains(&record.offset()) {
            builder.append_record(record.offset(), &record).ok()?;
        }
    }
    builder.finish(out).ok().map(drop)
}

/// Returns the options for an uncompressed batch that starts like `batch`.
pub(crate) fn options_like(batch: &Batch<'_>) -> Option<BatchOptions> {
    Some(BatchOptions {
        base_offset: batch.base_offset()?,
        leader_epoch: batch.leader_epoch(),
        timestamp_type: batch.timestamp_type()?,
        log_append_time: batch.max_timestamp(),
        ..BatchOptions::default()
    })
}
