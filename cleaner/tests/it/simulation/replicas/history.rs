//! The oracle: the list of all batches that a node has had, including those that cleanup has removed.

use std::collections::BTreeMap;

use kseg_format::{Batch, Batches, EndTransactionMarker, LeaderEpoch, Offset, Producer, ProducerId};

use super::node::Node;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) offset: Offset,
    pub(super) key: u8,
    /// A unique number, or `None` for a tombstone.
    pub(super) value: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    Transactional,
    Commit,
    Abort,
}

/// A batch as it was appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) base: Offset,
    pub(super) last: Offset,
    pub(super) epoch: LeaderEpoch,
    pub(super) producer: Option<Producer>,
    pub(super) kind: Kind,
    /// Empty for a marker.
    pub(super) records: Vec<Record>,
}

/// A batch as a log has returned it.
pub(super) struct Stored {
    pub(super) header: kseg_format::BatchHeader,
    pub(super) records: Vec<Record>,
    /// `None` for data, and for a marker that compaction has emptied.
    pub(super) marker: Option<Kind>,
}

#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) entries: Vec<Entry>,
    /// Whether the node's producer state must include the entry at the same index. A follower never sees compacted batches.
    pub(super) is_tracked: Vec<bool>,
}

/// The entries below the highest high watermark. No election removes them.
#[derive(Clone)]
pub(super) struct Committed {
    history: History,
    compacts: bool,
}

impl Record {
    pub(super) fn new(offset: Offset, key: Option<&[u8]>, value: Option<&[u8]>) -> Record {
        let value = value.map(|value| u64::from_be_bytes(*value.first_chunk().unwrap()));
        Record { offset, key: key.unwrap()[0], value }
    }
}

impl Entry {
    pub(super) fn is_marker(&self) -> bool {
        matches!(self.kind, Kind::Commit | Kind::Abort)
    }

    pub(super) fn producer_id(&self) -> Option<ProducerId> {
        self.producer.map(|producer| producer.id)
    }
}

impl Stored {
    /// Decodes the whole batches of a fetch.
    pub(super) fn decode(bytes: &[u8]) -> Vec<Stored> {
        Batches::partial(bytes).map(|batch| Stored::of(&batch.unwrap())).collect()
    }

    fn of(batch: &Batch<'_>) -> Stored {
        let batch = batch.verify().unwrap();
        let mut stored = Stored { header: *batch.header(), records: Vec::new(), marker: None };
        for record in batch.records(&mut Vec::new(), 1 << 20).unwrap() {
            let record = record.unwrap();
            if stored.header.is_control() {
                let marker = EndTransactionMarker::parse(record.key(), record.value()).unwrap();
                stored.marker = Some(if marker.committed { Kind::Commit } else { Kind::Abort });
            } else {
                stored.records.push(Record::new(record.offset(), record.key(), record.value()));
            }
        }
        stored
    }

    pub(super) fn base(&self) -> Offset {
        self.header.base_offset().unwrap()
    }
}

impl History {
    pub(super) fn end(&self) -> Offset {
        self.entries.last().map_or(Offset::ZERO, |entry| entry.last.next())
    }

    /// Returns the index of the entry that contains `offset`, or the number of entries.
    pub(super) fn index_of(&self, offset: Offset) -> usize {
        self.entries.partition_point(|entry| entry.last < offset)
    }

    /// Returns the base offset of the entry that contains `offset`, or the end.
    pub(super) fn batch_base(&self, offset: Offset) -> Offset {
        self.entries.get(self.index_of(offset)).map_or(self.end(), |entry| entry.base)
    }

    pub(super) fn push(&mut self, entry: Entry, is_tracked: bool) {
        assert_eq!(entry.base, self.end());
        self.entries.push(entry);
        self.is_tracked.push(is_tracked);
    }

    /// Removes the entries that end at or after `end`.
    pub(super) fn truncate(&mut self, end: Offset) {
        let len = self.index_of(end);
        self.entries.truncate(len);
        self.is_tracked.truncate(len);
    }

