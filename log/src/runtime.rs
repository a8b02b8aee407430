//! Services that logs depend on: time, background tasks and random numbers.

pub(crate) mod background_error;
pub(crate) mod clock;
pub(crate) mod random;
pub(crate) mod scheduler;
