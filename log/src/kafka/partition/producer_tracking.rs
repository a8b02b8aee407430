//! Connects a log to its producer state: validating appends, storing snapshots and replaying batches.
//!
//! Producer state is always tracked. A snapshot without it would make a broker forget its producers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batch, BatchHeader, Batches, Offset, Origin, ProducerEpoch, ProducerId, Sequence};
use kseg_io_backends::internal::persist::{persist_cached, persist_marked};
use kseg_io_backends::{Backend, IoError, OpenHow, Verdict};
use kseg_segment::{BatchReader, Segment, Suffix};

use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::replay_warnings::{ProducerWarningReason, ReplayWarnings};
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::snapshot_files::Snapshots;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::kafka::producer::{
    EndMarker, ProducerBatch, ProducerState, ProducerUpdate, TransactionRequest, TransactionVersion,
    VerificationGuard,
};
use crate::runtime::random::random;

/// Kafka's defaults for `producer.id.expiration.ms`, `producer.id.expiration.check.interval.ms` and
/// `transaction.max.timeout.ms`.
pub(crate) const EXPIRATION_MS: i64 = 86_400_000;
pub(crate) const EXPIRATION_CHECK_MS: u64 = 600_000;

/// The condition for replaying batches into a producer state that is already past them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replay {
    /// An empty state stays empty, as in Kafka.
    IfProducers,
    /// The state may be empty only because its producers have expired.
    Always,
}

/// The result of validating an append against the producer state.
pub(crate) enum ProducerCheck {
    /// The append is valid. Commit the update, if any, after writing.
    Append(Option<ProducerUpdate>),
    /// The append duplicates this batch.
    Duplicate(ProducerBatch),
}

/// Parses the transaction marker of a control batch, whether or not it is flagged transactional. Returns
/// `None` for a data batch, an empty batch or a batch without a producer ID.
#[inline]
pub fn marker_of(batch: &Batch<'_>) -> Result<Option<EndMarker>, kseg_format::DecodeError> {
    let header = batch.header();
    if !header.is_control() || header.producer_id().is_none_or(|id| id.get() < 0) {
        return Ok(None);
    }
    parse_marker(batch)
}

fn parse_marker(batch: &Batch<'_>) -> Result<Option<EndMarker>, kseg_format::DecodeError> {
    /// A generous decompression limit. Control records are tiny and normally uncompressed.
    const LIMIT: usize = 1 << 20;
    let mut scratch = Vec::new();
    let Some(record) = batch.records(&mut scratch, LIMIT)?.next() else { return Ok(None) };
    EndMarker::of(&record?).map(Some)
}

/// Replays a stored batch into `state`, and calls `on_end` as [`commit`] does.
///
/// # Errors
/// Returns the reason if the batch was skipped. It remains in the log.
pub(crate) fn observe(
    state: &mut ProducerState,
    batch: &Batch<'_>,
    place: LogPosition,
    on_end: impl FnMut(ProducerId, Option<AbortedTransaction>),
) -> Result<(), ProducerWarningReason> {
    if batch.header().producer_id().is_some() {
        let mut update = ProducerUpdate::new(Origin::Replication, None);
        add_stored(&mut update, state, batch, place)?;
        commit(state, update, on_end);
    }
    Ok(())
}

/// Adds a stored batch of a producer to `update`.
fn add_stored(
    update: &mut ProducerUpdate,
    state: &ProducerState,
    batch: &Batch<'_>,
    place: LogPosition,
) -> Result<(), ProducerWarningReason> {
    let marker = marker_of(batch).map_err(ProducerWarningReason::Marker)?;
    let effect = update.append_batch(state, batch.header(), marker.as_ref(), Some(place));
    effect.map(drop).map_err(ProducerWarningReason::Producer)
}

/// Applies `update`. Calls `on_end` with the producer of each transaction that it ends, and the index entry of an abort.
fn commit(
    state: &mut ProducerState,
    update: ProducerUpdate,
    mut on_end: impl FnMut(ProducerId, Option<AbortedTransaction>),
) {
    for ended in state.commit(update) {
        let entry = ended.aborted.then(|| AbortedTransaction {
            producer_id: ended.producer,
            first_offset: ended.first_offset,
            last_offset: ended.last_offset,
            last_stable_offset: state.last_stable_offset(&ended),
        });
        on_end(ended.producer, entry);

        // This fails if the transaction was lost with a corrupt snapshot, which is reported separately.
        let _ = state.complete(&ended);
    }
}

