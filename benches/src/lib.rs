//! Benchmarks that compare I/O backends for append-only logs with each other and with bare system calls.
//!
//! The program `kseg-bench` runs each workload on every backend and on a bare loop in alternating slices. It verifies the
//! results, and reports median ratios with their intervals.
//!
//! [`main_with`] runs that program with your own backends as further columns.
#![deny(unsafe_code)]

mod bench;
mod contest;
mod device;
mod environment;
mod error;
mod filled;
mod fio;
mod jvm;
mod mapped;
mod medium;
mod payload;
mod program;
mod recorder;
mod reference;
mod rounds;
mod runner;
mod scenario;
mod scenarios;
mod series;
mod stats;
mod supply;
#[cfg(test)]
mod test_sample;
#[cfg(test)]
mod test_scratch;
#[cfg(test)]
mod test_skip;
mod usage;
mod workload;

pub use program::main_with;
