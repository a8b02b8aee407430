//! Selection of a record's partition.

use kseg_log::internal::own_files::murmur2;

use crate::sync::{AtomicUsize, Ordering};

pub(crate) struct Partitioner {
    count: u32,
    next: AtomicUsize,
}

impl Partitioner {
    /// Creates a partitioner for a topic with `records` records, so that the rotation continues after a restart.
    pub(crate) fn new(count: u32, records: usize) -> Self {
        Partitioner { count: count.max(1), next: AtomicUsize::new(records) }
    }

    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Source: Kafka `BuiltInPartitioner.partitionForKey`, for records with a key.
    pub(crate) fn select(&self, key: Option<&[u8]>) -> u32 {
        match key {
            _ if self.count == 1 => 0,
            Some(key) => (murmur2(key) & 0x7fff_ffff) % self.count,
            // Relaxed: the counter publishes no other data.
            None => (self.next.fetch_add(1, Ordering::Relaxed) % self.count as usize) as u32,
        }
    }
}
