//! A hash table from each key to its latest offset, with a fixed memory budget.
//!
//! A 24-byte slot holds a seeded 128-bit key hash and the offset. Keys are not stored, so colliding keys are
//! treated as equal. The probability of a collision in a full 2 GB map is below 2^-70.
//!
//! Entries are sorted by hash. A hash scaled to the table size gives its *home* slot, and the entry is stored
//! in the contiguous run around that slot. A search stops at the first greater hash. At 90% load, hits and
//! misses both take about 5.5 probes, whereas a miss with plain linear probing takes about 50.
//!
//! The table starts small, so that a round with few keys stays in the CPU cache. It grows in place: entries
//! move to the end of the enlarged table, and then to their new slots in one sweep.
//!
//! Source: Kafka `OffsetMap`, `SkimpyOffsetMap`, which has MD5 and the same 24 bytes.

use std::fmt;

use kseg_format::Offset;
use twox_hash::XxHash3_128;

/// The size of one [`OffsetMap`] entry in bytes.
pub(crate) const SLOT_BYTES: usize = 24;

/// The upper and lower halves of the hash, and the offset plus 1. The last value is 0 in an empty slot.
type Slot = [u64; 3];

const _: () = assert!(size_of::<Slot>() == SLOT_BYTES);

const EMPTY: Slot = [0; 3];

/// A map from each record key to its latest offset, with a fixed memory budget.
pub(crate) struct OffsetMap {
    /// The currently allocated table.
    slots: Vec<Slot>,
    /// The maximum number of slots.
    slots_max: usize,
    len: usize,
    latest: Option<Offset>,
    seed: u64,
    hasher: Hasher,
}

/// A seeded hash function for keys.
pub(crate) type Hasher = fn(u64, &[u8]) -> u128;

/// The initial number of slots.
const SLOTS_FIRST: usize = 1 << 12;
/// The factor by which the table grows.
const GROWTH: usize = 4;
/// The table size above which address space for the whole budget is reserved. glibc may keep freed blocks of up
/// to 32 MiB, but returns larger ones to the operating system.
const RESERVE_ALL_ABOVE_BYTES: usize = 1 << 20;

/// The error returned when an [`OffsetMap`] has no free slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the offset map is full: all {slots} slots are in use")]
pub(crate) struct MapFull {
    /// The capacity of the map.
    pub(crate) slots: usize,
}

impl OffsetMap {
    /// Creates a map that uses at most `budget` bytes. Memory is allocated as the map fills.
    pub(crate) fn new(budget: usize) -> OffsetMap {
        OffsetMap::with_seed(budget, seed())
    }

    /// Creates a map with a fixed hash seed, for reproducible results.
    pub(crate) fn with_seed(budget: usize, seed: u64) -> OffsetMap {
        OffsetMap::with_hasher(budget, seed, hash_of)
    }

    /// Creates a map with a custom hash function.
    pub(crate) fn with_hasher(budget: usize, seed: u64, hasher: Hasher) -> OffsetMap {
        let slots_max = budget / SLOT_BYTES;
        OffsetMap { slots: first_table(slots_max), slots_max, len: 0, latest: None, seed, hasher }
    }

    /// Returns whether `budget` bytes can be allocated. A failed allocation during growth would abort the
    /// process.
    pub(crate) fn fits(budget: usize) -> bool {
        Vec::<Slot>::new().try_reserve_exact(budget / SLOT_BYTES).is_ok()
    }

    /// Returns the maximum number of keys.
    pub(crate) fn slots(&self) -> usize {
        self.slots_max
    }

    /// Returns the number of keys in the map.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the fraction of the capacity in use, from 0 to 1.
    pub(crate) fn utilization(&self) -> f64 {
        if self.slots_max == 0 { 0.0 } else { self.len as f64 / self.slots_max as f64 }
    }

    /// Returns the last log offset that the map covers, as most recently set by [`put_hash`](Self::put_hash) or
    /// [`set_latest_offset`](Self::set_latest_offset).
    pub(crate) fn latest_offset(&self) -> Option<Offset> {
        self.latest
    }

    /// Sets the last log offset that the map covers. It may be lower than the previous value.
    pub(crate) fn set_latest_offset(&mut self, offset: Offset) {
        self.latest = Some(offset);
    }

