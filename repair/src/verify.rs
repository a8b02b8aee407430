//! Read-only verification of segments, indexes, snapshots and checkpoints.
//!
//! Verification continues past damage, takes no lock and can run concurrently with a writer.

pub(crate) mod change;
mod directory;
mod entries;
mod indexes;
pub(crate) mod journal;
mod manifest;
mod newer;
pub(crate) mod partition;
mod problem;
mod report;
pub(crate) mod rotated;
mod segment;
pub(crate) mod side_files;
pub(crate) mod single_file;
mod transactions;
mod verifier;
pub(crate) mod walk;

pub use problem::Problem;
pub use report::{Finding, Report, Severity};
pub use verifier::Verifier;
