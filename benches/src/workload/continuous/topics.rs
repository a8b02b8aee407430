//! The interface through which continuous writers use a set of logs or a store.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

use futures::channel::oneshot;
use futures::future::{LocalBoxFuture, Shared};

use super::timeline::Tally;
use crate::error::BenchError;

/// The longest time for which a consumer waits before it checks whether the run has ended.
pub(super) const IDLE: std::time::Duration = std::time::Duration::from_millis(10);

/// A function that returns the planned time of the n-th batch of a call, if batches arrive at a fixed rate.
pub(super) type Due<'a> = &'a dyn Fn(u64) -> Option<Instant>;

/// A future that completes once the writers of a run have ended.
pub(super) type WritersDone = Shared<oneshot::Receiver<()>>;

/// A consumer of all partitions of a lane.
pub(super) trait Follower: Send {
    /// Receives and verifies the batches of a run. Returns their delays, if it knows when they were due.
    fn follow(&mut self, done: WritersDone) -> Result<Option<Tally>, BenchError>;
}

/// A read of one record from a partition that has had an append.
#[derive(Clone, Copy)]
pub(super) struct Lookup {
    pub(super) lane: usize,
    pub(super) partition: usize,
    /// A random number that selects one of the retained records.
    pub(super) choice: u64,
    /// Whether it may block the thread, because no other read is in flight.
    pub(super) blocks: bool,
}

/// The open topics of a run, addressed by the indexes of their lane and partition.
pub(super) trait Topics: Sync {
    /// Does the untimed work before a run.
    fn prepare(&self) -> Result<(), BenchError> {
        Ok(())
    }

    /// Appends the batches with the given indexes in the lane's source. If `durable` is set, waits until they are.
    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError>;

    /// Appends batches, each given by its partition and its index in the source, and waits until all are durable.
    fn commit(&self, lane: usize, batches: &[(usize, usize)], due: Due<'_>) -> Result<(), BenchError> {
        for (nth, &(partition, index)) in (0..).zip(batches) {
            self.append_planned(lane, partition, index..index + 1, false, &|_| due(nth))?;
        }

        let partitions = BTreeSet::from_iter(batches.iter().map(|&(partition, _)| partition));
        partitions.into_iter().try_for_each(|partition| self.sync(lane, partition))
    }

    /// Like [`append`](Self::append).
    fn append_planned(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
        _due: Due<'_>,
    ) -> Result<(), BenchError> {
        self.append(lane, partition, batches, durable)
    }

    /// Makes all appends to a partition durable.
    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError>;

    /// Syncs the `partitions` of a lane.
    fn sync_all(&self, lane: usize, partitions: usize) -> Result<(), BenchError> {
        (0..partitions).try_for_each(|partition| self.sync(lane, partition))
    }

    /// Returns whether the subject performs the syncs of an interval policy itself.
    fn syncs_at_intervals(&self) -> bool;

    /// Reads the lane's first partition from about the batch `first` on, verifies the checksums, and passes the index of each batch to
    /// `each` until that returns `false`. With `follow`, it waits at the end, and passes `None` from time to time.
    fn consume(
        &self,
        _lane: usize,
        _first: u64,
        _follow: bool,
        _each: &mut dyn FnMut(Option<u64>) -> bool,
    ) -> Result<(), BenchError> {
        Err(BenchError::Unsuited("consumers need a store".to_owned()))
    }

    /// Returns a consumer that starts at the current end of the lane's partitions.
    fn follower(&self, _lane: usize) -> Result<Box<dyn Follower + '_>, BenchError> {
        Err(BenchError::Unsuited("consumers need a store".to_owned()))
    }

    /// Reads one record and verifies it.
    fn read(&self, _lookup: Lookup) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        Box::pin(async { Err(BenchError::Unsuited("reads need a store".to_owned())) })
    }

    /// Applies retention and compaction.
    fn maintain(&self) -> Result<(), BenchError>;

    /// Closes the topics, and fails if a background task has failed.
    fn close(self: Box<Self>) -> Result<(), BenchError>;
}
