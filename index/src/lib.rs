//! Kafka's sparse offset and time indexes.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! Each log segment has an [`OffsetIndex`] (`.index`, offset to position) and a [`TimeIndex`] (`.timeindex`,
//! timestamp to offset), both in Kafka's file format. They get an entry for every few kilobytes of log data,
//! so a lookup returns a starting point for scanning the log file. A lost or corrupt index can be rebuilt
//! from the log file.
//!
//! This crate does no I/O. Entries are stored in a [`Region`], such as a [`MemoryRegion`] or a memory-mapped
//! file. Lookups are lock-free. An append stores the entry before it publishes the new entry count, so a
//! concurrent lookup never sees a partial entry.
//!
//! | Task | Items |
//! |---|---|
//! | Find the position of an offset | [`OffsetIndex`], [`OffsetPosition`] |
//! | Find the offset of a time | [`TimeIndex`], [`TimestampOffset`] |
//! | Build an index | [`OffsetIndex::with_capacity`], [`append`](OffsetIndex::append), [`to_bytes`](OffsetIndex::to_bytes) |
//! | Store the entries elsewhere | [`MemoryRegion`], [`Region`] |
//! | Handle a full or corrupt index | [`IndexError`], [`Field`], [`Expected`] |
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod error;
mod offset_index;
mod region;
mod search;
mod sync;
mod table;
mod time_index;

pub use error::{Expected, Field, IndexError};
pub use offset_index::{OffsetIndex, OffsetPosition};
pub use region::{MemoryRegion, Region};
pub use time_index::{TimeIndex, TimestampOffset};

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::table::{entries_in, round_down};
}

// The crates whose types appear in this crate's signatures.
pub use kseg_format;
