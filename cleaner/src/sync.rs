//! Locks, atomics and threads of this crate: the environment's, or loom's under `--cfg loom`, with one interface.

#[cfg(not(loom))]
mod imp {
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64};

    pub(crate) use kseg_io_backends::env::{Mutex, MutexGuard};

    #[derive(Debug, Default)]
    pub(crate) struct Condvar(kseg_io_backends::env::Condvar);

    impl Condvar {
        pub(crate) fn new() -> Self {
            Condvar(kseg_io_backends::env::Condvar::new())
        }

        pub(crate) fn wait<'a, T>(&self, mut guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
            self.0.wait(&mut guard);
            guard
        }

        pub(crate) fn wait_for<'a, T>(
            &self,
            mut guard: MutexGuard<'a, T>,
            limit: std::time::Duration,
        ) -> MutexGuard<'a, T> {
            self.0.wait_for(&mut guard, limit);
            guard
        }

        pub(crate) fn notify_all(&self) {
            self.0.notify_all();
        }
    }
}

#[cfg(loom)]
mod imp {
    pub(crate) use loom::sync::MutexGuard;
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64};

    #[derive(Debug)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Mutex(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().expect("a model does not poison")
        }
    }

    #[derive(Debug)]
    pub(crate) struct Condvar(loom::sync::Condvar);

    impl Condvar {
        pub(crate) fn new() -> Self {
            Condvar(loom::sync::Condvar::new())
        }

        pub(crate) fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
            self.0.wait(guard).expect("a model does not poison")
        }

        /// Waits until notified, because loom has no timeouts.
        pub(crate) fn wait_for<'a, T>(
            &self,
            guard: MutexGuard<'a, T>,
            _limit: std::time::Duration,
        ) -> MutexGuard<'a, T> {
            self.wait(guard)
        }

        pub(crate) fn notify_all(&self) {
            self.0.notify_all();
        }
    }
}

pub(crate) use imp::{AtomicBool, AtomicU64, Condvar, Mutex, MutexGuard};
pub(crate) use kseg_io_backends::env::{Instant, random, sleep};
pub(crate) use std::sync::atomic::Ordering;

/// A cleaner thread's handle. Loom models call the steps directly instead.
pub(crate) type JoinHandle = kseg_io_backends::env::JoinHandle<()>;

pub(crate) fn spawn(name: String, f: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle> {
    kseg_io_backends::env::spawn(&name, f)
}

/// Scoped threads and channels for a round. Loom models run no rounds, so these have no loom variant.
pub(crate) use crossbeam_channel::{Receiver, Sender, bounded};
pub(crate) use std::thread::{Scope, scope};

/// Spawns a named thread in `scope`. Fails in a simulation, which has no channels, so that the caller does the work itself.
pub(crate) fn spawn_scoped<'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    f: impl FnOnce() + Send + 'scope,
) -> std::io::Result<()> {
    if kseg_io_backends::env::is_simulated() {
        return Err(std::io::ErrorKind::Unsupported.into());
    }
    std::thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, f).map(drop)
}
