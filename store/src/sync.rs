//! Locks, atomics, threads and clocks. These come from the environment, or from loom under `--cfg loom`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
pub(crate) use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

pub(crate) use imp::{AtomicBool, AtomicU64, AtomicUsize, Mutex, MutexGuard, OnceLock};
use kseg_io_backends::env;
pub(crate) use kseg_io_backends::env::{Instant, random, sleep, with_local, yield_now};

/// Polls on this thread until `poll` is ready. It is also called when `timeout` expires, and its flag is set from then on.
///
/// In a loom model, only a timeout of zero expires.
pub(crate) fn poll_with_timeout<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>, bool) -> Poll<T>,
) -> T {
    let started = Instant::now();
    let thread = Arc::new(ThreadWaker(imp::Parker::new()));
    let waker = Waker::from(Arc::clone(&thread));
    loop {
        let left = if cfg!(loom) { timeout } else { timeout.saturating_sub(started.elapsed()) };
        match poll(&mut Context::from_waker(&waker), left.is_zero()) {
            Poll::Ready(output) => return output,
            Poll::Pending if cfg!(loom) || left.is_zero() || timeout == Duration::MAX => thread.0.wait(),
            Poll::Pending => env::park_timeout(left),
        }
    }
}

/// A mutex for a static table that is never held across a wait. Loom and the simulation do not see it.
pub(crate) type StaticMutex<T> = parking_lot::Mutex<T>;

#[cfg(not(loom))]
mod imp {
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

    use kseg_io_backends::env;
    pub(crate) use kseg_io_backends::env::{Mutex, MutexGuard, OnceLock};

    pub(super) struct Parker(env::Thread);

    impl Parker {
        pub(super) fn new() -> Self {
            Parker(env::current())
        }

        pub(super) fn wait(&self) {
            env::park();
        }

        pub(super) fn notify(&self) {
            self.0.unpark();
        }
    }
}

#[cfg(loom)]
mod imp {
    pub(crate) use loom::sync::MutexGuard;
    pub(super) use loom::sync::Notify as Parker;
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

    /// `std::sync::OnceLock`, with each access visible to loom.
    #[derive(Debug)]
    pub(crate) struct OnceLock<T>(std::sync::OnceLock<T>, Mutex<()>, loom::sync::Condvar);

    impl<T> OnceLock<T> {
        pub(crate) fn new() -> Self {
            OnceLock(Default::default(), Mutex::new(()), Default::default())
        }

        pub(crate) fn get(&self) -> Option<&T> {
            let _guard = self.1.lock();
            self.0.get()
        }

        pub(crate) fn set(&self, value: T) -> Result<(), T> {
            let _guard = self.1.lock();
            self.2.notify_all();
            self.0.set(value)
        }

        pub(crate) fn wait(&self) -> &T {
            let mut guard = self.1.lock();
            while self.0.get().is_none() {
                guard = self.2.wait(guard).expect("a model does not poison");
            }
            self.0.wait()
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Mutex(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().expect("a model does not poison")
        }

        pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
            self.0.try_lock().ok()
        }
    }
}

/// Starts a detached thread.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    // The size is in words. Loom's default is too small for a debug build.
    #[cfg(loom)]
    return loom::thread::Builder::new().stack_size(1 << 17).name(name.to_owned()).spawn(work).map(drop);
    #[cfg(not(loom))]
    env::spawn(name, work).map(drop)
}

/// Calls `work` for each item on up to `threads` threads. Returns an error if any call fails.
pub(crate) fn try_for_each<T: Sync, E: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    if cfg!(loom) {
        return items.iter().try_for_each(work);
    }
    let next = AtomicUsize::new(0);
    // Relaxed: the counter only hands out distinct indexes.
    let some = || std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed))).try_for_each(&work);
    env::on_threads(threads.min(items.len()), &some).into_iter().collect()
}

struct ThreadWaker(imp::Parker);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify();
    }
}

/// Blocks the calling thread until `future` completes.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let thread = Arc::new(ThreadWaker(imp::Parker::new()));
    let waker = Waker::from(Arc::clone(&thread));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread.0.wait(),
        }
    }
}

/// Calls `work` and returns whether it has panicked.
#[inline(always)]
pub(crate) fn panics(work: impl FnOnce()) -> bool {
    // Loom reports a failed model by panicking.
    if cfg!(loom) {
        work();
        return false;
    }
    catch_unwind(AssertUnwindSafe(work)).is_err()
}

/// Wakes tasks. A waker that panics affects neither the caller nor the other tasks.
pub(crate) fn wake_all(wakers: Vec<Waker>) {
    for waker in wakers {
        if panics(|| waker.wake()) {
            tracing::error!("a task's waker panicked");
        }
    }
}
