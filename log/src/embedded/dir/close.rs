//! Closing a store. The manifest records that, and the journal's files stay.
//!
//! | Run | Close | Syncs besides those of the logs |
//! |---|---|---|
//! | A *short* one has only appended, and left at most 256 KiB of frames | Appends to the manifest. The frames stay. | None, or one if a log ends with records that skipped the journal |
//! | Any other | Empties the journal, replaces the manifest and writes the checkpoints | About eight |
//!
//! A power loss can undo a short close. The replay then finds all records in their segments, and changes nothing. Until the manifest is
//! durable, the frames are the evidence of those records. A run that removes anything is not short, so no replay can undo a removal.

use std::sync::Arc;

use kseg_format::TopicPartition;

use super::resume::ClosingPoint;
use crate::error::Result;
use crate::files::manifest::{Change, Close, modified_ns};
use crate::kafka::dir::DirInner;
use crate::kafka::partition::Log;
use crate::own_files::TOPICS;
use crate::sync::Ordering;

/// Returns whether the end of `log` is known without this run's changes to the manifest. Damage could otherwise pass for a torn write.
fn has_end_in_frames(log: &Log) -> bool {
    let store = &log.inner.store;
    log.log_end_offset().get() <= store.journal.end().get().max(store.opened_end.load(Ordering::Relaxed))
}

/// Records the offsets and resume points of the closed `logs`. Returns whether the [run was short](self).
pub(crate) fn after_closing_logs(
    dir: &DirInner,
    points: Vec<ClosingPoint>,
    logs: &[(TopicPartition, Arc<Log>)],
) -> Result<bool> {
    let manifest = &dir.shared.store.manifest;
    dir.catch_up_claims();
    if dir.record_closed(points, logs) && !manifest.is_store() {
        dir.track_health(manifest.compact())?;
    }

    let is_short = manifest.is_store()
        && !stores_watermarks(dir)
        && manifest.has_only_grown()
        && dir.store.journal.created().is_some_and(|journal| journal.can_stay());
    if !logs.iter().all(|(_, log)| has_end_in_frames(log)) {
        manifest.require_sync_at_close();
    }
    Ok(is_short)
}

/// Returns whether the directory has a checkpoint of high watermarks.
pub(crate) fn stores_watermarks(dir: &DirInner) -> bool {
    dir.shared.store.manifest.read(|manifest| !manifest.is_store || manifest.has_watermarks)
}

/// Records the clean shutdown of a store, in place of Kafka's marker. Returns `false` if the disk is too full for that.
pub(crate) fn record_close(
    dir: &DirInner,
    is_journal_spent: bool,
    broker_epoch: Option<i64>,
) -> Result<bool> {
    let manifest = &dir.shared.store.manifest;
    let mark = if is_journal_spent { dir.store.journal.last_mark()? } else { None };
    let topics_modified = Some(match manifest.has_only_extended() {
        true => dir.store.modified[1],
        false => modified_ns(dir.options.backend.names().stat(&dir.path.join(TOPICS))?),
    });

    manifest.record([Change::Identity(dir.store.identity)]);
    let close = Close { is_journal_spent, broker_epoch, topics_modified, overview: dir.closing_overview() };
    dir.track_health(manifest.record_close(close, mark))
}
