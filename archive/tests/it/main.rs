//! Tests of archives in a local directory.
#![cfg(not(loom))]

mod backup;
mod broker;
mod fixture;
mod push;
mod skip;
mod small_disk;
mod tiering;
