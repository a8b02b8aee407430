//! Locks, atomics and threads. They come from the environment, which a simulation or a loom model replaces.

pub(crate) use kseg_io_backends::internal::env;
pub(crate) use kseg_io_backends::internal::env::Mutex;
pub(crate) use kseg_io_backends::internal::env::atomic::{AtomicU64, AtomicUsize, Ordering};
pub(crate) use kseg_log::internal::repair::for_each;
