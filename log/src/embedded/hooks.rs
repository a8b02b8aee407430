//! The calls from Kafka's log to the store. This is the only module of `embedded` that `kafka` uses.
//!
//! | The store adds | Which is | So the log must |
//! |---|---|---|
//! | The journal | A shared file that commits many logs with one sync | Leave it before removing or rewriting records |
//! | A tail | Journalled records that are not in a segment yet | Write it before an append or a flush, and read it last |
//! | A claim | An entry of the manifest about data that must exist | Withdraw it before removing data, and renew it afterwards |
//! | A resume point | A position in a segment at which recovery can start | Remove it when a truncation passes it |
//!
//! A broker's directory has none of these, so a reader of Kafka's log can skip the hooks. The exception is [`open_log`], which
//! wraps a step of the log. `kafka` owns a [`PartitionStore`], a [`Claim`], a [`DirStore`] and a [`SharedStore`], but never
//! accesses their fields.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::Backend;
use kseg_journal::internal::{Ending, ending};

pub(crate) use super::dir::takeover::Takeover;
use super::dir_shared::resume::Key;
use super::partition::membership::Gate;
use crate::error::{Error, Result};
use crate::files::chunk::{Chunk, ChunkKind};
use crate::files::manifest::Change;
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::dir::{DirInner, LogDir};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::open::LoadReport;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::own_files::MANIFEST;
use crate::sync::MutexGuard;

pub(crate) use super::dir::DirStore;
pub(crate) use super::dir::left_over::{set_aside, set_aside_if_copied};
pub(crate) use super::dir::new_topics::restore_new_folders;
pub(crate) use super::dir::open::StoreFiles;
pub(crate) use super::dir::repairer::{Repairer, SegmentEnd};
pub(crate) use super::dir::replay::ReplayRepair;
pub(crate) use super::dir_shared::SharedStore;
pub(crate) use super::dir_shared::resume::Point;
pub(crate) use super::partition::PartitionStore;
pub(crate) use super::partition::claims::Claim;
pub(crate) use super::partition::tail::Tail;
pub(crate) use crate::files::manifest::{PartitionClaim, SegmentClaim, Visitor, check_version};
pub(crate) use crate::inspect::read_only::new_topics::read_topic_lines;

// Appends and reads

pub(crate) use super::partition::resume::note_backlog as after_append;

/// Durably shows that a store is open, before a file of the log changes.
#[inline]
pub(crate) fn before_change(log: &Inner) -> Result<()> {
    log.shared.as_ref().map_or(Ok(()), |dir| dir.begin_changes())
}

/// Returns the records that follow the log's segments. Only a store's commits add any.
#[inline]
pub(crate) fn tail(log: &Inner) -> &Tail {
    &log.store.tail
}

/// Moves the tail to the segments.
#[inline]
pub(crate) fn write_tail(log: &Arc<Inner>) -> Result<()> {
    log.write_tail()
}

/// Moves the tail's records below `offset` to the segments, even on a full disk.
pub(crate) fn write_tail_before(log: &Arc<Inner>, offset: Offset) -> Result<()> {
    log.force_tail(offset)
}

// Retention, compaction and truncation

pub(crate) use super::partition::resume::lower_resume_point as after_truncation;

/// Flushes the records that are durable only in the journal.
pub(crate) fn before_raising_start(log: &Inner, writer: &mut Writer) -> Result<()> {
    log.flush_journalled(Some(writer))
}

/// Removes the log's records from the journal. Call it before locking the sealed segments.
pub(crate) fn leave_journal(log: &Inner) -> Result<()> {
    log.leave_journal().map(drop)
}

/// Voids the log's records in the journal. Commits wait while the result is held.
pub(crate) fn before_truncation(log: &Inner) -> Result<MutexGuard<'_, Gate>> {
    log.void_chunks()
}

/// Notes the log end if a truncation has left a gap before it.
pub(crate) fn set_gap_end(log: &Inner, end: Option<Offset>) {
    log.store.journal.set_gap_end(end);
}

/// Replaces the manifest. Without its latest frames, it would hide the records below the former log start.
pub(crate) fn after_lowering_start(dir: &DirInner) -> Result<()> {
    if is_store(dir) { dir.shared.store.manifest.compact() } else { Ok(()) }
}

/// Encodes a pending file, from which [`after_load`] appends `batch`.
pub(crate) fn pending_file(key: Key, offsets: &Range<Offset>, batch: &[u8]) -> Vec<u8> {
    let header = Chunk::header(key, offsets, batch.len(), ChunkKind::Tail);
    [&header[..], batch].concat()
}

