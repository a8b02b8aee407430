//! The offsets that a journal or a pending file has for one partition.
//!
//! [`PlacedCoverage::apply`] interprets chunks for all code that only reads.

use std::ops::Range;

use kseg_format::Offset;

use crate::files::chunk::{Chunk, ChunkKind};

/// The offsets of a partition's chunks, each with its place in the journal if the caller needs that.
#[derive(Clone, Debug)]
pub struct PlacedCoverage<Place> {
    /// Ascending ranges. The offsets between them were either synced in their segment or lost to damage.
    runs: Vec<(Range<Offset>, Place)>,
    /// The offsets of the chunks in damaged frames, as far as they are known.
    lost: Vec<(Range<Offset>, Place)>,
    /// Ascending offsets. The highest one may be discarded first, if another journal has taken the place of its own.
    deletions: Vec<(Offset, Place)>,
}

/// The offsets of a partition's chunks. Consecutive ones form one run.
pub type Coverage = PlacedCoverage<()>;

impl<Place> Default for PlacedCoverage<Place> {
    fn default() -> Self {
        PlacedCoverage { runs: Vec::new(), lost: Vec::new(), deletions: Vec::new() }
    }
}

impl<Place: Copy + PartialEq> PlacedCoverage<Place> {
    /// Applies the next chunk of the partition.
    pub(crate) fn apply(&mut self, chunk: &Chunk<'_>, place: Place) {
        match chunk.kind {
            ChunkKind::Deletion => {
                let at = self.deletions.partition_point(|&(offset, _)| offset <= chunk.offsets.end);
                self.deletions.insert(at, (chunk.offsets.end, place));
            }
            ChunkKind::Release => {
                self.runs.clear();
                self.lost.clear();
            }
            ChunkKind::Topics => {}
            _ if chunk.batches.is_empty() => self.lost.push((chunk.offsets.clone(), place)),
            ChunkKind::Exact | ChunkKind::Tail | ChunkKind::Bare => self.add(chunk.offsets.clone(), place),
        }
    }

    /// Forgets the chunks that the journal has freed. Returns whether any remain.
    pub(crate) fn retain(&mut self, holds: impl Fn(Place) -> bool) -> bool {
        self.runs.retain(|&(_, place)| holds(place));
        self.lost.retain(|&(_, place)| holds(place));
        self.deletions.retain(|&(_, place)| holds(place));
        !self.is_empty() || !self.deletions.is_empty()
    }

    /// Returns whether there are no records, either readable or lost.
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.lost.is_empty()
    }

    pub(super) fn add(&mut self, offsets: Range<Offset>, place: Place) {
        match self.runs.last_mut() {
            Some((last, at)) if *at == place && offsets.start <= last.end => {
                last.end = last.end.max(offsets.end)
            }
            _ => self.runs.push((offsets, place)),
        }
    }

    /// Returns the offset of the latest deletion.
    pub(crate) fn deleted_before(&self) -> Option<Offset> {
        self.deletions.last().map(|&(offset, _)| offset)
    }

    /// Returns the range from the first readable offset to the last.
    pub fn offsets(&self) -> Range<Offset> {
        self.runs.first().map_or(Offset::ZERO, |(first, _)| first.start)..self.last_run().end
    }

    /// Returns the offsets after the last gap or change of place.
    pub fn last_run(&self) -> Range<Offset> {
        self.runs.last().map(|(last, _)| last.clone()).unwrap_or_default()
    }

    /// Returns the runs that end after `offset`.
    pub(crate) fn after(&self, offset: Offset) -> &[(Range<Offset>, Place)] {
        &self.runs[self.runs.partition_point(|(run, _)| run.end <= offset)..]
    }
}

impl Coverage {
    pub fn add_lost(&mut self, offsets: Range<Offset>) {
        self.lost.push((offsets, ()));
    }

    /// Returns the offsets that a replay appends to a log that ends at `end`.
    pub fn restored_after(&self, end: Offset) -> impl Iterator<Item = Range<Offset>> {
        self.after(end).iter().map(move |(run, ())| run.start.max(end)..run.end)
    }

    /// Returns the offsets that such a replay has no records for.
    pub fn lost_after(&self, mut end: Offset) -> Vec<Range<Offset>> {
        let mut gaps = Vec::new();
        for run in self.restored_after(end) {
            if end < run.start {
                gaps.push(end..run.start);
            }
            end = run.end;
        }

        for (lost, ()) in &self.lost {
            if lost.contains(&end) {
                gaps.push(end..lost.end);
                end = lost.end;
            }
        }
        gaps
    }
}
