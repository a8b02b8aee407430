//! Locks, the clock and random numbers. These come from the environment, and locks from loom under `--cfg loom`.

#[cfg(not(loom))]
pub(crate) use kseg_io_backends::env::{Condvar, Mutex, MutexGuard};
pub(crate) use kseg_io_backends::env::{Instant, random};

/// Releases the lock until `condvar` is notified.
#[cfg(not(loom))]
pub(crate) fn wait<'a, T>(condvar: &Condvar, mut guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
    condvar.wait(&mut guard);
    guard
}

#[cfg(loom)]
pub(crate) use loom::sync::{Condvar, MutexGuard};

#[cfg(loom)]
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

#[cfg(loom)]
impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Mutex(loom::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect("a model does not poison")
    }
}

#[cfg(loom)]
pub(crate) fn wait<'a, T>(condvar: &Condvar, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
    condvar.wait(guard).expect("a model does not poison")
}
