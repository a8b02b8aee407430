//! Continuous workloads: writers run on one set of topics for a given time, with rolls and retention.

mod bare;
mod broker;
mod candidates;
mod consumer;
mod eviction;
mod journaled;
mod load;
mod logs;
mod monitor;
mod reads;
mod recording;
mod run;
mod session;
mod settle;
mod store;
mod timeline;
mod topics;
mod verify;
mod writer;

pub(crate) use self::broker::BrokerLoad;
pub(crate) use self::load::{Lane, Load, Reader, Subject};
