//! The first pass over a damaged partition: finds the holes and what follows each of them.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::checkpoint::EpochEntry;
use kseg_format::{BatchHeader, ControlType, LOG_OVERHEAD, Offset, ProducerId};
use kseg_log::Result;
use kseg_log::internal::inspect::journal::PendingFile;
use kseg_segment::FileKind;

use super::files::Files;
use super::plan::refuse;
use super::salvage::MARKER_BYTES;
use crate::verify::Problem;
use crate::verify::walk::{Damage, Item, Walk};

const MISPLACED: &str = "valid batches are outside the segment's offset range; check for a renamed or copied segment file, or re-replicate the partition";

/// Damaged or missing data between two good batches of a segment, or at one of its ends.
#[derive(Debug, Default)]
pub(super) struct Hole {
    pub(super) bytes: Range<u64>,
    pub(super) offsets: Range<Offset>,
    pub(super) cause: String,
    /// The offset after the previous batch, or the base offset of the segment.
    pub(super) after: Offset,
    /// Whether a batch has a valid checksum and a newer format.
    pub(super) may_be_newer: bool,
    /// The header, if the bytes are one batch with a valid checksum.
    pub(super) intact: Option<BatchHeader>,
    /// The continuation of each transaction that was open before the hole.
    pub(super) sequels: BTreeMap<ProducerId, Sequel>,
}

impl Hole {
    /// Returns a hole for some of the offsets. It has no bytes, because their place is unknown.
    pub(super) fn part(&self, offsets: Range<Offset>) -> Hole {
        let bytes = self.bytes.start..self.bytes.start;
        Hole {
            bytes,
            offsets,
            cause: self.cause.clone(),
            intact: None,
            sequels: self.sequels.clone(),
            ..*self
        }
    }
}

/// A producer's batches from a hole up to its next marker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sequel {
    pub(super) has_data: bool,
    /// Whether another hole precedes the marker.
    pub(super) has_hole: bool,
    pub(super) marker: Option<ControlType>,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) base: Offset,
    /// The size without preallocated space.
    pub(super) size: u64,
    /// The indices of the segment's holes.
    pub(super) holes: Range<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) segments: Vec<Segment>,
    pub(super) holes: Vec<Hole>,
    /// The offset after the last batch or hole.
    pub(super) end: Offset,
    /// The offset up to which an incomplete batch or the indexes show writes. Offsets after `end` are not filled: after a
    /// crash, a follower must fetch them again.
    pub(super) written_end: Offset,
    /// Whether more records may have been lost at the end of the log.
    pub(super) end_is_unknown: bool,
    /// Whether the next hole [may be newer](Hole::may_be_newer).
    has_unknown_batch: bool,
    /// For each open transaction, the number of holes before its first batch.
    open: BTreeMap<ProducerId, usize>,
}

/// The facts about a partition that are not stored in its segments.
pub(super) struct Expectations<'a> {
    /// The base offsets, including those of missing segments.
    pub(super) bases: &'a [Offset],
    /// The offset after the last of those segments, if it is known.
    pub(super) next_base: Option<Offset>,
    pub(super) epochs: &'a [EpochEntry],
    /// Offsets that the log is known to have reached.
    pub(super) reached: Vec<Offset>,
    pub(super) journalled: Option<&'a PendingFile>,
    /// The offset before which the repair must restore the journalled batches itself, and not leave them to the replay.
    pub(super) replay_start_min: Option<Offset>,
    /// Returns whether a gap is a loss, and not the result of compaction.
    pub(super) is_loss: &'a dyn Fn(Range<Offset>) -> bool,
    pub(super) deep: bool,
    pub(super) truncate: bool,
}

impl Survey {
    pub(super) fn run(files: &Files<'_>, expected: &Expectations<'_>) -> Result<Survey> {
        let mut survey = Survey::default();
        for (n, &base) in expected.bases.iter().enumerate() {
            if n == 0 {
                let entries = files.snapshot(base)?.into_iter().flatten();
                survey.open.extend(
                    entries
                        .filter(|entry| entry.transaction_start.is_some())
                        .map(|entry| (entry.producer_id, 0)),
                );
            }
            survey.segment(
                files,
                expected,
                base,
                expected.bases.get(n + 1).copied().or(expected.next_base),
            )?;
        }
        Ok(survey)
    }

    /// Returns the base offset of the first segment, or 0.
    pub(super) fn start(&self) -> Offset {
        self.segments.first().map_or(Offset::ZERO, |segment| segment.base)
    }

