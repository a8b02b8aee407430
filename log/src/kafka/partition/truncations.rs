//! The history that lets a reader detect a truncation after the log has grown back.

use kseg_format::Offset;

/// The maximum number of entries. Older entries are merged, so a reader that misses this many truncations may
/// be sent further back than necessary.
const ENTRIES_MAX: usize = 1024;

/// Pairs of a truncation's sequence number and offset. Both ascend, because a truncation supersedes earlier
/// ones at higher offsets.
#[derive(Debug, Default)]
pub(crate) struct Truncations(Vec<(u64, Offset)>);

impl Truncations {
    /// Records a truncation to `offset` that follows `count` earlier ones.
    pub(crate) fn push(&mut self, count: u64, offset: Offset) {
        self.0.retain(|&(_, earlier)| earlier < offset);
        self.0.push((count, offset));
        if self.0.len() > ENTRIES_MAX {
            self.0[0].0 = self.0.remove(1).0;
        }
    }

    /// Returns the lowest offset of the truncations after the first `count`.
    pub(crate) fn lowest_since(&self, count: u64) -> Option<Offset> {
        self.0.get(self.0.partition_point(|&(number, _)| number < count)).map(|&(_, offset)| offset)
    }
}
