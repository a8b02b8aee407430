//! The flag that makes a log read-only after an error.

use std::sync::Arc;
use std::{fmt, mem};

use crate::kafka::dir_shared::health::{WaitingReaders, wake_elsewhere};
use crate::kafka::partition::waiters::Waiters;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// A permanent flag, set by the first failed sync or partially applied change.
pub(crate) struct Fence {
    /// Set after `cause` is stored.
    set: AtomicBool,
    cause: Mutex<String>,
    /// The readers that would otherwise wait for records that cannot come.
    waiters: Arc<Waiters>,
}

impl Fence {
    pub(crate) fn new(waiters: Arc<Waiters>) -> Fence {
        Fence { set: AtomicBool::new(false), cause: Mutex::default(), waiters }
    }

    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        // Pairs with the Release in `set`, which publishes the cause.
        self.set.load(Ordering::Acquire)
    }

    /// Sets the fence, unless it is set already.
    pub(crate) fn set(&self, cause: &impl fmt::Display) {
        let mut first = self.cause.lock();
        // Relaxed: the flag is only written under the lock.
        if !self.set.load(Ordering::Relaxed) {
            *first = cause.to_string();
            self.set.store(true, Ordering::Release);
            drop(first);
            wake_elsewhere(self.waiters.take_all());
        }
    }

    /// Calls `change`, and sets the fence if it panics, because it may then be partially applied.
    #[inline]
    pub(crate) fn guarding<T>(&self, change: impl FnOnce() -> T) -> T {
        let guard = SetOnDrop(self);
        let result = change();
        mem::forget(guard);
        result
    }

    /// Returns the first error's message, or an empty string if the fence is not set.
    pub(crate) fn cause(&self) -> String {
        self.cause.lock().clone()
    }
}

struct SetOnDrop<'f>(&'f Fence);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.set(&"a change of the log panicked");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_keeps_the_first_cause() {
        let fence = Fence::new(Waiters::new(None));
        assert!(!fence.is_set());
        fence.set(&"one");
        fence.set(&"two");
        assert!(fence.is_set());
        assert_eq!(fence.cause(), "one");
    }
}