/// # Verifying transactions
impl Log {
    /// Starts or continues the verification of a producer's next transaction, and returns its guard.
    ///
    /// `sequence` is the base sequence of the transaction's first batch. Confirm the transaction with its
    /// coordinator, then pass the guard when appending that batch. Returns `None` if the producer already has
    /// an open transaction in this epoch.
    ///
    /// If [`verify_transactions`](crate::OpenOptions::verify_transactions) is off, guards are still issued but appends do
    /// not check them.
    ///
    /// # Errors
    /// [`Error::Producer`] if `epoch` is below the producer's current epoch.
    ///
    /// Source: Kafka `UnifiedLog.maybeStartTransactionVerification`.
    pub fn start_verification(
        &self,
        producer: ProducerId,
        epoch: ProducerEpoch,
        sequence: Sequence,
        version: TransactionVersion,
    ) -> Result<Option<VerificationGuard>> {
        let log = &self.inner;
        let (fresh, now_ms) = (VerificationGuard::new(random()), log.clock.now_ms());
        let mut writer = log.writer.lock();
        let guard = writer.producers.start_verification(producer, (epoch, sequence), version, fresh, now_ms);
        guard.map_err(|source| Error::Producer { dir: log.dir.clone(), source })
    }

    /// Returns the guard of the producer's pending verification, if any.
    #[doc(hidden)]
    pub fn verification_guard(&self, producer: ProducerId) -> Option<VerificationGuard> {
        self.inner.writer.lock().producers.verification_guard(producer)
    }
}

/// Removes a snapshot or index whose write or sync has failed. Recovery rebuilds a missing one, but would trust its cached pages.
pub(crate) fn discard_unsaved(backend: &dyn Backend, path: &Path, error: &IoError) {
    if matches!(error.verdict(), Verdict::NoSpace | Verdict::Damaged) {
        drop(backend.names().remove(path));
    }
}

impl Inner {
    /// Validates an append against the producer state. `place` is where it will be written.
    pub(crate) fn check_producers(
        &self,
        writer: &Writer,
        batches: &[u8],
        origin: Origin,
        request: TransactionRequest,
        place: LogPosition,
    ) -> Result<ProducerCheck> {
        let version = (origin != Origin::Replication).then_some(request.version);
        let mut update = ProducerUpdate::new(origin, version);
        // Relaxed: a change only needs to affect later appends.
        if self.verify_transactions {
            update = update.verified_by(request.guard);
        }
        let mut walk = Batches::new(batches);
        loop {
            let at = walk.position();
            let decode = |source| Error::Decode { dir: self.dir.clone(), position: at, source };
            let Some(batch) = walk.next() else { break };
            let batch = batch.map_err(decode)?;
            if batch.header().producer_id().is_none() {
                continue;
            }
            let marker = marker_of(&batch).map_err(decode)?;
            let place = LogPosition { position: place.position + at as u64, ..place };
            let effect = update.append_batch(&writer.producers, batch.header(), marker.as_ref(), Some(place));
            if let Some(batch) = effect.map_err(|source| Error::Producer { dir: self.dir.clone(), source })? {
                return Ok(ProducerCheck::Duplicate(batch));
            }
        }
        Ok(ProducerCheck::Append(Some(update)))
    }

    /// Applies an append that was written to `active` and ends before `next`. If the aborted transactions
    /// cannot be indexed, they stay open, so that no committed read returns their records.
    pub(crate) fn commit_producers(
        &self,
        writer: &mut Writer,
        active: &Segment,
        update: Option<ProducerUpdate>,
        next: Offset,
    ) -> Result<()> {
        let state = &mut writer.producers;
        if let Some(update) = update {
            let mut aborted = Vec::new();
            commit(state, update, |_, entry| aborted.extend(entry));

            if let Err(error) = active.append_all_aborted(&aborted) {
                aborted.iter().for_each(|transaction| state.reopen(transaction.first_offset));
                return Err(self.wrap(error));
            }
        }
        state.set_map_end(next);
        Ok(())
    }

