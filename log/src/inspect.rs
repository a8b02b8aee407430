//! Reading, verifying and repairing a directory without opening its logs.

pub(crate) mod gap;
pub(crate) mod opening;
pub(crate) mod read_only;
pub(crate) mod record_reader;
pub mod repair;
mod rolling;
pub mod verify;
