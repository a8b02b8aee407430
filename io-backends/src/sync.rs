//! The crate's locks, atomics and threads, which come from [`env`].
//!
//! Other modules use only `Arc` from `std::sync`, because loom's `Arc` cannot hold trait objects.

mod disk;
pub mod env;
#[allow(unsafe_code, reason = "registers a fork handler")]
pub(crate) mod fork;
mod pool;
mod priority;
mod timers;

/// Runs blocking I/O on a process-wide pool of at most 64 threads, which start on demand and exit when idle.
/// There are fewer if `ulimit -n` is below 1,024. The jobs of logs and stores have such a pool for each disk.
///
/// `job` returns `true` to run again after the jobs that are already queued. It runs on the calling thread if no
/// thread can be spawned. A job must not wait for another job that has not started.
pub fn spawn_blocking(job: impl FnMut() -> bool + Send + 'static) {
    JobClass::current().pool().run(DiskId::current(), Box::new(job));
}

/// Repeats a writeback job until it returns `false`. Jobs of the other pools wait for these, so they have their own.
pub(crate) fn repeat_write_back(disk: DiskId, job: impl FnMut() -> bool + Send + 'static) {
    pool::WRITEBACK.run(disk, Box::new(job));
}

/// Runs `job` in the background after 30 to 32 ms. Returns `false` and drops it if no thread can be spawned.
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

/// The kind of a short background job. Each kind has its own threads, so that it never waits behind another.
#[derive(Debug, Clone, Copy)]
pub(crate) enum JobKind {
    /// One write or sync, which waits only for the device.
    Write,
    /// One read, which waits only for the device.
    Read,
    /// A job that waits for reads and passes their bytes on to a task.
    Relay,
    /// The destructor of a caller's buffer, which can wait for anything. No job waits for it.
    Destructor,
}

/// Runs a short job in the background. Jobs of the other pools wait for these.
pub(crate) fn spawn_job(kind: JobKind, disk: DiskId, job: impl FnOnce() + Send + 'static) {
    let pool = match kind {
        JobKind::Write if gives_way() || pool::is_unawaited_thread() => &pool::UNAWAITED_DEVICE,
        JobKind::Write => &pool::DEVICE,
        JobKind::Read => &pool::READS,
        JobKind::Relay => &pool::RELAYS,
        JobKind::Destructor => &pool::DESTRUCTORS,
    };
    pool.run(disk, Box::new(pool::once(job)));
}

/// Runs `job` on the lazily started background pool, or on the calling thread if no thread can be spawned.
pub(crate) fn in_background(disk: DiskId, job: impl FnOnce() + Send + 'static) {
    repeat_in_background(disk, pool::once(job));
}

/// Runs `job` in the background until it returns `false`, requeueing it after each run.
pub(crate) fn repeat_in_background(disk: DiskId, job: impl FnMut() -> bool + Send + 'static) {
    pool::INTERNAL.run(disk, Box::new(job));
}

pub use disk::DiskId;
pub(crate) use env::atomic::{AtomicBool, AtomicU32, AtomicU64};
pub(crate) use env::sleep;
pub(crate) use env::{Condvar, Mutex, MutexGuard, RwLock, Thread, current, now, on_threads, park, yield_now};
pub(crate) use fork::PerProcess;
pub use pool::JobClass;
pub(crate) use priority::{Priority, priority};
pub use priority::{as_background, as_deferred, as_foreground, gives_way, set_urgency, urgency};
pub use timers::{SerialTimers, Timers};
/// Locks for the inside of a disk in memory. A simulation does not switch threads at them, so each call is atomic.
pub(crate) use unsimulated::{Mutex as DiskMutex, RwLock as DiskRwLock};

/// Types that loom replaces, but a simulation does not.
pub(crate) mod unsimulated {
    #[cfg(all(uring, not(loom)))]
    pub(crate) use std::thread::{Thread, current, park};
    #[cfg(not(loom))]
    pub(crate) use {
        parking_lot::{Condvar, Mutex, MutexGuard, RwLock},
        std::thread::sleep,
        std::time::Instant,
    };

    #[cfg(loom)]
    pub(crate) use super::env::*;
}

/// Types for state shared with the kernel or the whole process. Neither loom nor a simulation replaces them.
pub(crate) mod real {
    pub(crate) use std::sync::atomic::{AtomicBool, fence};
    pub(crate) type RwLock<T> = parking_lot::RwLock<T>;
    pub(crate) type AtomicU32 = std::sync::atomic::AtomicU32;
    pub(crate) type AtomicU64 = std::sync::atomic::AtomicU64;
    pub(crate) type Mutex<T> = parking_lot::Mutex<T>;
    pub(crate) type OnceLock<T> = std::sync::OnceLock<T>;
    pub(crate) use std::thread::{sleep, yield_now};
    #[cfg(uring)]
    pub(crate) use std::{sync::mpsc, thread};
}

pub(crate) use std::sync::atomic::Ordering;
