//! Kafka-compatible partition logs and data directories.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! This creates the log or reopens it, appends a record, and prints the records of all runs. The
//! [everyday calls](Log#everyday-calls) of [`Log`] cover most programs.
//!
//! | To | Use |
//! |---|---|
//! | Append several records atomically, or set timestamps and headers | [`Log::append_all`] with [`NewRecord`] |
//! | Collect a stream of records into batches | [`BatchWriter`] |
//! | Wait for durability in async code | [`Log::sync_async`] |
//! | Share the log with other threads | [`Log::clone`] |
//! | Wait for new records | [`RecordReader::readable`] |
//! | Delete old records | Call [`Log::delete_old_segments`] periodically, or `Manager::start_for` of `kseg-cleaner` once. Both delete only by the limits that you have set. |
//! | Select another I/O backend | [`OpenOptions::new`] |
//! | Serve raw batches, as a broker does | [`Log::read`] |
//! | Read a partition that another process writes | [`LogReader`], from [`Log::open_read_only`] |
//! | Manage many topics, with checkpoints and periodic retention | [`LogDir`] with [`LogDirOptions`] |
//! | Spread partitions over several disks | [`LogManager`] |
//! | Set the segment size, retention and other topic keys | [`LogConfig`] |
//! | Recover after a crash | Any open does; [`Log::load_report`] says what changed |
//! | Find and fix damage | The `kseg-repair` crate |
//!
//! The [modules](#modules) hold the supporting types, grouped by task. The `kseg-store` crate has a simpler API for
//! applications.
//!
//! A Kafka broker can open the files this crate writes, and vice versa.
//!
//! [`Log`], [`LogDir`] and [`LogManager`] each have three opens:
//!
//! | Call | Use it for | At damage, recovery | A record is committed |
//! |---|---|---|---|
//! | [`open`](Log::open) | The only copy of the records | Fails, unless a crash explains the damage | Once it is durable |
//! | [`open_unreplicated`](Log::open_unreplicated) | The same, with options | The same | The same |
//! | [`open_replica`](Log::open_replica) | A log that a leader can fill again | Truncates, as Kafka does | By [`Log::advance_high_watermark`] |
//!
//! Consumer reads, retention and compaction stop at the high watermark, which is the end of the committed records.
//!
//! Time comes from a [`Clock`](runtime::Clock) and background tasks run on a [`Scheduler`](runtime::Scheduler). The caller can replace both.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

// The API documentation lists the methods of `Log` in the order of these modules.
mod everyday;
mod file_limits;
mod kafka;

mod api;
mod embedded;
mod error;
mod extensible;
mod files;
#[cfg(any(doc, doctest))]
pub mod guides;
mod inspect;
#[doc(hidden)]
pub mod internal;
#[cfg(any(loom, doc))]
pub mod model;
mod own_files;
pub mod runtime;
mod sync;
#[cfg(test)]
mod test_sample;

pub use api::{append, broker, cleanup, config, diagnostics, directory, read, record};
pub use error::{Error, Result};
pub use inspect::read_only::LogReader;
pub use kafka::config::LogConfig;
pub use kafka::dir::{LogDir, LogDirOptions};
pub use kafka::manager::LogManager;
pub use kafka::partition::Log;
pub use kafka::partition::batch_writer::BatchWriter;
pub use kafka::partition::new_record::NewRecord;
pub use kafka::partition::open::OpenOptions;
pub use kafka::partition::read::Isolation;
pub use kafka::record_reader::RecordReader;
pub use kseg_format::Offset;

// The user guides also show these two at the root.
#[doc(no_inline)]
pub use {append::WriterOptions, directory::TopicPartition};

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends, kseg_segment};
