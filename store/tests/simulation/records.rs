//! Records that carry their own number, so that a read identifies the call that wrote each one.

use std::time::SystemTime;

use fastrand::Rng;
use kseg_store::{Record, StoredRecord};

/// The description of a record, from which its bytes follow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    /// Unique in a run.
    pub(crate) number: u32,
    pub(crate) key: u8,
    /// The size of the value, or `None` for a tombstone.
    pub(crate) size: Option<usize>,
    pub(crate) time: SystemTime,
    /// Whether the store chooses the timestamp, which is then at least `time`.
    pub(crate) has_default_time: bool,
}

impl Entry {
    pub(crate) fn record(&self) -> Record<'static> {
        let record = match self.size {
            Some(size) => Record::new(self.value(size)).key([self.key]),
            None => Record::tombstone([self.key]),
        };

        let record = record.header("number", self.number.to_be_bytes());
        if self.has_default_time { record } else { record.timestamp(self.time) }
    }

    /// Returns bytes that no codec can compress, so that the oracle knows their size on disk.
    fn value(&self, size: usize) -> Vec<u8> {
        let mut value = vec![0; size];
        Rng::with_seed(self.number.into()).fill(&mut value);
        value
    }

    pub(crate) fn matches(&self, stored: &StoredRecord) -> bool {
        let time = if self.has_default_time { stored.timestamp().max(self.time) } else { self.time };
        Record::from(stored) == self.record().timestamp(time)
    }

    pub(crate) fn size_min(&self) -> u64 {
        self.size.unwrap_or(0) as u64
    }

    /// Returns an upper bound for the record's size in a batch of its own.
    pub(crate) fn size_max(&self) -> u64 {
        self.size_min() + self.size_min() / 100 + 150
    }
}

pub(crate) fn number_of(record: &StoredRecord) -> Option<u32> {
    let (_, value) = record.headers().next()?;
    Some(u32::from_be_bytes(value?.try_into().ok()?))
}
