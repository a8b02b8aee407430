//! A model's locks, with the signatures of parking_lot and `std`. The locks around their data are never contended.

use std::ops::{Deref, DerefMut};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use super::activity;
use super::clock::{deadline_after, elapsed};
use super::gate::{Gate, Hold, Mode};
use super::task::WaitList;
use super::threads::expires_early;

/// The guard of a lock.
#[derive(Debug)]
pub struct Guard<'a, G> {
    /// Dropped first, because the release of the gate can switch threads.
    data: G,
    _hold: Hold<'a>,
}

impl<G: Deref> Deref for Guard<'_, G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.data
    }
}

impl<G: DerefMut> DerefMut for Guard<'_, G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.data
    }
}

/// A mutex.
#[derive(Debug)]
pub struct Mutex<T> {
    gate: Gate,
    data: parking_lot::Mutex<T>,
}

/// The guard of a [`Mutex`].
#[derive(Debug)]
pub struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// `None` only while the lock is temporarily released.
    guard: Option<Guard<'a, parking_lot::MutexGuard<'a, T>>>,
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub fn new(value: T) -> Self {
        Mutex { gate: Gate::new(), data: parking_lot::Mutex::new(value) }
    }

    /// Waits for the lock.
    #[track_caller]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.guard(self.gate.hold(Mode::Exclusive))
    }

    /// Takes the lock if it is free.
    #[track_caller]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        Some(self.guard(self.gate.try_hold(Mode::Exclusive)?))
    }

    /// Returns the data of a mutex that no other thread can use.
    pub fn get_mut(&mut self) -> &mut T {
        self.data.get_mut()
    }

    /// Consumes the mutex, and returns its data.
    pub fn into_inner(self) -> T {
        self.data.into_inner()
    }

    fn guard<'a>(&'a self, hold: Hold<'a>) -> MutexGuard<'a, T> {
        MutexGuard { mutex: self, guard: Some(Guard { data: self.data.lock(), _hold: hold }) }
    }
}

impl<T: Default> Default for Mutex<T> {
    fn default() -> Self {
        Mutex::new(T::default())
    }
}

impl<T> MutexGuard<'_, T> {
    /// Runs `work` without the lock, and takes it again.
    pub fn unlocked<R>(this: &mut Self, work: impl FnOnce() -> R) -> R {
        this.guard = None;
        let result = work();
        *this = this.mutex.lock();
        result
    }

    /// Releases the lock. Loom tries each waiting thread as the next holder.
    pub fn unlock_fair(this: Self) {
        drop(this);
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.guard.as_ref().expect("the lock is held")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.guard.as_mut().expect("the lock is held")
    }
}

/// A reader-writer lock.
#[derive(Debug)]
pub struct RwLock<T> {
    gate: Gate,
    data: parking_lot::RwLock<T>,
}

impl<T> RwLock<T> {
    /// Creates an unlocked lock.
    pub fn new(value: T) -> Self {
        RwLock { gate: Gate::new(), data: parking_lot::RwLock::new(value) }
    }

    /// Waits for shared access.
    #[track_caller]
    pub fn read(&self) -> Guard<'_, parking_lot::RwLockReadGuard<'_, T>> {
        let hold = self.gate.hold(Mode::Shared);
        Guard { data: self.data.read(), _hold: hold }
    }

    /// Waits for exclusive access.
    #[track_caller]
    pub fn write(&self) -> Guard<'_, parking_lot::RwLockWriteGuard<'_, T>> {
        let hold = self.gate.hold(Mode::Exclusive);
        Guard { data: self.data.write(), _hold: hold }
    }

    /// Takes shared access if there is no writer.
    #[track_caller]
    pub fn try_read(&self) -> Option<Guard<'_, parking_lot::RwLockReadGuard<'_, T>>> {
        let hold = self.gate.try_hold(Mode::Shared)?;
        Some(Guard { data: self.data.read(), _hold: hold })
    }

    /// Takes exclusive access if the lock is free.
    #[track_caller]
    pub fn try_write(&self) -> Option<Guard<'_, parking_lot::RwLockWriteGuard<'_, T>>> {
        let hold = self.gate.try_hold(Mode::Exclusive)?;
        Some(Guard { data: self.data.write(), _hold: hold })
    }
}

impl<T: Default> Default for RwLock<T> {
    fn default() -> Self {
        RwLock::new(T::default())
    }
}

/// A condition variable for [`Mutex`].
#[derive(Debug, Default)]
pub struct Condvar {
    /// Never waited for. Its use makes loom try both orders of a wait and a notification.
    conflict: loom::sync::Condvar,
    waiting: WaitList,
}

impl Condvar {
    /// Releases the lock until a notification.
    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    /// Waits until `condition` is false.
    pub fn wait_while<T>(&self, guard: &mut MutexGuard<'_, T>, mut condition: impl FnMut(&mut T) -> bool) {
        while condition(guard) {
            self.wait(guard);
        }
    }

    /// Waits until `condition` is false, or for at most `timeout`.
    pub fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) {
        let started = elapsed();
        while condition(guard) && elapsed() - started < timeout {
            self.wait_for(guard, timeout - (elapsed() - started));
        }
    }

    /// Releases the lock until a notification, or for at most `timeout`.
    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        if expires_early(timeout) {
            return MutexGuard::unlocked(guard, || ());
        }

        activity::step(|| self.conflict.notify_all());
        self.waiting.wait(deadline_after(timeout), || guard.guard = None);
        *guard = guard.mutex.lock();
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        activity::step(|| self.conflict.notify_all());
        self.waiting.wake_all();
    }

    /// Wakes at least one waiting thread.
    pub fn notify_one(&self) {
        self.notify_all();
    }
}

/// A value that is set once, like [`std::sync::OnceLock`].
#[derive(Debug)]
pub struct OnceLock<T> {
    value: std::sync::OnceLock<T>,
    /// Makes each access visible to loom.
    access: loom::sync::Mutex<()>,
    /// Held while the value is created. A panic leaves it unset.
    creating: AssertUnwindSafe<Mutex<()>>,
    waiting: AssertUnwindSafe<WaitList>,
}

impl<T> OnceLock<T> {
    /// Creates an empty cell.
    pub fn new() -> Self {
        OnceLock {
            value: std::sync::OnceLock::new(),
            access: Default::default(),
            creating: Default::default(),
            waiting: Default::default(),
        }
    }

    /// Returns the value if it is set.
    pub fn get(&self) -> Option<&T> {
        activity::synchronize(&self.access);
        self.value.get()
    }

    /// Sets the value, or returns `value` if there is one already.
    pub fn set(&self, value: T) -> Result<(), T> {
        activity::synchronize(&self.access);
        self.value.set(value)?;
        self.waiting.wake_all();
        Ok(())
    }

    /// Returns the value, which only one caller creates.
    pub fn get_or_init(&self, create: impl FnOnce() -> T) -> &T {
        let _creating = self.creating.lock();
        if self.get().is_none() {
            drop(self.set(create()));
        }
        self.value.wait()
    }

    /// Blocks until the value is set.
    pub fn wait(&self) -> &T {
        while self.get().is_none() {
            self.waiting.wait(None, || ());
        }
        self.value.wait()
    }
}

impl<T> Default for OnceLock<T> {
    fn default() -> Self {
        OnceLock::new()
    }
}
