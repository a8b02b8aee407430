//! The crate's locks, atomics and threads: from [`env`] normally, and from loom under
//! `cfg(loom)`.
//!
//! Other modules use only `Arc` from `std::sync`, because loom's `Arc` cannot hold trait objects.
//!
//! The types in [`real`] are never replaced. They are for memory-mapped words and process-wide tables, which
//! no model uses.

#[cfg(not(loom))]
mod imp {
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

    /// Locks for the inside of a disk in memory. A simulation does not switch threads at them, so each call is atomic.
    pub(crate) use parking_lot::{Mutex as DiskMutex, RwLock as DiskRwLock};

    #[cfg(feature = "testing")]
    pub(crate) use super::env::sleep;
    pub(crate) use super::env::{Condvar, Mutex, MutexGuard, RwLock, Thread, current, now, park, yield_now};

    /// Runs `work` without the lock that `guard` holds, and takes it again.
    pub(crate) fn unlocked<'a, T, R>(
        _mutex: &'a Mutex<T>,
        guard: &mut MutexGuard<'a, T>,
        work: impl FnOnce() -> R,
    ) -> R {
        MutexGuard::unlocked(guard, work)
    }

    /// Runs `job` on the lazily started background pool, or on the calling thread if no thread can be
    /// spawned.
    pub(crate) fn in_background(disk: super::DiskId, job: impl FnOnce() + Send + 'static) {
        repeat_in_background(disk, super::pool::once(job));
    }

    /// Runs `job` in the background until it returns `false`, requeueing it after each run.
    pub(crate) fn repeat_in_background(disk: super::DiskId, job: impl FnMut() -> bool + Send + 'static) {
        super::pool::INTERNAL.run(disk, Box::new(job));
    }
}

mod disk;
pub mod env;
#[allow(unsafe_code, reason = "registers a fork handler")]
pub(crate) mod fork;
#[cfg(not(loom))]
mod pool;
mod priority;

/// Runs blocking I/O on a process-wide pool of at most 64 threads, which start on demand and exit when idle.
/// There are fewer if `ulimit -n` is below 1,024. The jobs of logs and stores have such a pool for each disk.
///
/// `job` returns `true` to run again after the jobs that are already queued. It runs on the calling thread if no
/// thread can be spawned. A job must not wait for another job that has not started.
pub fn spawn_blocking(job: impl FnMut() -> bool + Send + 'static) {
    #[cfg(not(loom))]
    pool::CALLERS.run(DiskId::current(), Box::new(job));
    #[cfg(loom)]
    repeat_in_background(DiskId::current(), job);
}

/// Runs `work` on the caller's thread and on up to `threads - 1` others, and returns the results. Loom models use none.
pub(crate) fn on_threads<T: Send>(threads: usize, work: impl Fn() -> T + Sync) -> Vec<T> {
    env::on_threads(if cfg!(loom) { 1 } else { threads }, &work)
}

/// Repeats a writeback job until it returns `false`. Jobs of the other pools wait for these, so they have their own.
pub(crate) fn repeat_write_back(disk: DiskId, job: impl FnMut() -> bool + Send + 'static) {
    #[cfg(not(loom))]
    pool::WRITEBACK.run(disk, Box::new(job));
    #[cfg(loom)]
    repeat_in_background(disk, job);
}

/// Runs `job` in the background after 30 to 32 ms. Returns `false` and drops it if no thread can be spawned.
#[cfg(not(loom))]
pub(crate) fn spawn_delayed(disk: DiskId, job: impl FnOnce() + Send + 'static) -> bool {
    const DELAY: std::time::Duration = std::time::Duration::from_millis(30);
    /// The timer's shortest sleep, which lets the jobs of many files share a wake-up.
    const TICK: std::time::Duration = std::time::Duration::from_millis(2);

    let due = env::Instant::now() + DELAY;
    let wait = move || {
        let left = due.saturating_duration_since(env::Instant::now());
        if !left.is_zero() {
            env::sleep(left.max(TICK));
        }
        pool::DELAYED.run(disk, Box::new(pool::once(job)));
    };
    pool::TIMER.try_run(DiskId::UNKNOWN, Box::new(pool::once(wait))).is_ok()
}

/// Refuses the job, because loom has no clock.
#[cfg(loom)]
pub(crate) fn spawn_delayed(_disk: DiskId, _job: impl FnOnce() + Send + 'static) -> bool {
    false
}

/// The kind of a short background job. Each kind has its own threads, so that it never waits behind another.
#[derive(Debug, Clone, Copy)]
pub(crate) enum JobKind {
    /// One write or sync, which waits only for the device.
    Write,
    /// One read, which waits only for the device.
    Read,
    /// A job that waits for reads and passes their bytes on to a task.
    Relay,
}

/// Runs a short job in the background. Jobs of the other pools wait for these.
pub(crate) fn spawn_job(kind: JobKind, disk: DiskId, job: impl FnOnce() + Send + 'static) {
    #[cfg(not(loom))]
    {
        let pool = match kind {
            JobKind::Write => &pool::DEVICE,
            JobKind::Read => &pool::READS,
            JobKind::Relay => &pool::RELAYS,
        };
        pool.run(disk, Box::new(pool::once(job)));
    }
    #[cfg(loom)]
    {
        let _ = kind;
        in_background(disk, job);
    }
}

