//! Locks, atomics, threads and clocks. They come from the environment, which a simulation or a loom model replaces.

pub(crate) use std::thread::panicking;

pub(crate) use kseg_io_backends::internal::env::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
pub(crate) use kseg_io_backends::internal::env::{Mutex, ProcessLocal, RwLock, is_simulated};

/// Types that loom does not replace. The model of `kseg-index` covers the words of an index.
pub(crate) mod real {
    pub(crate) use std::sync::OnceLock;
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
}
