//! One segment of a Kafka partition log: a `.log` file of record batches and its indexes.
//!
//! A [`Segment`] appends batches, looks them up by offset or timestamp, reads byte ranges, recovers after a
//! crash and truncates. It does not know about other segments. [`RollingLog`] is a minimal log of segments, which
//! recovers and rolls. `kseg-log` is the complete one.
//!
//! The files are byte-compatible with Apache Kafka 4.4 (`LogSegment`, `LazyIndex`, `FileRecords`). Index
//! files are opened, or created at their maximum size, on first use.
//!
//! ```
//! use kseg_segment::bytes::{Bytes, BytesMut};
//! use kseg_segment::kseg_format::{BatchOptions, Offset, RecordBatchBuilder, Timestamp};
//! use kseg_segment::{Segment, SegmentConfig, kseg_io_backends};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let backend = kseg_io_backends::open("memory")?;
//! let dir = std::path::Path::new("/orders-0");
//! backend.names().create_dir_all(dir)?;
//! let segment = Segment::create(backend, dir, Offset::ZERO, SegmentConfig::default(), 0)?;
//!
//! let mut batch = RecordBatchBuilder::new(BatchOptions::default());
//! batch.append(Some(Timestamp::new(1_700_000_000_000)), Some(b"key"), Some(b"value"), &[])?;
//! let mut bytes = BytesMut::new();
//! batch.finish(&mut bytes)?;
//! segment.append(Offset::ZERO, Bytes::from(bytes))?;
//!
//! let found = segment.translate(Offset::ZERO)?.expect("the batch of offset 0");
//! assert_eq!(found.position, 0);
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]

/// Runs the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod append;
mod config;
mod detours;
mod error;
mod eviction;
mod file_names;
mod indexes;
mod lifecycle;
mod log_file;
mod lookup;
mod point_read;
mod recovery;
mod replacement;
mod roll_decision;
mod rolling;
mod scan;
mod segment;
mod split;
mod sync;
mod timestamps;
mod truncate_to_offset;
mod txn_index;
mod unlink;

pub use config::{MAX_SEGMENT_SIZE, SegmentConfig};
pub use error::{Error, Result};
pub use file_names::{FileKind, FileName, Suffix, file_name, parse_file_name};
pub use indexes::map_region::MapRegion;
pub use log_file::FileRegion;
pub use lookup::{BatchPlace, SegmentRead, TimestampedOffset};
pub use point_read::BatchRead;
pub use recovery::eviction_marker::finish_evictions;
pub use recovery::persist::{persist_cached, persist_marked};
pub use recovery::resume::ResumePoint;
pub use recovery::truncate_torn_tail::unused_cut_name;
pub use recovery::truncate_torn_tail::{Cut, CutReason};
pub use recovery::{Checked, Overflow, Recovered};
pub use replacement::{Finished, Replacement};
pub use roll_decision::{RollCheck, RollReason, roll_reason};
pub use rolling::RollingLog;
pub use scan::{BatchReader, Headers, ReadAt};
pub use segment::Segment;
pub use split::Part;
#[doc(hidden)]
pub use timestamps::verify::is_time_index_stamp;

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends};
