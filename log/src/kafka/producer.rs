//! Producer state for duplicate detection, sequence validation and transactions.
//!
//! - A *producer entry* holds a producer's epoch, its last five batches and the start of its open
//!   transaction. An append modifies copies ([`ProducerUpdate`]), which are committed after the write.
//! - An *ongoing* transaction has no marker yet. A *completed* one has a marker at or above the high
//!   watermark. The earliest start among both is the *first unstable offset*, where read-committed consumers
//!   stop.
//! - The state covers all records below the *map end*. Each roll writes a snapshot. The state is rebuilt from
//!   the newest snapshot and later batches.
//!
//! Invariants:
//! - Every open transaction is in `ongoing`, keyed by its first offset.
//! - No offset is in both `ongoing` and `completed`.
//! - The map end is at or above the last snapshot, except just after a full truncation.
//!
//! All I/O goes through [`SnapshotStore`].
//!
//! Source: Kafka `ProducerStateManager`.

mod entry;
mod id_map;
mod snapshots;
mod update;
mod verification;

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::{Offset, ProducerId};

use crate::error::ProducerStateError;
pub use entry::ProducerBatch;
pub(crate) use entry::ProducerEntry;
use id_map::IdMap;
pub use snapshots::DiscardedSnapshot;
pub(crate) use snapshots::SnapshotStore;
pub(crate) use update::ProducerUpdate;
pub use update::{EndMarker, TransactionVersion};
use verification::Verification;
pub use verification::{TransactionRequest, VerificationGuard};

/// The physical location of an offset: a segment and a byte position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// Base offset of the segment.
    pub segment: Offset,
    /// The byte position in the segment's `.log` file.
    pub position: u64,
}

/// The beginning of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionStart {
    /// The transaction's producer.
    pub producer: ProducerId,
    /// The base offset of the transaction's first batch.
    pub offset: Offset,
    /// The location of the first batch. `None` if unknown, for example after loading a snapshot.
    pub position: Option<LogPosition>,
}

/// A transaction that was committed or aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletedTransaction {
    /// The transaction's producer.
    pub producer: ProducerId,
    /// The base offset of the transaction's first batch.
    pub first_offset: Offset,
    /// The offset of the commit or abort marker.
    pub last_offset: Offset,
    /// `true` if the transaction was aborted, `false` if it was committed.
    pub aborted: bool,
}

/// The producers and transactions of one log, used to detect duplicates, validate sequences and compute the
/// last stable offset.
///
/// Validate an append with a [`ProducerUpdate`], write it, and then [`commit`](Self::commit) the update.
/// Snapshots of the state are saved through a [`SnapshotStore`].
#[derive(Debug, Default)]
pub(crate) struct ProducerState {
    producers: IdMap<ProducerEntry>,
    verifications: IdMap<Verification>,
    ongoing: BTreeMap<Offset, TransactionStart>,
    /// Committed or aborted transactions, with their marker offsets. A replicated one stays until the earlier ones are
    /// replicated too, which hide it from [`first_unstable`](Self::first_unstable).
    completed: BTreeMap<Offset, (TransactionStart, Offset)>,
    /// The offset below which `completed` lacks markers, because the state is from a snapshot there.
    unlisted_markers_end: Option<Offset>,
    /// The offset from which the state is known to have been empty.
    empty_since: Option<Offset>,
    map_end: Offset,
    last_snapshot: Offset,
    snapshots: BTreeSet<Offset>,
    expiration_ms: i64,
}

impl ProducerState {
    /// Creates an empty state at offset 0, with no snapshots.
    ///
    /// Idle producers expire after `expiration_ms`.
    pub(crate) fn new(expiration_ms: i64) -> ProducerState {
        ProducerState { expiration_ms, ..ProducerState::default() }
    }

    /// Returns the state of producer `id`, if it is tracked.
    pub(crate) fn producer(&self, id: ProducerId) -> Option<&ProducerEntry> {
        self.producers.get(&id)
    }

    /// Returns all producers, sorted by ID.
    pub(crate) fn producers(&self) -> Vec<&ProducerEntry> {
        let mut entries: Vec<&ProducerEntry> = self.producers.values().collect();
        entries.sort_unstable_by_key(|entry| entry.id);
        entries
    }

    /// Returns the producers that have an open transaction, oldest transaction first.
    pub(crate) fn with_open_transaction(&self) -> impl Iterator<Item = &ProducerEntry> {
        self.ongoing.values().filter_map(|start| self.producer(start.producer))
    }

    /// Returns `true` if there are no producers and no completed transactions waiting for the high watermark.
    pub(crate) fn is_empty(&self) -> bool {
        self.producers.is_empty() && self.completed.is_empty()
    }

    /// Applies an update after its batches have been written. Returns the transactions it ended, in marker
    /// order.
    ///
    /// For each transaction in turn, call [`ProducerState::last_stable_offset`] and then
    /// [`ProducerState::complete`].
    pub(crate) fn commit(&mut self, update: ProducerUpdate) -> Vec<CompletedTransaction> {
        for copy in update.copies {
            self.empty_since = None;
            if copy.settles_verification && !self.verifications.is_empty() {
                self.verifications.remove(&copy.entry.id);
            }
            for start in copy.started {
                self.ongoing.insert(start.offset, start);
            }
            self.producers
                .entry(copy.entry.id)
                .and_modify(|known| known.merge(&copy.entry))
                .or_insert(copy.entry);
        }
        update.completed
    }

