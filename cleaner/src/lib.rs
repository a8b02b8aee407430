//! Compaction of Kafka partition logs.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! | To | Use |
//! |---|---|
//! | Run one *round* of compaction on one log | [`Cleaner::compact`], with [`CleanerOptions`] |
//! | Cancel or slow down a round | [`Pace`], [`Throttle`] |
//! | See what a round did | [`Round`], [`diagnostics`] |
//! | Compact many logs in the background | [`Manager`], with [`ManagerOptions`] and [`Threads`] |
//! | Find out why a log is not compacted | [`Manager::status`] |
//! | Choose logs and segments yourself | [`planning`] |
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
#[cfg(any(doc, doctest))]
pub mod guides;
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
mod select;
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

#[doc(hidden)]
pub use crate::space::Space;
#[doc(hidden)]
pub use backlog::{Backlog, Waiting};
pub use error::{Error, Result};
#[doc(hidden)]
pub use manager::Host;
#[cfg(loom)]
pub use manager::loom_hooks::ModelThreads;
pub use manager::{Manager, ManagerOptions, Threads};
pub use options::{CleanerOptions, NullKey};
pub use round::{Cleaner, Pace, Round, Unhindered};
pub use throttle::Throttle;

pub mod diagnostics {
    //! Statistics of rounds, and the state of the logs that a [`Manager`](crate::Manager) compacts.

    pub use crate::manager::{Pass, Totals};
    pub use crate::states::PartitionState;
    pub use crate::stats::{RoundReport, RoundStats};
    pub use crate::status::{Next, Status, Uncleanable};
}

pub mod planning {
    //! The decisions of a cleaner, for a program that schedules or runs its own rounds.
    //!
    //! [`Sections`] divides a log, [`select`] chooses the log to compact, [`group`] chooses the segments to merge, and an
    //! [`OffsetMap`] holds the latest offset of each key.

    pub use crate::dirty::{FirstDirty, LogFacts, Reset, Rules, Sections, SegmentFacts};
    pub use crate::grouping::{GroupFacts, GroupLimits, group};
    pub use crate::offset_map::{MapFull, OffsetMap, SLOT_BYTES};
    pub use crate::round::Dirty;
    pub use crate::select::{Selection, select};
}

// The paths that earlier releases exported. Do not add to them.
#[cfg_attr(not(feature = "all-docs"), doc(hidden))]
pub use crate::{
    diagnostics::{Next, PartitionState, Pass, RoundReport, RoundStats, Status, Totals, Uncleanable},
    planning::{
        Dirty, FirstDirty, GroupFacts, GroupLimits, LogFacts, MapFull, OffsetMap, Reset, Rules, SLOT_BYTES,
        Sections, SegmentFacts, Selection, group, select,
    },
};

// The crates whose types appear in this crate's signatures.
pub use {kseg_format, kseg_io_backends, kseg_log, kseg_segment};
