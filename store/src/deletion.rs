//! Deleting the records below an offset, and freeing their space.

use std::sync::Arc;

use kseg_log::Log;

use crate::catalog::Catalog;
use crate::queue::Queue;
use crate::reader::{at_offset, to_offset};
use crate::reserve::Permit;
use crate::{Partition, Result};

/// The size of the deleted records from which `delete_before` frees their space. A roll costs several syncs.
pub(crate) const RECLAIM_BYTES: u64 = 1 << 20;

impl Partition {
    /// Durably deletes the records below `offset`. New reads do not return them, and their offsets are not reused.
    ///
    /// This takes one or two syncs and works on a full disk. Once the deleted records take 1 MiB, the call also removes the
    /// segments that hold no others, the active one included. [Maintenance](crate::Store::run_maintenance) frees the rest:
    /// after it, a partition keeps no deleted records if it is empty, and otherwise at most 1 MiB or its own size.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) if `offset` is above [`end_offset`](Self::end_offset).
    /// [`Error::InvalidInput`](crate::Error::InvalidInput) if the topic is compacted and has no retention limit.
    pub fn delete_before(&self, offset: u64) -> Result<()> {
        delete_before(&self.store.catalog, &self.queue, offset)
    }

    /// Deletes records like [`delete_before`](Self::delete_before) without blocking the thread.
    ///
    /// If the future is dropped, the records may still be deleted.
    pub async fn delete_before_async(&self, offset: u64) -> Result<()> {
        let (catalog, queue) = (Arc::clone(&self.store.catalog), Arc::clone(&self.queue));
        self.store.catalog.worker.call(move || delete_before(&catalog, &queue, offset)).await
    }
}

pub(crate) fn delete_before(catalog: &Catalog, queue: &Queue, offset: u64) -> Result<()> {
    match delete_once(catalog, queue, offset) {
        // The last records are only in the journal. Deleting the earlier ones makes room for them in their segment.
        Err(error) if error.is_disk_full() && to_offset(offset) > queue.log().high_watermark() => {
            delete_once(catalog, queue, queue.log().high_watermark().get().unsigned_abs())?;
            delete_once(catalog, queue, offset)
        }
        deleted => deleted,
    }
}

fn delete_once(catalog: &Catalog, queue: &Queue, offset: u64) -> Result<()> {
    let (log, _permit) = (queue.log(), Permit::for_records());
    let _reclaiming = queue.reclaiming.lock();
    at_offset(offset, |offset| match log.delete_records_before_durable(offset) {
        Err(error @ kseg_log::Error::Policy { .. }) => Err(crate::Error::invalid(error)),
        deleted => Ok(deleted?),
    })?;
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
