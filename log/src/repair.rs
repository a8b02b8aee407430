//! Offline repair and trimming of a data directory or a partition folder.
//!
//! [`Repair`] and [`Trim`] return a [`Plan`] that the caller can inspect and then apply.
//!
//! Repair removes only the damaged batches. It covers their offsets with empty batches, so that readers see no gap and the
//! offsets are not reused. A transaction whose marker may be lost is aborted and reported. Original data is saved in `.cut`
//! files, which a broker ignores.
//!
//! A journal that a crash left is replayed first, by a plan of its own: see [`Plan::needs_second_pass`].
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let backend = kseg_log::kseg_io_backends::open("std")?;
//! let mut plan = kseg_log::repair::Repair::new(backend).plan("data".as_ref())?;
//! for step in plan.steps() {
//!     println!("{}: {}", step.path.display(), step.message);
//! }
//! plan.apply()?;
//! # Ok(())
//! # }
//! ```

mod action;
mod boundary;
mod directory;
mod files;
mod identity;
mod journal;
mod manifest;
mod overlap;
mod partition;
mod plan;
mod replay;
mod restored;
mod rotated;
mod salvage;
mod survey;
mod trim;
#[doc(hidden)]
pub mod unattended;

pub use directory::Repair;
pub use plan::{Plan, Step, StepKind};
pub use trim::Trim;
