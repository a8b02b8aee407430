//! The parts that a store adds to Kafka's log: the journal, its commits, the manifest and resume points.
//!
//! [`partition`], [`dir`] and [`dir_shared`] extend the modules of the same names in `kafka`, which calls only [`hooks`].

pub(crate) mod chunk;
pub(crate) mod commit;
pub(crate) mod dir;
pub(crate) mod dir_shared;
pub(crate) mod hooks;
pub(crate) mod journal;
pub(crate) mod manifest;
pub(crate) mod partition;
#[doc(hidden)]
pub mod store_api;
