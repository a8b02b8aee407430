//! Locks that follow a simulation.
//!
//! They exclude each other through parking_lot's locks in either case. A simulated thread only tries those, and waits in
//! the simulation, because blocking would stop all of its threads. Each acquisition is a point of preemption.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::lock_api::{self, GuardNoSend};

use super::world::{self, Event, is_simulated};

/// A mutex with parking_lot's interface.
pub type Mutex<T> = lock_api::Mutex<Raw<parking_lot::RawMutex>, T>;
/// The guard of a [`Mutex`].
pub type MutexGuard<'a, T> = lock_api::MutexGuard<'a, Raw<parking_lot::RawMutex>, T>;
/// A reader-writer lock with parking_lot's interface.
pub type RwLock<T> = lock_api::RwLock<Raw<parking_lot::RawRwLock>, T>;

/// A raw lock that a simulated thread can wait for.
pub struct Raw<L>(L);

impl<L> Raw<L> {
    fn acquire(&self, lock: impl Fn(&L), try_lock: impl Fn(&L) -> bool) {
        if !is_simulated() {
            return lock(&self.0);
        }

        world::preempt();
        while !try_lock(&self.0) {
            world::wait(Event::changed(self), None);
        }
    }

    fn release(&self, unlock: impl Fn(&L)) {
        let event = Event::changed(self);
        unlock(&self.0);

        if is_simulated() {
            world::notify(event);
        }
    }
}

impl<L> fmt::Debug for Raw<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raw").finish_non_exhaustive()
    }
}

// SAFETY: this lock is held exactly while the inner one is.
unsafe impl lock_api::RawMutex for Raw<parking_lot::RawMutex> {
    const INIT: Self = Raw(parking_lot::RawMutex::INIT);
    type GuardMarker = GuardNoSend;

    fn lock(&self) {
        self.acquire(|raw| raw.lock(), |raw| raw.try_lock());
    }

    fn try_lock(&self) -> bool {
        self.0.try_lock()
    }

    unsafe fn unlock(&self) {
        // SAFETY: the caller holds this lock, and therefore the inner one.
        self.release(|raw| unsafe { raw.unlock() });
    }
}

// SAFETY: this lock is held exactly while the inner one is, and in the same mode.
unsafe impl lock_api::RawRwLock for Raw<parking_lot::RawRwLock> {
    const INIT: Self = Raw(parking_lot::RawRwLock::INIT);
    type GuardMarker = GuardNoSend;

    fn lock_shared(&self) {
        self.acquire(|raw| raw.lock_shared(), |raw| raw.try_lock_shared());
    }

    fn try_lock_shared(&self) -> bool {
        self.0.try_lock_shared()
    }

    unsafe fn unlock_shared(&self) {
        // SAFETY: the caller holds this lock for reading, and therefore the inner one.
        self.release(|raw| unsafe { raw.unlock_shared() });
    }

    fn lock_exclusive(&self) {
        self.acquire(|raw| raw.lock_exclusive(), |raw| raw.try_lock_exclusive());
    }

    fn try_lock_exclusive(&self) -> bool {
        self.0.try_lock_exclusive()
    }

    unsafe fn unlock_exclusive(&self) {
        // SAFETY: the caller holds this lock for writing, and therefore the inner one.
        self.release(|raw| unsafe { raw.unlock_exclusive() });
    }
}

/// A condition variable for [`Mutex`].
#[derive(Debug, Default)]
pub struct Condvar {
    /// Changed under `lock`. A waiter reads it under its own mutex, which orders it before the notifier's change.
    notifications: AtomicU64,
    lock: std::sync::Mutex<()>,
    changed: std::sync::Condvar,
}

impl Condvar {
    /// Releases the lock until a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    /// Releases the lock until a notification, or for at most `timeout`.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        let seen = self.notifications.load(Ordering::Relaxed);
        MutexGuard::unlocked(guard, || self.wait_after(seen, timeout));
    }

    fn wait_after(&self, seen: u64, timeout: Duration) {
        if is_simulated() {
            // Unlocking does not switch threads, so no notification has been missed.
            return world::wait(Event::changed(self), Some(timeout));
        }

        let lock = self.lock.lock().expect("nothing panics under this lock");
        let is_unchanged = |_: &mut ()| self.notifications.load(Ordering::Relaxed) == seen;
        drop(self.changed.wait_timeout_while(lock, timeout, is_unchanged));
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        if is_simulated() {
            return world::notify(Event::changed(self));
        }

        let _lock = self.lock.lock();
        self.notifications.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_all();
    }
}

/// A value that is set once, like [`std::sync::OnceLock`].
#[derive(Debug)]
pub struct OnceLock<T> {
    value: std::sync::OnceLock<T>,
    /// Held while the value is created. A panic leaves it unset.
    creating: std::panic::AssertUnwindSafe<Mutex<()>>,
}

impl<T> OnceLock<T> {
    /// Creates an empty cell.
    pub fn new() -> Self {
        OnceLock { value: std::sync::OnceLock::new(), creating: Default::default() }
    }

    /// Returns the value if it is set.
    pub fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// Sets the value, or returns `value` if there is one already.
    pub fn set(&self, value: T) -> Result<(), T> {
        if is_simulated() {
            world::preempt();
            world::notify(Event::changed(&self.value));
        }
        self.value.set(value)
    }

    /// Returns the value, which only one caller creates.
    pub fn get_or_init(&self, create: impl FnOnce() -> T) -> &T {
        let _creating = self.creating.lock();
        if self.get().is_none() {
            drop(self.set(create()));
        }
        self.wait()
    }

    /// Blocks until the value is set.
    pub fn wait(&self) -> &T {
        while is_simulated() && self.get().is_none() {
            world::wait(Event::changed(&self.value), None);
        }
        self.value.wait()
    }
}

impl<T> Default for OnceLock<T> {
    fn default() -> Self {
        OnceLock::new()
    }
}
