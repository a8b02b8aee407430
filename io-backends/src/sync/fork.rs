//! State that belongs to the threads of one process. A forked child inherits the memory, but not the threads.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Once, OnceLock};

/// Relaxed, because it changes only while the process has a single thread.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Returns a number that is one higher in a forked child than in its parent.
pub fn fork_depth() -> u32 {
    extern "C" fn count_fork() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        // SAFETY: the handler only increments an atomic, which is safe in the child of a process with threads.
        let error = unsafe { libc::pthread_atfork(None, None, Some(count_fork)) };
        assert_eq!(error, 0, "out of memory for a fork handler");
    });

    FORKS.load(Ordering::Relaxed)
}

/// A value that is created again in each forked child. The child never uses or drops its parent's value.
///
/// Not part of the stable API.
#[derive(Debug)]
pub(crate) struct PerProcess<T> {
    create: fn() -> T,
    value: OnceLock<T>,
    child: OnceLock<Box<PerProcess<T>>>,
}

impl<T> PerProcess<T> {
    /// Creates a value that `create` initializes on first use.
    pub(crate) const fn new(create: fn() -> T) -> Self {
        PerProcess { create, value: OnceLock::new(), child: OnceLock::new() }
    }

    /// Returns the value of the calling process.
    pub(crate) fn get(&self) -> &T {
        let mut own = self;
        for _ in 0..fork_depth() {
            own = own.child.get_or_init(|| Box::new(Self::new(self.create)));
        }
        own.value.get_or_init(self.create)
    }
}
