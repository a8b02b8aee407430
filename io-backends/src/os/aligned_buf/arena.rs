//! The memory for large buffers of direct I/O, in huge pages where the system allows them.
//!
//! A request then has a few physical segments instead of one for every 4 KiB, which a virtual disk transfers several times
//! faster. The mapping is never removed, because memory that is registered with io_uring must stay valid.

use std::ptr::NonNull;
use std::sync::LazyLock;

use memmap2::{MmapMut, MmapRaw, UncheckedAdvice};

use crate::sync::real::Mutex;

/// The size of a huge page, and the number of them: enough for the default limits of one backend. Only used pages take memory.
const PAGE: usize = 2 << 20;
const PAGES: usize = 88;
/// The smallest buffer: one bit of [`Page::used`].
const SLOT: usize = PAGE / u128::BITS as usize;
/// The leading pages that rings register. They are half the default `RLIMIT_MEMLOCK`.
const REGISTERED_PAGES: usize = 2;
/// The most other pages that stay in memory without a buffer.
const SPARE_PAGES: usize = 3;

static ARENA: LazyLock<Option<Arena>> = LazyLock::new(Arena::new);

struct Arena {
    map: MmapRaw,
    /// The position of the first aligned page in `map`.
    first: usize,
    pages: Mutex<[Page; PAGES]>,
}

#[derive(Clone, Copy, Default)]
struct Page {
    /// One bit for each slot that belongs to a buffer.
    used: u128,
    is_resident: bool,
}

impl Page {
    /// Returns the first multiple of `capacity` at which that many bytes are free.
    fn free_position(&self, capacity: usize) -> Option<usize> {
        let mut at = 0;
        while at < PAGE {
            if self.used & slots(at, capacity) == 0 {
                return Some(at);
            }

            let taken = (self.used >> (at / SLOT)).trailing_ones() as usize;
            at = (at + taken.max(1) * SLOT).next_multiple_of(capacity);
        }
        None
    }
}

/// Returns `capacity` initialised bytes for exclusive use, or `None` if the arena is full or has no buffers of that size.
pub(super) fn take(capacity: usize) -> Option<NonNull<u8>> {
    debug_assert!(capacity.is_power_of_two());
    (SLOT..=PAGE).contains(&capacity).then(|| ARENA.as_ref()?.take(capacity))?
}

/// Frees a buffer.
///
/// # Safety
/// [`take`] must have returned `start` for `capacity`, and the memory must not be used again.
pub(super) unsafe fn give_back(start: NonNull<u8>, capacity: usize) {
    let arena = ARENA.as_ref().expect("the buffer came from the arena");
    // SAFETY: this function has the same contract.
    unsafe { arena.give_back(start, capacity) }
}

/// Returns the address and length of the part that rings register, which is valid for the lifetime of the process.
pub(crate) fn registered() -> Option<(*mut u8, usize)> {
    ARENA.as_ref().map(|arena| (arena.start(), REGISTERED_PAGES * PAGE))
}

/// Returns whether the `len` bytes at `start` are within that part.
pub(crate) fn is_registered(start: *const u8, len: usize) -> bool {
    let Some((part, size)) = registered() else { return false };
    let at = start.addr().wrapping_sub(part.addr());
    at < size && len <= size - at
}

/// Returns the bits of the slots of `capacity` bytes at position `at`.
fn slots(at: usize, capacity: usize) -> u128 {
    (u128::MAX >> ((PAGE - capacity) / SLOT)) << (at % PAGE / SLOT)
}

#[cfg(not(portable))]
fn huge_page_advice() -> memmap2::Advice {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let suits = suits_huge_pages(crate::os::mmap::page_size(), &release);
    if suits { memmap2::Advice::HugePage } else { memmap2::Advice::NoHugePage }
}

/// Returns whether several buffers can share a huge page with this base page size and kernel release.
///
/// - With larger base pages, a huge page can have 32 MiB or more, and a ring is charged for all of it as locked memory.
/// - Before Linux 5.8, a store after a fork copies the whole huge page. A direct read that is in flight to another buffer
///   then fills only the child's page. Source: Linux commit 3917c80280c9.
#[cfg(not(portable))]
fn suits_huge_pages(page_size: u64, release: &str) -> bool {
    let mut numbers = release.split('.').map_while(|number| number.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next());
    page_size == 4096 && version >= Some((5, 8))
}

