//! Random numbers, statics and thread-local values that follow a simulation.

use std::any::{Any, TypeId};
use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::thread::LocalKey;

pub use super::world::is_simulated;
use super::{system, world};

/// Returns a random number.
pub fn random() -> u64 {
    if is_simulated() { world::with(|world| world.rng.u64(..)) } else { system::random() }
}

/// A static value that is created on first use. Each simulated process has its own.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    create: fn() -> T,
    real: OnceLock<Arc<T>>,
}

impl<T: Send + Sync> ProcessLocal<T> {
    /// Creates a value that `create` initializes. That function must not block.
    pub const fn new(create: fn() -> T) -> Self {
        ProcessLocal { create, real: OnceLock::new() }
    }

    /// Returns the value of the calling process.
    pub fn get(&'static self) -> impl Deref<Target = T> {
        if !is_simulated() {
            return Arc::clone(self.real.get_or_init(|| Arc::new((self.create)())));
        }

        let address = std::ptr::from_ref(self).addr();
        let process = world::with(|world| Arc::clone(world.process()));
        let mut statics = process.statics.lock();
        if let Some((_, value)) = statics.iter().find(|(known, _)| *known == address) {
            return Arc::clone(value).downcast().expect("a static has one type");
        }

        let value = Arc::new((self.create)());
        statics.push((address, value.clone()));
        value
    }
}

/// Calls `work` with the calling thread's value of `key`, or with a default value while the thread exits.
///
/// A simulated thread has one value for each type, which starts as the default.
pub fn with_local<T: Default, R>(key: &'static LocalKey<Cell<T>>, work: impl FnOnce(&Cell<T>) -> R) -> R {
    if !is_simulated() {
        return system::with_local(key, work);
    }

    let value: Rc<dyn Any> = world::with(|world| {
        let slot = world.this_thread().locals.entry(TypeId::of::<T>());
        Rc::clone(slot.or_insert_with(|| Rc::new(Cell::<T>::default())))
    });
    work(value.downcast_ref().expect("the key is the value's type"))
}