#[cfg(loom)]
mod imp {
    use std::ops::{Deref, DerefMut};

    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
    pub(crate) use loom::thread::{Thread, current, park, yield_now};

    pub(crate) use self::{Mutex as DiskMutex, RwLock as DiskRwLock};

    /// Returns a counter as the time, because loom has no clock.
    pub(crate) fn now() -> std::time::SystemTime {
        static COUNT: super::real::AtomicU64 = super::real::AtomicU64::new(0);
        let count = COUNT.fetch_add(1, super::Ordering::Relaxed);
        std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(count)
    }

    /// Yields instead of sleeping, because loom has no clock.
    #[cfg(feature = "testing")]
    pub(crate) fn sleep(_time: std::time::Duration) {
        loom::thread::yield_now();
    }

    /// Runs `work` without the lock that `guard` holds, and takes it again.
    pub(crate) fn unlocked<'a, T, R>(
        mutex: &'a Mutex<T>,
        guard: &mut MutexGuard<'a, T>,
        work: impl FnOnce() -> R,
    ) -> R {
        guard.0 = None;
        let result = work();
        *guard = mutex.lock();
        result
    }

    /// Runs `job` on a thread of its own.
    pub(crate) fn in_background(_disk: super::DiskId, job: impl FnOnce() + Send + 'static) {
        // The size is in words. The default is too small for a debug build.
        loom::thread::Builder::new().stack_size(1 << 17).spawn(job).expect("loom threads always start");
    }

    /// Runs `job` on a new thread until it returns `false`.
    pub(crate) fn repeat_in_background(disk: super::DiskId, mut job: impl FnMut() -> bool + Send + 'static) {
        in_background(disk, move || while job() {});
    }

    /// loom's mutex with parking_lot's signatures.
    #[derive(Debug)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    /// A mutex guard. Empty only while the lock is temporarily released.
    #[derive(Debug)]
    pub(crate) struct MutexGuard<'a, T>(Option<loom::sync::MutexGuard<'a, T>>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            MutexGuard(Some(self.0.lock().expect("loom's mutex is not poisoned")))
        }

        pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
            self.0.try_lock().ok().map(|guard| MutexGuard(Some(guard)))
        }
    }

    impl<T: Default> Default for Mutex<T> {
        fn default() -> Self {
            Self::new(T::default())
        }
    }

    impl<T> Deref for MutexGuard<'_, T> {
        type Target = T;

        fn deref(&self) -> &T {
            self.0.as_ref().expect("the guard is held")
        }
    }

    impl<T> DerefMut for MutexGuard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            self.0.as_mut().expect("the guard is held")
        }
    }

    /// loom's condition variable with parking_lot's signatures.
    #[derive(Debug)]
    pub(crate) struct Condvar(loom::sync::Condvar);

    impl Condvar {
        pub(crate) fn new() -> Self {
            Self(loom::sync::Condvar::new())
        }

        pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
            let held = guard.0.take().expect("the guard is held");
            guard.0 = Some(self.0.wait(held).expect("loom's mutex is not poisoned"));
        }

        pub(crate) fn notify_all(&self) {
            self.0.notify_all();
        }
    }

    /// loom's reader-writer lock with parking_lot's signatures.
    #[derive(Debug)]
    pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

    impl<T> RwLock<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::RwLock::new(value))
        }

        pub(crate) fn read(&self) -> loom::sync::RwLockReadGuard<'_, T> {
            self.0.read().expect("loom's lock is not poisoned")
        }

        pub(crate) fn write(&self) -> loom::sync::RwLockWriteGuard<'_, T> {
            self.0.write().expect("loom's lock is not poisoned")
        }
    }
}

pub use disk::DiskId;
pub(crate) use imp::*;
pub(crate) use priority::{Priority, priority};
pub use priority::{as_background, as_deferred};

/// Types for state shared with the kernel or the whole process. Neither loom nor a simulation replaces them.
pub(crate) mod real {
    pub(crate) use std::sync::atomic::{AtomicBool, fence};
    pub(crate) type RwLock<T> = parking_lot::RwLock<T>;
    pub(crate) type AtomicU32 = std::sync::atomic::AtomicU32;
    pub(crate) type AtomicU64 = std::sync::atomic::AtomicU64;
    pub(crate) type Mutex<T> = parking_lot::Mutex<T>;
    pub(crate) type MutexGuard<'a, T> = parking_lot::MutexGuard<'a, T>;
    pub(crate) type OnceLock<T> = std::sync::OnceLock<T>;
    pub(crate) type Condvar = parking_lot::Condvar;
    pub(crate) use std::thread::{sleep, yield_now};
    #[cfg(uring)]
    pub(crate) use std::{sync::mpsc, thread};
}

pub(crate) use std::sync::atomic::Ordering;