    /// Records the holes between a segment's batches. Returns the position after the last good one, and the damage there.
    fn walk_batches(
        &mut self,
        files: &Files<'_>,
        expected: &Expectations<'_>,
        base: Offset,
        next_base: Option<Offset>,
    ) -> Result<(u64, Option<Damage>)> {
        let path = files.path(base, FileKind::Log);
        let file_size = files.size(base, FileKind::Log);
        let (mut valid, mut damage) = (0, None::<Damage>);
        self.end = base;
        if file_size.is_some() {
            let mut walk = Walk::open(files.backend, &path, base, next_base, expected.epochs, expected.deep)?;
            // An open log can have appended more since its size was taken.
            while Some(walk.position()) < file_size
                && let Some(item) = walk.next()?
            {
                self.has_unknown_batch |= item.may_have_newer_format();
                match (item, &mut damage) {
                    (Item::Batch { position, header }, _) => {
                        let start = match header.base_offset() {
                            Some(start) => start,
                            None if damage.is_some() => {
                                super::salvage::legacy_start(walk.decodable(position, &header)?)
                                    .unwrap_or(self.end)
                            }
                            None => self.end,
                        };
                        let is_gap =
                            damage.is_none() && start > self.end && (expected.is_loss)(self.end..start);
                        let bytes = position..position + header.size() as u64;
                        // No bytes are missing and nothing confirms the offsets of the last batch, so they are the damage.
                        if is_gap
                            && next_base.is_none()
                            && walk.bytes(bytes.end, LOG_OVERHEAD)?.iter().all(|&byte| byte == 0)
                            && !expected.reached.contains(&header.next_offset())
                            && files.indexed_end(base, position) != Some(header.next_offset())
                            // A truncation inside a batch leaves a gap, and a snapshot at its end.
                            && files.size(start, FileKind::Snapshot).is_none()
                        {
                            let (offsets, message) =
                                (self.end..self.end, "the base offset is wrong".to_owned());
                            damage = Some(Damage {
                                problem: Problem::OffsetOrder,
                                bytes,
                                offsets,
                                header: Some(header),
                                intact: true,
                                message,
                            });
                            continue;
                        }
                        if damage.is_some() || is_gap {
                            self.add_hole(valid..position, start, damage.take(), true);
                        }
                        let marker = if header.is_control() { walk.marker(position, &header)? } else { None };
                        self.track(&header, marker);
                        (valid, self.end) = (bytes.end, header.next_offset());
                    }
                    (Item::Damage(found), _)
                        if found.problem == Problem::SegmentOverlap
                            && found.offsets.start == self.end
                            && !expected.truncate =>
                    {
                        return refuse(&path, MISPLACED);
                    }
                    // Its records and offsets are intact, so it must not become a part of adjacent damage.
                    (Item::Damage(found), _) if found.problem == Problem::BatchEpoch => {
                        let Range { start, end } = found.offsets;
                        if damage.is_some() || (start > self.end && (expected.is_loss)(self.end..start)) {
                            self.add_hole(valid..found.bytes.start, start, damage.take(), true);
                        }
                        valid = found.bytes.end;
                        self.add_hole(found.bytes.clone(), end, Some(found), true);
                    }
                    (Item::Damage(next), Some(first)) => {
                        let misplaced = first.problem == Problem::SegmentOverlap
                            || valid == 0 && first.problem == Problem::OffsetOrder;
                        if misplaced && first.intact && next.intact && !expected.truncate {
                            return refuse(&path, MISPLACED);
                        }
                        first.intact = false;
                    }
                    (Item::Damage(first), None) => damage = Some(first),
                    (Item::Zeros(_), _) => {}
                }
            }
        }
        Ok((valid, damage))
    }

    /// Records a segment and its holes, including one at its end.
    fn segment(
        &mut self,
        files: &Files<'_>,
        expected: &Expectations<'_>,
        base: Offset,
        next_base: Option<Offset>,
    ) -> Result<()> {
        let first_hole = self.holes.len();
        let (mut valid, mut damage) = self.walk_batches(files, expected, base, next_base)?;

        let file_size = files.size(base, FileKind::Log);
        let size = file_size.unwrap_or(0);
        let limit = Offset::new(base.get().saturating_add(i32::MAX.into()));
        let (end, is_hole) = match next_base {
            Some(next) => {
                // Zeros after the last offset are no reason to drop the later segments.
                let only_padding = expected.truncate && damage.is_none() && next == self.end;
                (
                    next.min(limit),
                    valid < size && !only_padding || next > self.end && (expected.is_loss)(self.end..next),
                )
            }
            None => {
                // A larger offset cannot have been in this segment, so its source is corrupt.
                let known =
                    expected.reached.iter().copied().filter(|&end| end > self.end && end <= limit).max();
                let guessed =
                    damage.as_ref().and_then(|damage| self.end.checked_add(self.tail_offsets(damage, known)));
                if let Some(damage) = &mut damage {
                    // The batch could be a stray copy of an earlier one.
                    let is_copy =
                        damage.header.is_some_and(|header| (base..self.end).contains(&header.last_offset()));
                    damage.intact &= known.is_some() || !is_copy;
                }
                let indexed = files.indexed_end(base, valid).filter(|&end| end > self.end && end <= limit);
                self.measure_tail(damage.as_ref(), known.max(indexed), size);
                self.end_is_unknown |= file_size.is_none();
                // The replay continues the log, unless that is known to have been longer than the journal.
                let replayed = (expected.journalled)
                    .filter(|pending| known <= Some(pending.coverage.offsets().end))
                    .and_then(|pending| pending.first_within(self.end..limit))
                    .and_then(|(offsets, _)| Some(offsets.start).max(expected.replay_start_min));
                (
                    replayed.or(known.max(guessed)).unwrap_or(self.end).min(limit),
                    known.is_some() || damage.is_some() || expected.replay_start_min > Some(self.end),
                )
            }
        };
        if is_hole || file_size.is_none() {
            self.add_hole(valid..size, end, damage, next_base.is_some());
            valid = size;
        }
        self.segments.push(Segment { base, size: valid, holes: first_hole..self.holes.len() });
        Ok(())
    }

