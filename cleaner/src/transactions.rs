//! Transaction tracking during a round. Aborted data is discarded, and a marker is retained while its data
//! remains.
//!
//! The tracker must see each batch exactly once, in offset order.
//!
//! Source: Kafka `CleanedTransactionMetadata`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet};

use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batch, ControlKey, ControlType, DecodeError, Offset, ProducerId};

/// The decompression limit for control batches, which are normally tiny and uncompressed.
const CONTROL_LIMIT: usize = 1 << 20;

/// Returns the type of a control batch, or `None` if an earlier round has emptied it.
pub(crate) fn control_type(
    batch: &Batch<'_>,
    scratch: &mut Vec<u8>,
) -> Result<Option<ControlType>, DecodeError> {
    let Some(record) = batch.records(scratch, CONTROL_LIMIT)?.next() else { return Ok(None) };
    let key = ControlKey::parse(record?.key().unwrap_or_default())?;
    Ok(Some(key.kind))
}

/// The transaction state accumulated from the batches seen so far.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    /// Producers with non-aborted transactional data since their last commit marker, each with its last batch that has records.
    committed: HashMap<ProducerId, Option<Offset>>,
    /// The highest offset of data that counted as committed, although an abort marker followed it.
    unindexed: Option<Offset>,
    /// Ongoing aborted transactions, each with the last offset seen in it.
    aborted: HashMap<ProducerId, (AbortedTransaction, Option<Offset>)>,
    /// Aborted transactions not reached yet: the first offset and the key in `entries`.
    pending: BinaryHeap<Reverse<(Offset, u64)>>,
    entries: BTreeMap<u64, AbortedTransaction>,
    next_entry: u64,
    /// Aborted transactions whose data and marker have both been seen.
    ended: Vec<AbortedTransaction>,
    scratch: Vec<u8>,
}

impl Transactions {
    /// Registers the aborted transactions of upcoming batches. Duplicates are allowed.
    pub(crate) fn expect(&mut self, aborted: Vec<AbortedTransaction>) {
        for entry in aborted {
            self.pending.push(Reverse((entry.first_offset, self.next_entry)));
            self.entries.insert(self.next_entry, entry);
            self.next_entry += 1;
        }
    }

    /// Returns the aborted transactions that ended since the last call. Each is indexed in its marker's
    /// segment.
    pub(crate) fn take_ended(&mut self) -> Vec<AbortedTransaction> {
        std::mem::take(&mut self.ended)
    }

    /// Returns whether data at or above `first` was aborted by a marker that no transaction index lists.
    pub(crate) fn has_unindexed_abort(&self, first: Offset) -> bool {
        self.unindexed >= Some(first)
    }

    /// Returns the producers whose data at or above `first` counts as committed, although no marker has followed it.
    pub(crate) fn undecided(&self, first: Offset) -> HashSet<ProducerId> {
        self.committed
            .iter()
            .filter(|(_, last)| **last >= Some(first))
            .map(|(producer, _)| *producer)
            .collect()
    }

    /// Tracks a data batch. Returns whether it was aborted.
    pub(crate) fn on_data(&mut self, batch: &Batch<'_>) -> bool {
        self.begin_up_to(batch.last_offset());
        if !batch.is_transactional() {
            return false;
        }
        let Some(producer) = batch.producer_id() else { return false };
        if let Some((_, seen)) = self.aborted.get_mut(&producer) {
            *seen = Some(batch.last_offset());
            return true;
        }
        // An empty batch has no record that could be mistaken for a committed one.
        let last = self.committed.entry(producer).or_default();
        if batch.records_count() != Some(0) {
            *last = Some(batch.last_offset());
        }
        false
    }

    /// Tracks a control batch. Returns whether it is no longer needed.
    pub(crate) fn on_control(&mut self, batch: &Batch<'_>) -> Result<bool, DecodeError> {
        self.begin_up_to(batch.last_offset());
        let Some(kind) = control_type(batch, &mut self.scratch)? else { return Ok(true) };
        let producer = batch.producer_id().unwrap_or(ProducerId::new(-1));
        Ok(match kind {
            ControlType::Abort => match self.aborted.remove(&producer) {
                Some((entry, Some(_))) => {
                    self.ended.push(entry);
                    false
                }
                Some((_, None)) => true,
                // Only empty batches remain, and a replay needs the marker to end their transaction.
                None if self.committed.get(&producer) == Some(&None) => {
                    self.committed.remove(&producer).is_none()
                }
                None => {
                    self.unindexed = self.unindexed.max(self.committed.get(&producer).copied().flatten());
                    true
                }
            },
            ControlType::Commit => self.committed.remove(&producer).is_none(),
            _ => false,
        })
    }

    fn begin_up_to(&mut self, offset: Offset) {
        while let Some(&Reverse((first, number))) = self.pending.peek() {
            if first > offset {
                break;
            }
            self.pending.pop();
            if let Some(entry) = self.entries.remove(&number) {
                self.aborted.entry(entry.producer_id).or_insert((entry, None));
            }
        }
    }
}
