//! A lock-protected value with a version counter.
//!
//! A caller that caches the value can detect changes with one atomic load, and takes the lock only to refresh
//! its copy.

use std::ops::{Deref, DerefMut};

use crate::sync::{AtomicU64, Ordering, RwLock};

#[derive(Debug)]
pub(crate) struct Versioned<T> {
    version: AtomicU64,
    value: RwLock<T>,
}

impl<T> Versioned<T> {
    pub(crate) fn new(value: T) -> Self {
        Versioned { version: AtomicU64::new(0), value: RwLock::new(value) }
    }

    pub(crate) fn read(&self) -> impl Deref<Target = T> + '_ {
        self.value.read()
    }

    /// Locks the value for writing and increments the version, whether or not the value is then modified.
    pub(crate) fn write(&self) -> impl DerefMut<Target = T> + '_ {
        let value = self.value.write();
        // The lock excludes other writers, so no atomic increment is needed. Release: pairs with the load in
        // `version`.
        self.version.store(self.version.load(Ordering::Relaxed) + 1, Ordering::Release);
        value
    }

    /// Returns the number of writes so far. A copy made at the same version is current, apart from concurrent
    /// writes.
    ///
    /// To get the exact version of a value, call this while holding its lock.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        // Pairs with the store in `write`.
        self.version.load(Ordering::Acquire)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_writes_change_the_version() {
        let value = Versioned::new(1);
        let before = value.version();
        assert_eq!((*value.read(), value.version()), (1, before));
        *value.write() = 2;
        assert_eq!((*value.read(), value.version()), (2, before + 1));
        // A write lock counts even if the value is unchanged.
        drop(value.write());
        assert_eq!(value.version(), before + 2);
    }
}
