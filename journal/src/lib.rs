//! A write-ahead journal: one sync makes a change to many files atomic and durable.
//!
//! ```no_run
#![doc = include_str!("../examples/accounts.rs")]
//! ```
//!
//! | Task | Items |
//! |---|---|
//! | Open, change and close your files | [`Journaled`], [`Target`], [`Error`] |
//! | Commit and free entries yourself | [`Journal::create`], [`Journal::commit`], [`Journal::recycle`], [`Journal::checkpoint`] |
//! | Run recovery yourself | [`replay()`], [`Event`], [`remove`], [`unsynced_ranges`], [`append_to_closed`] |
//! | Detect and describe a loss | [`Mark`], [`replay_with_losses`], [`changed_bit`] |
//! | Read from another process | [`Follower`], [`Location`] |
//! | Find the files | [`exists`], [`FILE_NAMES`] |
//!
//! The README lists the steps for a [`Journal`], the limits of damage detection, and the file format.
#![forbid(unsafe_code)]

mod append;
mod claim;
mod closed;
mod error;
mod file;
mod follower;
mod frame;
mod invalid;
mod journal;
mod journaled;
mod mark;
mod replay;
mod sync;

pub use append::{append_to_closed, append_to_replayed};
pub use closed::remove;
pub use error::Error;
pub use file::{FILE_NAMES, exists};
pub use follower::{Follower, Location};
pub use invalid::changed_bit;
pub use journal::Journal;
pub use journaled::{Journaled, Target};
pub use mark::Mark;
pub use replay::{Event, replay, replay_with_losses, unsynced_ranges};

// The crates whose types appear in this crate's signatures.
pub use kseg_io_backends;
