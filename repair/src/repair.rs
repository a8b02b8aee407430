//! Offline repair and trimming of a data directory or a partition folder.
//!
//! [`Repair`] and [`Trim`] return a [`Plan`] that the caller can inspect and then apply.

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
pub(crate) mod unattended;

pub use directory::Repair;
pub use plan::{Plan, Step, StepKind};
pub use trim::Trim;
