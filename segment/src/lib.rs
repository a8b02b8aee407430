//! Stores record batches in the segment files of Apache Kafka 4.4.
//!
//! [`RollingLog`] is a minimal log that rolls and recovers by itself. `kseg-log` is the complete one.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! # Items by task
//!
//! A [`Segment`] is one `.log` file with its indexes. Use it to build a log of your own.
//!
//! | Task | Items |
//! |---|---|
//! | Keep a log | [`RollingLog`], [`SegmentConfig`], [`Cut`], [`Error`] |
//! | Write a segment | [`Segment::create`], [`append`](Segment::append), [`flush`](Segment::flush), [`close`](Segment::close) |
//! | Reopen it | [`Segment::open`], [`recover`](Segment::recover), [`activate`](Segment::activate), [`Recovered`] |
//! | Read it | [`Segment::read`], [`find_by_timestamp`](Segment::find_by_timestamp), [`SegmentRead`], [`FileRegion`] |
//! | Free it | [`Segment::truncate_to`], [`remove`](Segment::remove) |
//! | Roll | [`Segment::roll_check`], [`roll_reason`], [`seal`](Segment::seal) |
//! | Scan any `.log` file | [`Headers`], [`BatchReader`], [`ReadAt`] |
//! | Name files | [`file_name`], [`parse_file_name`], [`FileKind`], [`Suffix`] |
//! | Compact or split | [`Replacement`], [`Finished`], [`Segment::split`], [`Part`] |
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Runs the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

// The API documentation lists the methods of `Segment` in the order of these modules.
mod segment;

mod append;
mod lifecycle;
mod lookup;
mod recovery;
mod roll_decision;
mod truncate_to_offset;

mod config;
mod detours;
mod error;
mod eviction;
mod file_names;
mod indexes;
mod log_file;
mod point_read;
mod recent_appends;
mod recycle;
mod replacement;
mod rolling;
mod scan;
mod split;
mod sync;
mod sync_guard;
mod timestamps;
mod txn_index;
mod unlink;
mod write_rules;

pub use config::{MAX_SEGMENT_SIZE, SegmentConfig};
pub use error::{Error, Result};
pub use file_names::{FileKind, FileName, Suffix, file_name, parse_file_name};
pub use log_file::FileRegion;
pub use lookup::{BatchPlace, SegmentRead, TimestampedOffset};
pub use recovery::truncate_torn_tail::{Cut, CutReason};
pub use recovery::{Overflow, Recovered};
pub use replacement::{Finished, Replacement};
pub use roll_decision::{RollCheck, RollReason, roll_reason};
pub use rolling::RollingLog;
pub use scan::{BatchReader, Headers, ReadAt};
pub use segment::Segment;
pub use split::Part;

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::indexes::foreign::{clear_name, is_foreign_index};
    pub use crate::point_read::BatchRead;
    pub use crate::recovery::Checked;

    pub use crate::recovery::resume::ResumePoint;
    pub use crate::recovery::truncate_torn_tail::unused_cut_name;
    pub use crate::timestamps::verify::is_time_index_stamp;
}

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends};
