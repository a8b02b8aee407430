//! Tests of archives in a local directory and in memory.
#![cfg(not(loom))]

mod access;
mod backup;
mod broker;
mod concurrency;
mod costs;
mod damage;
mod evidence;
mod faults;
mod fixture;
mod history;
#[cfg(feature = "s3")]
mod http;
mod incomplete;
mod isolation;
mod journalled;
mod link;
mod listings;
mod lost_manifests;
mod manifests;
mod model;
mod outages;
mod push;
mod records;
mod repetition;
mod restore;
mod sample;
mod scratch;
mod server;
mod simulation;
mod skip;
mod small_disk;
mod stores;
mod sweep;
mod tiering;
mod undo;
mod unreadable;
