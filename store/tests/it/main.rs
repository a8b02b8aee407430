//! Integration tests of the public API.
#![cfg(not(loom))]

mod append;
mod async_calls;
mod backup;
mod deletion;
mod disk_full;
mod dormant;
mod error_kinds;
mod examples;
mod flush;
mod identity;
mod journal;
mod kill;
mod lifecycle;
mod limits;
mod losses;
mod many_topics;
mod model;
mod positions;
mod power_loss;
mod queues;
mod read;
mod read_backward;
mod read_only;
mod read_topic;
mod repair;
mod resume;
mod scratch;
mod skip;
mod stale_files;
mod start_offset;
mod stats;
mod sweep;
mod topics;
mod transactions;
mod zeroed;
