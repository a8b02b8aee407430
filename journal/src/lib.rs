#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod append;
mod error;
mod file;
mod follower;
mod frame;
mod invalid;
mod journal;
mod mark;
mod replay;
mod sync;

pub use append::append_to_closed;
pub use error::Error;
pub use file::{FILE_NAMES, exists, remove};
pub use follower::{Follower, Location};
pub use invalid::changed_bit;
pub use journal::Journal;
pub use mark::Mark;
pub use replay::{Event, replay, replay_with_losses, unsynced_ranges};

// The crates whose types appear in this crate's signatures.
pub use kseg_io_backends;
