//! The free space that the compacted logs of one data directory need, and the bytes that its writers may append until the next query.

use std::collections::BTreeMap;

use kseg_format::TopicPartition;

use crate::sync::{AtomicBool, AtomicI64, AtomicU64, Mutex, Ordering};

/// The most bytes that all logs together append between two queries of the free space.
const CREDIT_MAX: u64 = 4 << 20;
/// The bytes of tombstones that may be appended while other records are refused. They can free a disk that is full of live keys.
pub(crate) const TOMBSTONE_BYTES: u64 = 128 << 10;

/// The space that the logs of one directory leave. The atomics are Relaxed, because a stale value only moves a query.
#[derive(Debug, Default)]
pub(crate) struct SpaceNeeds {
    /// The space for each compacted log that may have obsolete records, and the largest of those values.
    needs: Mutex<BTreeMap<TopicPartition, u64>>,
    largest: AtomicU64,
    credit: AtomicI64,
    /// The part of [`TOMBSTONE_BYTES`] that was used since the last complete round, or since space was sufficient.
    tombstones: AtomicU64,
    /// Whether the last query has found too little space for an append.
    is_exhausted: AtomicBool,
}

impl SpaceNeeds {
    /// Sets the need of `partition`. A need of 0 removes it.
    pub(crate) fn set(&self, partition: &TopicPartition, bytes: u64) {
        let mut needs = self.needs.lock();
        let earlier = match (needs.get_mut(partition), bytes) {
            (_, 0) => needs.remove(partition),
            (Some(need), _) => Some(std::mem::replace(need, bytes)),
            (None, _) => needs.insert(partition.clone(), bytes),
        };

        let before = self.largest();
        let has_shrunk = earlier == Some(before) && bytes < before;
        let largest = if has_shrunk { needs.values().copied().max().unwrap_or(0) } else { before.max(bytes) };
        self.largest.store(largest, Ordering::Relaxed);
        if bytes == 0 {
            self.tombstones.store(0, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn largest(&self) -> u64 {
        self.largest.load(Ordering::Relaxed)
    }

    /// Returns whether `bytes` may be appended without a query.
    #[inline]
    pub(crate) fn take_credit(&self, bytes: u64) -> bool {
        let bytes = bytes.cast_signed();
        self.largest() == 0 || self.credit.fetch_sub(bytes, Ordering::Relaxed) >= bytes
    }

    /// Returns whether tombstones of `bytes` may be appended although space is short.
    pub(crate) fn take_for_tombstones(&self, bytes: u64) -> bool {
        let add = |used: u64| Some(used + bytes).filter(|&sum| sum <= TOMBSTONE_BYTES);
        self.tombstones.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }

    /// Notes the result of a query: the bytes that may be appended, or `None` if the append did not fit.
    pub(crate) fn grant(&self, credit: Option<u64>) {
        let bytes = credit.unwrap_or(0).min(CREDIT_MAX);
        self.credit.store(bytes.cast_signed(), Ordering::Relaxed);
        self.is_exhausted.store(credit.is_none(), Ordering::Relaxed);
        if credit.is_some() {
            self.tombstones.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }
}