// Opening a log

pub(crate) use super::dir::logs::{check_last_batch, open_claimed as open_log};
pub(crate) use super::dir::manifest::check_claim as check_partition;
pub(crate) use super::dir::unreplicated::{
    commit_if_postponed as before_serving_log, open_postponed as before_retention,
};
pub(crate) use super::partition::resume::resume_in as resume_point;

/// Prepares the data directory `root` for a log that is opened by itself. Fails if its logs must be opened through it.
pub(crate) fn before_visit(backend: &dyn Backend, root: &Path, report: &mut LoadReport) -> Result<()> {
    check_version(backend, root)?;
    let has_manifest = backend.names().stat(&root.join(MANIFEST))?.is_some();
    let snapshot = if has_manifest { DirSnapshot::read(backend, root)? } else { DirSnapshot::default() };

    if !snapshot.has_spent_journal && ending(backend, root, None)? != Ending::AtMark {
        let cause = "its journal may hold records of this partition; open the directory as a store or `LogDir` \
                     first, or run `kseg repair --write` on it";
        return Err(Error::Metadata { path: root.to_owned(), cause: cause.to_owned() });
    }

    // After the visit, nothing would show the files of another moment.
    report.left_over.extend(set_aside_if_copied(backend, &snapshot)?);
    Ok(())
}

/// Recovers every log of a directory without replicas, and starts its periodic tasks.
pub(crate) fn start_serving(dir: &LogDir) -> Result<()> {
    dir.start_serving()
}

/// Returns whether a directory's manifest lists the segments of `partition`.
pub(crate) fn claims_segments(dir: &DirShared, partition: &TopicPartition) -> bool {
    let is_listed = |claim: &PartitionClaim| claim.segments.is_some();
    dir.store.manifest.read(|manifest| manifest.partitions.get(partition).is_some_and(is_listed))
}

/// Returns whether the manifest shows that the log was written without gaps.
pub(crate) fn is_claimed_gapless(log: &Inner) -> bool {
    let Some(dir) = &log.shared else { return false };
    dir.store.manifest.read(|manifest| {
        let claim = manifest.partitions.get(&log.partition);
        claim.is_some_and(|claim| manifest.is_gapless(&log.partition, claim))
    })
}

/// Returns the segments that the log must have, if they are known.
pub(crate) fn claimed_segments(log: &Inner) -> Option<Vec<SegmentClaim>> {
    let manifest = &log.shared.as_ref()?.store.manifest;
    manifest.read(|manifest| manifest.partitions.get(&log.partition)?.segments.clone())
}

/// Appends the batches of the log's pending file, if it has one.
pub(crate) fn after_load(log: &mut Log, mode: RecoveryMode) -> Result<()> {
    if log.load_report().has_pending_file { log.restore_pending(mode.on_gap) } else { Ok(()) }
}

// Opening a directory

pub(crate) use super::dir::left_over::report_left_over as after_setting_aside;
pub(crate) use super::dir::manifest::begin_manifest as before_changing_dir;
pub(crate) use super::dir::replay::replay_journal;
pub(crate) use super::dir::resume::count_recovered as after_loading_all;

/// Fails if a store has lost the entry of a topic, or entries of its journal unless `repair` accepts that.
pub(crate) fn check_dir(dir: &DirInner, repair: Option<ReplayRepair<'_>>) -> Result<()> {
    if !has_plain_topics(dir) {
        dir.check_topics()?;
    }
    if repair.is_some() { Ok(()) } else { dir.check_journal() }
}

/// Starts the journal and the resume points, if the options ask for them.
pub(crate) fn after_opening(dir: &Arc<DirInner>) {
    if let Some(bytes @ 1..) = dir.options.journal_bytes {
        dir.store.journal.enable(bytes);
    }
    dir.start_resume_points(dir.options.recovery_bytes);
}

// Topics and partitions

pub(crate) use super::dir::manifest::{
    check_name_is_free as before_creating_topic, claim_topics as after_changing_topics,
    record_deletion as on_deleting_topic, withdraw_topic as before_changing_topic,
};
pub(crate) use super::dir::new_topics::{
    around_new_topic, journal_topic, list_journalled_topics, make_new_folders,
    sync_new_folders as before_listing_topics, take_new_folder,
};

/// Returns whether the directory is a store's.
pub(crate) fn is_store(dir: &DirInner) -> bool {
    dir.shared.store.manifest.is_store()
}

/// Returns whether the partitions are known without a listing.
pub(crate) fn knows_folders(dir: &DirInner) -> bool {
    dir.store.trusts_folders
}

