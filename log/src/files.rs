//! The formats of the small files in a data directory and a partition folder.
//!
//! `kafka` and `embedded` write them, and `inspect` reads them without opening a log.

pub(crate) mod checked_line;
pub(crate) mod chunk;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod config;
pub(crate) mod dir_lock;
pub(crate) mod legacy;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod manifest;
pub(crate) mod offloaded;
pub(crate) mod offset_checkpoint;
pub(crate) mod parked;
pub(crate) mod partition_metadata;
pub(crate) mod rows;
pub(crate) mod segment_names;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod start_file;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod state;
pub(crate) mod swap_list;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod unsynced_roll;
