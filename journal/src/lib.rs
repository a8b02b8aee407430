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
//! | Run recovery yourself | [`replay()`], [`Event`], [`remove`], [`exists`] |
//! | Detect and describe a loss | [`Mark`], [`Event`] |
//! | Read from another process | [`Follower`], [`Location`] |
//!
//! The page of [`Journal`] lists the steps to run yourself. The README has the limits of damage detection.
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

pub use closed::remove;
pub use error::Error;
pub use file::exists;
pub use follower::{Follower, Location};
pub use journal::Journal;
pub use journaled::{Journaled, Target};
pub use mark::Mark;
pub use replay::{Event, replay};

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::append::append_to_replayed;
    pub use crate::claim::CLAIM_NAME;
    pub use crate::file::FILE_NAMES;
    pub use crate::invalid::changed_bit;
    pub use crate::journal::kept::{Ending, empty_files, ending};
    pub use crate::replay::unsynced_ranges;
}

// The crates whose types appear in this crate's signatures.
pub use kseg_io_backends;
