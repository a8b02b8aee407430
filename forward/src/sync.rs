//! The locks and threads of this crate. It has no loom models, because its work runs on one thread.

pub(crate) use std::thread::{Builder, JoinHandle};

pub(crate) use parking_lot::{Condvar, Mutex};
