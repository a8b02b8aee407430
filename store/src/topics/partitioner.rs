//! Selection of a record's partition.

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

/// Returns the 32-bit MurmurHash2 of `key` with Kafka's seed.
pub(crate) fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    let mix = |value: u32| value.wrapping_mul(0x5bd1_e995);
    let little_endian = |bytes: &[u8]| bytes.iter().rfold(0, |word, &byte| word << 8 | u32::from(byte));
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = words.iter().fold(SEED ^ key.len() as u32, |hash, word| {
        let word = mix(little_endian(word));
        mix(hash) ^ mix(word ^ (word >> 24))
    });
    if !tail.is_empty() {
        hash = mix(hash ^ little_endian(tail));
    }
    hash = mix(hash ^ (hash >> 13));
    hash ^ (hash >> 15)
}
