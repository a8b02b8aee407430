//! The public modules that group exports by task. They define no items.
//!
//! `config`, `runtime`, `verify` and `repair` are public under their own names.

pub mod append {
    //! Options and results of appends.
    //!
    //! [`BatchWriter`](crate::BatchWriter) appends single records. [`Log::append_as_leader`](crate::Log::append_as_leader)
    //! appends an encoded batch. A [`FlushHandle`] completes when the records are durable.

    pub use kseg_format::Origin;

    pub use crate::partition::append::AppendInfo;
    pub use crate::partition::batch_writer::WriterOptions;
    pub use crate::partition::group_commit::FlushHandle;
}

pub mod read {
    //! Queries, results and errors of reads.
    //!
    //! | Call | Result |
    //! |---|---|
    //! | [`Log::read`](crate::Log::read) | A [`Fetch`] with raw batches |
    //! | [`Log::offset_for_timestamp`](crate::Log::offset_for_timestamp) | A [`TimestampedOffset`] |
    //! | [`RecordReader::readable`](crate::RecordReader::readable) | A [`Readable`], which waits for new records |
    //! | [`LogReader::next_event`](crate::LogReader::next_event) | A [`ReadEvent`]: a batch or a [`ReadWarning`] |

    pub use kseg_format::AbortedTransaction;
    pub use kseg_segment::{FileRegion as Region, TimestampedOffset};

    pub use crate::partition::marks::LogPosition;
    pub use crate::partition::read::Fetch;
    pub use crate::partition::timestamp_lookup::TimestampQuery;
    pub use crate::partition::waiters::Readable;
    pub use crate::read_only::{ReadError, ReadEvent, ReadWarning};
}

pub mod record {
    //! Records, batches and their fields, re-exported from [`kseg_format`] and [`bytes`].
    //!
    //! [`RecordBatchBuilder`] encodes a batch. [`Record`] borrows its data, and [`OwnedRecord`] owns it.

    pub use bytes::{Bytes, BytesMut};
    pub use kseg_format::{
        Batch, BatchHeader, BatchOptions, Codec, DecodeError, EncodeError, Header, Headers, LeaderEpoch,
        OwnedHeader, OwnedRecord, Producer, ProducerEpoch, ProducerId, Record, RecordBatchBuilder, Sequence,
        Timestamp, TimestampType, ValidationError,
    };
}

pub mod directory {
    //! Topics, partition names, loading and shutdown of data directories.
    //!
    //! These types are used with [`LogDir`](crate::LogDir) and [`LogManager`](crate::LogManager).

    pub use kseg_format::{CheckpointError, SmallFileError, TopicPartition, Uuid};

    pub use crate::config::topics_file::Topic;
    pub use crate::dir::{DirContents, LoadOptions, LoadProgress, LoadSummary, ShutdownReport, TopicSurvey};
    pub use crate::error::{DirNameError, TopicNameError, TopicProblem};
    pub use crate::manager::DirStatus;
    pub use crate::partition::offset_checkpoint::OffsetCheckpoint;
    pub use crate::topic_name::{
        CLUSTER_METADATA_TOPIC, DirKind, REMOTE_LOG_INDEX_CACHE, check_topic_name, dir_name, parse_dir_name,
        topic_names_collide,
    };
}

pub mod cleanup {
    //! Retention, and the interface for compaction.
    //!
    //! [`Log::delete_old_segments`](crate::Log::delete_old_segments) applies retention, and [`plan_retention`] computes its
    //! effect without I/O. The `kseg-cleaner` crate implements [`Compaction`].

    pub use kseg_segment::{Finished, Replacement};

    pub use crate::dir::Compaction;
    pub use crate::error::PolicyReason;
    pub use crate::partition::retention::RetentionReport;
    pub use crate::partition::retention::policy::{
        KeepReason, RetentionLimit, RetentionPlan, SegmentFacts, plan_retention,
    };
    pub use crate::partition::segment_swap::{LastRecord, SealedSegment};
}

pub mod diagnostics {
    //! Recovery reports, metrics and snapshots of a log's state.
    //!
    //! | Call | Result |
    //! |---|---|
    //! | [`Log::load_report`](crate::Log::load_report) | A [`LoadReport`] of what recovery found and changed |
    //! | [`Log::state`](crate::Log::state) | A [`LogState`] with offsets, producers and segments |
    //! | [`Log::last_background_error`](crate::Log::last_background_error) | The latest [`BackgroundError`] |
    //! | [`LogDir::metrics`](crate::LogDir::metrics) | The [`Metrics`] of a directory and its logs |

    pub use kseg_segment::{Cut, CutReason};

    pub use crate::dir::{DirMetrics, LogMetrics, Metrics};
    pub use crate::dir_shared::counters::LogCounters;
    pub use crate::dir_shared::pressure::Pressure;
    pub use crate::partition::open::LoadReport;
    pub use crate::partition::replay_warnings::{ProducerWarning, ProducerWarningReason};
    pub use crate::partition::state::{LogState, ProducerInfo, SegmentState};
    pub use crate::producer::DiscardedSnapshot;
    pub use crate::runtime::background_error::BackgroundError;
}

pub mod broker {
    //! Leader epochs, producer state and transactions, for implementing a Kafka broker.
    //!
    //! A [`Log`](crate::Log) maintains its own [`LeaderEpochCache`] and [`ProducerState`]. Use these two directly only to build
    //! another kind of log.

    pub use kseg_format::{EpochEntry, SnapshotBatch, SnapshotEntry, SnapshotError};

    pub use crate::error::ProducerStateError;
    pub use crate::leader_epoch::{EpochChange, EpochEnd, FileWrite, LeaderEpochCache, LeaderEpochError};
    pub use crate::partition::observer::Observer;
    pub use crate::producer::{
        BatchEffect, CompletedTransaction, EndMarker, ProducerBatch, ProducerEntry, ProducerState,
        ProducerUpdate, SegmentPosition, SnapshotStore, TransactionRequest, TransactionStart,
        TransactionVersion, VerificationGuard,
    };
}
