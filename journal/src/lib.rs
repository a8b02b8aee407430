#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod error;
mod file;
mod follower;
mod frame;
mod journal;
mod replay;
mod sync;

pub use error::Error;
pub use file::{FILE_NAMES, exists, remove};
pub use follower::{Follower, Location};
pub use journal::Journal;
pub use replay::{Event, replay, unsynced_ranges};
