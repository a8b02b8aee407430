//! Ending each partition at a time.
//!
//! If retention has removed earlier records under unchanged settings, the restore only warns.

use bytes::BytesMut;
use kseg_format::{Batch, BatchOptions, Batches, Offset, Producer, RecordBatchBuilder, Timestamp};
use kseg_log::internal::inspect::DECOMPRESSED_MAX;

use crate::Result;
use crate::blocks::Block;
use crate::bucket::Bucket;
use crate::manifest::Partition;
use crate::read::Scan;
use crate::report::time_text;

/// The end of a segment that holds newer records than a restore includes.
pub(super) struct Cut {
    /// The position of the first batch with such a record.
    pub(super) position: u64,
    /// A batch with the earlier records of that batch, if there are any.
    pub(super) rest: BytesMut,
}

/// Returns why `log`, which ended at `old_end` before it was cut, lacks records that it had at `until`.
pub(super) fn find_loss(log: &Partition, old_end: i64, until: i64) -> Option<String> {
    let (start, end) = (log.start, log.end());
    if start > 0 && log.deleted_ms > until {
        Some(format!(
            "the offsets below {start} are deleted, and a deletion or a change of retention was uploaded at {}",
            time_text(log.deleted_ms)
        ))
    } else if start > 0 && end == start && old_end > start {
        Some(format!("the offsets below {start} are deleted, and all other records are newer"))
    } else if end < log.compacted && log.segments.iter().any(|segment| segment.sparse) {
        Some(format!("compaction has removed records below offset {end} in favour of newer ones"))
    } else {
        None
    }
}

/// Ends `log` before its first record that is newer than `until`.
pub(super) fn cut(bucket: &Bucket, folder: &str, log: &mut Partition, until: i64) -> Result<Option<Cut>> {
    let (start, newer) = (Offset::new(log.start), Timestamp::new(until.saturating_add(1)));
    let Some(end) = Scan::find_time(bucket, folder, &log.segments, start, newer)? else { return Ok(None) };
    log.segments.retain(|segment| segment.base < end.get() && start < end);
    log.gaps.retain(|gap| gap.end <= end.get());
    let Some(last) = log.segments.last_mut().filter(|last| last.end > end.get()) else { return Ok(None) };
    let chunk =
        Scan::new(bucket, folder, std::slice::from_ref(last), move |block: &Block| block.end <= end.get())
            .next()?;
    let name = last.name(folder, "log");
    let damaged =
        |cause: &dyn std::fmt::Display| bucket.location.damaged(&name, format_args!("offset {end}: {cause}"));
    let chunk = chunk.ok_or_else(|| damaged(&"the batch is missing"))?;
    let mut position = chunk.position;
    for batch in Batches::new(&chunk.bytes).flatten() {
        if batch.last_offset() >= end {
            last.end = end.get();
            last.bounds = None;
            return Ok(Some(Cut {
                position,
                rest: records_before(&batch, end).map_err(|error| damaged(&error))?,
            }));
        }
        position += batch.size() as u64;
    }
    Err(damaged(&"the batch is missing"))
}

/// Returns a batch with the records of `batch` below `end`, or no bytes if there are none.
fn records_before(batch: &Batch<'_>, end: Offset) -> Result<BytesMut, Box<dyn std::error::Error>> {
    let producer = batch.producer_id().zip(batch.producer_epoch());
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        codec: batch.codec()?,
        base_offset: batch.base_offset().unwrap_or_default(),
        leader_epoch: batch.leader_epoch(),
        producer: producer.map(|(id, epoch)| Producer { id, epoch, base_sequence: batch.base_sequence() }),
        transactional: batch.is_transactional(),
        ..BatchOptions::default()
    });
    let (mut scratch, mut bytes) = (Vec::new(), BytesMut::new());
    let mut records = batch.scan_records(&mut scratch, DECOMPRESSED_MAX)?;
    while let Some(record) = records.next() {
        let record = record?;
        if record.offset() < end {
            builder.append_record(record.offset(), &record)?;
        }
    }
    builder.finish(&mut bytes)?;
    Ok(bytes)
}
