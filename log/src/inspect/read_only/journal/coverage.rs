//! The offsets that a journal or a pending file has for one partition.

use std::ops::Range;

use kseg_format::Offset;

use crate::store::chunk::{Chunk, ChunkKind};

/// The offsets of a partition's chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Coverage {
    /// Ascending ranges. The offsets between them were either synced in their segment or lost to damage.
    runs: Vec<Range<Offset>>,
    /// The offsets of the chunks in damaged frames, as far as they are known.
    lost: Vec<Range<Offset>>,
}

impl Coverage {
    /// Applies the next chunk of the partition.
    pub(super) fn apply(&mut self, chunk: &Chunk<'_>) {
        match chunk.kind {
            ChunkKind::Deletion => {}
            ChunkKind::Release => *self = Coverage::default(),
            _ if chunk.batches.is_empty() => self.add_lost(chunk.offsets.clone()),
            ChunkKind::Exact | ChunkKind::Tail => self.add(chunk.offsets.clone()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.lost.is_empty()
    }

    pub(super) fn add(&mut self, offsets: Range<Offset>) {
        match self.runs.last_mut() {
            Some(last) if offsets.start <= last.end => last.end = last.end.max(offsets.end),
            _ => self.runs.push(offsets),
        }
    }

    pub(crate) fn add_lost(&mut self, offsets: Range<Offset>) {
        self.lost.push(offsets);
    }

    /// Returns the range from the first readable offset to the last.
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.runs.first().map_or(Offset::ZERO, |first| first.start)..self.last_run().end
    }

    /// Returns the offsets after the last gap.
    pub(crate) fn last_run(&self) -> Range<Offset> {
        self.runs.last().cloned().unwrap_or_default()
    }

    /// Returns the offsets that a replay appends to a log that ends at `end`.
    pub(crate) fn restored_after(&self, end: Offset) -> impl Iterator<Item = Range<Offset>> {
        self.runs.iter().filter(move |run| run.end > end).map(move |run| run.start.max(end)..run.end)
    }

    /// Returns the offsets that such a replay has no records for.
    pub(crate) fn lost_after(&self, mut end: Offset) -> Vec<Range<Offset>> {
        let mut gaps = Vec::new();
        for run in self.restored_after(end) {
            if end < run.start {
                gaps.push(end..run.start);
            }
            end = run.end;
        }

        for lost in &self.lost {
            if lost.contains(&end) {
                gaps.push(end..lost.end);
                end = lost.end;
            }
        }
        gaps
    }
}
