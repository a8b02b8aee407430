//! A seeded random number generator (SplitMix64).

use std::ops::{Bound, RangeBounds};

pub(super) struct Rng(pub(super) u64);

impl Rng {
    /// Returns a number in `range`. An open end stands for `u64::MAX`, which is excluded.
    pub(super) fn u64(&mut self, range: impl RangeBounds<u64>) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let start = if let Bound::Included(&start) = range.start_bound() { start } else { 0 };
        let end = match range.end_bound() {
            Bound::Included(&last) => last + 1,
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        start + (mixed ^ (mixed >> 31)) % (end - start)
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.u64(..count) == 0
    }

    pub(super) fn pick<T: Copy, const N: usize>(&mut self, items: [T; N]) -> T {
        items[self.u64(..N as u64) as usize]
    }
}
