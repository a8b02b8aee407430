//! Locks, atomics, threads and clocks. They come from the environment, which a simulation or a loom model replaces.

pub(crate) use kseg_io_backends::internal::env::atomic::{AtomicBool, AtomicU64, Ordering};
pub(crate) use kseg_io_backends::internal::env::{
    Condvar, Instant, Mutex, MutexGuard, note_drop, note_drops, random, sleep,
};

/// A cleaner thread's handle.
pub(crate) type JoinHandle = kseg_io_backends::internal::env::JoinHandle<()>;

pub(crate) fn spawn(name: String, f: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle> {
    kseg_io_backends::internal::env::spawn_job(&name, f)
}

/// Scoped threads and channels for a round.
pub(crate) use crossbeam_channel::{Receiver, Sender, bounded};
pub(crate) use std::thread::{Scope, scope};

/// Spawns a named thread in `scope`. Fails in a simulation or a loom model, so that the caller does the work itself.
pub(crate) fn spawn_scoped<'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    f: impl FnOnce() + Send + 'scope,
) -> std::io::Result<()> {
    if !kseg_io_backends::internal::env::is_system() {
        return Err(std::io::ErrorKind::Unsupported.into());
    }
    std::thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, f).map(drop)
}
