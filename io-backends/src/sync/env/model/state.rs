//! Clocks, random numbers, statics and thread-local values that are reset for each interleaving.

use std::any::TypeId;
use std::cell::Cell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Deref;
use std::sync::Arc;
use std::thread::LocalKey;
use std::time::{Duration, SystemTime};

use super::task::Task;
use super::{clock, world};

/// Returns `false`, because a model cannot contain a simulation.
pub fn is_simulated() -> bool {
    false
}

/// Panics, because the caller needs the operating system. A bare `loom::model` is left to manage that itself.
#[track_caller]
pub(crate) fn require_system(advice: std::fmt::Arguments<'_>) {
    assert!(!world::with(|world| world.is_checked), "kseg was built with `--cfg loom`: {advice}");
}

/// Returns the wall-clock time. Each reading differs, so that a changed file has another time.
pub fn now() -> SystemTime {
    world::with(|world| world.clock.tick(Duration::from_nanos(1)))
}

pub(in crate::sync::env) fn virtual_time() -> Option<Duration> {
    Some(clock::elapsed())
}

/// Returns the next number of a sequence that is the same in each interleaving.
pub fn random() -> u64 {
    world::with(|world| {
        world.random_count += 1;
        BuildHasherDefault::<DefaultHasher>::new().hash_one(world.random_count)
    })
}

/// A static value that is created on first use in each interleaving.
#[derive(Debug)]
pub struct ProcessLocal<T>(fn() -> T);

impl<T: Send + Sync> ProcessLocal<T> {
    /// Creates a value that `create` initializes. That function must not block.
    pub const fn new(create: fn() -> T) -> Self {
        ProcessLocal(create)
    }

    /// Returns the value.
    pub fn get(&'static self) -> impl Deref<Target = T> {
        let address = std::ptr::from_ref(self).addr();
        let known = world::with(|world| world.statics.iter().find(|(other, _)| *other == address).cloned());
        if let Some((_, value)) = known {
            return value.downcast().expect("a static has one type");
        }

        let value = Arc::new((self.0)());
        world::with(|world| world.statics.push((address, value.clone())));
        value
    }
}

/// Calls `work` with the calling thread's value of this type, which starts as the default. Calls must not be nested.
pub fn with_local<T: Default + Send, R>(
    _key: &'static LocalKey<Cell<T>>,
    work: impl FnOnce(&Cell<T>) -> R,
) -> R {
    let task = Task::current();
    let known = task.own.lock().locals.remove(&TypeId::of::<T>());
    let value = known.unwrap_or_else(|| Box::new(Cell::<T>::default()));

    let result = work(value.downcast_ref().expect("the key is the value's type"));
    task.own.lock().locals.insert(TypeId::of::<T>(), value);
    result
}