/// Returns whether the last close has checked all topics, and the open has found them unchanged.
pub(crate) fn has_plain_topics(dir: &DirInner) -> bool {
    dir.store.overview.is_some()
}

/// Returns the partitions of such topics, unless this run has done more than append.
pub(crate) fn plain_partitions(dir: &DirInner) -> Option<Vec<TopicPartition>> {
    dir.overview().map(|_| dir.shared.store.manifest.read(|manifest| manifest.partitions.all_keys()))
}

/// Returns whether a partition of `topic` must exist.
pub(crate) fn claims_topic(dir: &DirInner, topic: &str) -> bool {
    !dir.shared.store.manifest.read(|manifest| manifest.partitions_of(topic)).is_empty()
}

/// Removes the records of deleted partitions from the journal, if they can have this topic `id`.
pub(crate) fn before_creating_partition(dir: &DirInner, id: Option<Uuid>) -> Result<()> {
    dir.shared.begin_changes()?;
    dir.store.journal.forget_deleted(id)
}

/// Makes the claim to a new topic durable. After a crash, its folders would not show a repair how many `partitions` it has.
pub(crate) fn before_creating_folders(dir: &DirInner, name: &str, partitions: i32) -> Result<()> {
    let manifest = &dir.shared.store.manifest;
    let is_journalled = dir.config.lock().change_log.created.contains(name);
    if manifest.is_store() && partitions > 1 && !is_journalled {
        dir.track_health(manifest.sync_if_space())
    } else {
        Ok(())
    }
}

/// Removes a partition from the journal and the manifest. `open` is its log, if that is open.
pub(crate) fn before_removing_partition(
    dir: &DirInner,
    partition: &TopicPartition,
    open: Option<&Log>,
) -> Result<()> {
    // The removal can fail after the folder is gone.
    dir.store.new_folders.lock().remove(partition);

    if let Some(log) = open {
        dir.store.journal.expel(&log.inner)?;
        if let Some(claim) = log.inner.recorder.claim() {
            claim.stop();
        }
    } else {
        dir.store.journal.expel_unopened(&dir.folder(partition))?;
    }
    dir.track_health(dir.shared.store.manifest.withdraw(Change::DeletePartition(partition.clone())))
}

/// Returns whether a partition is unopened, and is known to be intact after a crash.
pub(crate) fn needs_no_recovery(dir: &DirInner, partition: &TopicPartition) -> bool {
    dir.store.untouched.lock().contains(partition)
}

/// Makes [`needs_no_recovery`] false for a partition.
pub(crate) fn forget_partition(dir: &DirInner, partition: &TopicPartition) {
    dir.store.untouched.lock().remove(partition);
}

// Checkpoints and shutdown

pub(crate) use super::dir::close::{after_closing_logs, record_close, stores_watermarks};
pub(crate) use super::dir::manifest::checkpoint_manifest as checkpoint;
pub(crate) use super::dir::resume::{ClosingPoint, point_before_close as closing_point};

/// Waits for a running commit. Later commits flush their logs.
pub(crate) fn close_journal(dir: &DirInner) {
    dir.store.journal.close();
}

/// Calls `flush`, which finds the logs of the directory of `log` synced, and writes their claims together.
pub(crate) fn around_flushing_logs<T>(log: &Inner, flush: impl FnOnce() -> T) -> T {
    match &log.shared {
        Some(dir) => dir.store.manifest.record_together(flush),
        None => flush(),
    }
}

/// Writes the claim of a flush of `log` before its records are acknowledged, also next to a flush of other logs.
pub(crate) fn after_flushing_log(log: &Inner) {
    if let Some(dir) = &log.shared {
        dir.store.manifest.write_now();
    }
}

/// Writes the records and the deletion that only the journal has to the log's files.
pub(crate) fn before_close(log: &Arc<Inner>) -> Result<()> {
    let deletion = log.journalled_deletion();
    log.write_tail()?;
    deletion.map_or(Ok(()), |offset| log.store_deletion(offset))
}

/// Removes the entries of the journal, whose records are all durable in their segments.
pub(crate) fn empty_journal(dir: &DirInner) -> Result<()> {
    dir.store.journal.empty()
}

/// Replaces the manifest of a store with a snapshot.
pub(crate) fn before_last_checkpoint(dir: &DirInner) -> Result<()> {
    if is_store(dir) { dir.track_health(dir.shared.store.manifest.compact()) } else { Ok(()) }
}

/// Closes the manifest, before the directory's lock is released.
pub(crate) fn after_shutdown(dir: &DirInner) {
    dir.shared.store.manifest.close();
}
