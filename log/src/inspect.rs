//! Reading, verifying and repairing a directory without opening its logs.

pub(crate) mod gap;
pub(crate) mod read_only;
pub mod repair;
pub mod verify;
