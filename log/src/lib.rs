//! Kafka-compatible partition logs and data directories.
//!
//! | To | Use |
//! |---|---|
//! | Open one partition, and append batches, flush, truncate or apply retention | [`Log`] with [`OpenOptions`] |
//! | Append a batch and wait until it is durable | [`Log::append_as_leader_durable`] |
//! | Append single records | [`BatchWriter`] |
//! | Read records from an offset or a time, and wait for new ones | [`RecordReader`], from [`Log::records`] |
//! | Serve raw batches, as a broker does | [`Log::read`] |
//! | Read a partition that another process writes | [`LogReader`], from [`Log::open_read_only`] |
//! | Manage many topics, with checkpoints and periodic retention | [`LogDir`] with [`LogDirOptions`] |
//! | Spread partitions over several disks | [`LogManager`] |
//! | Set the segment size, retention and other topic keys | [`LogConfig`] |
//! | Recover after a crash | [`Log::open`] or [`LogDir::open`]; [`Log::load_report`] says what changed |
//! | Find and fix damage | [`verify::Verifier`] and [`repair::Repair`] |
//!
//! The [modules](#modules) hold the supporting types, grouped by task. The `kseg-store` crate has a simpler API for
//! applications.
//!
//! A Kafka broker can open the files this crate writes, and vice versa.
//!
//! The caller must advance the high watermark with [`Log::advance_high_watermark`]. Consumer reads stop
//! there, and records at or above it are never deleted by retention or compaction. Without replicas, advance
//! it to the log end offset.
//!
//! Time comes from a [`Clock`] and background tasks run on a [`Scheduler`]. The caller can replace both.
//!
//! ```
//! use kseg_log::append::Origin;
//! use kseg_log::record::{BatchOptions, BytesMut, LeaderEpoch, RecordBatchBuilder, Timestamp};
//! use kseg_log::Offset;
//! use kseg_log::{Isolation, Log, OpenOptions, kseg_io_backends};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let backend = kseg_io_backends::open("memory")?;
//! let log = Log::open(std::path::Path::new("/data/orders-0"), OpenOptions::new(backend))?;
//!
//! let mut batch = RecordBatchBuilder::new(BatchOptions::default());
//! batch.append(Some(Timestamp::new(1_700_000_000_000)), Some(b"key"), Some(b"value"), &[])?;
//! let mut bytes = BytesMut::new();
//! batch.finish(&mut bytes)?;
//!
//! let info = log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client)?;
//! assert_eq!(info.first_offset, Some(Offset::ZERO));
//! log.flush(false)?; // durable from here on
//!
//! let mut records = log.records(Offset::ZERO, Isolation::LogEnd)?;
//! assert_eq!(records.next_ref()?.and_then(|record| record.value()), Some(&b"value"[..]));
//! log.close()?;
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod api;
mod error;
#[cfg(any(doc, doctest))]
pub mod guides;
mod inspect;
mod kafka;
#[cfg(loom)]
pub mod model;
mod old_paths;
mod order;
#[doc(hidden)]
pub mod own_files;
pub mod runtime;
mod store;
mod sync;
#[cfg(test)]
mod test_sample;

pub use api::{append, broker, cleanup, diagnostics, directory, read, record};
pub use error::{Error, Result};
pub use inspect::read_only::{LogReader, file_scan};
pub use inspect::{repair, verify};
pub use kafka::config;
#[doc(inline)]
pub use kafka::config::LogConfig;
pub use kafka::dir::{LogDir, LogDirOptions};
pub use kafka::manager::LogManager;
pub use kafka::partition::Log;
pub use kafka::partition::batch_writer::BatchWriter;
pub use kafka::partition::open::OpenOptions;
pub use kafka::partition::read::Isolation;
pub use kafka::record_reader::RecordReader;
pub use kseg_format::Offset;
#[doc(no_inline)]
pub use old_paths::*;
#[doc(hidden)]
pub use store::store_api;

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends, kseg_segment};
