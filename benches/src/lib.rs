//! Benchmarks that compare I/O backends for append-only logs with each other and with bare system calls.
//!
//! A [`Scenario`] is a built-in workload or one described by a [`Workload`]. [`Bench`] runs it on each backend and on bare
//! loops in alternating slices, verifies the results, and returns median ratios with 95 % intervals.
//!
//! [`Bench::soaking`] runs append workloads continuously instead, with rolls and retention, and records a [`Series`].
//!
//! [`main_with`] runs the whole command with your own backends as further columns. The harness also accepts any
//! [`Backend`](kseg_io_backends::Backend):
//!
//! ```
//! use std::time::Duration;
//! use kseg_bench::{Bench, Environment, Plan, Scale, named};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let parent = std::env::temp_dir();
//! let environment = Environment::of(&parent)?;
//! let backends = vec![kseg_io_backends::open("memory")?];
//! let mut bench = Bench::new(backends, &parent, Scale::TINY, environment.memory_available())?;
//! let plan = Plan { rounds: 3, slice: Duration::from_millis(1) };
//! for scenario in named("append-16k")? {
//!     let row = bench.run(&scenario, plan);
//!     print!("{}", row.to_text(true));
//! }
//! # Ok(())
//! # }
//! ```
#![deny(unsafe_code)]

mod bench;
mod contest;
mod details;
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
mod reference;
mod report;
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
mod test_skip;
mod usage;
mod workload;

pub use bench::{Bench, Scale};
pub use contest::{Entrant, Latencies, Latency, Measured, Outcome, Plan, Slice, Unit, Watch, Work, run};
pub use details::Details;
pub use environment::{Environment, Memory, Mount};
pub use error::BenchError;
pub use medium::Medium;
pub use program::main_with;
pub use report::{Report, Row, RowResult, head};
pub use scenario::{Category, Scenario};
pub use scenarios::{all, named};
pub use series::{LaggingConsumer, Point, Series};
pub use stats::{CONFIDENCE, Interval, Summary, Verdict};
pub use workload::{SyncPolicy, Workload};
