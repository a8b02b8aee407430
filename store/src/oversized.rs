//! Shrinking a segment that was written before its size limit was set or lowered, and is too large to delete whole.

use kseg_format::{Batches, Offset};
use kseg_log::{Finished, Isolation, Log, Sealed};

use crate::maintenance::SEGMENT_BYTES_MIN;
use crate::{Error, Result};

/// The number of bytes read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// Replaces the oldest segment with its last batches, if the log exceeds both twice its size limit and the limit plus
/// one minimum segment. At least the limit remains.
pub(crate) fn shrink(log: &Log) -> Result<()> {
    let (config, size) = (log.config(), log.size());
    let Some(limit) = config.retention_size_max().filter(|_| config.cleanup_policy.delete) else {
        return Ok(());
    };
    let excess = size.saturating_sub(limit);
    if excess <= limit.max(SEGMENT_BYTES_MIN.unsigned_abs().into()) {
        return Ok(());
    }
    let Some(oldest) = log.sealed_segments()?.0.into_iter().next() else { return Ok(()) };
    let (start, end) = (log.log_start_offset(), oldest.end_offset());
    // The copy would have no transaction index.
    if excess >= oldest.size()
        || end > log.last_stable_offset()
        || !log.aborted_transactions(start, end)?.is_empty()
    {
        return Ok(());
    }
    let base = batch_at(log, &oldest, excess)?;
    if base <= start {
        return Ok(());
    }
    let copy = copy_from(log, &oldest, base).inspect_err(|_| drop(log.remove_unfinished_replacements()))?;
    log.delete_records_before(Some(base))?;
    Ok(log.replace_segments(&[oldest], &[copy])?)
}

/// Returns the base offset of the last batch of the oldest segment that starts at or before the byte `position`.
fn batch_at(log: &Log, oldest: &Sealed, position: u64) -> Result<Offset> {
    let mut found = log.log_start_offset();
    let (mut low, mut high) = (found.get(), oldest.end_offset().get());
    while low < high {
        let middle = low + (high - low) / 2;
        let fetch = log.read(Offset::new(middle), 1, Isolation::LogEnd, true)?;
        if fetch
            .place
            .is_some_and(|place| place.segment == oldest.base_offset() && place.position <= position)
        {
            (found, low) = (fetch.offset, middle + 1);
        } else {
            high = middle;
        }
    }
    Ok(found)
}

fn copy_from(log: &Log, oldest: &Sealed, base: Offset) -> Result<Finished> {
    let copy = log.begin_replacement(base)?;
    let mut next = base;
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
            return Err(Error::storage(format!(
                "{dir}: the batch at offset {from} is corrupt; run `kseg repair`"
            )));
        }
    }
    copy.finish(None).map_err(Error::storage)
}
