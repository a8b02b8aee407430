//! Loom's atomics. The common operations count as activity.

use std::ops::Deref;
pub use std::sync::atomic::Ordering;

use super::activity::step;

macro_rules! atomic {
    ($name:ident, $value:ty: $($update:ident),*) => {
        /// The atomic of this name in loom.
        #[derive(Debug, Default)]
        pub struct $name(loom::sync::atomic::$name);

        #[expect(missing_docs, reason = "these are the methods of `std`")]
        impl $name {
            #[track_caller]
            pub fn new(value: $value) -> Self {
                $name(loom::sync::atomic::$name::new(value))
            }

            pub fn load(&self, order: Ordering) -> $value {
                step(|| self.0.load(order))
            }

            pub fn store(&self, value: $value, order: Ordering) {
                step(|| self.0.store(value, order));
            }

            $(pub fn $update(&self, value: $value, order: Ordering) -> $value {
                step(|| self.0.$update(value, order))
            })*
        }

        impl Deref for $name {
            type Target = loom::sync::atomic::$name;

            fn deref(&self) -> &Self::Target {
                super::activity::note_effect();
                &self.0
            }
        }
    };
}

atomic!(AtomicBool, bool: swap);
atomic!(AtomicI64, i64: swap, fetch_add, fetch_sub, fetch_max);
atomic!(AtomicU32, u32: swap, fetch_add, fetch_sub, fetch_max);
atomic!(AtomicU64, u64: swap, fetch_add, fetch_sub, fetch_max);
atomic!(AtomicUsize, usize: swap, fetch_add, fetch_sub, fetch_max);
