//! The clocks, random numbers, locks and threads of this crate. It has no loom models, because one thread makes all
//! decisions.
//!
//! Threads and channels do not follow a simulation. They serve librdkafka and token commands, which cannot run in one.

#[cfg(feature = "client")]
pub(crate) use std::sync::mpsc::Receiver;
pub(crate) use std::sync::mpsc::{RecvTimeoutError, channel};
pub(crate) use std::thread::Builder;
#[cfg(feature = "client")]
pub(crate) use std::thread::{JoinHandle, scope, sleep};

use kseg_io_backends::internal::env;
pub(crate) use kseg_io_backends::internal::env::{Condvar, Instant, Mutex, MutexGuard, ProcessLocal, now};

/// Returns a generator with a new seed.
pub(crate) fn rng() -> fastrand::Rng {
    fastrand::Rng::with_seed(env::random())
}
