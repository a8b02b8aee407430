//! A log store for openraft on `kseg-log`. Copy this crate's two modules into your application.
//!
//! `docs/replication.md` in the repository explains the design.

mod group;
mod log_store;

pub use group::open_dir;
pub use log_store::{LogReader, LogStore};
