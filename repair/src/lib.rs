//! Verification and repair of Kafka data directories and partition folders.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! | To | Use |
//! |---|---|
//! | Find damage, also next to a running writer | [`Verifier`], whose [`Report`] has a [`Finding`] for each [`Problem`] |
//! | Remove damaged batches and rebuild the other files | [`Repair`] |
//! | Delete old records of a closed directory | [`Trim`] |
//! | See the changes before they are made | The [`Step`]s of a [`Plan`] |
//!
//! A repair removes only the damaged batches. It covers their offsets with empty batches, so that readers see no gap and the
//! offsets are not reused. A transaction whose marker may be lost is aborted and reported. The original data is saved in `.cut`
//! files, which a broker ignores. The [guide](guides::repair) lists the steps and their limits.
//!
//! A journal that a crash has left is replayed first, and the rest is planned after that. [`Plan::apply`] does both, and fails if
//! a step is refused.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod folder_stamps;
#[cfg(any(doc, doctest))]
pub mod guides;
mod repair;
mod sync;
mod verify;

pub use repair::{Plan, Repair, Step, StepKind, Trim};
pub use verify::{Finding, Problem, Report, Severity, Verifier};

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::folder_stamps::FolderStamps;

    pub mod single_file {
        pub use crate::verify::single_file::*;
    }

    pub mod unattended {
        pub use crate::repair::unattended::*;
    }
}

// The crates whose types appear in this crate's signatures.
pub use {kseg_io_backends, kseg_log};
