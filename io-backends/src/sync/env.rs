//! The environment of the storage crates: both clocks, random numbers, threads, locks, atomics and process-wide state.
//!
//! Each crate's `sync.rs` imports these from here.
//!
//! | Build | Items |
//! |---|---|
//! | Default | Those of `std` and parking_lot |
//! | The `simulation` feature | Each call checks whether its thread belongs to a simulation, and otherwise behaves the same |
//! | `--cfg loom` | Those of a loom model |
//!
//! This module is not part of the stable API.
#![cfg_attr(
    loom,
    allow(dead_code, unreachable_pub, unused_imports, reason = "loom replaces the other variants")
)]

#[cfg_attr(feature = "simulation", allow(unreachable_pub, reason = "the other modules wrap its items"))]
mod system;

#[cfg(not(any(loom, feature = "simulation")))]
pub use self::system::*;

#[cfg(feature = "simulation")]
#[allow(unsafe_code, reason = "implements the raw lock traits")]
mod locks;
#[cfg(feature = "simulation")]
pub mod simulation;
#[cfg(feature = "simulation")]
mod state;
#[cfg(feature = "simulation")]
mod threads;
#[cfg(feature = "simulation")]
mod time;
#[cfg(feature = "simulation")]
mod world;

#[cfg(all(feature = "simulation", not(loom)))]
pub use self::{
    locks::*,
    state::*,
    system::{atomic, expires_early, note_drop, unless_panics},
    threads::*,
    time::*,
};

#[cfg(all(feature = "simulation", not(loom)))]
pub(crate) use self::system::{require_system, run_as_job};

#[cfg(any(loom, feature = "simulation"))]
mod instant;
#[cfg(any(loom, feature = "simulation"))]
pub use self::instant::Instant;

#[cfg(loom)]
#[warn(dead_code, unused_imports)]
pub mod model;

#[cfg(loom)]
pub use self::model::items::*;

/// Works like [`spawn`] for work that can call the application's code, which a loom model lets other jobs preempt.
#[cfg(not(loom))]
pub fn spawn_job<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    spawn(name, work)
}

/// Makes the drop of these handles a step of a loom model. A type with a destructor calls [`note_drop`] there instead.
#[doc(hidden)]
#[macro_export]
macro_rules! __note_drops {
    ($($handle:ty),+) => {$(
        #[cfg(loom)]
        impl Drop for $handle {
            fn drop(&mut self) {
                ::kseg_io_backends::internal::env::note_drop();
            }
        }
    )+};
}
pub use __note_drops as note_drops;

/// Returns whether threads belong to the operating system, so that they can wait on scopes and channels.
#[inline]
pub fn is_system() -> bool {
    !cfg!(loom) && !is_simulated()
}
