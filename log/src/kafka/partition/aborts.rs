//! Keeps a committed read from trusting a transaction index that has lost entries.
//!
//! Most segments have no index, so an open cannot notice a lost one without a scan. Instead, the first committed read of bytes
//! from before the open checks their batch headers. It follows their transactions to the markers, and looks up each abort.
//! An index that lacks one is rebuilt from the batches.

use std::collections::{BTreeMap, HashMap};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use kseg_format::transaction_index::{AbortedError, AbortedTransaction};
use kseg_format::{Batch, BatchHeader, Offset, ProducerId};
use kseg_segment::{BatchReader, FileKind, Segment, Suffix, file_name, parse_file_name};
use tracing::warn;

use crate::error::{Error, Result};
use crate::kafka::partition::Inner;
use crate::kafka::partition::header_walk::Place;
use crate::kafka::partition::marks::{LogPosition, Marks};
use crate::kafka::partition::producer_tracking::{marker_of, observe};
use crate::kafka::partition::replay_warnings::ReplayWarnings;
use crate::kafka::partition::segment_list::Segments;
use crate::sync::{AtomicI64, Mutex, Ordering};

/// The most separate ranges that are remembered as checked.
const RANGES_MAX: usize = 1024;

/// The parts of a log whose aborted transactions are known to be indexed.
#[derive(Debug, Default)]
pub(super) struct AbortCheck {
    /// The offset from which this process has written the indexes itself. Relaxed: the `truncations` lock orders its changes.
    trusted_from: AtomicI64,
    checked: Mutex<CheckedRanges>,
}

#[derive(Debug, Default)]
struct CheckedRanges {
    /// The numbers of swaps and truncations for which the places are valid.
    view: (u64, u64),
    /// The end of each range, by its start. The ranges do not touch.
    ends: BTreeMap<Place, Place>,
}

impl AbortCheck {
    pub(super) fn trust_from(&self, offset: Offset) {
        self.trusted_from.store(offset.get(), Ordering::Relaxed);
    }

    pub(super) fn note_truncation(&self, end: Offset) {
        self.trust_from(end.min(self.trusted_from()));
    }

    fn trusted_from(&self) -> Offset {
        Offset::new(self.trusted_from.load(Ordering::Relaxed))
    }
}

impl CheckedRanges {
    /// Returns the first place at or after `start` that is not checked.
    fn skip(&self, view: (u64, u64), start: Place) -> Place {
        match self.ends.range(..=start).next_back() {
            Some((_, &end)) if view == self.view => end.max(start),
            _ => start,
        }
    }

