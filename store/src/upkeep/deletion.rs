//! Deleting the records below an offset, and freeing their space.

use kseg_log::Log;
use kseg_log::store_api::StoreLog;

use crate::Result;
use crate::convert::{at_offset, to_offset};
use crate::space::reserve::Permit;
use crate::topics::catalog::Catalog;
use crate::write::queue::Queue;

/// The size of the deleted records from which `delete_before` frees their space. A roll costs several syncs.
pub(crate) const RECLAIM_BYTES: u64 = 1 << 20;

pub(crate) fn delete_before(catalog: &Catalog, queue: &Queue, offset: u64) -> Result<()> {
    let log = queue.log();
    let is_in_tail = (log.high_watermark().next()..=log.appended_end()).contains(&to_offset(offset));
    if is_in_tail && log.write_tail().is_err() {
        // The last records are only in the journal. Deleting the earlier ones makes room for them in their segment.
        delete_once(catalog, queue, log.high_watermark().get().unsigned_abs())?;
    }
    delete_once(catalog, queue, offset)
}

fn delete_once(catalog: &Catalog, queue: &Queue, offset: u64) -> Result<()> {
    let (log, _permit) = (queue.log(), Permit::for_records());
    let _reclaiming = queue.reclaiming.lock();
    at_offset(offset, |offset| match log.delete_records_before_durable(offset) {
        Err(error @ kseg_log::Error::Policy { .. }) => Err(crate::Error::invalid(error)),
        deleted => Ok(deleted?),
    })?;
    queue.deleted_before(offset);
    if let Some(offload) = &queue.offload {
        offload.deleted_before(to_offset(offset));
    }
    // The cleaner may be rewriting the segments of a compacted log.
    if deleted_bytes(log) < RECLAIM_BYTES || log.config().cleanup_policy.compact {
        return Ok(());
    }
    let rolled = if should_roll(log)? { log.roll(None).map(drop) } else { Ok(()) };
    let deleted = log.delete_segments(queue.offload.is_none()).map(drop);
    catalog.free_space();
    catalog.unless_disk_full(rolled.and(deleted).map_err(Into::into))
}

/// Returns the size of the deleted records that are still on disk.
pub(crate) fn deleted_bytes(log: &Log) -> u64 {
    log.size().saturating_sub(log.readable_size())
}

/// Returns whether the active segment holds enough deleted records to be rolled, or no others.
pub(crate) fn should_roll(log: &Log) -> Result<bool> {
    let (active, readable) = (log.active_size()?, log.readable_size());
    Ok(active > 0 && (readable == 0 || active.saturating_sub(readable) >= RECLAIM_BYTES))
}
