//! Compaction of Kafka partition logs.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! | To | Use |
//! |---|---|
//! | Compact one log and apply its retention in the background | [`Manager::start_for`] |
//! | Run one *round* of compaction on one log | [`Cleaner::compact`], with [`CleanerOptions`] |
//! | Cancel or slow down a round | [`Pace`], [`Throttle`] |
//! | See what a round did | [`Round`], [`diagnostics`] |
//! | Compact many logs in the background | [`Manager`], with [`ManagerOptions`] and [`Threads`] |
//! | Find out why a log is not compacted | [`Manager::status`] |
//!
//! A compacted log retains at least the latest record for each key. The *clean* section has already been
//! compacted, and the *dirty* section follows it. The end of the log cannot be compacted yet: it holds the
//! active segment, open transactions and records newer than `min.compaction.lag.ms`.
//!
//! ```text
//!  log start                first dirty         first uncleanable        active segment     log end
//!      |------- clean ----------|---- cleanable ----|----- uncleanable -----|----- active -----|
//! ```
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod backlog;
mod backpressure;
mod build_map;
mod checkpoints;
mod copy;
mod dirty;
mod error;
mod gapless;
mod grouping;
mod inspect;
mod key_check;
mod later_markers;
mod manager;
mod monotonic_clock;
mod obsolete;
mod offset_map;
mod options;
mod reader;
mod round;
mod space;
mod states;
mod stats;
mod status;
mod sync;
#[cfg(test)]
mod test_sample;
mod throttle;
mod tombstones;
mod transactions;
mod writer;

pub use error::{Error, Result};
pub use manager::{Manager, ManagerOptions, Threads};
pub use options::{CleanerOptions, NullKey};
pub use round::{Cleaner, Dirty, Pace, Round, Unhindered};
pub use throttle::Throttle;

pub mod diagnostics {
    //! Statistics of rounds, and the state of the logs that a [`Manager`](crate::Manager) compacts.

    pub use crate::manager::{Pass, Totals};
    pub use crate::states::PartitionState;
    pub use crate::stats::{RoundReport, RoundStats};
    pub use crate::status::{Next, Status, Uncleanable};
}

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::backlog::{Backlog, Waiting};
    pub use crate::dirty::{FirstDirty, LogFacts, Reset, Rules, Sections, SegmentFacts};
    pub use crate::grouping::{GroupFacts, GroupLimits, group};
    pub use crate::manager::Host;
    #[cfg(loom)]
    pub use crate::manager::loom_hooks::ModelThreads;
    pub use crate::space::Space;
}

// The crates whose types appear in this crate's signatures.
pub use {kseg_format, kseg_io_backends, kseg_log, kseg_segment};