    /// Returns the last stable offset to store in the transaction index for `completed`.
    ///
    /// This is the start of the earliest open transaction of another producer, or the offset after the marker
    /// if none starts before it.
    pub(crate) fn last_stable_offset(&self, completed: &CompletedTransaction) -> Offset {
        // An update of several batches also opens the transactions that start after this marker.
        let after_marker = completed.last_offset.next();
        let mut earlier = self.ongoing.values().take_while(|start| start.offset < after_marker);
        earlier.find(|start| start.producer != completed.producer).map_or(after_marker, |start| start.offset)
    }

    /// Marks an open transaction as completed.
    ///
    /// # Errors
    /// [`ProducerStateError::UnknownTransaction`] if the transaction is not open. The state is unchanged.
    pub(crate) fn complete(&mut self, completed: &CompletedTransaction) -> Result<(), ProducerStateError> {
        let Some(start) = self.ongoing.remove(&completed.first_offset) else {
            return Err(ProducerStateError::UnknownTransaction {
                producer: completed.producer,
                first_offset: completed.first_offset,
            });
        };
        self.completed.insert(start.offset, (start, completed.last_offset));
        Ok(())
    }

    /// Undoes [`complete`](Self::complete) for the transaction that starts at `first_offset`.
    pub(crate) fn reopen(&mut self, first_offset: Offset) {
        if let Some((start, _)) = self.completed.remove(&first_offset) {
            self.ongoing.insert(first_offset, start);
        }
    }

    /// Returns the start of the earliest transaction that is open, or whose marker is not yet below the high
    /// watermark.
    pub(crate) fn first_unstable(&self) -> Option<TransactionStart> {
        let undecided = self.ongoing.values().next();
        let unreplicated = self.completed.values().next().map(|(start, _)| start);
        match (undecided, unreplicated) {
            (Some(one), Some(other)) => Some(if one.offset < other.offset { *one } else { *other }),
            (one, other) => one.or(other).copied(),
        }
    }

    /// Returns the first offset of the earliest open transaction.
    pub(crate) fn first_undecided(&self) -> Option<Offset> {
        self.ongoing.keys().next().copied()
    }

    /// Stops tracking completed transactions whose marker is below `high_watermark`.
    pub(crate) fn high_watermark_moved(&mut self, high_watermark: Offset) {
        self.forget_completed_before(high_watermark);
        self.unlisted_markers_end.take_if(|end| *end <= high_watermark);
    }

    /// Removes the earliest completed transactions, up to the first whose marker is at or after `offset`.
    fn forget_completed_before(&mut self, offset: Offset) {
        while let Some(earliest) = self.completed.first_entry()
            && earliest.get().1 < offset
        {
            earliest.remove();
        }
    }

    /// Returns the offset below which a transaction can have a marker that is unknown and not below the high watermark.
    pub(crate) fn unlisted_markers_end(&self) -> Option<Offset> {
        self.unlisted_markers_end
    }

    /// Adds the completed transactions of a replay up to [`unlisted_markers_end`](Self::unlisted_markers_end).
    pub(crate) fn list_markers(&mut self, replayed: ProducerState) {
        self.completed.extend(replayed.completed);
        self.unlisted_markers_end = None;
    }

    /// Removes idle producers and pending verifications that have reached the expiration time. Producers with
    /// an open transaction are kept. Returns the number of producers removed.
    pub(crate) fn expire(&mut self, now_ms: i64) -> usize {
        let before = self.producers.len();
        let expiration_ms = self.expiration_ms;
        self.producers.retain(|_, entry| !entry.is_expired(now_ms, expiration_ms));
        self.verifications.retain(|_, verification| !verification.is_expired(now_ms, expiration_ms));
        before - self.producers.len()
    }

    /// Returns the exclusive end offset of the records that this state covers.
    pub(crate) fn map_end(&self) -> Offset {
        self.map_end
    }

    /// Records that this state covers all records below `offset`.
    pub(crate) fn set_map_end(&mut self, offset: Offset) {
        self.map_end = offset;
    }

    /// Clears the cached positions of transactions that start in the segments with these base offsets. Call
    /// this after replacing the segments.
    pub(crate) fn forget_positions(&mut self, segments: &[Offset]) {
        let completed = self.completed.values_mut().map(|(start, _)| start);
        for start in self.ongoing.values_mut().chain(completed) {
            if start.position.is_some_and(|p| segments.contains(&p.segment)) {
                start.position = None;
            }
        }
    }

    /// Returns the transactions that are open, or that start before `offset` and have their marker at or after it.
    pub(crate) fn transactions_open_at(&self, offset: Offset) -> Vec<TransactionStart> {
        let spanning = self.completed.range(..offset).filter(|(_, (_, marker))| *marker >= offset);
        self.ongoing.values().copied().chain(spanning.map(|(_, (start, _))| *start)).collect()
    }

    /// Moves the start of a transaction to `later`. Without a batch before its marker, it is dropped.
    pub(crate) fn move_transaction_start(&mut self, start: Offset, later: Option<Offset>) {
        if let Some((begun, marker)) = self.completed.remove(&start) {
            if let Some(offset) = later.filter(|&offset| offset < marker) {
                self.completed.insert(offset, (TransactionStart { offset, position: None, ..begun }, marker));
            }
            return;
        }

        let Some(begun) = self.ongoing.remove(&start) else { return };
        if let Some(offset) = later {
            self.ongoing.insert(offset, TransactionStart { offset, position: None, ..begun });
        }
        if let Some(entry) = self.producers.get_mut(&begun.producer) {
            entry.transaction_start = later;
        }
    }

    fn forget_all(&mut self) {
        self.producers.clear();
        self.ongoing.clear();
        self.completed.clear();
        self.unlisted_markers_end = None;
        self.empty_since = None;
    }
}

#[cfg(test)]
mod tests;