    /// Records how far the log extended after its last good batch. Other files refer to offsets up to `referenced`.
    fn measure_tail(&mut self, damage: Option<&Damage>, referenced: Option<Offset>, size: u64) {
        let claimed = damage
            .filter(|damage| damage.header.is_some_and(|header| header.base_offset() == Some(self.end)))
            .map(|damage| damage.offsets.end);
        self.written_end = claimed.max(referenced).unwrap_or(self.end);
        self.end_is_unknown = damage.map_or(referenced.is_some(), |damage| {
            let len = size.saturating_sub(damage.bytes.start);
            let is_one_batch = damage.header.is_some_and(|header| header.size() as u64 >= len)
                && claimed >= referenced.or(Some(self.end.next()));
            !(damage.intact || is_one_batch || len == MARKER_BYTES as u64)
        });
    }

    /// Estimates the number of offsets to fill for damage at the end of the log. An incomplete write has none.
    fn tail_offsets(&self, damage: &Damage, known_end: Option<Offset>) -> i64 {
        let len = damage.bytes.end - damage.bytes.start;
        match damage.header {
            _ if damage.problem == Problem::TornTail => 0,
            Some(header) if damage.intact || header.base_offset() == Some(self.end) => {
                // Either field may be the damaged one.
                let counts =
                    [i64::from(header.last_offset_delta()) + 1, header.records_count().map_or(1, i64::from)];
                if let Some(&confirmed) = counts
                    .iter()
                    .find(|&&count| known_end.is_some() && self.end.checked_add(count) == known_end)
                {
                    return confirmed;
                }
                counts
                    .into_iter()
                    .filter(|&count| counts[0] == counts[1] || count <= len as i64)
                    .fold(1, i64::max)
            }
            _ => i64::from(len >= MARKER_BYTES as u64 && !self.open.is_empty()),
        }
    }

    /// Adds a hole that extends to offset `end`. It is `enclosed` if a batch or segment follows it.
    fn add_hole(&mut self, bytes: Range<u64>, end: Offset, damage: Option<Damage>, enclosed: bool) {
        let after = self.end;
        let may_be_newer = std::mem::take(&mut self.has_unknown_batch);
        let mut offsets = self.end..end.max(self.end);
        self.end = offsets.end;
        let whole = damage.as_ref().filter(|damage| {
            damage.intact && damage.problem != Problem::Record && !damage.problem.is_newer()
        });
        let intact = whole.and_then(|damage| damage.header);
        // In a compacted log, a batch need not cover all the offsets between its neighbours.
        if let Some(header) = intact
            && enclosed
            && whole.is_some_and(|damage| matches!(damage.problem, Problem::Framing | Problem::BatchEpoch))
            && let Some(start) = header.base_offset().filter(|start| offsets.contains(start))
            && (start..offsets.end).contains(&header.last_offset())
        {
            offsets = start..header.next_offset();
        }
        let cause = damage.map_or_else(|| "the data is missing".to_owned(), |damage| damage.message);
        // This hole may have held data of the transactions that were open at the previous one.
        if let Some(previous) = self.holes.last_mut() {
            for &producer in self.open.keys() {
                let sequel = previous.sequels.entry(producer).or_default();
                (sequel.has_data, sequel.has_hole) = (true, true);
            }
        }
        self.holes.push(Hole {
            bytes,
            offsets,
            cause,
            after,
            may_be_newer,
            intact,
            sequels: BTreeMap::new(),
        });
    }

    fn track(&mut self, header: &BatchHeader, marker: Option<ControlType>) {
        let Some(producer) = header.producer_id().filter(|_| header.is_transactional()) else { return };
        let first = *self.open.entry(producer).or_insert(self.holes.len());
        // `add_hole` has set `has_data` for all but the last hole.
        let first = if header.is_control() { first } else { first.max(self.holes.len().saturating_sub(1)) };
        for hole in &mut self.holes[first..] {
            let sequel = hole.sequels.entry(producer).or_default();
            sequel.has_data |= !header.is_control();
            sequel.marker = marker;
        }
        if header.is_control() {
            self.open.remove(&producer);
        }
    }
}
