//! The environment that the operating system provides.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
pub use std::sync::atomic;
use std::thread::{Builder, LocalKey};
use std::time::Duration;

#[cfg(not(feature = "simulation"))]
pub use self::unsimulated::*;

/// The items that a simulation replaces without using them.
#[cfg(not(feature = "simulation"))]
mod unsimulated {
    pub use std::sync::OnceLock;
    pub use std::thread::{JoinHandle, Thread, ThreadId, current, park, park_timeout, sleep, yield_now};
    pub use std::time::Instant;
    use std::time::SystemTime;

    pub use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

    /// Returns whether the calling thread belongs to a simulation.
    #[inline]
    pub fn is_simulated() -> bool {
        false
    }

    /// Returns the wall-clock time.
    #[inline]
    pub fn now() -> SystemTime {
        SystemTime::now()
    }

    /// A static value that is created on first use.
    #[derive(Debug)]
    pub struct ProcessLocal<T>(std::sync::LazyLock<T>);

    impl<T> ProcessLocal<T> {
        /// Creates a value that `create` initializes.
        pub const fn new(create: fn() -> T) -> Self {
            ProcessLocal(std::sync::LazyLock::new(create))
        }

        /// Returns the value.
        #[inline]
        pub fn get(&'static self) -> impl std::ops::Deref<Target = T> {
            &*self.0
        }
    }
}

/// Returns a random number, which comes from the seed of the standard library's hasher.
pub fn random() -> u64 {
    RandomState::new().hash_one(())
}

/// Starts a named thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<std::thread::JoinHandle<T>> {
    Builder::new().name(name.to_owned()).spawn(work)
}

/// Runs one task of a background thread. A loom model moves it to a thread of its own.
#[inline]
pub(crate) fn run_as_job(work: impl FnOnce() + Send + 'static) {
    work();
}

/// Makes the drop of a handle visible to loom.
#[inline]
pub fn note_drop() {}

/// Runs `work` on the calling thread and on up to `threads - 1` others. Returns the results, the caller's first.
pub fn on_threads<T: Send>(threads: usize, work: &(dyn Fn() -> T + Sync)) -> Vec<T> {
    std::thread::scope(|scope| {
        let others: Vec<_> =
            (1..threads).map_while(|_| Builder::new().spawn_scoped(scope, work).ok()).collect();
        let mut results = vec![work()];

        for other in others {
            results.push(other.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        results
    })
}

/// Calls `work` with the calling thread's value of `key`, or with a default value while the thread exits.
#[inline]
pub fn with_local<T: Default, R>(key: &'static LocalKey<Cell<T>>, work: impl FnOnce(&Cell<T>) -> R) -> R {
    match key.try_with(|_| ()) {
        Ok(()) => key.with(work),
        Err(_) => work(&Cell::default()),
    }
}

/// Calls `work`, and returns `None` if it panics. The panic hook has then printed the message.
#[inline(always)]
pub fn unless_panics<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// Returns whether a caller's time limit has passed without a wait. That happens only in a loom model.
///
/// A wait that consists of several sleeps or timers calls this first.
#[inline]
pub fn expires_early(_timeout: Duration) -> bool {
    false
}

/// Marks a feature that needs the operating system. A loom model panics with `advice`.
#[inline]
pub(crate) fn require_system(_advice: std::fmt::Arguments<'_>) {}
