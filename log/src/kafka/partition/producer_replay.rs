//! Following the producers and transactions of a log that is not open.

use kseg_format::producer_snapshot::SnapshotEntry;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batch, Offset, ProducerId};

use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::producer_tracking::observe;
use crate::kafka::producer::ProducerState;

/// The producer state that recovery would have after some batches.
#[derive(Debug)]
pub struct ProducerReplay(ProducerState);

impl ProducerReplay {
    /// Starts with the entries of a snapshot.
    pub fn new(snapshot: Vec<SnapshotEntry>) -> Self {
        let mut state = ProducerState::new(i64::MAX);
        state.take_over(snapshot, 0);
        ProducerReplay(state)
    }

    /// Replays `batch`. Returns the producer of each transaction that it ends, with the index entry of an abort.
    ///
    /// Like recovery, it skips a batch that is unreadable or contradicts its producer's state.
    pub fn observe(&mut self, batch: &Batch<'_>) -> Vec<(ProducerId, Option<AbortedTransaction>)> {
        // Only an open log needs the position of a transaction's start.
        let position = LogPosition { segment: Offset::ZERO, position: 0 };
        let mut ended = Vec::new();
        let _ = observe(&mut self.0, batch, position, |producer, entry| ended.push((producer, entry)));
        ended
    }

    /// Returns the state of one producer.
    pub fn producer(&self, id: ProducerId) -> Option<SnapshotEntry> {
        self.0.producer(id).map(SnapshotEntry::from)
    }

    /// Returns all producers, by ascending id.
    pub fn producers(&self) -> Vec<SnapshotEntry> {
        self.0.producers().into_iter().map(SnapshotEntry::from).collect()
    }

    /// Returns the first offset of the oldest open transaction.
    pub fn first_undecided(&self) -> Option<Offset> {
        self.0.first_undecided()
    }
}
