//! The records that the log must have, may have, and must not have.

use std::collections::BTreeMap;

use kseg_format::Offset;
use kseg_log::{Isolation, Log};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) key: u8,
    /// A number that no other record has, or `None` for a tombstone.
    pub(super) value: Option<u64>,
}

#[derive(Debug)]
struct Entry {
    record: Record,
    batch_base: Offset,
    /// Whether a later record of the key was truncated after its commit. It may have replaced this one before.
    was_replaced: bool,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    entries: BTreeMap<Offset, Entry>,
    /// The records below this offset survive a power loss.
    durable: Offset,
    /// The offset from which a failed call may have added or removed records.
    doubtful: Option<Offset>,
    /// The records below this offset are durably deleted.
    deleted: Offset,
    /// The records below this offset may be deleted.
    deletable: Offset,
    /// Set once a call has an unknown outcome, which only a reopen resolves.
    pub(super) is_stopped: bool,
}

impl Model {
    pub(super) fn append(&mut self, first: Offset, records: &[Record]) {
        for (offset, &record) in (first.get()..).map(Offset::new).zip(records) {
            let earlier =
                self.entries.insert(offset, Entry { record, batch_base: first, was_replaced: false });
            assert!(earlier.is_none(), "offset {offset} is used twice");
        }
    }

    /// Returns the start of the batch that contains `offset`.
    pub(super) fn batch_base(&self, offset: Offset) -> Offset {
        self.entries.get(&offset).map_or(offset, |entry| entry.batch_base)
    }

    /// Notes an attempt to remove the records from `offset` on. Those below `committed` may have replaced others.
    pub(super) fn truncate(&mut self, offset: Offset, committed: Offset, is_done: bool) {
        let keys = Vec::from_iter(
            self.entries.range(offset..committed.max(offset)).map(|(_, entry)| entry.record.key),
        );
        for entry in self.entries.values_mut() {
            entry.was_replaced |= keys.contains(&entry.record.key);
        }

        self.durable = self.durable.min(offset);
        if is_done {
            self.entries.split_off(&offset);
            self.deleted = self.deleted.min(offset);
            self.deletable = self.deletable.min(offset);
        } else {
            self.stop(offset);
        }
    }

    pub(super) fn delete_before(&mut self, offset: Offset, is_durable: bool) {
        self.deletable = self.deletable.max(offset);
        if is_durable {
            self.deleted = self.deleted.max(offset);
        }
    }

    pub(super) fn stop(&mut self, doubtful: Offset) {
        self.is_stopped = true;
        self.doubtful = Some(doubtful);
    }

    pub(super) fn durable(&self) -> Offset {
        self.durable
    }

    pub(super) fn note_durable(&mut self, offset: Offset) {
        self.durable = self.durable.max(self.doubtful.map_or(offset, |doubtful| doubtful.min(offset)));
    }

    /// Checks a log that no other thread changes, unless a fault keeps it from being read.
    pub(super) fn check_open(&self, log: &Log, has_fault: bool) {
        match read(log) {
            Ok(found) => self.check(&found),
            Err(error) => assert!(has_fault, "no fault explains the failure of a read: {error}"),
        }
    }

    pub(super) fn check_reopened(&mut self, log: &Log) {
        let found = read(log).unwrap();
        println!("reopened {log:?} with {:?}", Vec::from_iter(found.keys().map(|offset| offset.get())));
        // A crash removes only the end of a log, so compaction must explain each record that is missing before it.
        let kept_end = self.durable.max(log.log_end_offset());
        self.entries.retain(|offset, _| *offset < kept_end || found.contains_key(offset));
        self.check(&found);

        // Compaction can have removed the last records.
        self.truncate(log.log_end_offset(), Offset::new(i64::MAX), true);
        self.doubtful = None;
        self.is_stopped = false;
    }

    fn check(&self, found: &BTreeMap<Offset, Record>) {
        for (offset, record) in found {
            assert!(*offset >= self.deleted, "the deleted record {offset} is back");
            assert_eq!(self.entries.get(offset).map(|entry| &entry.record), Some(record), "record {offset}");
        }

        let missing = self.entries.range(self.deletable..).filter(|(offset, _)| !found.contains_key(offset));
        for (offset, Entry { record, was_replaced, .. }) in missing {
            let has_later =
                self.entries.range(offset.next()..).any(|(_, later)| later.record.key == record.key);
            assert!(record.value.is_none() || has_later || *was_replaced, "record {offset} is lost");

            let earlier = found.range(..offset).rfind(|(_, earlier)| earlier.key == record.key);
            assert_eq!(
                earlier.and_then(|(_, earlier)| earlier.value),
                None,
                "a value has outlived record {offset}"
            );
        }
    }
}

pub(super) fn read(log: &Log) -> kseg_log::Result<BTreeMap<Offset, Record>> {
    let mut found = BTreeMap::new();
    for record in log.records(log.log_start_offset(), Isolation::LogEnd)? {
        let record = record?;
        let value = record.value.map(|value| u64::from_be_bytes(value[..].try_into().unwrap()));
        found.insert(record.offset, Record { key: record.key.unwrap()[0], value });
    }
    Ok(found)
}
