//! The most frequent keys of a stream in bounded memory, using the Misra-Gries algorithm.

use std::collections::HashMap;
use std::hash::BuildHasher;

use kseg_format::internal_topics::InternalTopic;

/// The number of bytes kept of each key. Keys are identified by a 64-bit hash of all their bytes.
const PREFIX: usize = 256;

pub(super) struct TopKeys {
    counters: HashMap<u64, Counter>,
    capacity: usize,
    /// The number of evictions so far. No untracked key has occurred more often.
    pub(super) error: u64,
}

pub(super) struct Counter {
    pub(super) prefix: Box<[u8]>,
    pub(super) key_size: usize,
    /// An internal topic in which the key occurs.
    pub(super) topic: Option<InternalTopic>,
    /// Bounds on the number of occurrences.
    pub(super) min: u64,
    pub(super) max: u64,
}

impl TopKeys {
    pub(super) fn new(capacity: usize) -> TopKeys {
        TopKeys { counters: HashMap::new(), capacity, error: 0 }
    }

    pub(super) fn add(&mut self, key: &[u8], topic: Option<InternalTopic>) {
        let hash = self.counters.hasher().hash_one(key);
        let counter = self.counters.entry(hash).or_insert_with(|| Counter {
            prefix: key[..key.len().min(PREFIX)].into(),
            key_size: key.len(),
            topic,
            min: 0,
            max: self.error,
        });
        counter.topic = counter.topic.or(topic);
        counter.min += 1;
        counter.max += 1;
        if self.counters.len() > self.capacity {
            self.error += 1;
            self.counters.retain(|_, counter| counter.max > self.error);
        }
    }

    /// Returns the tracked keys, most frequent first.
    pub(super) fn ranked(&self) -> Vec<&Counter> {
        let mut counters: Vec<_> = self.counters.values().collect();
        counters.sort_unstable_by(|a, b| (b.min, &a.prefix).cmp(&(a.min, &b.prefix)));
        counters
    }
}
