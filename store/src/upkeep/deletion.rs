//! Deleting the records below an offset, and freeing their space.
//!
//! A deletion is a commit of the journal. It goes to the log's own files at once only if the journal does not take it, or
//! if enough space can be freed.

use std::sync::Arc;

use kseg_log::Offset;
use kseg_log::internal::store::StoreLog;

use crate::convert::at_offset;
use crate::space::reserve::Permit;
use crate::tasks::worker::Lane;
use crate::topics::catalog::Catalog;
use crate::write::ack::Ack;
use crate::write::queue::Queue;
use crate::{Error, Result};

/// The size of the deleted records from which `delete_before` frees their space. A roll costs several syncs.
pub(crate) const RECLAIM_BYTES: u64 = 1 << 20;
/// The size of the steps in which a tail is deleted on a full disk. Each borrows its space from the reserve.
const STEP_BYTES: u64 = 64 << 10;
/// The size of the deleted records from which a step returns their space. The files of a roll take almost as much.
const STEP_RECLAIM_BYTES: u64 = 16 << 10;

pub(crate) fn delete_before(catalog: &Catalog, queue: &Arc<Queue>, offset: u64) -> Result<()> {
    let offset = check(queue, offset)?;
    if let Some(ack) = begin(queue, offset) {
        // If the error persists, `store` returns it.
        let _ = ack.wait();
    }

    if is_complete(catalog, queue, offset) { Ok(()) } else { store(catalog, queue, offset) }
}

pub(crate) async fn delete_before_async(
    catalog: &Arc<Catalog>,
    queue: &Arc<Queue>,
    offset: u64,
) -> Result<()> {
    let offset = check(queue, offset)?;
    if let Some(ack) = begin(queue, offset) {
        let _ = ack.await;
    }
    if is_complete(catalog, queue, offset) {
        return Ok(());
    }

    let lane = Lane::of(queue.log().partition());
    let (owned_catalog, queue) = (Arc::clone(catalog), Arc::clone(queue));
    catalog.worker.call_in(lane, move || store(&owned_catalog, &queue, offset)).await
}

/// Fails unless the records below `offset` may be deleted. Does no I/O.
pub(crate) fn check(queue: &Queue, offset: u64) -> Result<Offset> {
    at_offset(offset, |offset| {
        queue.log().check_deletion(offset).map_err(Error::of_deletion)?;
        Ok(offset)
    })
}

fn begin(queue: &Arc<Queue>, offset: Offset) -> Option<Ack> {
    if offset <= queue.log().deleted_before() { None } else { queue.begin_deletion(offset) }
}

/// Returns whether the deletion is durable, and has too little space to free.
fn is_complete(catalog: &Catalog, queue: &Queue, offset: Offset) -> bool {
    let log = queue.log();
    // Maintenance may have taken the segments out of the log without freeing their space yet.
    log.deleted_before() >= offset && !is_reclaim_due(catalog, log) && queue.reclaiming.try_lock().is_some()
}

/// Returns whether `deleted` bytes are worth the syncs that free them.
///
/// Fewer suffice on a nearly full disk, because the next record would keep their segment.
fn is_worth_freeing(catalog: &Catalog, log: &StoreLog, deleted: u64) -> bool {
    deleted >= RECLAIM_BYTES
        || (deleted >= STEP_RECLAIM_BYTES && deleted >= catalog.alarm.recent_free_space(log) / 2)
}

/// Returns whether a roll or the removal of a segment is due. Accesses no file.
fn is_reclaim_due(catalog: &Catalog, log: &StoreLog) -> bool {
    let sizes = log.sizes();
    // The cleaner may be rewriting the segments of a compacted log.
    if !is_worth_freeing(catalog, log, sizes.total - sizes.readable) || log.config().cleanup_policy.compact {
        return false;
    }

    let active = log.active_size().unwrap_or(0) + log.tail_size();
    log.has_deleted_segment() || is_mostly_deleted(active, sizes.readable)
}

/// Frees the space of a transaction's deletions in the background, if that is due.
pub(crate) fn reclaim_later(catalog: &Arc<Catalog>, queue: &Arc<Queue>) {
    if !is_reclaim_due(catalog, queue.log()) {
        return;
    }

    let lane = Lane::of(queue.log().partition());
    let (owned_catalog, queue) = (Arc::clone(catalog), Arc::clone(queue));
    catalog.worker.spawn(lane, move || {
        // An earlier task may have done it. Maintenance repeats it after an error, and reports that.
        if is_reclaim_due(&owned_catalog, queue.log()) {
            let _ = store_journalled(&owned_catalog, &queue);
        }
    });
}

/// Moves a deletion that only the journal has to the log's files, so that retention can remove its segments.
pub(crate) fn store_journalled(catalog: &Catalog, queue: &Queue) -> Result<()> {
    let offset = queue.log().deleted_before();
    if offset <= queue.log().log_start_offset() { Ok(()) } else { store(catalog, queue, offset) }
}