impl Arena {
    fn new() -> Option<Arena> {
        let map = MmapRaw::from(MmapMut::map_anon((PAGES + 1) * PAGE).ok()?);
        // Only a hint.
        #[cfg(not(portable))]
        let _ = map.advise(huge_page_advice());

        let first = map.as_ptr().addr().wrapping_neg() % PAGE;
        Some(Arena { map, first, pages: Mutex::new([Page::default(); PAGES]) })
    }

    fn start(&self) -> *mut u8 {
        self.map.as_mut_ptr().wrapping_add(self.first)
    }

    fn take(&self, capacity: usize) -> Option<NonNull<u8>> {
        let mut pages = self.pages.lock();
        let free_in = |(index, page): (usize, &Page)| Some(index * PAGE + page.free_position(capacity)?);
        let at = pages.iter().enumerate().find_map(free_in)?;

        let page = &mut pages[at / PAGE];
        page.used |= slots(at, capacity);
        page.is_resident = true;
        NonNull::new(self.start().wrapping_add(at))
    }

    /// # Safety
    /// As for [`give_back`].
    unsafe fn give_back(&self, start: NonNull<u8>, capacity: usize) {
        let at = start.as_ptr().addr() - self.start().addr();
        let mut pages = self.pages.lock();
        debug_assert_eq!(!pages[at / PAGE].used & slots(at, capacity), 0, "the buffer is in use");
        pages[at / PAGE].used &= !slots(at, capacity);
        if pages[at / PAGE].used != 0 {
            return;
        }

        let is_spare = |&index: &usize| pages[index].is_resident && pages[index].used == 0;
        let Some(excess) = (REGISTERED_PAGES..PAGES).filter(is_spare).nth(SPARE_PAGES) else { return };
        pages[excess].is_resident = false;
        // SAFETY: the page has no buffer, and the lock keeps it so. It is not registered. If the call fails, the page stays.
        let _ = unsafe {
            self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, self.first + excess * PAGE, PAGE)
        };
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_mixed_sizes_are_disjoint_and_their_pages_are_released() {
        let arena = Arena::new().unwrap();
        let sizes = [SLOT, PAGE, 4 * SLOT, 2 * SLOT, 8 * SLOT].into_iter().cycle().take(5000);
        let mut buffers: Vec<_> = sizes.filter_map(|size| Some((arena.take(size)?, size))).collect();
        buffers.sort_unstable();

        let mut end = arena.start();
        for &(start, size) in &buffers {
            assert_eq!((start.as_ptr(), start.as_ptr().addr() % size), (end, 0));
            end = end.wrapping_add(size);
        }
        assert_eq!(end.addr() - arena.start().addr(), PAGES * PAGE);

        for (start, size) in buffers {
            // SAFETY: the buffer came from this arena, and is not used.
            unsafe { arena.give_back(start, size) };
        }
        let resident = arena.pages.lock().iter().filter(|page| page.is_resident).count();
        assert_eq!(resident, REGISTERED_PAGES + SPARE_PAGES);
        assert_eq!(arena.take(PAGE).unwrap().as_ptr(), arena.start());
    }

    #[test]
    #[cfg(not(portable))]
    fn huge_pages_need_small_base_pages_and_linux_5_8() {
        assert!(suits_huge_pages(4096, "5.8.0-63-generic\n") && suits_huge_pages(4096, "6.1.0"));
        assert!(!suits_huge_pages(4096, "5.4.17") && !suits_huge_pages(4096, ""));
        assert!(!suits_huge_pages(16 << 10, "6.1.0"));
    }

    #[test]
    fn only_ranges_in_the_leading_pages_are_registered() {
        let (start, size) = registered().unwrap();
        assert!(is_registered(start, size) && !is_registered(start, size + 1));
        assert!(!is_registered(start.wrapping_add(size), 1) && !is_registered(start.wrapping_sub(1), 1));
    }
}
