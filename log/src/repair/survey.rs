//! The first pass over a damaged partition: finds the holes and what follows each of them.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::{BatchHeader, ControlType, EpochEntry, Offset, ProducerId};
use kseg_segment::FileKind;

use super::files::Files;
use super::plan::refuse;
use super::salvage::MARKER_BYTES;
use crate::error::Result;
use crate::verify::Problem;
use crate::verify::walk::{Damage, Item, Walk};

/// Damaged or missing data between two good batches of a segment, or at one of its ends.
#[derive(Debug, Default)]
pub(super) struct Hole {
    pub(super) bytes: Range<u64>,
    pub(super) offsets: Range<Offset>,
    pub(super) cause: String,
    /// Whether the bytes are one batch with a valid checksum.
    pub(super) intact: bool,
    /// The continuation of each transaction that was open before the hole.
    pub(super) sequels: BTreeMap<ProducerId, Sequel>,
}

/// A producer's batches from a hole up to its next marker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sequel {
    pub(super) has_data: bool,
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
    /// For each open transaction, the number of holes before its first batch.
    open: BTreeMap<ProducerId, usize>,
}

/// The facts about a partition that are not stored in its segments.
pub(super) struct Expectations<'a> {
    /// The base offsets, including those of missing segments.
    pub(super) bases: &'a [Offset],
    pub(super) epochs: &'a [EpochEntry],
    /// Offsets that the log is known to have reached.
    pub(super) reached: Vec<Offset>,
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
            survey.segment(files, expected, base, expected.bases.get(n + 1).copied())?;
        }
        Ok(survey)
    }

    fn segment(
        &mut self,
        files: &Files<'_>,
        expected: &Expectations<'_>,
        base: Offset,
        next_base: Option<Offset>,
    ) -> Result<()> {
        let (path, first_hole) = (files.path(base, FileKind::Log), self.holes.len());
        let file_size = files.size(base, FileKind::Log);
        let (mut valid, mut damage) = (0, None::<Damage>);
        self.end = base;
        if file_size.is_some() {
            let mut walk = Walk::open(files.backend, &path, base, next_base, expected.epochs, expected.deep)?;
            while let Some(item) = walk.next()? {
                match (item, &mut damage) {
                    (Item::Batch { position, header }, _) => {
                        let start = match header.base_offset() {
                            Some(start) => start,
                            None if damage.is_some() => {
                                super::salvage::legacy_start(walk.bytes(position, header.size())?)
                                    .unwrap_or(self.end)
                            }
                            None => self.end,
                        };
                        if damage.is_some() || start > self.end && (expected.is_loss)(self.end..start) {
                            self.add_hole(valid..position, start, damage.take());
                        }
                        let marker = if header.is_control() { walk.marker(position, &header)? } else { None };
                        self.track(&header, marker);
                        (valid, self.end) = (position + header.size() as u64, header.next_offset());
                    }
                    (Item::Damage(next), Some(first)) => {
                        let misplaced = first.problem == Problem::SegmentOverlap
                            || valid == 0 && first.problem == Problem::OffsetOrder;
                        if misplaced && first.intact && next.intact && !expected.truncate {
                            return refuse(
                                &path,
                                "valid batches are outside the segment's offset range; check for a renamed or copied segment file, or re-replicate the partition",
                            );
                        }
                        first.intact = false;
                    }
                    (Item::Damage(first), None) => damage = Some(first),
                    (Item::Zeros(_), _) => {}
                }
            }
        }
        let size = file_size.unwrap_or(0);
        let limit = Offset::new(base.get().saturating_add(i32::MAX.into()));
        let (end, is_hole) = match next_base {
            Some(next) => {
                (next.min(limit), valid < size || next > self.end && (expected.is_loss)(self.end..next))
            }
            None => {
                // A larger offset cannot have been in this segment, so its source is corrupt.
                let known =
                    expected.reached.iter().copied().filter(|&end| end > self.end && end <= limit).max();
                let guessed =
                    damage.as_ref().and_then(|damage| self.end.checked_add(self.tail_offsets(damage)));
                if let Some(damage) = &mut damage {
                    // The batch could be a stray copy of an earlier one.
                    let is_copy =
                        damage.header.is_some_and(|header| (base..self.end).contains(&header.last_offset()));
                    damage.intact &= known.is_some() || !is_copy;
                }
                (known.max(guessed).unwrap_or(self.end).min(limit), known.is_some() || damage.is_some())
            }
        };
        if is_hole || file_size.is_none() {
            self.add_hole(valid..size, end, damage);
            valid = size;
        }
        self.segments.push(Segment { base, size: valid, holes: first_hole..self.holes.len() });
        Ok(())
    }

    /// Estimates the number of offsets in damage at the end of the log. An incomplete write was never readable, so it has none.
    fn tail_offsets(&self, damage: &Damage) -> i64 {
        let len = damage.bytes.end - damage.bytes.start;
        match damage.header {
            _ if damage.problem == Problem::TornTail => 0,
            Some(header) if damage.intact || header.base_offset() == Some(self.end) => {
                // Either field may be the damaged one.
                let counts =
                    [i64::from(header.last_offset_delta()) + 1, header.records_count().map_or(1, i64::from)];
                counts
                    .into_iter()
                    .filter(|&count| counts[0] == counts[1] || count <= len as i64)
                    .fold(1, i64::max)
            }
            _ => i64::from(len >= MARKER_BYTES as u64 && !self.open.is_empty()),
        }
    }

    fn add_hole(&mut self, bytes: Range<u64>, end: Offset, damage: Option<Damage>) {
        let offsets = self.end..end.max(self.end);
        self.end = offsets.end;
        let intact = damage.as_ref().is_some_and(|damage| {
            damage.intact && !matches!(damage.problem, Problem::Record | Problem::Attributes)
        });
        let cause = damage.map_or_else(|| "the data is missing".to_owned(), |damage| damage.message);
        // This hole may have held data of the transactions that were open at the previous one.
        if let Some(previous) = self.holes.last_mut() {
            for &producer in self.open.keys() {
                previous.sequels.entry(producer).or_default().has_data = true;
            }
        }
        self.holes.push(Hole { bytes, offsets, cause, intact, sequels: BTreeMap::new() });
    }

    fn track(&mut self, header: &BatchHeader, marker: Option<ControlType>) {
        let Some(producer) = header.producer_id().filter(|_| header.is_transactional()) else { return };
        let first = *self.open.entry(producer).or_insert(self.holes.len());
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
