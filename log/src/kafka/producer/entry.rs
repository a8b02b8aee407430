//! The state of one producer.

use std::fmt;

use kseg_format::producer_snapshot::{SnapshotBatch, SnapshotEntry};
use kseg_format::{BatchHeader, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// The number of batches tracked per producer, which equals a client's maximum number of in-flight requests.
pub(crate) const BATCHES_KEPT: usize = 5;

/// The metadata of an appended batch, used to detect duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerBatch {
    pub(super) last_sequence: i32,
    pub(super) offset_delta: i32,
    pub(super) last_offset: Offset,
    pub(super) timestamp: i64,
}

impl ProducerBatch {
    const UNUSED: ProducerBatch =
        ProducerBatch { last_sequence: -1, offset_delta: 0, last_offset: Offset::ZERO, timestamp: -1 };

    /// Returns the first record's sequence number, or `None` for a batch without sequences, such as a
    /// coordinator's.
    pub fn first_sequence(&self) -> Option<Sequence> {
        self.last_sequence().map(|_| self.raw_first_sequence())
    }

    /// Returns the last record's sequence number, if the batch has sequences.
    pub fn last_sequence(&self) -> Option<Sequence> {
        Sequence::from_raw(self.last_sequence)
    }

    /// Returns the batch's base offset.
    pub fn first_offset(&self) -> Offset {
        Offset::new(self.last_offset.get().wrapping_sub(i64::from(self.offset_delta)))
    }

    /// Returns the batch's last offset.
    pub fn last_offset(&self) -> Offset {
        self.last_offset
    }

    /// Returns the batch's largest timestamp.
    pub fn timestamp(&self) -> Option<Timestamp> {
        Timestamp::from_raw(self.timestamp)
    }

    fn raw_first_sequence(&self) -> Sequence {
        Sequence::new(self.last_sequence).decrement(self.offset_delta)
    }
}

/// The last batches of a producer, oldest first. The unused slots are those of [`EMPTY`](Self::EMPTY).
#[derive(Clone, Copy, PartialEq, Eq)]
struct RecentBatches {
    slots: [ProducerBatch; BATCHES_KEPT],
    len: u8,
}

impl RecentBatches {
    const EMPTY: RecentBatches = RecentBatches { slots: [ProducerBatch::UNUSED; BATCHES_KEPT], len: 0 };

    #[inline]
    fn push(&mut self, batch: ProducerBatch) {
        if usize::from(self.len) == BATCHES_KEPT {
            self.slots.copy_within(1.., 0);
        } else {
            self.len += 1;
        }
        self.slots[usize::from(self.len) - 1] = batch;
    }

    fn as_slice(&self) -> &[ProducerBatch] {
        &self.slots[..usize::from(self.len)]
    }
}

impl fmt::Debug for RecentBatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.as_slice()).finish()
    }
}

/// The state of one producer: its epoch, recent batches and open transaction.
///
/// Any change of epoch, including a decrease, clears the recent batches.
///
/// Source: Kafka `ProducerStateEntry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProducerEntry {
    pub(crate) id: ProducerId,
    /// The producer's and the coordinator's epoch as they are stored.
    pub(super) raw_epoch: i16,
    pub(super) raw_coordinator_epoch: i32,
    last_timestamp: i64,
    /// The first offset of the producer's open transaction, if any.
    pub(crate) transaction_start: Option<Offset>,
    batches: RecentBatches,
}

impl From<SnapshotEntry> for ProducerEntry {
    /// Restores a producer from a snapshot, which stores only its last batch.
    fn from(snapshot: SnapshotEntry) -> ProducerEntry {
        let timestamp = Timestamp::to_raw(snapshot.timestamp);
        let mut entry = ProducerEntry {
            id: snapshot.producer_id,
            raw_epoch: ProducerEpoch::to_raw(snapshot.producer_epoch),
            raw_coordinator_epoch: snapshot.coordinator_epoch.unwrap_or(-1),
            last_timestamp: timestamp,
            transaction_start: snapshot.transaction_start,
            batches: RecentBatches::EMPTY,
        };
        if let Some(SnapshotBatch { last_sequence, last_offset, offset_delta }) = snapshot.last_batch {
            let last_sequence = Sequence::to_raw(last_sequence);
            entry.batches.push(ProducerBatch { last_sequence, offset_delta, last_offset, timestamp });
        }
        entry
    }
}

impl From<&ProducerEntry> for SnapshotEntry {
    fn from(entry: &ProducerEntry) -> SnapshotEntry {
        SnapshotEntry {
            producer_id: entry.id,
            producer_epoch: entry.epoch(),
            last_batch: entry.batches().last().map(|batch| SnapshotBatch {
                last_sequence: batch.last_sequence(),
                last_offset: batch.last_offset,
                offset_delta: batch.offset_delta,
            }),
            timestamp: entry.last_timestamp(),
            coordinator_epoch: entry.coordinator_epoch(),
            transaction_start: entry.transaction_start,
        }
    }
}

impl ProducerEntry {
    /// Creates an empty entry for a new producer.
    pub(crate) fn unknown(id: ProducerId) -> ProducerEntry {
        ProducerEntry {
            id,
            raw_epoch: -1,
            raw_coordinator_epoch: -1,
            last_timestamp: -1,
            transaction_start: None,
            batches: RecentBatches::EMPTY,
        }
    }

    /// Returns the producer epoch, or `None` if no batch or marker has set one.
    pub(crate) fn epoch(&self) -> Option<ProducerEpoch> {
        ProducerEpoch::from_raw(self.raw_epoch)
    }

