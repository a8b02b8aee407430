//! Benchmarks that compare `kseg-format` with other Kafka record batch crates and with minimal baseline
//! loops.
//!
//! A [`Coder`] implements one workload: encoding, decoding, header iteration or checksumming. [`Timed`]
//! adapts it for [`kseg_bench`], while the Criterion target calls it directly. All implementations of a
//! workload must return the same hash.
#![forbid(unsafe_code)]

mod bare;
mod cells;
mod checksum;
mod coder;
mod headers;
mod kseg;
mod others;

pub use cells::{Cell, Contest, Way, cells, contests};
pub use coder::{Coder, Timed};
