//! Pooled buffers that are aligned for direct I/O.
//!
//! A buffer has whole pages. After a fork, a store to other data in its page would give the process a copy, which a direct
//! read in flight does not fill. `MADV_DONTFORK` is no alternative, because safe code in the child can still own a buffer.

pub(crate) mod append_buf;
pub(crate) mod arena;

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::collections::VecDeque;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::slice;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use crate::os::mmap::page_size;
use crate::sync::real::Mutex;

/// The alignment of buffer addresses and capacities.
pub(crate) const ALIGN: usize = 4096;
/// The maximum number of bytes that a pool retains for reuse.
const CACHED_MAX: usize = 8 << 20;
/// The capacity of a buffer for a small direct read, and that of all of them.
const LOOKUP_CAPACITY: usize = 16 << 10;
const LOOKUP_BYTES: usize = 1 << 20;

/// Returns the alignment and the smallest capacity of a buffer on the heap.
fn granule() -> usize {
    ALIGN.max(page_size() as usize)
}

/// Rounds `len` up to a power of two. Without the check, an optimized build would wrap to zero.
fn capacity_for(len: usize) -> usize {
    match len.checked_next_power_of_two() {
        Some(capacity) if isize::try_from(capacity).is_ok() => capacity,
        _ => panic!("an aligned buffer of {len} bytes exceeds the address space"),
    }
}

/// An owned, aligned buffer. It is zeroed on allocation but not on reuse.
pub(crate) struct AlignedBuf {
    start: NonNull<u8>,
    /// A power of two, at least [`ALIGN`].
    capacity: usize,
    len: usize,
    home: Option<Arc<Pool>>,
    /// Whether the memory belongs to the arena.
    lent: bool,
}

// SAFETY: the buffer owns its memory exclusively, like a `Box`.
unsafe impl Send for AlignedBuf {}
// SAFETY: through a shared reference the memory is only read. An `AppendBuf` synchronizes its own writes.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, granule()).expect("buffer capacity exceeds isize::MAX")
    }

    fn zeroed(capacity: usize) -> Self {
        let layout = Self::layout(capacity);
        // SAFETY: the layout's size is nonzero, at least `ALIGN`.
        let start = unsafe { alloc_zeroed(layout) };
        let start = NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout));
        Self { start, capacity, len: 0, home: None, lent: false }
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the buffer owns `capacity` initialised bytes, and `len <= capacity`.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: see `deref`. `&mut self` guarantees exclusive access.
        unsafe { slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if let Some(home) = self.home.take() {
            let (start, capacity, lent) = (self.start, self.capacity, self.lent);
            let kept = AlignedBuf { start, capacity, len: 0, home: None, lent };
            // If the pool does not retain `kept`, dropping it releases the memory.
            home.keep(kept);
        } else if self.lent {
            // SAFETY: the arena lent this memory, and the buffer is its only user.
            unsafe { arena::give_back(self.start, self.capacity) }
        } else {
            // SAFETY: the memory was allocated with this layout, and no pool has taken ownership of it.
            unsafe { dealloc(self.start.as_ptr(), Self::layout(self.capacity)) }
        }
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AlignedBuf").field("len", &self.len).finish_non_exhaustive()
    }
}

/// Returns `len` bytes at an address that is aligned for direct writes to a [`RawFile`](crate::RawFile).
///
/// `fill` must write the whole buffer, which may hold data from an earlier use. Buffers of more than 8 KiB and up to
/// 2 MiB come from memory that is registered with io_uring, while any is free.
///
/// # Panics
/// Panics if `len`, rounded up to a power of two, exceeds `isize::MAX`.
///
/// # Examples
/// ```
/// let bytes = kseg_io_backends::custom::aligned_bytes(8192, |buffer| buffer.fill(7));
/// assert_eq!((bytes.as_ptr().addr() % 4096, &bytes[..]), (0, &[7; 8192][..]));
/// ```
pub fn aligned_bytes(len: usize, fill: impl FnOnce(&mut [u8])) -> Bytes {
    let mut buffer = direct_buffer(len);
    fill(&mut buffer);
    Bytes::from_owner(buffer)
}

/// Returns `len` bytes with unspecified contents for a direct read or write.
pub(crate) fn direct_buffer(len: usize) -> AlignedBuf {
    let capacity = capacity_for(len);
    let lent = if capacity < granule() { None } else { arena::take(capacity) };
    match lent {
        Some(start) => AlignedBuf { start, capacity, len, home: None, lent: true },
        None => shared_buffer(len),
    }
}

