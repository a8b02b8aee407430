//! Tests of archives in a local directory.
#![cfg(not(loom))]

mod fixture;
mod push;
mod tiering;
