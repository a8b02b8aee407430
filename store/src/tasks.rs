//! Work that runs on other threads.

pub(crate) mod background_errors;
pub(crate) mod worker;