/// Works like [`direct_buffer`] for a read. Small buffers come from the arena too, while any is free.
pub(crate) fn read_buffer(len: usize) -> AlignedBuf {
    static POOL: LazyLock<Arc<Pool>> = LazyLock::new(Pool::for_lookups);

    let reused = (len <= LOOKUP_CAPACITY).then(|| POOL.reuse(LOOKUP_CAPACITY)).flatten();
    reused.map_or_else(|| direct_buffer(len), |buffer| POOL.lend(buffer, len))
}

/// Returns `len` bytes with unspecified contents from the pool of the process.
pub(crate) fn shared_buffer(len: usize) -> AlignedBuf {
    static POOL: LazyLock<Arc<Pool>> = LazyLock::new(Arc::default);
    POOL.take(len)
}

/// A pool of reusable aligned buffers.
#[derive(Debug, Default)]
struct Pool {
    kept: Mutex<Unused>,
}

/// The buffers of a pool that are not in use, oldest first, and their total capacity.
#[derive(Debug, Default)]
struct Unused {
    buffers: VecDeque<AlignedBuf>,
    bytes: usize,
}

impl Pool {
    /// Creates a pool of small buffers from one buffer of the arena. It must never be dropped or get another buffer.
    fn for_lookups() -> Arc<Pool> {
        // The arena could not take back a part, so the pool must retain all of them.
        const { assert!(LOOKUP_BYTES <= CACHED_MAX) };
        let pool = Arc::new(Pool::default());
        let whole = (granule() <= LOOKUP_CAPACITY).then(|| arena::take(LOOKUP_BYTES)).flatten();
        let Some(whole) = whole else { return pool };

        for at in (0..LOOKUP_BYTES).step_by(LOOKUP_CAPACITY) {
            // SAFETY: `at` is within the buffer.
            let start = unsafe { whole.add(at) };
            pool.keep(AlignedBuf { start, capacity: LOOKUP_CAPACITY, len: 0, home: None, lent: true });
        }
        pool
    }

    /// Returns a buffer of `len` bytes with unspecified contents.
    fn take(self: &Arc<Self>, len: usize) -> AlignedBuf {
        let capacity = capacity_for(len.max(granule()));
        let buf = self.reuse(capacity).unwrap_or_else(|| AlignedBuf::zeroed(capacity));
        self.lend(buf, len)
    }

    fn reuse(&self, capacity: usize) -> Option<AlignedBuf> {
        let mut kept = self.kept.lock();
        let place = kept.buffers.iter().rposition(|buf| buf.capacity == capacity)?;
        kept.bytes -= capacity;
        kept.buffers.remove(place)
    }

    fn lend(self: &Arc<Self>, mut buf: AlignedBuf, len: usize) -> AlignedBuf {
        assert!(len <= buf.capacity);
        buf.len = len;
        buf.home = Some(Arc::clone(self));
        buf
    }

    fn keep(&self, buf: AlignedBuf) {
        if buf.capacity > CACHED_MAX {
            return;
        }

        let mut kept = self.kept.lock();
        kept.bytes += buf.capacity;
        kept.buffers.push_back(buf);
        // Sizes that are no longer used make room for the others.
        while kept.bytes > CACHED_MAX {
            let oldest = kept.buffers.pop_front().expect("the bytes belong to buffers");
            kept.bytes -= oldest.capacity;
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_size_that_overflows_is_refused() {
        for len in [usize::MAX, usize::MAX / 2 + 2, usize::MAX / 4 + 2] {
            let panic = std::panic::catch_unwind(|| aligned_bytes(len, |_| unreachable!())).unwrap_err();

            let expected = format!("an aligned buffer of {len} bytes exceeds the address space");
            assert_eq!(panic.downcast_ref(), Some(&expected));
        }
    }

    #[test]
    fn buffers_are_aligned_correctly_sized_and_reused() {
        let pool = Arc::new(Pool::default());
        for len in [0, 1, 4096, 4097, 131_072] {
            let mut buf = pool.take(len);
            assert_eq!((buf.len(), buf.as_ptr() as usize % ALIGN), (len, 0));
            buf.fill(7);
            let place = buf.as_ptr();
            drop(buf);
            assert_eq!(pool.take(len).as_ptr(), place);
        }
    }

    #[test]
    fn a_pool_keeps_no_more_than_its_limit() {
        let pool = Arc::new(Pool::default());
        let many: Vec<AlignedBuf> = (0..20).map(|_| pool.take(1 << 20)).collect();
        drop(many);
        assert_eq!(pool.kept.lock().buffers.len(), CACHED_MAX >> 20);
    }
}