/// Makes a deletion durable, in the log's files if its records fit there, and frees the space if there is enough.
fn store(catalog: &Catalog, queue: &Queue, offset: Offset) -> Result<()> {
    let log = queue.log();
    let stored = match reaches_segments(log, offset) {
        true => store_once(catalog, queue, offset, RECLAIM_BYTES),
        false => delete_in_tail(catalog, queue, offset),
    };
    queue.notify_room();

    // Only the space is missing if the deletion is durable.
    if log.deleted_before() >= offset { catalog.unless_disk_full(stored) } else { stored }
}

/// Writes the tail if it has records below `offset`. Returns whether the segments then have all of those.
fn reaches_segments(log: &StoreLog, offset: Offset) -> bool {
    offset <= log.high_watermark() || log.write_tail().is_ok()
}

/// Deletes records that are only in the journal, because they do not fit on the disk.
///
/// The deletion can be durable despite an error for lack of space.
fn delete_in_tail(catalog: &Catalog, queue: &Queue, offset: Offset) -> Result<()> {
    let log = queue.log();
    log.journal_deletion(offset)?;

    match delete_in_steps(catalog, queue, offset) {
        // Steps come first because they return their space, whereas the journal keeps its new block.
        Err(error) if error.is_disk_full() && catalog.reserve.can_extend_journal() => {
            let _permit = Permit::new();
            log.journal_deletion(offset)?;
            Err(error)
        }
        deleted => deleted,
    }
}

/// Moves the records below `offset` through a segment, unless the journal has their deletion and must stay anyway.
fn delete_in_steps(catalog: &Catalog, queue: &Queue, offset: Offset) -> Result<()> {
    let log = queue.log();
    // The journal of an earlier run is removed once the tails are empty.
    let may_free_journal = catalog.dir.journal_bytes() == 0 && offset == log.appended_end();

    // Deleting the earlier records can make room for the tail.
    let written = log.high_watermark().min(offset);
    if written > log.log_start_offset() {
        store_once(catalog, queue, written, RECLAIM_BYTES)?;
    }

    // Without the journal, the records must pass through a segment, because a log cannot start after its segments.
    while !reaches_segments(log, offset) {
        if log.deleted_before() >= offset && !may_free_journal {
            return Ok(());
        }
        let (end, size) = next_step(log, offset);
        catalog.reserve.check_loan(log.dir(), size).map_err(Error::storage)?;
        store_once(catalog, queue, end, STEP_RECLAIM_BYTES)?;
    }
    store_once(catalog, queue, offset, RECLAIM_BYTES)?;

    if may_free_journal && let Err(error) = catalog.dir.checkpoint_journal() {
        tracing::warn!(%error, "cannot free the journal yet; a background task tries again");
    }
    Ok(())
}

/// Returns the offset up to which the next step deletes the tail, and the size of the batches that it must write.
fn next_step(log: &StoreLog, offset: Offset) -> (Offset, u64) {
    let mut end = offset;
    let mut size = 0;
    for batch in log.cut_tail().batches_from(log.high_watermark()) {
        // A batch with later records gets its own step, because it keeps its segment.
        let joins = size + batch.size() as u64 <= STEP_BYTES && batch.next_offset() <= offset;
        if size > 0 && !joins {
            break;
        }
        end = batch.next_offset().min(offset);
        size += batch.size() as u64;
    }
    (end, size)
}

/// Stores a deletion, and frees the space if that is worth it, or the deleted records take at least `reclaim_bytes`.
fn store_once(catalog: &Catalog, queue: &Queue, offset: Offset, reclaim_bytes: u64) -> Result<()> {
    let log = queue.log();
    let _permit = Permit::for_records();
    let _reclaiming = queue.reclaiming.lock();
    log.store_deletion(offset)?;

    let deleted = deleted_bytes(log);
    let is_enough = deleted >= reclaim_bytes || is_worth_freeing(catalog, log, deleted);
    if !is_enough || log.config().cleanup_policy.compact {
        return Ok(());
    }
    let rolled = if should_roll(log)? { log.roll(None).map(drop) } else { Ok(()) };
    let deleted = log.delete_segments(queue.offload.is_none()).map(drop);
    catalog.free_space(log);
    catalog.unless_disk_full(rolled.and(deleted).map_err(Into::into))
}

/// Returns the size of the deleted records that are still on disk.
pub(crate) fn deleted_bytes(log: &StoreLog) -> u64 {
    log.size().saturating_sub(log.readable_size())
}

/// Returns whether the active segment holds enough deleted records to be rolled, or no others.
pub(crate) fn should_roll(log: &StoreLog) -> Result<bool> {
    Ok(is_mostly_deleted(log.active_size()?, log.readable_size()))
}

fn is_mostly_deleted(active_size: u64, readable_size: u64) -> bool {
    active_size > 0 && (readable_size == 0 || active_size.saturating_sub(readable_size) >= RECLAIM_BYTES)
}
