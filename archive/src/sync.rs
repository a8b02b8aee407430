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

/// Maps `items` on up to `threads` threads, including the caller's. The results are in the same order.
pub(crate) fn try_map<T: Sync, R: Send, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let rest = Mutex::new(items.iter().enumerate());
    let some = || {
        let taken = std::iter::from_fn(|| rest.lock().next());
        taken.map(|(index, item)| Ok((index, work(item)?))).collect::<Result<Vec<_>, E>>()
    };

    let mut results = Vec::with_capacity(items.len());
    for part in env::on_threads(threads.min(items.len()), &some) {
        results.extend(part?);
    }
    results.sort_unstable_by_key(|(index, _)| *index);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
