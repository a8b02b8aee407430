//! Behaviour of the crate, seen from outside.
#![cfg(not(loom))]

mod access;
mod anchor;
mod buffers;
#[cfg(feature = "testing")]
mod cache;
mod cache_modes;
mod concurrency;
#[cfg(feature = "testing")]
mod conformance;
mod direct;
mod disk_full;
#[cfg(feature = "testing")]
mod durability;
mod errors;
#[cfg(feature = "testing")]
mod faults;
mod fixtures;
#[cfg(feature = "testing")]
mod groups;
mod locks;
#[cfg(feature = "simulation")]
#[path = "../support/machine.rs"]
mod machine;
mod mapped;
mod maps;
#[cfg(feature = "testing")]
mod metering;
#[cfg(feature = "testing")]
mod model;
mod overlay;
mod overlayfs;
#[path = "../support/own_process.rs"]
mod own_process;
mod ownership;
#[cfg(feature = "testing")]
mod power;
mod read_ahead;
mod reads;
mod reopen;
#[path = "../support/sample.rs"]
mod sample;
#[path = "../support/scratch.rs"]
mod scratch;
#[cfg(feature = "simulation")]
mod simulation;
#[path = "../support/skip.rs"]
mod skip;
mod skipping;
mod space;
mod stalls;
#[cfg(feature = "simulation")]
mod streams;
#[cfg(feature = "testing")]
#[path = "../support/sweep.rs"]
mod sweep;
mod tails;
mod uring;
mod wrappers;
