//! Locks, atomics, threads and clocks. They come from the environment, which a simulation or a loom model replaces.

pub(crate) use kseg_io_backends::internal::env;
pub(crate) use kseg_io_backends::internal::env::atomic::{
    AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering,
};
pub(crate) use kseg_io_backends::internal::env::{
    Instant, Mutex, MutexGuard, RwLock, Thread, ThreadId, current, note_drop, note_drops, park, park_timeout,
    unless_panics, yield_now,
};

/// A cache of a pure computation. That cannot block or be preempted, so a model gains nothing from seeing it.
pub(crate) type PureCell<T> = std::sync::OnceLock<T>;

/// Runs `work` on every item using up to `threads` threads, including the caller's. Uses fewer if spawning
/// fails, or if `ulimit -n` leaves no room for their files.
pub fn for_each<T: Sync>(threads: usize, items: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let some = || {
        // Relaxed: the counter only hands out distinct indexes.
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(item);
        }
    };
    env::on_threads(within_descriptors(threads.min(items.len())), &some);
}

/// Limits `threads` so that their files take an eighth of the descriptors. With direct I/O, a thread holds four: two for a
/// segment, and two for an index.
fn within_descriptors(threads: usize) -> usize {
    const THREADS_MIN: usize = 2;
    if threads <= THREADS_MIN {
        return threads;
    }

    let room = kseg_io_backends::internal::descriptor_limit().unwrap_or(u64::MAX) / 8 / 4;
    usize::try_from(room).unwrap_or(usize::MAX).clamp(THREADS_MIN, threads)
}
