//! Locks, atomics, threads and clocks. These come from the environment, or from loom under `--cfg loom`.

#[cfg(not(loom))]
mod imp {
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};

    pub(crate) use kseg_io_backends::env::{
        Instant as Moment, Mutex, MutexGuard, RwLock, Thread, ThreadId, current, park, park_timeout,
        yield_now,
    };
}

#[cfg(loom)]
mod imp {
    pub(crate) use loom::sync::MutexGuard;
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
    pub(crate) use loom::thread::{Thread, ThreadId, current, park, yield_now};

    /// Yields, as if the timeout expired immediately.
    pub(crate) fn park_timeout(_time: std::time::Duration) {
        yield_now();
    }

    /// A stand-in for `Instant` that always reports a long elapsed time.
    #[derive(Clone, Copy, Debug)]
    pub(crate) struct Moment;

    impl Moment {
        pub(crate) fn now() -> Self {
            Moment
        }

        pub(crate) fn elapsed(&self) -> std::time::Duration {
            std::time::Duration::from_secs(3600)
        }

        pub(crate) fn duration_since(&self, _earlier: Moment) -> std::time::Duration {
            self.elapsed()
        }
    }

    #[derive(Debug)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T: Default> Default for Mutex<T> {
        fn default() -> Self {
            Mutex::new(T::default())
        }
    }

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Mutex(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
            self.0.lock().expect("a model does not poison")
        }

        pub(crate) fn try_lock(&self) -> Option<loom::sync::MutexGuard<'_, T>> {
            self.0.try_lock().ok()
        }
    }

    #[derive(Debug)]
    pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

    impl<T> RwLock<T> {
        pub(crate) fn new(value: T) -> Self {
            RwLock(loom::sync::RwLock::new(value))
        }

        pub(crate) fn read(&self) -> loom::sync::RwLockReadGuard<'_, T> {
            self.0.read().expect("a model does not poison")
        }

        pub(crate) fn write(&self) -> loom::sync::RwLockWriteGuard<'_, T> {
            self.0.write().expect("a model does not poison")
        }
    }
}

/// The channel to the scheduler thread. Loom models never start that thread, so there is no loom version.
pub(crate) use crossbeam_channel::{Sender, TryRecvError, unbounded};
pub(crate) use imp::*;
/// The items that loom does not replace, such as the scheduler's thread.
pub(crate) use kseg_io_backends::env;
pub(crate) use std::sync::atomic::Ordering;
/// A mutex for a static cache. Loom cannot reset statics, so there is no loom version.
pub(crate) type StaticMutex<T> = env::Mutex<T>;

/// Runs `work` on every item using up to `threads` threads, including the caller's. Uses fewer if spawning
/// fails, or if `ulimit -n` leaves no room for their files.
pub(crate) fn for_each<T: Sync>(threads: usize, items: &[T], work: impl Fn(&T) + Sync) {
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

    let room = kseg_io_backends::descriptor_limit().unwrap_or(u64::MAX) / 8 / 4;
    usize::try_from(room).unwrap_or(usize::MAX).clamp(THREADS_MIN, threads)
}

/// Calls `work`, and returns `None` if it panics. The panic hook has then printed the message.
pub(crate) fn unless_panics<T>(work: impl FnOnce() -> T) -> Option<T> {
    // Loom reports a failed model by panicking.
    if cfg!(loom) {
        return Some(work());
    }
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).ok()
}
