//! Opening a store: its options, and recovery.

pub(crate) mod async_calls;
pub(crate) mod builder;
mod forwarding;
pub(crate) mod import;
mod losses;
mod positions;
pub(crate) mod recovery;
