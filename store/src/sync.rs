//! Locks, atomics, threads and clocks. They come from the environment, which a simulation or a loom model replaces.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use kseg_io_backends::internal::env;
pub(crate) use kseg_io_backends::internal::env::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
pub(crate) use kseg_io_backends::internal::env::{
    Condvar, Instant, Mutex, MutexGuard, OnceLock, current, expires_early, note_drops, on_threads, random,
    sleep, with_local, yield_now,
};

/// A mutex for a static table that is never held across a wait. Loom and the simulation do not see it.
pub(crate) type StaticMutex<T> = parking_lot::Mutex<T>;

/// The address of a waker whose thread has nothing else to do.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct BlockedWaker(Option<usize>);

impl BlockedWaker {
    fn of(waker: &Waker) -> BlockedWaker {
        BlockedWaker(Some(waker.data().addr()))
    }
}

thread_local! {
    static BLOCKED: Cell<BlockedWaker> = const { Cell::new(BlockedWaker(None)) };
}

/// Returns whether [`block_on`] is polling. The future may then do its work itself, instead of waiting for another thread.
pub(crate) fn may_block(context: &Context<'_>) -> bool {
    with_local(&BLOCKED, Cell::get) == BlockedWaker::of(context.waker())
}

/// Polls on this thread until `poll` is ready. It is also called when `timeout` expires, and its flag is set from then on.
pub(crate) fn poll_with_timeout<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>, bool) -> Poll<T>,
) -> T {
    let started = Instant::now();
    let waker = Waker::from(Arc::new(ThreadWaker(env::current())));
    loop {
        let left = timeout.saturating_sub(started.elapsed());
        match poll(&mut Context::from_waker(&waker), left.is_zero()) {
            Poll::Ready(output) => return output,
            Poll::Pending if left.is_zero() || timeout == Duration::MAX => env::park(),
            Poll::Pending => env::park_timeout(left),
        }
    }
}

/// Starts a detached thread.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    env::spawn_job(name, work).map(drop)
}

/// Calls `work` for each item on up to `threads` threads. Returns an error if any call fails.
pub(crate) fn try_for_each<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let next = AtomicUsize::new(0);
    // Relaxed: the counter only hands out distinct indexes.
    let some = || std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed))).try_for_each(&work);
    env::on_threads(threads.min(items.len()), &some).into_iter().collect()
}

struct ThreadWaker(env::Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks the calling thread until `future` completes.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    struct Restore(BlockedWaker);

    impl Drop for Restore {
        fn drop(&mut self) {
            with_local(&BLOCKED, |blocked| blocked.set(self.0));
        }
    }

    let waker = Waker::from(Arc::new(ThreadWaker(env::current())));
    let _restore = Restore(with_local(&BLOCKED, |blocked| blocked.replace(BlockedWaker::of(&waker))));

    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => env::park(),
        }
    }
}

/// Calls `work` and returns whether it has panicked.
#[inline(always)]
pub(crate) fn panics(work: impl FnOnce()) -> bool {
    env::unless_panics(work).is_none()
}

/// Wakes tasks. A waker that panics affects neither the caller nor the other tasks.
pub(crate) fn wake_all(wakers: Vec<Waker>) {
    for waker in wakers {
        if panics(|| waker.wake()) {
            tracing::error!("a task's waker panicked");
        }
    }
}
