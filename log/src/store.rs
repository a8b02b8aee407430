//! The parts that a store adds to Kafka's log: the journal, its commits and the manifest.

pub(crate) mod chunk;
pub(crate) mod commit;
pub(crate) mod journal;
pub(crate) mod manifest;
#[doc(hidden)]
pub mod own_files;
#[doc(hidden)]
pub mod store_api;