    /// Allows the producer state to lack every entry so far that the log no longer has.
    pub(super) fn untrack(&mut self) {
        self.is_tracked.fill(false);
    }

    /// Returns the marker that ends the transaction of the entry at `index`.
    pub(super) fn marker_of(&self, index: usize) -> Option<&Entry> {
        let producer = self.entries[index].producer_id();
        self.entries[index..].iter().find(|entry| entry.is_marker() && entry.producer_id() == producer)
    }

    /// Returns the indexes of a producer's entries, newest first.
    pub(super) fn of_producer(&self, id: ProducerId) -> impl Iterator<Item = usize> {
        (0..self.entries.len()).rev().filter(move |&index| self.entries[index].producer_id() == Some(id))
    }

    /// Returns the indexes of the producer's open transaction, newest first.
    pub(super) fn open_transaction(&self, id: ProducerId) -> Vec<usize> {
        self.of_producer(id).take_while(|&index| self.entries[index].kind == Kind::Transactional).collect()
    }

    /// Returns the index of the last data batch of the producer's current epoch.
    pub(super) fn last_data(&self, id: ProducerId) -> Option<usize> {
        let epoch_at = |index: usize| self.entries[index].producer.unwrap().epoch;
        let current = epoch_at(self.of_producer(id).next()?);
        let mut of_epoch = self.of_producer(id).take_while(|&index| epoch_at(index) == current);
        of_epoch.find(|&index| !self.entries[index].is_marker())
    }
}

impl Committed {
    pub(super) fn new(compacts: bool) -> Committed {
        Committed { history: History::default(), compacts }
    }

    pub(super) fn end(&self) -> Offset {
        self.history.end()
    }

    /// Adds the leader's entries below `end`.
    pub(super) fn extend(&mut self, leader: &History, end: Offset) {
        require!(
            leader.entries.starts_with(&self.history.entries),
            Durable,
            "the leader lacks committed records"
        );
        for entry in leader.entries[..leader.index_of(end)].iter().skip(self.history.entries.len()) {
            self.history.push(entry.clone(), true);
        }
    }

    /// Returns whether the node has all committed entries, and can lead.
    pub(super) fn is_on(&self, node: &Node) -> bool {
        let history = node.history.lock();
        history.entries.starts_with(&self.history.entries) && history.end() == node.log.log_end_offset()
    }

    /// Returns the end of the committed entries that `history` has.
    pub(super) fn end_in(&self, history: &History) -> Offset {
        let shared =
            self.history.entries.iter().zip(&history.entries).take_while(|(one, other)| one == other);
        shared.last().map_or(Offset::ZERO, |(entry, _)| entry.last.next())
    }

    /// Returns the records that a committed read may return, by offset.
    pub(super) fn visible(&self) -> BTreeMap<Offset, &Record> {
        let is_visible = |&(index, entry): &(usize, &Entry)| {
            entry.kind == Kind::Plain
                || self.history.marker_of(index).is_some_and(|end| end.kind == Kind::Commit)
        };
        let entries = self.history.entries.iter().enumerate().filter(is_visible);
        entries.flat_map(|(_, entry)| &entry.records).map(|record| (record.offset, record)).collect()
    }

    /// Returns whether the transaction at `offset` has ended, in a log that is compacted.
    pub(super) fn compacts_transaction_at(&self, offset: Offset) -> bool {
        self.compacts
            && offset < self.end()
            && self.history.marker_of(self.history.index_of(offset)).is_some()
    }

    /// Returns whether compaction may have removed `record`, given the [`visible`](Self::visible) records.
    pub(super) fn may_compact(&self, record: &Record, visible: &BTreeMap<Offset, &Record>) -> bool {
        if !visible.contains_key(&record.offset) {
            return self.compacts_transaction_at(record.offset);
        }
        if !self.compacts {
            return false;
        }
        record.value.is_none()
            || visible.range(record.offset.next()..).any(|(_, later)| later.key == record.key)
    }
}
