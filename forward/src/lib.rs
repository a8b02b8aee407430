#![cfg_attr(feature = "client", doc = include_str!("../README.md"))]
#![cfg_attr(not(feature = "client"), doc = "Enable the feature `tls` or `client` to use this crate.")]
#![forbid(unsafe_code)]
#![cfg(feature = "client")]

mod cluster;
mod error;
mod forwarder;
mod lane;
mod plan;
mod positions;
mod progress;
mod session;
mod settings;
#[doc(hidden)]
pub mod source;
mod status;
mod store;
mod sync;
mod worker;

pub use error::{Error, ErrorKind, Result};
pub use forwarder::{Forwarder, Forwarding};
pub use status::{GroupOffset, PartitionStatus, Problem, Status, TopicPlan};
