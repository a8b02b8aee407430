//! Locks, atomics and threads. The crate runs on tokio, so it has no loom models.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
pub(crate) use std::thread::{Builder, JoinHandle, sleep};

pub(crate) use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
pub(crate) use parking_lot::{Condvar, Mutex};
