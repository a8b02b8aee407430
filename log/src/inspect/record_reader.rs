//! The parts of a record reader that examine files instead of an open log.

pub(crate) mod files;
pub(crate) mod gaps;
