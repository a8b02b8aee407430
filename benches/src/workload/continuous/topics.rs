//! The interface through which continuous writers use a set of logs or a store.

use std::ops::Range;

use crate::error::BenchError;

/// The open topics of a run, addressed by the indexes of their lane and partition.
pub(super) trait Topics: Sync {
    /// Appends the batches with the given indexes in the lane's source. If `durable` is set, waits until they are.
    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError>;

    /// Makes all appends to a partition durable.
    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError>;

    /// Returns whether the subject performs the syncs of an interval policy itself.
    fn syncs_at_intervals(&self) -> bool;

    /// Applies retention and compaction.
    fn maintain(&self) -> Result<(), BenchError>;

    /// Closes the topics, and fails if a background task has failed.
    fn close(self: Box<Self>) -> Result<(), BenchError>;
}
