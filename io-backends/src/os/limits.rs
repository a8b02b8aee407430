//! Resource limits of the process.

use rustix::process::{Resource, getrlimit};

use crate::sync::{Ordering, real};

/// Returns how many descriptors the process may have open (`ulimit -n`), or `None` if there is no limit.
pub fn descriptor_limit() -> Option<u64> {
    #[cfg(feature = "simulation")]
    if crate::sync::env::is_simulated() {
        return Some(crate::sync::env::simulation::descriptor_limit());
    }
    getrlimit(Resource::Nofile).current
}

/// Returns whether maps of whole files could leave the application too little address space (`ulimit -v`).
pub(crate) fn is_address_space_limited() -> bool {
    usize::BITS < 64 || getrlimit(Resource::As).current.is_some()
}

/// A limit on the number of files in the process that use an optional resource.
#[derive(Debug)]
pub(crate) struct Slots {
    /// Relaxed, because it publishes no other data.
    free: real::AtomicU32,
}

/// One of the [`Slots`], until it is dropped.
#[derive(Debug)]
pub(crate) struct Slot(&'static Slots);

impl Slots {
    pub(crate) const fn new(count: u32) -> Slots {
        Slots { free: real::AtomicU32::new(count) }
    }

    pub(crate) fn take(&'static self) -> Option<Slot> {
        self.free.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1)).ok()?;
        Some(Slot(self))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.free.fetch_add(1, Ordering::Relaxed);
    }
}