    /// Stores `offset` for `key`, replacing any previous offset.
    ///
    /// # Errors
    /// [`MapFull`] if every slot is in use, even if `key` is already present.
    #[cfg(test)]
    pub(crate) fn put(&mut self, key: &[u8], offset: Offset) -> Result<(), MapFull> {
        self.put_hash(self.hash(key), offset)
    }

    /// Returns the offset stored for `key`.
    #[inline]
    pub(crate) fn get(&self, key: &[u8]) -> Option<Offset> {
        self.get_hash(self.hash(key))
    }

    /// Removes all entries and shrinks the table to its initial size.
    pub(crate) fn clear(&mut self) {
        if self.len > 0 {
            self.slots = first_table(self.slots_max);
            self.len = 0;
        }
        self.latest = None;
    }

    /// Returns the latest offset of each key, in any order.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = Offset> {
        self.slots.iter().filter(|slot| **slot != EMPTY).map(offset_of)
    }

    /// Hashes a key for [`put_hash`](Self::put_hash).
    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> KeyHash {
        let hash = (self.hasher)(self.seed, key);
        KeyHash((hash >> 64) as u64, hash as u64)
    }

    #[inline]
    fn home(&self, hash: KeyHash) -> usize {
        ((u128::from(hash.0) * self.slots.len() as u128) >> 64) as usize
    }

    #[inline]
    pub(crate) fn get_hash(&self, hash: KeyHash) -> Option<Offset> {
        if self.slots.is_empty() {
            return None;
        }
        match self.find(hash) {
            Found::At(at) => Some(offset_of(&self.slots[at])),
            Found::Between(_) => None,
        }
    }

    #[inline]
    pub(crate) fn put_hash(&mut self, hash: KeyHash, offset: Offset) -> Result<(), MapFull> {
        if self.len >= self.grow_from() {
            if self.len >= self.slots_max {
                return Err(MapFull { slots: self.slots_max });
            }
            self.grow();
        }
        let stored = (offset.get() as u64).wrapping_add(1);
        debug_assert!(offset >= Offset::ZERO);
        match self.find(hash) {
            Found::At(at) => self.slots[at][2] = stored,
            Found::Between(at) => {
                let at = self.make_room(at);
                self.slots[at] = [hash.0, hash.1, stored];
                self.len += 1;
            }
        }
        self.latest = Some(offset);
        Ok(())
    }

    /// Stores the offsets in order. This is faster than separate calls, because the CPU waits for all cache misses at once.
    pub(crate) fn put_all(&mut self, entries: &[(KeyHash, Offset)]) -> Result<(), MapFull> {
        let homes = entries.iter().filter_map(|(hash, _)| self.slots.get(self.home(*hash)));
        std::hint::black_box(homes.fold(0, |all, slot| all ^ slot[0] ^ slot[2]));

        entries.iter().try_for_each(|&(hash, offset)| self.put_hash(hash, offset))
    }

    /// Returns the entry count that triggers growth: 75% of the table, or all of it at the maximum size.
    #[inline]
    fn grow_from(&self) -> usize {
        let slots = self.slots.len();
        if slots < self.slots_max { slots / 4 * 3 } else { slots }
    }

    /// Enlarges the table if the budget allows.
    #[cold]
    fn grow(&mut self) {
        let before = self.slots.len();
        let after = self.slots_max.min(before.saturating_mul(GROWTH));
        if after <= before {
            return;
        }
        if after * SLOT_BYTES > RESERVE_ALL_ABOVE_BYTES {
            // Untouched pages cost no memory. If this fails, the smaller reservation below is enough.
            let _ = self.slots.try_reserve_exact(self.slots_max - before);
        }
        self.slots.reserve_exact(after - before);
        self.slots.resize(after, EMPTY);
        // Pack the entries at the end of the table, preserving their order.
        let mut to = after;
        for from in (0..before).rev() {
            let slot = self.slots[from];
            if slot[2] != 0 {
                to -= 1;
                self.slots[from] = EMPTY;
                self.slots[to] = slot;
            }
        }
        // Move each entry down to its home slot, or to the slot after its predecessor.
        let mut free = 0;
        for from in to..after {
            let slot = self.slots[from];
            let home = self.home(KeyHash(slot[0], slot[1])).max(free).min(from);
            self.slots[from] = EMPTY;
            self.slots[home] = slot;
            free = home + 1;
        }
    }

    /// Returns the slot that holds `hash`, or its insertion point.
    #[inline]
    fn find(&self, hash: KeyHash) -> Found {
        let mut at = self.home(hash);
        let slot = &self.slots[at];
        if slot[2] == 0 {
            return Found::Between(at);
        }
        let mut here = KeyHash(slot[0], slot[1]);
        if here < hash {
            loop {
                at += 1;
                let Some(slot) = self.slots.get(at).filter(|s| s[2] != 0) else { return Found::Between(at) };
                here = KeyHash(slot[0], slot[1]);
                if here >= hash {
                    break;
                }
            }
            return if here == hash { Found::At(at) } else { Found::Between(at) };
        }
        // Usually one step: entries precede their home slot only if the end of the table displaced them.
        while here > hash {
            let Some(before) = at.checked_sub(1).filter(|&b| self.slots[b][2] != 0) else {
                return Found::Between(at);
            };
            here = KeyHash(self.slots[before][0], self.slots[before][1]);
            if here < hash {
                return Found::Between(at);
            }
            at = before;
        }
        Found::At(at)
    }

    /// Frees and returns a slot for an entry that sorts before the one at `at`. The table must not be full.
    #[inline]
    fn make_room(&mut self, at: usize) -> usize {
        if self.slots.get(at).is_some_and(|s| s[2] == 0) {
            return at;
        }
        if let Some(free) = self.slots[at..].iter().position(|s| s[2] == 0) {
            self.slots.copy_within(at..at + free, at + 1);
            return at;
        }
        let free = self.slots[..at].iter().rposition(|s| s[2] == 0).unwrap_or(0);
        self.slots.copy_within(free + 1..at, free);
        at - 1
    }
}

