//! Remembers which pages of a map are in the page cache, so that only those are read through it.
//!
//! A page fault reads either one page or a fixed window around it. A system call reads the whole range with one request, and
//! reads ahead only in a scan.

use std::ops::Range;

use memmap2::MmapRaw;

use crate::os::mmap::page_size;
use crate::os::platform;
use crate::sync::{Ordering, real};

const PAGES_PER_MASK: usize = u64::BITS as usize;
/// One in this many reads checks its pages again, because the kernel does not report an eviction.
const READS_PER_CHECK: u32 = 128;

/// The cached pages of one map. All accesses are Relaxed, because a wrong value only costs a fault or a system call.
#[derive(Debug)]
pub(crate) struct Residency {
    /// One bit for each page.
    masks: Box<[real::AtomicU64]>,
    page_shift: u32,
    reads: real::AtomicU32,
}

impl Residency {
    pub(crate) fn new(map: &MmapRaw) -> Residency {
        let count = map.len().div_ceil(PAGES_PER_MASK * page_size() as usize);
        let masks = (0..count).map(|_| real::AtomicU64::new(0)).collect();
        Residency { masks, page_shift: page_size().ilog2(), reads: real::AtomicU32::new(0) }
    }

    /// Returns whether the non-empty `range` of `map` is probably cached.
    #[inline]
    pub(crate) fn contains(&self, map: &MmapRaw, range: Range<usize>) -> bool {
        debug_assert!(!range.is_empty() && range.end <= map.len(), "the range is within the map");
        let first = range.start >> self.page_shift;
        let last = (range.end - 1) >> self.page_shift;

        let reads = self.reads.load(Ordering::Relaxed).wrapping_add(1);
        self.reads.store(reads, Ordering::Relaxed);
        if reads.is_multiple_of(READS_PER_CHECK) {
            self.refresh(map, first / PAGES_PER_MASK);
        }

        (first..=last).all(|page| {
            let index = page / PAGES_PER_MASK;
            let bit = 1 << (page % PAGES_PER_MASK);
            self.masks[index].load(Ordering::Relaxed) & bit != 0 || self.refresh(map, index) & bit != 0
        })
    }

    /// Updates and returns one mask. An evicted page makes all others unknown.
    #[cold]
    fn refresh(&self, map: &MmapRaw, index: usize) -> u64 {
        let before = self.masks[index].load(Ordering::Relaxed);
        // If a sandbox blocks the query, every read uses the map.
        let now = platform::resident_mask(map, index * PAGES_PER_MASK).unwrap_or(u64::MAX);

        if before & !now != 0 {
            for mask in &self.masks {
                mask.store(0, Ordering::Relaxed);
            }
        }
        self.masks[index].store(now, Ordering::Relaxed);
        now
    }
}