    fn insert(&mut self, view: (u64, u64), Range { mut start, mut end }: Range<Place>) {
        if view != self.view || self.ends.len() >= RANGES_MAX {
            *self = CheckedRanges { view, ends: BTreeMap::new() };
        }

        while let Some((&other_start, &other_end)) = self.ends.range(..=end).next_back()
            && other_end >= start
        {
            self.ends.remove(&other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.ends.insert(start, end);
    }
}

/// The first batch of a transaction that a walk has seen.
#[derive(Clone, Copy)]
struct Begun {
    offset: Offset,
    place: Place,
}

/// The transactions in the batches of a read, and in those up to their markers.
struct Outcomes {
    read_end: Place,
    open: HashMap<ProducerId, Begun>,
    /// The number of open transactions that begin before `read_end`.
    awaited: usize,
    /// The first offset seen and the marker of each abort.
    aborts: Vec<(Offset, Offset)>,
}

impl Outcomes {
    /// Tracks the batch at `position`. Breaks once the outcome of every batch of the read is known.
    fn add(
        &mut self,
        segment: &Segment,
        position: u64,
        header: &BatchHeader,
    ) -> kseg_segment::Result<ControlFlow<()>> {
        let place = (segment.base_offset(), position);
        // Compaction leaves empty batches, which neither need nor give an outcome.
        let producer = header.producer_id().filter(|id| id.get() >= 0 && header.records_count() != Some(0));

        if let Some(id) = producer {
            if header.is_control() {
                if let Some(begun) = self.open.get(&id).copied() {
                    if is_abort(segment, position, header)? {
                        self.aborts.push((begun.offset, header.last_offset()));
                    }
                    self.open.remove(&id);
                    self.awaited -= usize::from(begun.place < self.read_end);
                }
            } else if header.is_transactional() && !self.open.contains_key(&id) {
                self.open.insert(id, Begun { offset: header.last_offset(), place });
                self.awaited += usize::from(place < self.read_end);
            }
        }

        let next = (place.0, position + header.size() as u64);
        let is_done = next >= self.read_end && self.awaited == 0;
        Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    fn first_open(&self) -> Option<Begun> {
        self.open.values().copied().min_by_key(|begun| begun.place)
    }
}

/// Reads the control batch at `position`, and returns whether it aborts a transaction.
fn is_abort(segment: &Segment, position: u64, header: &BatchHeader) -> kseg_segment::Result<bool> {
    let corrupt = |source| kseg_segment::Error::Corrupt { path: segment.path(), position, source };
    let all = segment.region_from(None)?;
    let bytes = all.slice(position as usize, header.size())?.to_bytes()?;

    let batch = Batch::parse(&bytes).map_err(corrupt)?;
    batch.verify().map_err(corrupt)?;
    Ok(marker_of(&batch).map_err(corrupt)?.is_some_and(|end| !end.marker.committed))
}

impl Inner {
    /// Works like [`check_aborts`](Self::check_aborts) for the stable batches in `offsets`.
    pub(super) fn check_aborts_of(
        &self,
        segments: &Segments,
        marks: &Marks,
        offsets: Range<Offset>,
    ) -> Result<()> {
        let start = offsets.start.max(marks.log_start);
        let end = offsets.end.min(marks.last_stable().offset).min(self.abort_check.trusted_from());
        if start >= end {
            return Ok(());
        }

        let place_of = |offset| Ok(segments.batch_at(offset)?.map(|(base, batch)| (base, batch.position)));
        let last = segments.active().map_or((start, 0), |active| (active.base_offset(), active.size()));
        match place_of(start).and_then(|first| Ok(first.unwrap_or(last)..place_of(end)?.unwrap_or(last))) {
            Ok(places) => self.check_aborts(segments, marks, start, places),
            // No reader gets past the damage.
            Err(kseg_segment::Error::Corrupt { .. }) => Ok(()),
            Err(error) => Err(self.wrap(error)),
        }
    }

    /// Fails unless the indexes list every aborted transaction in the `places` of a read from `start`.
    pub(super) fn check_aborts(
        &self,
        segments: &Segments,
        marks: &Marks,
        start: Offset,
        places: Range<Place>,
    ) -> Result<()> {
        if start >= self.abort_check.trusted_from() {
            return Ok(());
        }
        let view = (marks.swaps, marks.truncations);
        let read_end = places.end;
        let from = self.abort_check.checked.lock().skip(view, places.start);
        if from >= read_end {
            return Ok(());
        }

        let mut outcomes = Outcomes { read_end, open: HashMap::new(), awaited: 0, aborts: Vec::new() };
        let walked = segments.walk_headers(from, |segment, at, header| outcomes.add(segment, at, header));
        let end = match walked {
            // The reader stops at the same damage, and needs no outcome from after it.
            Err(kseg_segment::Error::Corrupt { .. }) if outcomes.awaited == 0 => from,
            walked => walked.map_err(|error| self.wrap(error))?,
        };

        let first_open = outcomes.first_open();
        if let Some(begun) = first_open.filter(|begun| begun.place < read_end) {
            let path = self.dir.join(file_name(begun.place.0, FileKind::Log, Suffix::None));
            let cause = format!(
                "the transaction at offset {} has ended, but its marker is missing; run `kseg repair`",
                begun.offset
            );
            return Err(Error::Lost { path, cause });
        }
        self.check_indexed(segments, places.start.0, &outcomes.aborts)?;

        let end = first_open.map_or(end, |begun| begun.place.min(end));
        self.abort_check.checked.lock().insert(view, from..end);
        Ok(())
    }

    /// Fails unless the segments from `base` on list the `aborts`, which are pairs of an offset in the data and the marker.
    fn check_indexed(&self, segments: &Segments, base: Offset, aborts: &[(Offset, Offset)]) -> Result<()> {
        let (Some(first), Some(last)) = (aborts.first(), aborts.last()) else { return Ok(()) };
        let listed = segments.aborted(base, first.1..last.1.next()).map_err(|error| self.wrap(error))?;

        for &(offset, marker) in aborts {
            let index = listed.binary_search_by_key(&marker, |entry| entry.last_offset);
            if !index.is_ok_and(|index| listed[index].first_offset <= offset) {
                let holder = segments.floor(marker).map_or(base, |segment| segment.base_offset());
                let path = self.dir.join(file_name(holder, FileKind::TxnIndex, Suffix::None));
                return Err(self
                    .wrap(kseg_segment::Error::Aborted { path, source: AbortedError::Unlisted { marker } }));
            }
        }
        Ok(())
    }

    /// Calls `read`, and again after rebuilding each transaction index that it finds incomplete. The caller holds no lock.
    pub(crate) fn rebuilding_lost_aborts<T>(&self, mut read: impl FnMut() -> Result<T>) -> Result<T> {
        let mut rebuilt = Vec::new();
        loop {
            let error = match read() {
                Err(error) => error,
                done => return done,
            };
            let Some(base) = incomplete_index(&error).filter(|base| !rebuilt.contains(base)) else {
                return Err(error);
            };

            if let Err(failure) = self.rebuild_aborted(base) {
                warn!(%failure, "cannot rebuild a transaction index");
                return Err(error);
            }
            let message = format!("segment {base}: rebuilt the transaction index, which had lost entries");
            self.background_errors.note("rebuild-transaction-index", Err::<(), _>(message));
            rebuilt.push(base);
        }
    }

    /// Replaces the transaction index of the segment at `base`, if the log still has it.
    fn rebuild_aborted(&self, base: Offset) -> Result<()> {
        self.locked_with_sealed(|_| {
            self.check_writable()?;
            let segments = self.segments();
            let Some(segment) = segments.get(base) else { return Ok(()) };

            let aborted = self.aborted_of(segment, self.marks().log_start, &mut ReplayWarnings::default())?;
            segment.replace_aborted(&aborted).map_err(|error| self.wrap(error))?;
            *self.segments.write() = Arc::new(segments.refreshed());
            Ok(())
        })
    }

    /// Replays a segment and returns the aborted transactions that end in it.
    pub(super) fn aborted_of(
        &self,
        segment: &Segment,
        log_start: Offset,
        doubts: &mut ReplayWarnings,
    ) -> Result<Vec<AbortedTransaction>> {
        let base = segment.base_offset();
        let mut state = self.replay_producers(log_start, base..base, doubts)?;
        let mut aborted = Vec::new();
        let all = segment.region_from(None).map_err(|e| self.wrap(e))?;
        let mut walk = BatchReader::new(&**all.file(), 0, segment.size());
        // Skip corrupt batches. A read that reaches one reports it.
        while let Some((position, batch)) = walk.next_readable(&mut |_, _| {}).map_err(|e| self.wrap(e))? {
            let place = LogPosition { segment: base, position };
            // Replay warnings are recorded when the producer state is rebuilt.
            let _ = observe(&mut state, &batch, place, |_, entry| aborted.extend(entry));
        }
        Ok(aborted)
    }
}

/// Returns the base offset of the segment whose transaction index lacks entries, if that is the `error`.
fn incomplete_index(error: &Error) -> Option<Offset> {
    let Error::Segment { source: kseg_segment::Error::Aborted { path, source }, .. } = error else {
        return None;
    };
    let name = parse_file_name(path.file_name()?.to_str()?)?;
    matches!(source, AbortedError::Shortened { .. } | AbortedError::Unlisted { .. }).then_some(name.offset)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn checked_ranges_merge_and_end_with_their_view() {
        let at = |position| (Offset::ZERO, position);
        let mut ranges = CheckedRanges::default();
        for (start, end) in [(10, 20), (40, 50), (70, 80), (20, 40)] {
            ranges.insert((0, 0), at(start)..at(end));
        }

        let skipped = [5, 10, 45, 50, 60, 75].map(|start| ranges.skip((0, 0), at(start)).1);
        assert_eq!(skipped, [5, 50, 50, 50, 60, 80]);
        assert_eq!(ranges.skip((1, 0), at(10)), at(10));
    }
}
