//! Counts of the I/O that the process has sent through io_uring, and of its system calls on open files.

use crate::sync::Ordering;
use crate::sync::real::AtomicU64;

/// Relaxed, because they publish no other data.
static RING_OPERATIONS: AtomicU64 = AtomicU64::new(0);
static RING_CALLS: AtomicU64 = AtomicU64::new(0);
static REGISTERED_WRITES: AtomicU64 = AtomicU64::new(0);
static RING_WAKES: AtomicU64 = AtomicU64::new(0);
static SYNC_CALLS: AtomicU64 = AtomicU64::new(0);
static OTHER_CALLS: AtomicU64 = AtomicU64::new(0);

/// The work of all backends in this process since it started. Subtract two readings to measure a workload.
///
/// Linux counts the `read` and `write` system calls itself, in `/proc/self/io`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Activity {
    /// The number of reads, writes and syncs that were submitted to io_uring.
    pub ring_operations: u64,
    /// The number of `io_uring_enter` calls.
    pub ring_calls: u64,
    /// The number of `fsync` and `fdatasync` calls.
    pub sync_calls: u64,
    /// The number of calls on open files that allocate, resize, start writeback, give a hint, or query the length or the
    /// page cache.
    pub other_calls: u64,
    /// The number of writes from buffers that are registered with a ring. It stays 0 if the kernel refuses to register them.
    pub registered_writes: u64,
    /// The number of `write` calls that woke the thread of a ring. Linux counts them with the writes to files.
    pub ring_wakes: u64,
}

impl Activity {
    /// Returns the current counts.
    pub fn now() -> Activity {
        Activity {
            ring_operations: RING_OPERATIONS.load(Ordering::Relaxed),
            ring_calls: RING_CALLS.load(Ordering::Relaxed),
            sync_calls: SYNC_CALLS.load(Ordering::Relaxed),
            other_calls: OTHER_CALLS.load(Ordering::Relaxed),
            registered_writes: REGISTERED_WRITES.load(Ordering::Relaxed),
            ring_wakes: RING_WAKES.load(Ordering::Relaxed),
        }
    }
}

pub(crate) fn count_ring_operation() {
    RING_OPERATIONS.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn count_ring_call() {
    RING_CALLS.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn count_sync_call() {
    SYNC_CALLS.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn count_other_calls(count: u64) {
    OTHER_CALLS.fetch_add(count, Ordering::Relaxed);
}

pub(crate) fn count_registered_write() {
    REGISTERED_WRITES.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn count_ring_wake() {
    RING_WAKES.fetch_add(1, Ordering::Relaxed);
}
