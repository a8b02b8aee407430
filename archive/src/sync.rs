//! Clocks, random numbers, locks and threads, which follow a simulation. The crate runs on tokio, so it has no loom models.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kseg_io_backends::internal::env;
pub(crate) use kseg_io_backends::internal::env::{
    Condvar, Instant, JoinHandle, Mutex, Thread, current, is_simulated, park_timeout, sleep, spawn,
};

/// Returns a generator with a new seed.
pub(crate) fn rng() -> fastrand::Rng {
    fastrand::Rng::with_seed(env::random())
}