impl fmt::Debug for OffsetMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffsetMap")
            .field("slots", &self.slots.len())
            .field("len", &self.len)
            .field("latest", &self.latest)
            .finish_non_exhaustive()
    }
}

fn first_table(slots_max: usize) -> Vec<Slot> {
    vec![EMPTY; slots_max.min(SLOTS_FIRST)]
}

/// A key's hash, compared as one number of 128 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyHash(u64, u64);

enum Found {
    At(usize),
    Between(usize),
}

#[inline]
fn offset_of(slot: &Slot) -> Offset {
    Offset::new(slot[2].wrapping_sub(1) as i64)
}

fn hash_of(seed: u64, key: &[u8]) -> u128 {
    XxHash3_128::oneshot_with_seed(seed, key)
}

/// Returns a random seed, so that producers cannot choose colliding keys.
fn seed() -> u64 {
    crate::sync::random()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    fn key(n: u64) -> [u8; 8] {
        n.to_be_bytes()
    }

    #[test]
    fn get_returns_the_offset_of_each_key() {
        for items in [10, 100, 1000, 5000_u64] {
            let mut map = OffsetMap::new(items as usize * 48);
            for n in 0..items {
                map.put(&key(n), Offset::new(n as i64)).unwrap();
            }
            for n in 0..items {
                assert_eq!(map.get(&key(n)), Some(Offset::new(n as i64)));
            }
            assert_eq!(map.get(&key(items)), None);
        }
    }

    #[test]
    fn clear_removes_all_entries() {
        let mut map = OffsetMap::new(4000);
        for n in 0..10 {
            map.put(&key(n), Offset::new(n as i64)).unwrap();
        }
        map.clear();
        assert!((0..10).all(|n| map.get(&key(n)).is_none()));
        assert_eq!((map.len(), map.latest_offset()), (0, None));
    }

    #[test]
    fn a_full_map_serves_lookups_and_rejects_puts() {
        for seed in 0..50 {
            let mut map = OffsetMap::with_seed(4096, seed);
            assert_eq!((map.slots(), map.utilization()), (170, 0.0));
            for n in 0..170_u64 {
                map.put(&key(n), Offset::new(n as i64)).unwrap();
                assert_eq!(map.utilization(), (n + 1) as f64 / 170.0);
                assert_eq!(map.latest_offset(), Some(Offset::new(n as i64)));
            }
            assert_eq!(map.get(&key(1000)), None);
            assert_eq!(map.put(&key(3), Offset::new(500)), Err(MapFull { slots: 170 }));
            assert_eq!(map.put(&key(1000), Offset::new(500)), Err(MapFull { slots: 170 }));
            map.set_latest_offset(Offset::new(40));
            assert_eq!(map.latest_offset(), Some(Offset::new(40)));
            assert!((0..170).all(|n| map.get(&key(n)) == Some(Offset::new(n as i64))));
        }
    }

    #[test]
    fn a_budget_below_one_slot_holds_nothing() {
        let mut map = OffsetMap::new(23);
        assert_eq!((map.slots(), map.get(b"k")), (0, None));
        assert!(map.put(b"k", Offset::ZERO).is_err());
    }

    /// Uses fixed hashes, so that clusters reach both ends of the table.
    #[test]
    fn entries_pushed_back_by_the_end_of_the_table_are_found() {
        let mut map = OffsetMap::with_seed(24 * 4, 0);
        let hashes = [u64::MAX - 2, u64::MAX, 0, u64::MAX - 1];
        for (n, &high) in hashes.iter().enumerate() {
            map.put_hash(KeyHash(high, 9), Offset::new(n as i64)).unwrap();
            for (m, &high) in hashes[..=n].iter().enumerate() {
                assert_eq!(map.get_hash(KeyHash(high, 9)), Some(Offset::new(m as i64)));
                assert_eq!(map.get_hash(KeyHash(high, 8)), None);
            }
        }
    }

    #[test]
    fn growing_the_table_keeps_all_entries() {
        for (slots, keys) in [(5000, 4500), (16_384, 16_384), (100_000, 90_000), (70_000, 70_000)] {
            let mut map = OffsetMap::with_seed(24 * slots, 11);
            let mut tables = vec![map.slots.len()];
            for n in 0..keys as u64 {
                map.put(&key(n), Offset::new(n as i64)).unwrap();
                if map.slots.len() != tables[tables.len() - 1] {
                    tables.push(map.slots.len());
                    assert!((0..=n).all(|n| map.get(&key(n)) == Some(Offset::new(n as i64))), "{n}");
                    assert!((n + 1..n + 2000).all(|n| map.get(&key(n)).is_none()), "{n}");
                }
            }
            assert!(tables.len() > 1 && tables.last() == Some(&slots), "{tables:?}");
            assert!((0..keys as u64).all(|n| map.get(&key(n)) == Some(Offset::new(n as i64))));
            map.clear();
            assert_eq!((map.slots.len(), map.slots()), (SLOTS_FIRST, slots));
        }
    }

    /// All entries at one end of the table, which pushes them back.
    #[test]
    fn growing_the_table_keeps_entries_clustered_at_its_end() {
        let mut map = OffsetMap::with_seed(24 * 5 * SLOTS_FIRST, 0);
        let hash = |n: u64| KeyHash(u64::MAX - n / 3, n);
        for n in 0..SLOTS_FIRST as u64 + 100 {
            map.put_hash(hash(n), Offset::new(n as i64)).unwrap();
        }
        assert!((0..SLOTS_FIRST as u64 + 100).all(|n| map.get_hash(hash(n)) == Some(Offset::new(n as i64))));
        assert_eq!(map.get_hash(KeyHash(u64::MAX - 5, 1)), None);
    }

    #[test]
    fn probe_distances_are_short_at_ninety_percent_load() {
        let mut map = OffsetMap::with_seed(24 * 10_000, 7);
        for n in 0..9000 {
            map.put(&key(n), Offset::new(n as i64)).unwrap();
        }
        let moved = |n: u64| {
            let hash = map.hash(&key(n));
            match map.find(hash) {
                Found::At(at) | Found::Between(at) => at.abs_diff(map.home(hash)),
            }
        };
        let (there, absent): (usize, usize) = ((0..9000).map(moved).sum(), (9000..18_000).map(moved).sum());
        assert!(there < 9000 * 10 && absent < 9000 * 10, "{there} {absent}");
    }

    proptest! {
        #![proptest_config(sample::property_config!(64))]

        #[test]
        fn behaves_like_a_hash_map(slots in 1_usize..40, seed: u64, puts in prop::collection::vec((0_u64..60, 0_i64..1000), 0..120)) {
            let mut map = OffsetMap::with_seed(slots * SLOT_BYTES, seed);
            let mut model = HashMap::new();
            for (n, offset) in puts {
                let room = model.len() < slots;
                prop_assert_eq!(map.put(&key(n), Offset::new(offset)).is_ok(), room);
                if room {
                    model.insert(n, offset);
                }
                prop_assert_eq!(map.len(), model.len());
                for n in 0..60 {
                    prop_assert_eq!(map.get(&key(n)), model.get(&n).map(|&o| Offset::new(o)));
                }
            }
        }
    }
}
