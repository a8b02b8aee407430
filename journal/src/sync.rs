//! Locks, atomics, threads and clocks. They come from the environment, which a simulation or a loom model replaces.

pub(crate) use kseg_io_backends::internal::env::{Condvar, Instant, Mutex, MutexGuard, OnceLock, random};
