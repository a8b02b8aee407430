//! Read-only verification of segments, indexes, snapshots and checkpoints.
//!
//! Verification continues past damage, takes no lock and can run concurrently with a writer.
//!
//! ```no_run
//! use kseg_log::kseg_io_backends::StdBackend;
//! use kseg_log::verify::Verifier;
//!
//! let report = Verifier::new(&StdBackend::new()).threads(4).directory("data".as_ref())?;
//! for finding in &report.findings {
//!     println!("{} {}: {}", finding.problem.code(), finding.path.display(), finding.message);
//! }
//! # Ok::<(), kseg_log::runtime::IoError>(())
//! ```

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
#[doc(hidden)]
pub mod single_file;
mod transactions;
mod verifier;
pub(crate) mod walk;

pub use problem::Problem;
pub use report::{Finding, Report, Severity};
pub use verifier::Verifier;