    /// Returns the epoch of the coordinator that wrote the producer's last transaction marker.
    pub(crate) fn coordinator_epoch(&self) -> Option<i32> {
        (self.raw_coordinator_epoch != -1).then_some(self.raw_coordinator_epoch)
    }

    /// Returns the timestamp of the producer's last batch or transaction marker.
    pub(crate) fn last_timestamp(&self) -> Option<Timestamp> {
        Timestamp::from_raw(self.last_timestamp)
    }

    /// Returns up to five of the producer's most recent batches, oldest first.
    pub(crate) fn batches(&self) -> &[ProducerBatch] {
        self.batches.as_slice()
    }

    /// Returns the first sequence number of the oldest tracked batch.
    #[cfg(test)]
    pub(crate) fn first_sequence(&self) -> Option<Sequence> {
        self.batches().first().and_then(ProducerBatch::first_sequence)
    }

    /// Returns the last sequence number of the newest batch.
    #[cfg(test)]
    pub(crate) fn last_sequence(&self) -> Option<Sequence> {
        self.raw_last_sequence().and_then(Sequence::from_raw)
    }

    /// Returns the base offset of the oldest tracked batch.
    #[cfg(test)]
    pub(crate) fn first_data_offset(&self) -> Option<Offset> {
        self.batches().first().map(ProducerBatch::first_offset)
    }

    /// Returns the last offset of the newest batch.
    #[cfg(test)]
    pub(crate) fn last_data_offset(&self) -> Option<Offset> {
        self.batches().last().map(ProducerBatch::last_offset)
    }

    /// Returns the recent batch with the same producer epoch and sequence range as `header`, if any.
    pub(crate) fn duplicate_of(&self, header: &BatchHeader) -> Option<ProducerBatch> {
        if ProducerEpoch::to_raw(header.producer_epoch()) != self.raw_epoch {
            return None;
        }
        let first = Sequence::to_raw(header.base_sequence());
        let last = Sequence::to_raw(header.last_sequence());
        let same =
            |batch: &&ProducerBatch| batch.raw_first_sequence().get() == first && batch.last_sequence == last;
        self.batches().iter().find(same).copied()
    }

    /// Returns whether the producer has been idle for `expiration_ms` and has no open transaction.
    pub(crate) fn is_expired(&self, now_ms: i64, expiration_ms: i64) -> bool {
        self.transaction_start.is_none() && now_ms.wrapping_sub(self.last_timestamp) >= expiration_ms
    }

    pub(crate) fn raw_last_sequence(&self) -> Option<i32> {
        self.batches().last().map(|batch| batch.last_sequence)
    }

    /// Returns a copy without the batches, for an append to modify.
    pub(crate) fn working_copy(&self) -> ProducerEntry {
        ProducerEntry { batches: RecentBatches::EMPTY, ..self.clone() }
    }

    pub(crate) fn add_batch(&mut self, epoch: i16, batch: ProducerBatch) {
        self.take_epoch(epoch);
        self.batches.push(batch);
        self.last_timestamp = batch.timestamp;
    }

    /// Applies a transaction marker: updates both epochs and the timestamp, and closes the transaction.
    pub(crate) fn end_transaction(&mut self, epoch: i16, coordinator_epoch: i32, timestamp: i64) {
        self.take_epoch(epoch);
        self.raw_coordinator_epoch = coordinator_epoch;
        self.last_timestamp = timestamp;
        self.transaction_start = None;
    }

    /// Applies a working copy. Its batches are added to the existing ones, or replace them if the epoch
    /// changed.
    pub(crate) fn merge(&mut self, copy: &ProducerEntry) {
        self.take_epoch(copy.raw_epoch);
        for batch in copy.batches() {
            self.batches.push(*batch);
        }
        self.raw_coordinator_epoch = copy.raw_coordinator_epoch;
        self.last_timestamp = copy.last_timestamp;
        self.transaction_start = copy.transaction_start;
    }

    fn take_epoch(&mut self, epoch: i16) {
        if self.raw_epoch != epoch {
            self.batches = RecentBatches::EMPTY;
            self.raw_epoch = epoch;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_round_trips_through_a_snapshot() {
        let snapshot = SnapshotEntry {
            producer_id: ProducerId::new(1001),
            producer_epoch: Some(ProducerEpoch::new(2)),
            last_batch: Some(SnapshotBatch {
                last_sequence: Some(Sequence::new(0)),
                last_offset: Offset::new(102),
                offset_delta: 2,
            }),
            timestamp: Some(Timestamp::new(77)),
            coordinator_epoch: None,
            transaction_start: Some(Offset::new(100)),
        };
        let entry = ProducerEntry::from(snapshot);
        assert_eq!(entry.first_sequence(), Some(Sequence::new(2_147_483_646)));
        assert_eq!(entry.first_data_offset(), Some(Offset::new(100)));
        assert_eq!((entry.coordinator_epoch(), entry.transaction_start), (None, Some(Offset::new(100))));
        assert_eq!(SnapshotEntry::from(&entry), snapshot);

        let marked = SnapshotEntry {
            last_batch: None,
            coordinator_epoch: Some(13),
            transaction_start: None,
            ..snapshot
        };
        let entry = ProducerEntry::from(marked);
        assert_eq!((entry.batches().len(), entry.transaction_start), (0, None));
        assert_eq!(SnapshotEntry::from(&entry), marked);
    }
}
