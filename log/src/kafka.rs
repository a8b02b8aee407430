//! Kafka's log: partitions, data directories, producers and topic configuration.
//!
//! It reaches the store's features only through [`crate::embedded::hooks`]. Skip those calls
//! to follow what a broker does.

// First, so that the API documentation of `Log` starts with its methods.
pub(crate) mod partition;

pub(crate) mod config;
pub(crate) mod dir;
pub(crate) mod dir_shared;
pub(crate) mod leader_epoch;
pub(crate) mod manager;
pub(crate) mod producer;
pub(crate) mod record_reader;
pub(crate) mod space_needs;
pub(crate) mod topic_name;
