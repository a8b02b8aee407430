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
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::Backend;
use kseg_io_backends::Entry;
use kseg_journal::internal::{Ending, ending};
use kseg_segment::Segment;

use super::dir::close::has_end_in_frames;
pub(crate) use super::dir::takeover::Takeover;
use super::dir_shared::resume::Key;
use super::partition::membership::Gate;
use super::partition::resume::UnsyncedPoint;
use crate::error::{Error, Result};
use crate::files::chunk::{Chunk, ChunkKind};
use crate::files::manifest::Change;
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir::{DirInner, LogDir};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::open::{LoadReport, OpenOptions};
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

/// The resume point of a log that is being closed.
pub(crate) type ClosingPoint = (Key, UnsyncedPoint);

// Appends and reads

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

/// Counts appended `bytes` towards the next resume point.
#[inline]
pub(crate) fn after_append(log: &Inner, bytes: u64, deferred: &mut Deferred) {
    log.note_backlog(bytes, deferred);
}

// Retention, compaction and truncation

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

/// Removes a resume point above the new log end.
pub(crate) fn after_truncation(log: &Inner) -> Result<()> {
    log.lower_resume_point()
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

/// Tries to open the logs that a full disk has kept closed.
pub(crate) fn before_retention(dir: &DirInner) {
    dir.open_postponed();
}

/// Commits the records of a log that a full disk has kept closed.
pub(crate) fn before_serving_log(dir: &DirInner, log: &Log) -> Result<()> {
    dir.commit_if_postponed(log)
}

/// Returns the claim about a partition, or fails if its folder lacks claimed records. `listed` are its entries, if they are known.
pub(crate) fn check_partition(
    dir: &DirInner,
    partition: &TopicPartition,
    listed: &mut Option<Vec<Entry>>,
) -> Result<Option<PartitionClaim>> {
    dir.check_claim(partition, listed)
}

/// Fails if the last claimed batch has other offsets than it was written with. Returns `true` instead if no repair would fit.
pub(crate) fn check_last_batch(log: &Inner, mode: RecoveryMode) -> Result<bool> {
    log.check_last_batch(mode)
}

/// Calls [`DirInner::open_at`], and checks the log against its `claim`.
pub(crate) fn open_log(
    dir: &DirInner,
    partition: &TopicPartition,
    claim: Option<&PartitionClaim>,
    options: OpenOptions,
    mode: RecoveryMode,
    listed: Option<Vec<Entry>>,
) -> Result<Arc<Log>> {
    dir.open_claimed(partition, claim, options, mode, listed)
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

/// Returns the point in `segment` at which recovery can start. It is not above `durable`.
pub(crate) fn resume_point(log: &Inner, segment: &Segment, durable: Offset) -> Result<Option<Point>> {
    log.resume_in(segment, durable)
}

/// Appends the batches of the log's pending file, if it has one.
pub(crate) fn after_load(log: &mut Log, mode: RecoveryMode) -> Result<()> {
    if log.load_report().has_pending_file { log.restore_pending(mode.on_gap) } else { Ok(()) }
}

// Opening a directory

/// Reports the files of another moment that were `saved` under other names.
pub(crate) fn after_setting_aside(dir: &DirInner, saved: &[PathBuf]) {
    dir.report_left_over(saved);
}

/// Fails if a store has lost the entry of a topic, or entries of its journal unless `repair` accepts that.
pub(crate) fn check_dir(dir: &DirInner, repair: Option<ReplayRepair<'_>>) -> Result<()> {
    dir.check_topics()?;
    if repair.is_some() { Ok(()) } else { dir.check_journal() }
}

/// Marks a store as open, and brings its manifest up to date.
pub(crate) fn before_changing_dir(dir: &DirInner) -> Result<()> {
    dir.begin_manifest()
}

/// Moves the records of a journal, if there is one, to their logs.
pub(crate) fn replay_journal(dir: &mut DirInner, repair: Option<ReplayRepair<'_>>) -> Result<()> {
    dir.store.journal_losses = dir.replay_journal(repair)?;
    Ok(())
}

/// Starts the journal and the resume points, if the options ask for them.
pub(crate) fn after_opening(dir: &Arc<DirInner>) {
    if let Some(bytes @ 1..) = dir.options.journal_bytes {
        dir.store.journal.enable(bytes);
    }
    dir.start_resume_points(dir.options.recovery_bytes);
}

/// Counts the recovered bytes towards the next resume points.
pub(crate) fn after_loading_all(dir: &Arc<DirInner>) {
    dir.count_recovered();
}

// Topics and partitions

/// Returns whether the directory is a store's.
pub(crate) fn is_store(dir: &DirInner) -> bool {
    dir.shared.store.manifest.is_store()
}

/// Returns whether the partitions are known without a listing.
pub(crate) fn knows_folders(dir: &DirInner) -> bool {
    dir.store.trusts_folders
}

/// Returns whether a partition of `topic` must exist.
pub(crate) fn claims_topic(dir: &DirInner, topic: &str) -> bool {
    !dir.shared.store.manifest.read(|manifest| manifest.partitions_of(topic)).is_empty()
}

/// Fails if a new topic would reuse the offsets of a lost one.
pub(crate) fn before_creating_topic(dir: &DirInner, name: &str) -> Result<()> {
    dir.check_name_is_free(name)
}

/// Calls `register`, which adds a topic, with a journal that can take it.
pub(crate) fn around_new_topic<T>(dir: &DirInner, register: impl FnOnce() -> Result<T>) -> Result<T> {
    dir.prepare_new_topic();
    let registered = register();
    if dir.config.lock().change_log.is_journalled() {
        dir.store.journal.after_new_topic();
    }
    registered
}

/// Commits the entry of a new topic. Returns `false` if it must go to the files instead.
pub(crate) fn journal_topic(dir: &DirInner, config: &mut ConfigResolver, name: &str) -> Result<bool> {
    dir.journal_topic(config, name)
}

/// Withdraws the claim to a topic's entry.
pub(crate) fn before_changing_topic(dir: &DirInner, config: &mut ConfigResolver, name: &str) -> Result<()> {
    dir.withdraw_topic(config, name)
}

/// Syncs the folders of the topics that only the journal has, before `kseg-topics.json` lists them.
pub(crate) fn before_listing_topics(dir: &DirInner, config: &ConfigResolver) -> Result<()> {
    dir.sync_new_folders(config)
}

/// Moves the journal's topics to `kseg-topics.json`.
pub(crate) fn list_journalled_topics(dir: &DirInner) -> Result<()> {
    dir.list_journalled_topics()
}

/// Creates folders without a sync, if the journal can restore them. Returns whether it did.
pub(crate) fn make_new_folders(dir: &DirInner, partitions: &[&TopicPartition], id: Uuid) -> Result<bool> {
    dir.make_new_folders(partitions, id)
}

/// Returns the entries of such a folder, unless its log has been opened.
pub(crate) fn take_new_folder(dir: &DirInner, partition: &TopicPartition) -> Option<Vec<Entry>> {
    dir.take_new_folder(partition)
}

/// Claims the stored entries of these topics.
pub(crate) fn after_changing_topics(dir: &DirInner, config: &ConfigResolver, names: &[String]) {
    dir.claim_topics(config, names);
}

/// Records the deletion of a topic in the manifest.
pub(crate) fn on_deleting_topic(dir: &DirInner, name: &str) -> Result<()> {
    dir.record_deletion(name)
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
    dir.store.new_folders.lock().remove(partition);
    dir.store.untouched.lock().remove(partition);
}

// Checkpoints and shutdown

/// Records the current offsets in the manifest.
pub(crate) fn checkpoint(dir: &DirInner) -> Result<()> {
    dir.checkpoint_manifest()
}

/// Returns whether the directory has a checkpoint of high watermarks.
pub(crate) fn stores_watermarks(dir: &DirInner) -> bool {
    dir.stores_watermarks()
}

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

/// Writes the records and the deletion that only the journal has to the log's files.
pub(crate) fn before_close(log: &Arc<Inner>) -> Result<()> {
    let deletion = log.journalled_deletion();
    log.write_tail()?;
    deletion.map_or(Ok(()), |offset| log.store_deletion(offset))
}

/// Takes the last resume point of a log, for [`after_closing_logs`].
pub(crate) fn closing_point(dir: &DirInner, log: &Log) -> Result<Option<ClosingPoint>> {
    dir.point_before_close(log)
}

/// Records the offsets and resume points of the closed `logs`. Returns whether the [run was short](super::dir::close).
pub(crate) fn after_closing_logs(
    dir: &DirInner,
    points: Vec<ClosingPoint>,
    logs: &[(TopicPartition, Arc<Log>)],
) -> Result<bool> {
    dir.catch_up_claims();
    if dir.record_closed(points, logs) && !is_store(dir) {
        dir.track_health(dir.shared.store.manifest.compact())?;
    }

    let is_short = dir.has_only_appended();
    if !logs.iter().all(|(_, log)| has_end_in_frames(log)) {
        dir.shared.store.manifest.require_sync_at_close();
    }
    Ok(is_short)
}

/// Removes the entries of the journal, whose records are all durable in their segments.
pub(crate) fn empty_journal(dir: &DirInner) -> Result<()> {
    dir.store.journal.empty()
}

/// Replaces the manifest of a store with a snapshot.
pub(crate) fn before_last_checkpoint(dir: &DirInner) -> Result<()> {
    if is_store(dir) { dir.track_health(dir.shared.store.manifest.compact()) } else { Ok(()) }
}

/// Records the clean shutdown of a store, in place of Kafka's marker. Returns `false` if the disk is too full for that.
pub(crate) fn record_close(
    dir: &DirInner,
    is_journal_spent: bool,
    broker_epoch: Option<i64>,
) -> Result<bool> {
    dir.record_close(is_journal_spent, broker_epoch)
}

/// Closes the manifest, before the directory's lock is released.
pub(crate) fn after_shutdown(dir: &DirInner) {
    dir.shared.store.manifest.close();
}
