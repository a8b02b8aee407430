//! Retention within a segment that cannot be deleted whole: most of its records are deleted, it far exceeds the size limit, or it
//! keeps a partition at its cap.

use std::ops::Range;

use kseg_format::{Batches, Offset};
use kseg_log::cleanup::{Finished, SealedSegment};
use kseg_log::internal::store::StoreLog;
use kseg_log::{Isolation, LogConfig};

use crate::topics::retention::SEGMENT_BYTES_MIN;
use crate::upkeep::deletion::{RECLAIM_BYTES, deleted_bytes};
use crate::write::queue::Refused;
use crate::{Error, ErrorKind, Result};

/// The number of bytes read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Returns the number of bytes above the size limit, if the log exceeds both twice the limit and the limit plus one
/// minimum segment.
pub(super) fn excess_bytes(log: &StoreLog) -> Option<u64> {
    excess_of(&log.config(), log.size())
}

/// Works like [`excess_bytes`] for a log of `size` bytes.
pub(super) fn excess_of(config: &LogConfig, size: u64) -> Option<u64> {
    let limit = config.retention_size_max().filter(|_| config.cleanup_policy.delete)?;
    Some(size.saturating_sub(limit))
        .filter(|&excess| excess > limit.max(SEGMENT_BYTES_MIN.unsigned_abs().into()))
}

/// Replaces the oldest segment with its last batches, if the log is far above its size limit or more than half of that
/// segment is deleted. At least the limit remains.
pub(crate) fn shrink(log: &StoreLog, apply_limit: bool) -> Result<()> {
    let (over_limit, deleted) = (excess_bytes(log).filter(|_| apply_limit), deleted_bytes(log));
    if over_limit.is_none() && deleted <= RECLAIM_BYTES {
        return Ok(());
    }
    let Some(oldest) = log.sealed_segments()?.0.into_iter().next() else { return Ok(()) };
    let Some(excess) = over_limit.max(Some(deleted).filter(|&deleted| deleted > oldest.size() / 2)) else {
        return Ok(());
    };
    let (start, end) = (log.log_start_offset(), oldest.end_offset());
    // The copy would have no transaction index.
    if excess >= oldest.size()
        || end > log.last_stable_offset()
        || !log.aborted_transactions(start, end)?.is_empty()
    {
        return Ok(());
    }
    let base = batch_at(log, oldest.base_offset()..end, excess)?;
    if base <= oldest.base_offset() || (base <= start && deleted <= RECLAIM_BYTES) {
        return Ok(());
    }
    let copy = copy_from(log, &oldest, base).inspect_err(|_| {
        drop(log.begin_rewrite().and_then(|rewrite| rewrite.remove_unfinished_replacements()))
    })?;
    log.delete_records_before(Some(base))?;
    Ok(log.begin_rewrite()?.replace_segments(&[oldest], &[copy])?)
}

/// Deletes the oldest batches if the records beyond the size limit take too much of the room below the `cap`.
///
/// Whole segments can keep a quarter more than the limit. Deleted records do not count towards the cap, so nothing is copied.
/// At least the limit remains, unless its oldest batch has blocked one of the `refused` appends.
pub(crate) fn trim_below_cap(log: &StoreLog, cap: u64, refused: &[Refused]) -> Result<()> {
    let config = log.config();
    let Some(limit) =
        config.retention_size_max().filter(|&limit| config.cleanup_policy.delete && limit < cap)
    else {
        return Ok(());
    };
    let room = ((cap - limit) / 2).max(config.max_message_bytes.unsigned_abs().into());
    let kept_max = limit.max(cap.saturating_sub(room));
    if log.size().saturating_sub(deleted_bytes(log)) <= kept_max {
        return Ok(());
    }

    let (sealed, active) = log.sealed_segments()?;
    let mut excess = log.size().saturating_sub(kept_max);
    let mut offsets = active..log.high_watermark();
    for segment in &sealed {
        if excess <= segment.size() {
            offsets = segment.base_offset()..segment.end_offset();
            break;
        }
        excess -= segment.size();
    }

    let last = batch_at(log, offsets, excess.saturating_sub(1))?;
    let fetch = log.read(last.max(log.log_start_offset()), 1, Isolation::HighWatermark, true)?;
    let Some(region) = fetch.region else { return Ok(()) };
    let bytes = region.to_bytes().map_err(Error::storage)?;
    let (Some(Ok(batch)), Some(place)) = (Batches::new(&bytes).next(), fetch.place) else { return Ok(()) };

    // The batch with the last excess byte stays if the limit needs it, unless it would block an append for good.
    let kept_with_last = kept_max + excess.saturating_sub(place.position);
    let is_needed = kept_with_last.saturating_sub(batch.size() as u64) < limit;
    let blocks_append = refused
        .iter()
        .any(|append| last.get().unsigned_abs() < append.end && kept_with_last + append.bytes > cap);
    let start = if is_needed && !blocks_append { last } else { batch.next_offset() };

    if start > log.log_start_offset() {
        log.delete_records_before_durable(start)?;
    }
    Ok(())
}

/// Returns the base offset of the last batch that starts at or before the byte `position` of the segment with these `offsets`.
fn batch_at(log: &StoreLog, offsets: Range<Offset>, position: u64) -> Result<Offset> {
    let mut found = offsets.start;
    let (mut low, mut high) = (log.log_start_offset().max(offsets.start).get(), offsets.end.get());
    while low < high {
        let middle = low + (high - low) / 2;
        let fetch = log.read(Offset::new(middle), 1, Isolation::LogEnd, true)?;
        if fetch.place.is_some_and(|place| place.segment == offsets.start && place.position <= position) {
            (found, low) = (fetch.offset, middle + 1);
        } else {
            high = middle;
        }
    }
    Ok(found)
}

fn copy_from(log: &StoreLog, oldest: &SealedSegment, base: Offset) -> Result<Finished> {
    let copy = log.begin_rewrite()?.begin_replacement(base)?;
    // The first batch may begin below the log start offset.
    let mut next = base.max(log.log_start_offset());
    while next < oldest.end_offset() {
        let fetch = log.read(next, CHUNK_BYTES, Isolation::LogEnd, true)?;
        let in_oldest = fetch.place.is_some_and(|place| place.segment == oldest.base_offset());
        let Some(region) = fetch.region.filter(|_| in_oldest) else { break };
        let (bytes, from) = (region.to_bytes().map_err(Error::storage)?, next);
        // The region may end with part of a batch.
        for batch in Batches::new(&bytes).map_while(|batch| batch.ok()) {
            let last = batch.header().last_offset();
            copy.append(last, bytes.slice_ref(batch.as_bytes())).map_err(Error::storage)?;
            next = last.next();
        }
        if next <= from {
            let dir = log.dir().display();
            return Err(Error::with_kind(
                ErrorKind::Corrupt,
                format!("{dir}: the batch at offset {from} is corrupt; run `kseg repair`"),
            ));
        }
    }
    copy.finish(None).map_err(Error::storage)
}
