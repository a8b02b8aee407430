//! The environment of the storage crates: both clocks, random numbers, threads, locks and process-wide state.
//!
//! Each crate's `sync.rs` imports these from here. Without the `simulation` feature, they are the items of `std` and
//! parking_lot. With it, each call checks whether its thread belongs to a simulation, and otherwise behaves the same.
//!
//! This module is not part of the stable API.

#[cfg_attr(feature = "simulation", allow(unreachable_pub, reason = "the other modules wrap its items"))]
mod system;

#[cfg(not(feature = "simulation"))]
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

#[cfg(feature = "simulation")]
pub use self::{locks::*, state::*, threads::*, time::*};
