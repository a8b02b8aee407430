//! Compaction of Kafka partition logs.
//!
//! A compacted log retains at least the latest record for each key. The *clean* section has already been
//! compacted, and the *dirty* section follows it. The end of the log cannot be compacted yet: it holds the
//! active segment, open transactions and records newer than `min.compaction.lag.ms`.
//!
//! ```text
//!  log start                first dirty         first uncleanable        active segment     log end
//!      |------- clean ----------|---- cleanable ----|----- uncleanable -----|----- active -----|
//! ```
//!
//! - [`Cleaner::compact`] runs one *round* on one log. It stores the latest offset of each dirty key in an
//!   [`OffsetMap`], copies the segments without their obsolete records, and swaps the copies in.
//! - [`Manager`] schedules rounds across many logs. It picks the dirtiest log, maintains checkpoints, pauses
//!   cleaning during truncation, skips logs that fail, and reports why a log is not being compacted
//!   ([`Next`]).
//! - [`Sections::of`] and [`select`] decide which log to clean. They are pure functions:
//!
//! ```
//! use kseg_cleaner::{LogFacts, Rules, Sections, SegmentFacts, select};
//! use kseg_cleaner::kseg_format::{Offset, Timestamp};
//!
//! let segment = |base, size| SegmentFacts {
//!     base_offset: Offset::new(base),
//!     size,
//!     largest_timestamp: Timestamp::new(1000),
//!     first_batch_timestamp: None,
//! };
//! let sealed = [segment(0, 300), segment(100, 700)];
//! let log = LogFacts {
//!     sealed: &sealed,
//!     active_base_offset: Offset::new(200),
//!     active_size: 50,
//!     log_start_offset: Offset::ZERO,
//!     log_end_offset: Offset::new(210),
//!     last_stable_offset: Offset::new(210),
//!     checkpoint: Some(Offset::new(100)),
//! };
//! let rules = Rules::default();
//! let sections = Sections::of(&log, &rules, Timestamp::new(5000));
//!
//! assert_eq!(sections.cleanable_ratio(), 0.7);
//! assert_eq!(select([(&sections, &rules)]).chosen, Some(0));
//! ```
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod backpressure;
mod build_map;
mod checkpoints;
mod copy;
mod dirty;
mod error;
mod grouping;
#[cfg(any(doc, doctest))]
pub mod guides;
mod inspect;
mod key_check;
mod later_markers;
mod manager;
mod monotonic_clock;
mod offset_map;
mod options;
mod reader;
mod round;
mod select;
mod states;
mod stats;
mod status;
mod sync;
#[cfg(test)]
mod test_sample;
mod throttle;
mod transactions;
mod writer;

pub use dirty::{FirstDirty, LogFacts, Reset, Rules, Sections, SegmentFacts};
pub use error::{Error, Result};
pub use grouping::{GroupFacts, GroupLimits, group};
#[cfg(loom)]
pub use manager::loom_hooks::ModelThreads;
pub use manager::{Manager, ManagerOptions, Pass, Threads, Totals};
pub use offset_map::{MapFull, OffsetMap, SLOT_BYTES};
pub use options::{CleanerOptions, NullKey};
pub use round::{Cleaner, Dirty, Pace, Round, Unhindered};
pub use select::{Selection, select};
pub use states::PartitionState;
pub use stats::{RoundReport, RoundStats};
pub use status::{Next, Status, Uncleanable};
pub use throttle::Throttle;

// The crates whose types appear in this crate's signatures.
pub use {kseg_format, kseg_io_backends, kseg_log, kseg_segment};
