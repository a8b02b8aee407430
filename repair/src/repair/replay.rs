//! The second pass over a damaged partition: fills the holes and derives the side files from the result.
//!
//! A lost range may have held a transaction marker. Repair restores an abort that the `.txnindex` lists, and a commit if later entries
//! show that the transaction ended without an abort. It leaves a transaction alone if the
//! damaged headers, the index or a snapshot show that this is safe. Otherwise it aborts the transaction and reports it, even though it may
//! have been committed. If the range has too few offsets for the markers, or only a snapshot shows that a marker is lost, the
//! producer's next commit becomes an abort.
//! Repair also names the transactions that are left open after a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::BytesMut;
use kseg_format::checkpoint::EpochEntry;
use kseg_format::producer_snapshot::{SnapshotEntry, encode_snapshot};
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{
    Batch, BatchOptions, Batches, ControlType, EncodeError, EndTransactionMarker, LeaderEpoch, Offset,
    ProducerEpoch, ProducerId, RecordBatchBuilder, Timestamp,
};
use kseg_log::Result;
use kseg_log::internal::inspect::journal::PendingFile;
use kseg_log::internal::inspect::{BufferedFile, field};
use kseg_log::internal::own_files::POSITIONS_TOPIC;
use kseg_log::internal::repair::{ProducerReplay, marker_of};
use kseg_segment::FileKind;

use super::action::Edit;
use super::boundary::EmptyTail;
use super::files::Files;
use super::plan::{Draft, StepKind, refuse};
use super::salvage::{self, MARKER_BYTES};
use super::survey::{Hole, Segment};

/// A marker that replaces a lost one.
#[derive(Clone, Copy)]
struct Marker {
    producer: ProducerId,
    committed: bool,
    /// Whether the transaction index proves the outcome.
    proven: bool,
}

impl Marker {
    fn abort(producer: ProducerId, proven: bool) -> Self {
        Marker { producer, committed: false, proven }
    }
}

