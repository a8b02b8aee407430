#![cfg_attr(feature = "client", doc = include_str!("../README.md"))]
#![cfg_attr(not(feature = "client"), doc = "Enable the feature `tls` or `client` to use this crate.")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
// Only `kafka` and `forwarder` need librdkafka. Without it, the tests run the rest against a simulated cluster.
#![cfg(any(feature = "client", test))]
#![cfg_attr(not(feature = "client"), allow(dead_code, reason = "the builder and the client are left out"))]

mod client;
mod error;
#[cfg(feature = "client")]
mod forwarder;
#[cfg(all(feature = "client", any(doc, doctest)))]
pub mod guides;
#[cfg(feature = "client")]
mod kafka;
mod lane;
mod ledger;
mod lineage;
#[cfg(test)]
mod model;
mod pace;
mod plan;
mod progress;
mod progress_log;
mod retention;
mod settings;
mod shared;
mod skipped;
mod source;
mod status;
mod store;
mod sync;
#[cfg(test)]
mod test_sample;
mod token;
mod watch;
mod worker;

pub use error::{Error, ErrorKind, Result};
#[cfg(feature = "client")]
pub use forwarder::{Forwarder, Forwarding};
pub use skipped::SKIPPED_TOPIC;
pub use status::{GroupOffset, PartitionStatus, Problem, Status, TopicPlan};
pub use token::Token;

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::source::{Fault, Feed, Positions, Source, Topic};
}

// The crates whose types appear in this crate's signatures.
pub use kseg_store;
