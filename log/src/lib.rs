//! Kafka-compatible partition logs and data directories.
//!
//! ```no_run
//! use std::{path::Path, sync::Arc};
//! use kseg_log::append::WriterOptions;
//! use kseg_log::record::Timestamp;
//! use kseg_log::{BatchWriter, Isolation, Log, OpenOptions, kseg_io_backends};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Creates the log, or reopens it with the records of earlier runs.
//!     let mut options = OpenOptions::new(kseg_io_backends::open("std")?);
//!     options.config.segment_bytes = 64 << 20;
//!     options.config.retention_bytes = 1 << 30; // records also expire after seven days
//!     let log = Arc::new(Log::open_unreplicated(Path::new("data/orders-0"), options)?); // <topic>-<partition>
//!     eprint!("{}", log.load_report()); // what recovery truncated or found missing, if anything
//!
//!     let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
//!     writer.append(Some(Timestamp::new(log.now_ms())), Some(b"table-7"), Some(b"2 coffees"), &[])?;
//!     if let Some((_, durable)) = writer.flush_durable()? {
//!         durable.wait()?; // or .await; concurrent waiters share one sync
//!     }
//!
//!     for record in log.records(log.log_start_offset(), Isolation::Committed)? {
//!         let record = record?;
//!         println!("{}: {:?}", record.offset, record.value);
//!     }
//!
//!     log.delete_old_segments()?; // applies retention; call it periodically
//!     Ok(log.close()?) // fails if a writer still has records
//! }
//! ```
//!
//! | To | Use |
//! |---|---|
//! | Open one partition, and append batches, flush, truncate or apply retention | [`Log`] with [`OpenOptions`] |
//! | Append single records | [`BatchWriter`] |
//! | Wait until they are durable | [`BatchWriter::flush_durable`] |
//! | Read records from an offset or a time, and wait for new ones | [`RecordReader`], from [`Log::records`] |
//! | Serve raw batches, as a broker does | [`Log::read`] |
//! | Read a partition that another process writes | [`LogReader`], from [`Log::open_read_only`] |
//! | Manage many topics, with checkpoints and periodic retention | [`LogDir`] with [`LogDirOptions`] |
//! | Spread partitions over several disks | [`LogManager`] |
//! | Set the segment size, retention and other topic keys | [`LogConfig`] |
//! | Recover after a crash | Any open does; [`Log::load_report`] says what changed |
//! | Find and fix damage | [`verify::Verifier`] and [`repair::Repair`] |
//!
//! The [modules](#modules) hold the supporting types, grouped by task. The `kseg-store` crate has a simpler API for
//! applications.
//!
//! A Kafka broker can open the files this crate writes, and vice versa.
//!
//! Without replicas, use [`Log::open_unreplicated`] or [`LogDir::open_unreplicated`]. They fail rather than truncate a durable
//! record. [`Log::open`] recovers as a Kafka broker does: it truncates the log at the first damage, and expects a leader to send
//! those records again.
//!
//! Consumer reads, retention and compaction stop at the high watermark. [`Log::open_unreplicated`] advances it with each flush.
//! With replicas, the caller advances it with [`Log::advance_high_watermark`].
//!
//! Time comes from a [`Clock`] and background tasks run on a [`Scheduler`]. The caller can replace both.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod api;
mod embedded;
mod error;
mod formats;
#[cfg(any(doc, doctest))]
pub mod guides;
mod inspect;
mod kafka;
#[cfg(any(loom, doc))]
pub mod model;
mod old_paths;
mod order;
#[doc(hidden)]
pub mod own_files;
pub mod repair;
pub mod runtime;
mod sync;
#[cfg(test)]
mod test_sample;
pub mod verify;

pub use api::{append, broker, cleanup, diagnostics, directory, read, record};
#[doc(hidden)]
pub use embedded::store_api;
pub use error::{Error, Result};
pub use inspect::read_only::{LogReader, file_scan};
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

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends, kseg_segment};