    pub(crate) fn snapshots(&self) -> Snapshots<'_> {
        Snapshots::new(&*self.backend, &self.dir)
    }

    /// Writes a snapshot of the current producer state, unless one exists or the recorder replaces it. Returns the offset of a new one.
    pub(crate) fn take_snapshot(&self, writer: &mut Writer, durable: bool) -> Result<Option<Offset>> {
        let end = writer.producers.map_end();
        if let Some(first) = writer.producers.empty_since()
            && self.recorder.had_no_producers(self, first, end)
        {
            self.snapshot_syncs.note_written(end, true, self.marks().durable);
            return Ok(None);
        }

        let taken = writer.producers.take_snapshot(&mut self.snapshots(), durable);
        match taken {
            Ok(Some(offset)) => self.snapshot_syncs.note_written(offset, durable, self.marks().durable),
            Ok(None) => {}
            Err(_) => self.snapshot_syncs.forget(writer.producers.map_end()),
        }

        let offset = taken?;
        // After a clean shutdown, Kafka takes a missing snapshot for one without producers.
        if offset.is_some() && !writer.producers.is_empty() {
            self.note_dir_change();
        }
        Ok(offset)
    }

    /// Writes a snapshot, or returns `false` if the disk is full. It only shortens the next replay.
    pub(crate) fn take_snapshot_if_space(&self, writer: &mut Writer, durable: bool) -> Result<bool> {
        match self.take_snapshot(writer, durable) {
            Err(Error::Io(error)) if error.verdict() == Verdict::NoSpace => Ok(false),
            taken => taken.map(|_| true),
        }
    }

    /// Writes the snapshot of a close. With `unsynced`, the file is added to it instead of synced.
    pub(crate) fn take_closing_snapshot(
        &self,
        writer: &mut Writer,
        unsynced: Option<&mut Vec<PathBuf>>,
    ) -> Result<()> {
        if self.needs_no_snapshot(writer) {
            return Ok(());
        }

        // After a clean shutdown, Kafka takes a missing snapshot for one without producers.
        let is_optional =
            writer.producers.is_empty() && (!self.mode.has_reserve() || self.could_omit_snapshot(writer));
        let offset = match self.take_snapshot(writer, unsynced.is_none()) {
            Err(Error::Io(error)) if error.verdict() == Verdict::NoSpace && is_optional => None,
            taken => taken?,
        };
        if let (Some(offset), Some(unsynced)) = (offset, unsynced) {
            unsynced.push(self.snapshots().path(offset, Suffix::None));
        }
        Ok(())
    }

    /// Returns whether a clean shutdown needs no snapshot, so that the next open takes its absence for an empty state.
    fn needs_no_snapshot(&self, writer: &Writer) -> bool {
        // Kafka's producers write to a broker, so a missing snapshot does not mean that there are none.
        self.could_omit_snapshot(writer) && self.mode != Mode::Unreplicated
    }

    /// A log with several segments keeps its snapshots, because they shorten the recovery after a crash.
    fn could_omit_snapshot(&self, writer: &Writer) -> bool {
        self.mode.is_only_copy()
            && writer.producers.is_empty()
            && writer.producers.latest_snapshot().is_none()
            && self.segments().as_slice().len() == 1
    }

    /// Syncs the snapshot at `offset`, if it still exists and is not synced yet.
    pub(crate) fn sync_snapshot(&self, offset: Offset) -> Result<()> {
        let sync = || self.make_snapshot_durable(offset, |path| self.backend.names().sync_file(path));
        self.snapshot_syncs.sync_once(offset, sync)
    }

    /// Works like [`sync_snapshot`](Self::sync_snapshot) for a file of an earlier process, whose own sync may have failed.
    pub(crate) fn persist_snapshot(&self, offset: Offset) -> Result<()> {
        self.make_snapshot_durable(offset, |path| {
            let file = match self.backend.open(path, OpenHow::Write) {
                // Recovery itself only reads the file.
                Err(error) if error.verdict() == Verdict::Denied => {
                    return self.backend.names().sync_file(path);
                }
                file => file?,
            };
            let bytes = 0..file.len()?;

            if self.opens_lean_segments() {
                persist_marked(&*self.backend, path, &*file, bytes)
            } else {
                persist_cached(&*file, bytes)
            }
        })
    }

    fn make_snapshot_durable(
        &self,
        offset: Offset,
        sync: impl FnOnce(&Path) -> Result<(), IoError>,
    ) -> Result<()> {
        let path = self.snapshots().path(offset, Suffix::None);
        let error = match sync(&path) {
            Err(error) if error.verdict() != Verdict::Absent => error,
            _ => return Ok(()),
        };

        // No replay can rebuild the snapshot of the first segment. The lock keeps a deletion from making it the first.
        let is_first = self.segments().first_base().is_some_and(|first| offset <= first);
        let needs = self.needs.lock();
        if !is_first && needs.snapshot != Some(offset) {
            discard_unsaved(&*self.backend, &path, &error);
        }
        self.fence_on(Err(error.into()))
    }

    pub(crate) fn remove_stray_snapshots(&self, writer: &mut Writer, bases: &BTreeSet<Offset>) -> Result<()> {
        writer.producers.remove_stray_snapshots(&mut self.snapshots(), bases)
    }

    /// Creates an empty producer state with the directory's list of snapshots.
    pub(crate) fn list_producers(&self) -> Result<ProducerState> {
        let mut state = ProducerState::new(self.producer_expiration_ms);
        state.list_snapshots(&mut self.snapshots())?;
        Ok(state)
    }

    /// Loads the producer state of a log that is being opened, and takes the snapshots that Kafka takes.
    pub(crate) fn load_producers(
        &self,
        writer: &mut Writer,
        log: Range<Offset>,
        clean: bool,
        doubts: &mut ReplayWarnings,
    ) -> Result<()> {
        if clean && self.needs_no_snapshot(writer) {
            writer.producers.set_map_end(log.end);
            return Ok(());
        }
        let segments = self.segments();
        if clean && log.is_empty() && writer.producers.latest_snapshot().is_none() {
            for offset in last_two_bases(&segments).into_iter().chain([log.end]) {
                writer.producers.set_map_end(offset);
                self.take_snapshot_if_space(writer, true)?;
            }
            return Ok(());
        }

        self.reload_producers(writer, log.clone(), clean, doubts)?;
        // The close would have left a snapshot if the deleted batches had producers.
        if clean && log.is_empty() && writer.producers.is_empty() {
            writer.producers.set_map_end(log.end);
        }
        self.replay_into_writer(&segments, writer, log.end, doubts)?;
        self.end_compacted_transactions(&mut writer.producers, self.marks().high_watermark.offset)
    }

    /// Rebuilds the producer state up to the end of `log`, from the newest snapshot and the later batches of `segments`.
    ///
    /// Source: Kafka `UnifiedLog.rebuildProducerState`.
    pub(crate) fn rebuild_producers(
        &self,
        segments: &Segments,
        writer: &mut Writer,
        log: Range<Offset>,
        doubts: &mut ReplayWarnings,
    ) -> Result<()> {
        self.reload_producers(writer, log.clone(), false, doubts)?;
        self.replay_into_writer(segments, writer, log.end, doubts)
    }

    /// Like [`rebuild_producers`](Self::rebuild_producers) for an empty state that is known to stay empty up to `end`.
    pub(crate) fn restart_without_producers(
        &self,
        writer: &mut Writer,
        log_start: Offset,
        end: Offset,
    ) -> Result<()> {
        writer.producers.set_map_end(end);
        self.reload_producers(writer, log_start..end, false, &mut ReplayWarnings::default())
    }

    /// Like [`rebuild_producers`](Self::rebuild_producers) after a truncation to `end`. Warnings are reported as
    /// background errors.
    pub(crate) fn rebuild_producers_again(
        &self,
        writer: &mut Writer,
        log_start: Offset,
        end: Offset,
        replay: Replay,
    ) -> Result<()> {
        let was_empty = writer.producers.is_empty() && writer.producers.unlisted_markers_end().is_none();
        if let Some(first) = writer.producers.empty_since()
            && (first..=writer.producers.map_end()).contains(&end)
        {
            self.recorder.had_no_producers(self, first, end);
        }

        let mut doubts = ReplayWarnings::default();
        self.reload_producers(writer, log_start..end, false, &mut doubts)?;

        if was_empty && replay == Replay::IfProducers {
            writer.producers.skip_expired(end);
        }
        self.replay_into_writer(&self.segments(), writer, end, &mut doubts)?;
        self.end_compacted_transactions(&mut writer.producers, self.marks().high_watermark.offset)?;

        for doubt in doubts.into_parts().0 {
            self.background_errors.note("rebuild-producers", Err::<(), _>(doubt.to_string()));
        }
        Ok(())
    }

    /// Returns the offset from which a replay for `log` must start without a snapshot: the base of its first segment.
    pub(super) fn replay_start(&self, log: &Range<Offset>) -> Offset {
        let segments = self.segments();
        let first = segments.starting_at(log.start.min(log.end)).first();
        first.map_or(log.start, |segment| segment.base_offset())
    }

    /// Deletes the snapshots that do not fit `log`, and loads the newest of the others.
    fn reload_producers(
        &self,
        writer: &mut Writer,
        log: Range<Offset>,
        clean: bool,
        doubts: &mut ReplayWarnings,
    ) -> Result<()> {
        let first = self.replay_start(&log);
        let end = log.end;
        let discarded = writer.producers.reload(&mut self.snapshots(), first, log, self.clock.now_ms())?;
        self.skip_without_producers(&mut writer.producers, end);

        // A crash can leave a snapshot unwritten, and a store's own records have no producer state.
        if clean || !self.mode.is_only_copy() {
            for snapshot in discarded {
                let path = self.snapshots().path(snapshot.offset, Suffix::None);
                doubts.add(path, None, snapshot.offset, ProducerWarningReason::Snapshot(snapshot));
            }
        }
        Ok(())
    }

    /// Saves the replay of the batches before `end` after which the log had no producers.
    fn skip_without_producers(&self, state: &mut ProducerState, end: Offset) {
        if let Some(offset) = self.recorder.last_without_producers(end) {
            state.skip_to_empty(offset);
        }
    }

    /// Replays the batches up to `end`. Takes snapshots there, and at the base offsets of the last two `segments`.
    fn replay_into_writer(
        &self,
        segments: &Segments,
        writer: &mut Writer,
        end: Offset,
        doubts: &mut ReplayWarnings,
    ) -> Result<()> {
        let last_two = last_two_bases(segments);
        for segment in segments.range(writer.producers.map_end().min(end), end)? {
            let start = segment.base_offset().max(writer.producers.map_end());
            writer.producers.set_map_end(start);
            if last_two.contains(&segment.base_offset()) {
                self.take_snapshot_if_space(writer, true)?;
            }
            self.scan_producers(&mut writer.producers, segment, start, end, doubts)?;
        }

        writer.producers.set_map_end(end);
        self.take_snapshot_if_space(writer, true).map(drop)
    }

    /// Computes the producer state at the end of `offsets` without modifying files. It replays at least their batches.
    pub(crate) fn replay_producers(
        &self,
        log_start: Offset,
        offsets: Range<Offset>,
        doubts: &mut ReplayWarnings,
    ) -> Result<ProducerState> {
        let mut store = self.snapshots().keeping_files();
        let mut state = ProducerState::new(self.producer_expiration_ms);
        state.list_snapshots(&mut store)?;
        // A corrupt snapshot is reported later, when it is deleted.
        let earlier = log_start..offsets.start;
        let _ = state.reload(&mut store, self.replay_start(&earlier), earlier, self.clock.now_ms())?;
        self.skip_without_producers(&mut state, offsets.start);

        let from = state.map_end().min(offsets.start);
        for segment in self.segments().range(from, offsets.end)? {
            self.scan_producers(&mut state, segment, segment.base_offset().max(from), offsets.end, doubts)?;
        }
        Ok(state)
    }

    /// Replays a segment's batches in `start..end` as a single update.
    pub(crate) fn scan_producers(
        &self,
        state: &mut ProducerState,
        segment: &Segment,
        start: Offset,
        end: Offset,
        doubts: &mut ReplayWarnings,
    ) -> Result<()> {
        let from = match segment.translate(start) {
            Ok(Some(found)) => found.position,
            Ok(None) => return Ok(()),
            // Scan from the beginning and skip batches below `start`.
            Err(kseg_segment::Error::Corrupt { .. }) => 0,
            Err(e) => return Err(self.wrap(e)),
        };
        let all = segment.region_from(None).map_err(|e| self.wrap(e))?;
        let mut walk = BatchReader::new(&**all.file(), from, segment.size());
        let mut update = ProducerUpdate::new(Origin::Replication, None);
        let mut next = start;
        loop {
            // Report an unreadable batch and continue with the next.
            let mut passed =
                |at, e| doubts.add(segment.path(), Some(at), next, ProducerWarningReason::Batch(e));
            let found = walk.next_readable(&mut passed).map_err(|e| self.wrap(e))?;
            let Some((position_in_file, batch)) = found else { break };
            let header: BatchHeader = *batch.header();
            if header.last_offset() >= end && header.base_offset().is_none_or(|base| base >= end) {
                break;
            }
            if header.last_offset() < start {
                continue;
            }
            next = header.next_offset();
            if header.producer_id().is_none() {
                continue;
            }
            let place = LogPosition { segment: segment.base_offset(), position: position_in_file };
            // A batch that conflicts with the state is reported but stays in the log.
            if let Err(reason) = add_stored(&mut update, state, &batch, place) {
                let offset = header.base_offset().unwrap_or(header.last_offset());
                doubts.add(segment.path(), Some(position_in_file), offset, reason);
            }
        }
        commit(state, update, |_, _| ());
        Ok(())
    }
}

/// Returns the base offsets of the last two segments, in ascending order.
fn last_two_bases(segments: &Segments) -> Vec<Offset> {
    let all = segments.as_slice();
    all[all.len().saturating_sub(2)..].iter().map(|segment| segment.base_offset()).collect()
}
