//! Kafka-compatible partition logs and data directories.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Log`] | One partition: append, read by offset or time, roll, recover, truncate and apply retention |
//! | [`BatchWriter`] | Collects single records into batches and appends them |
//! | [`RecordReader`] | Reads records from an offset or a time, and waits for new ones |
//! | [`LogReader`] | Read-only access, safe next to a live writer |
//! | [`LogDir`] | A data directory with its logs, lock, checkpoints and clean shutdown marker |
//! | [`LogManager`] | Several data directories |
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
//! use kseg_log::{BatchOptions, BytesMut, LeaderEpoch, Offset, Origin, RecordBatchBuilder, Timestamp};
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

mod config;
mod dir;
mod error;
mod gap;
mod leader_epoch;
mod manager;
#[cfg(loom)]
pub mod model;
mod partition;
mod producer;
mod read_only;
mod record_reader;
pub mod repair;
mod runtime;
mod sync;
mod topic_name;
pub mod verify;

pub use bytes::{Bytes, BytesMut};
pub use config::topics_file::Topic;
pub use config::{
    BrokerConfig, CleanupPolicy, ClusterMetadata, CompressionType, ConfigOrigin, ConfigResolver,
    ConfigSources, LogConfig, ResolvedConfig, ThrottledReplicas,
};
pub use dir::{
    Compaction, DirContents, DirMetrics, LoadOptions, LoadSummary, Loaded, LogDir, LogDirOptions, LogMetrics,
    Metrics, ShutdownReport, TopicSurvey,
};
pub use error::{
    ConfigError, DirNameError, Error, PolicyReason, ProducerStateError, Result, TopicNameError, TopicProblem,
};
pub use kseg_format::{
    AbortedTransaction, Batch, BatchHeader, BatchOptions, CheckpointError, Codec, DecodeError, EncodeError,
    EpochEntry, Header, Headers, LeaderEpoch, Offset, Origin, OwnedHeader, OwnedRecord, Producer,
    ProducerEpoch, ProducerId, Record, RecordBatchBuilder, Sequence, SmallFileError, SnapshotBatch,
    SnapshotEntry, SnapshotError, Timestamp, TimestampType, TopicPartition, Uuid, ValidationError,
};
pub use kseg_io_backends::{Backend, IoError};
pub use kseg_segment::{Cut, CutReason, FileRegion as Region, Finished, Replacement, TimestampedOffset};
pub use leader_epoch::{EpochChange, EpochEnd, FileWrite, LeaderEpochCache, LeaderEpochError};
pub use manager::{DirStatus, LogManager};
pub use partition::Log;
pub use partition::append::AppendInfo;
pub use partition::batch_writer::{BatchWriter, WriterOptions};
pub use partition::counters::Counts;
pub use partition::group_commit::Durability;
pub use partition::marks::Place;
pub use partition::observer::Observer;
pub use partition::offset_checkpoint::OffsetCheckpoint;
pub use partition::open::{LoadReport, OpenOptions};
pub use partition::pressure::Pressure;
pub use partition::read::{Fetch, Isolation};
pub use partition::replay_warnings::{Doubt, DoubtReason};
pub use partition::retention::Retained;
pub use partition::retention::policy::{Decision, HeldBack, Limit, SegmentFacts, decide};
pub use partition::segment_swap::{LastRecord, Sealed};
pub use partition::state::{LogState, ProducerInfo, SegmentState};
pub use partition::timestamp_lookup::TimestampQuery;
pub use partition::waiters::Readable;
pub use producer::{
    BatchEffect, CompletedTransaction, DiscardedSnapshot, EndMarker, ProducerBatch, ProducerEntry,
    ProducerState, ProducerUpdate, SegmentPosition, SnapshotStore, TransactionRequest, TransactionStart,
    TransactionVersion, VerificationGuard,
};
pub use read_only::{LogReader, ReadError, ReadEvent, ReadWarning, file_scan};
pub use record_reader::RecordReader;
pub use runtime::background_error::BackgroundError;
pub use runtime::clock::{Clock, ManualClock, SystemClock};
pub use runtime::scheduler::{InlineScheduler, ManualScheduler, Scheduler, Task, ThreadScheduler};
pub use topic_name::{
    CLUSTER_METADATA_TOPIC, DirKind, REMOTE_LOG_INDEX_CACHE, check_topic_name, dir_name, parse_dir_name,
    topic_names_collide,
};

// The crates whose types appear in this crate's signatures.
pub use {bytes, kseg_format, kseg_index, kseg_io_backends, kseg_segment};

/// The parts of a record reader and the classes of errors, shared with `kseg-store`. Not part of the stable API.
#[doc(hidden)]
pub mod reader_parts {
    pub use crate::error::class::ErrorClass;
    pub use crate::record_reader::files::FileSource;
    pub use crate::record_reader::{LogSource, RecordBuffer};
}

// Names from 0.1.0.
pub use dir::DirContents as DirLook;
pub use runtime::background_error::BackgroundError as Trouble;