pub(super) struct Replay<'a> {
    files: &'a Files<'a>,
    stored_epochs: &'a [EpochEntry],
    /// The entries of the valid transaction indexes, by segment.
    indexed: &'a BTreeMap<Offset, Vec<AbortedTransaction>>,
    journalled: Option<&'a PendingFile>,
    producers: ProducerReplay,
    /// Producers whose next marker must abort, because an earlier one is lost and was not replaced.
    doomed: BTreeSet<ProducerId>,
    /// The offset of the first surviving records of each open transaction.
    first_records: BTreeMap<ProducerId, Offset>,
    /// The offset after the last hole or gap.
    dense_from: Offset,
    /// The snapshots that the replay has not reached.
    unvisited: BTreeSet<Offset>,
    base: Offset,
    timestamp: Option<Timestamp>,
    /// Whether a hole has been passed.
    edited: bool,
    pub(super) draft: Draft,
    /// The offset after the last batch.
    pub(super) end: Offset,
    pub(super) epochs: Vec<EpochEntry>,
    /// The transaction index of the current segment.
    pub(super) aborted: Vec<u8>,
    /// The empty batches at the end of the current segment.
    pub(super) empty_tail: Option<EmptyTail>,
    /// Whether the current segment has a batch before those.
    pub(super) has_other_batches: bool,
    /// The new contents of the snapshots that need to change.
    pub(super) snapshots: Vec<(Offset, Vec<u8>)>,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        files: &'a Files<'a>,
        start: Offset,
        stored_epochs: &'a [EpochEntry],
        indexed: &'a BTreeMap<Offset, Vec<AbortedTransaction>>,
        journalled: Option<&'a PendingFile>,
        resumed: bool,
    ) -> Result<Self> {
        Ok(Replay {
            files,
            stored_epochs,
            indexed,
            journalled,
            producers: files.producers(start)?,
            doomed: BTreeSet::new(),
            first_records: BTreeMap::new(),
            dense_from: start,
            unvisited: files
                .offsets(FileKind::Snapshot)
                .into_iter()
                .filter(|&offset| offset >= start)
                .collect(),
            base: start,
            timestamp: None,
            edited: resumed,
            draft: Draft::default(),
            end: start,
            epochs: Vec::new(),
            aborted: Vec::new(),
            empty_tail: None,
            has_other_batches: false,
            snapshots: Vec::new(),
        })
    }

    /// Replays a segment and returns its edits. With `truncate`, the log ends at the first hole.
    pub(super) fn segment(&mut self, segment: &Segment, holes: &[Hole], truncate: bool) -> Result<Vec<Edit>> {
        self.skip_to(segment.base)?;
        (self.base, self.end) = (segment.base, segment.base);
        self.empty_tail = None;
        self.has_other_batches = false;
        let (mut edits, mut position) = (Vec::new(), 0);
        for hole in holes {
            self.keep(position..hole.bytes.start, &mut edits)?;
            (self.edited, self.dense_from) = (true, hole.offsets.end);
            let mut batches = BytesMut::new();
            if truncate {
                let markers = self.abort_all(hole)?;
                self.emit(&markers, &mut batches)?;
            } else {
                self.replace(hole, &mut batches)?;
            }
            edits.push(Edit { bytes: hole.bytes.clone(), batches: batches.freeze() });
            position = hole.bytes.end;
        }
        self.keep(position..segment.size, &mut edits)?;
        self.check_snapshots(self.end)?;
        Ok(edits)
    }

    /// Returns the producers that have an open transaction.
    pub(super) fn open(&self) -> Vec<SnapshotEntry> {
        self.producers.producers().into_iter().filter(|entry| entry.transaction_start.is_some()).collect()
    }

    fn keep(&mut self, bytes: Range<u64>, edits: &mut Vec<Edit>) -> Result<()> {
        let files = self.files;
        files.batches(self.base, bytes, |position, batch| {
            self.skip_to(batch.base_offset().unwrap_or(self.end))?;
            let Some(out) = self.abort_instead(&batch)? else { return self.observe(&batch) };
            Batches::new(&out).flatten().try_for_each(|batch| self.observe(&batch))?;
            edits.push(Edit { bytes: position..position + batch.size() as u64, batches: out.freeze() });
            Ok(())
        })
    }

    /// Passes the gap before `offset`, if there is one, and the snapshots up to it.
    fn skip_to(&mut self, offset: Offset) -> Result<()> {
        if offset > self.end {
            self.dense_from = offset;
        }
        self.check_snapshots(offset)
    }

    /// Returns an abort marker to replace `batch`, if it commits a transaction that must abort.
    fn abort_instead(&mut self, batch: &Batch<'_>) -> Result<Option<BytesMut>> {
        if let Some(producer) = batch.producer_id().zip(batch.producer_epoch())
            && self.doomed.contains(&producer.0)
            && let Ok(Some(end)) = marker_of(batch)
            && end.marker.committed
        {
            let (offset, mut out) = (batch.last_offset(), BytesMut::new());
            let abort = EndTransactionMarker { committed: false, ..end.marker };
            let time = end.timestamp.unwrap_or(Timestamp::new(0));
            self.encoded(abort.encode_batch(offset, time, batch.leader_epoch(), producer, &mut out))?;
            self.report_abort(
                producer.0,
                offset,
                "its commit marker could also commit earlier, aborted records",
            );
            return Ok(Some(out));
        }
        Ok(None)
    }

    fn observe(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.check_snapshots(batch.last_offset())?;
        let ended = self.producers.observe(batch);
        if let Some((producer, offset)) = batch.producer_id().zip(batch.base_offset()) {
            if batch.is_control() {
                self.first_records.remove(&producer);
            } else if batch.is_transactional() && batch.records_count() != Some(0) {
                self.first_records.entry(producer).or_insert(offset);
            }
        }
        for (producer, aborted) in &ended {
            self.doomed.remove(producer);
            self.aborted.extend(aborted.iter().flat_map(AbortedTransaction::encode));
        }
        if let Some((epoch, start_offset)) = batch.leader_epoch().zip(batch.base_offset())
            && epoch.get() >= 0
            && self.epochs.last().is_none_or(|last| last.epoch < epoch)
        {
            self.epochs.push(EpochEntry { epoch, start_offset });
        }
        self.timestamp = batch.max_timestamp().filter(|time| time.get() >= 0).or(self.timestamp);
        self.end = batch.next_offset();
        self.empty_tail = EmptyTail::after(self.empty_tail, batch.header());
        self.has_other_batches |= self.empty_tail.is_none();
        Ok(())
    }

    /// Checks the snapshots up to `offset`. A valid one keeps its sequence numbers, so that producers can continue after lost batches.
    fn check_snapshots(&mut self, offset: Offset) -> Result<()> {
        while let Some(at) = self.unvisited.first().copied().filter(|&at| at <= offset) {
            self.unvisited.pop_first();
            let is_possible = |entry: &SnapshotEntry| {
                entry.last_batch.map(|batch| batch.last_offset).max(entry.transaction_start) < Some(at)
            };
            let stored = self.files.snapshot(at)?.filter(|entries| entries.iter().all(is_possible));
            stored.iter().flatten().try_for_each(|entry| self.end_unmarked(entry, at))?;
            let mut entries = stored.clone().unwrap_or_else(|| self.producers.producers());
            for entry in entries.iter_mut().filter(|_| self.edited) {
                entry.transaction_start =
                    self.producers.producer(entry.producer_id).and_then(|known| known.transaction_start);
            }
            if stored.as_ref() != Some(&entries) {
                self.snapshots.push((at, encode_snapshot(entries)));
            }
        }
        Ok(())
    }

    /// Ends a transaction that has no marker in the log, although the snapshot at `at` shows that it ended.
    fn end_unmarked(&mut self, stored: &SnapshotEntry, at: Offset) -> Result<()> {
        let producer = stored.producer_id;
        let Some(start) = self.producers.producer(producer).and_then(|known| known.transaction_start) else {
            return Ok(());
        };
        let has_ended = |first| stored.transaction_start.is_none_or(|later| later > first);
        match self.first_records.get(&producer) {
            Some(&first) if has_ended(first) && self.edited && first < self.dense_from => {
                self.doomed.insert(producer);
            }
            // Compaction removes a marker once its records are gone. Only the replay's state needs one.
            None if has_ended(start) => {
                let mut marker = BytesMut::new();
                self.encode(Marker::abort(producer, true), at, &mut marker)?;
                for batch in Batches::new(&marker).flatten() {
                    self.producers.observe(&batch);
                }
                self.doomed.remove(&producer);
            }
            _ => {}
        }
        Ok(())
    }

    fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let stored = self.stored_epochs.iter().rfind(|entry| entry.start_offset <= offset);
        stored.into_iter().chain(self.epochs.last()).map(|entry| entry.epoch).max()
    }

    /// Replays `batches` and adds them to `out`.
    fn emit(&mut self, batches: &[u8], out: &mut BytesMut) -> Result<()> {
        out.extend_from_slice(batches);
        Batches::new(batches).flatten().try_for_each(|batch| self.observe(&batch))
    }

    /// Adds the journalled batches within `hole` to `out`, and [fills](Self::fill) the offsets around them.
    fn replace(&mut self, hole: &Hole, out: &mut BytesMut) -> Result<()> {
        let Range { start: mut next, end } = hole.offsets;
        let mut restored: Vec<Range<Offset>> = Vec::new();

        while let Some((offsets, bytes)) = self.journalled.and_then(|pending| pending.first_within(next..end))
        {
            let filler = self.fill(&hole.part(next..offsets.start))?;
            self.emit(&filler, out)?;
            let abort = Batch::parse(bytes).map_or(Ok(None), |batch| self.abort_instead(&batch))?;
            self.emit(abort.as_deref().unwrap_or(bytes), out)?;

            next = offsets.end;
            match restored.last_mut() {
                Some(last) if last.end == offsets.start => last.end = offsets.end,
                _ => restored.push(offsets),
            }
        }

        let filler = if restored.is_empty() { self.fill(hole)? } else { self.fill(&hole.part(next..end))? };
        self.emit(&filler, out)?;

        let path = self.files.path(self.base, FileKind::Log);
        for offsets in restored {
            self.draft.range(StepKind::Rebuild, &path, offsets, "restore from the journal");
        }
        Ok(())
    }

    /// Returns batches that cover exactly the offsets of `hole`.
    fn fill(&mut self, hole: &Hole) -> Result<BytesMut> {
        let (path, Range { start, end }) = (self.files.path(self.base, FileKind::Log), hole.offsets.clone());
        let (mut out, mut only_data) = (BytesMut::new(), false);
        if start == end {
            return Ok(out);
        }
        if !hole.bytes.is_empty() {
            let mut file = BufferedFile::open(self.files.backend, &path)?;
            let mut restored = salvage::batch(&mut file, hole, self.epoch_at(start))?;
            if restored.is_none() && self.files.dir.ends_with(format!("{POSITIONS_TOPIC}-0")) {
                restored = salvage::positions(&mut file, hole)?;
            }
            // Compaction can leave unused offsets around a marker.
            let is_one_marker =
                hole.bytes.end - hole.bytes.start == MARKER_BYTES as u64 && hole.bytes.end < file.size;
            if restored.is_none() && (start.next() == end || is_one_marker) {
                let damaged = file.bytes(hole.bytes.start, MARKER_BYTES)?;
                let stored = Offset::new(i64::from_be_bytes(field(damaged, 0)));
                let offset = if hole.offsets.contains(&stored) { stored } else { Offset::new(end.get() - 1) };
                restored = salvage::marker(damaged, &self.open(), offset, self.epoch_at(offset));
            }
            if let Some(restored) = restored {
                self.draft.range(
                    StepKind::Rebuild,
                    &path,
                    start..end,
                    "restore the batch from its undamaged parts",
                );
                let abort = Batch::parse(&restored).map_or(Ok(None), |batch| self.abort_instead(&batch))?;
                return Ok(abort.unwrap_or(restored));
            }
            only_data = salvage::is_only_data(&mut file, hole)?;
        }
        let markers = self.place_markers(hole, only_data)?;
        let (kind, message) =
            if markers.values().filter(|marker| marker.proven).count() as i64 == end.get() - start.get() {
                (StepKind::Rebuild, "restore transaction markers from the transaction index".to_owned())
            } else {
                (StepKind::Lost, format!("at position {}: {}", hole.bytes.start, hole.cause))
            };
        self.draft.range(kind, &path, start..end, message);
        let mut bounds: BTreeSet<Offset> =
            markers.keys().flat_map(|&offset| [offset, offset.next()]).collect();
        bounds.extend(self.stored_epochs.iter().map(|entry| entry.start_offset).chain([end]));
        bounds.extend(self.unvisited.range(start..end));
        let mut next = start;
        for &bound in bounds.range(start.next()..=end) {
            if let Some(&marker) = markers.get(&next) {
                self.encode(marker, next, &mut out)?;
            } else {
                let options = BatchOptions {
                    base_offset: next,
                    leader_epoch: self.epoch_at(next),
                    ..BatchOptions::default()
                };
                self.encoded(RecordBatchBuilder::new(options).finish_empty(
                    &mut out,
                    Offset::new(bound.get() - 1),
                    self.timestamp,
                ))?;
            }
            next = bound;
        }
        Ok(out)
    }

    /// Chooses an offset in the hole for a marker of each transaction that may have ended there.
    fn place_markers(&mut self, hole: &Hole, only_data: bool) -> Result<BTreeMap<Offset, Marker>> {
        let Range { start, end } = hole.offsets;
        let snapshot =
            self.unvisited.range(end..).next().map(|&at| self.files.snapshot(at)).transpose()?.flatten();
        // An index with an entry after the hole also lists every abort inside the hole.
        let index = self.indexed.get(&self.base).map_or(&[][..], Vec::as_slice);
        let index_is_complete = index.last().is_some_and(|last| last.last_offset >= end);
        let (mut markers, mut unknown, mut commits) = (BTreeMap::new(), Vec::new(), Vec::new());
        for producer in self.open() {
            let (id, first) = (producer.producer_id, producer.transaction_start);
            let sequel = hole.sequels.get(&id).copied().unwrap_or_default();
            let mut later = self.indexed.range(self.base..).flat_map(|(_, entries)| entries);
            let abort = later.find(|entry| {
                entry.producer_id == id && entry.last_offset >= start && Some(entry.first_offset) <= first
            });
            let continues = only_data
                || snapshot.iter().flatten().any(|entry| entry.producer_id == id && entry.transaction_start.is_some() && entry.transaction_start <= first)
                // One offset cannot hold both a marker and the data that the next marker ends.
                || start.next() == end && sequel.marker.is_some() && !sequel.has_data
                || index_is_complete
                    && sequel.marker == Some(ControlType::Commit)
                    && first.is_some_and(|first| excludes_abort(index, id, first, &hole.offsets));
            match abort {
                Some(abort) if abort.last_offset < end => {
                    markers.insert(abort.last_offset, Marker::abort(id, true));
                }
                // Without its marker, the entry's last offset is unverified and may belong to this hole.
                Some(_) if !continues && sequel.marker != Some(ControlType::Abort) => {
                    unknown.push((id, sequel.marker))
                }
                None if !continues
                    && !sequel.has_hole
                    && first.is_some_and(|first| proves_commit(index, id, first, &hole.offsets)) =>
                {
                    commits.push((id, sequel.marker))
                }
                None if !continues => unknown.push((id, sequel.marker)),
                _ => {}
            }
        }
        let mut offsets = (start.get()..end.get()).map(Offset::new);
        let mut all_placed = true;
        for (producer, next_marker) in commits {
            if let Some(offset) = offsets.find(|offset| !markers.contains_key(offset)) {
                markers.insert(offset, Marker { producer, committed: true, proven: true });
            } else {
                unknown.push((producer, next_marker));
                all_placed = false;
            }
        }
        if all_placed && markers.len() as i64 == end.get() - start.get() {
            return Ok(markers);
        }
        // If offsets are scarce, use them for the transactions that no later marker ends.
        unknown.sort_by_key(|&(_, marker)| (marker.is_some(), marker == Some(ControlType::Abort)));
        for (id, next_marker) in unknown {
            match (offsets.find(|offset| !markers.contains_key(offset)), next_marker) {
                (Some(offset), _) => drop(markers.insert(offset, Marker::abort(id, false))),
                (None, Some(ControlType::Abort)) => drop(self.doomed.insert(id)),
                (None, _) => {
                    self.doomed.insert(id);
                    continue;
                }
            }
            self.report_abort(id, start, "its marker may be among the lost offsets");
        }
        Ok(markers)
    }

    /// Returns markers that abort the transactions that a truncation at `hole` would reopen.
    fn abort_all(&mut self, hole: &Hole) -> Result<BytesMut> {
        self.check_snapshots(self.end)?;
        self.unvisited.clear();
        if !hole.offsets.is_empty() {
            self.doomed = self.open().iter().map(|producer| producer.producer_id).collect();
        }
        self.abort_doomed()
    }

    /// Returns the markers to append for the transactions that must abort and are still open at the end of the log.
    pub(super) fn finish(&mut self) -> Result<BytesMut> {
        // The index may be the only trace of a marker that was at the end of the log.
        let index = self.files.read(&self.files.path(self.base, FileKind::TxnIndex))?;
        for entry in AbortedTransaction::decode_all(&index).map_while(Result::ok) {
            let first = self.producers.producer(entry.producer_id).and_then(|known| known.transaction_start);
            self.doomed.extend((first == Some(entry.first_offset)).then_some(entry.producer_id));
        }
        let out = self.abort_doomed()?;
        Batches::new(&out).flatten().try_for_each(|batch| self.observe(&batch))?;
        Ok(out)
    }

    fn abort_doomed(&mut self) -> Result<BytesMut> {
        let (mut out, mut offset) = (BytesMut::new(), self.end);
        for producer in std::mem::take(&mut self.doomed) {
            self.encode(Marker::abort(producer, false), offset, &mut out)?;
            self.report_abort(producer, self.end, "its marker may be among the lost offsets");
            offset = offset.next();
        }
        Ok(out)
    }

    fn encode(&self, marker: Marker, offset: Offset, out: &mut BytesMut) -> Result<()> {
        let (Marker { producer: id, committed, .. }, leader_epoch) = (marker, self.epoch_at(offset));
        let producer = self.producers.producer(id);
        let epoch = producer.and_then(|known| known.producer_epoch).unwrap_or(ProducerEpoch::new(0));
        let coordinator_epoch = producer.and_then(|known| known.coordinator_epoch).unwrap_or(0);
        let time = self.timestamp.unwrap_or(Timestamp::new(0));
        self.encoded(EndTransactionMarker { committed, coordinator_epoch }.encode_batch(
            offset,
            time,
            leader_epoch,
            (id, epoch),
            out,
        ))
    }

    fn encoded(&self, result: Result<usize, EncodeError>) -> Result<()> {
        result
            .map(drop)
            .or_else(|error| refuse(self.files.dir, format!("cannot encode a replacement batch: {error}")))
    }

    fn report_abort(&mut self, id: ProducerId, end: Offset, reason: &str) {
        let start = self.producers.producer(id).and_then(|known| known.transaction_start).unwrap_or(end);
        let last = self.producers.producer(id).and_then(|entry| entry.last_batch);
        let end = last.map_or(end, |batch| batch.last_offset.next());
        let message = format!(
            "abort the transaction of producer {id}, because {reason}; it may have been committed, but read_committed consumers will skip this producer's records in the range"
        );
        self.draft.range(StepKind::Aborted, self.files.dir, start..end, message);
    }
}

/// Returns whether a segment's transaction index shows that the transaction at `first` ended without an abort.
fn proves_commit(index: &[AbortedTransaction], id: ProducerId, first: Offset, hole: &Range<Offset>) -> bool {
    excludes_abort(index, id, first, hole)
        && index.iter().any(|entry| entry.last_offset >= hole.end && entry.last_stable_offset > first)
}

/// Returns whether no entry of the index can be an abort of the transaction at `first`.
fn excludes_abort(index: &[AbortedTransaction], id: ProducerId, first: Offset, hole: &Range<Offset>) -> bool {
    // Entries inside the hole are unverified, so none may look damaged or resemble this transaction.
    let is_other = |entry: &AbortedTransaction| {
        (Offset::ZERO..entry.last_offset).contains(&entry.first_offset)
            && entry.first_offset != first
            && !(entry.producer_id == id && hole.contains(&entry.last_offset))
    };
    index.iter().all(is_other) && index.is_sorted_by(|a, b| a.last_offset < b.last_offset)
}
