//! The public modules that group exports by task. They define no items.
//!
//! `runtime` is public under its own name.

pub mod append {
    //! Options and results of appends.
    //!
    //! [`BatchWriter`](crate::BatchWriter) appends single records. [`Log::append_as_leader`](crate::Log::append_as_leader)
    //! appends an encoded batch. A [`FlushHandle`] completes when the records are durable.

    pub use kseg_format::Origin;

    pub use crate::kafka::partition::append::AppendInfo;
    pub use crate::kafka::partition::batch_writer::WriterOptions;
    pub use crate::kafka::partition::group_commit::FlushHandle;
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

    pub use kseg_format::transaction_index::AbortedTransaction;
    pub use kseg_segment::{FileRegion as Region, TimestampedOffset};

    pub use crate::inspect::read_only::{ReadError, ReadEvent, ReadWarning};
    pub use crate::kafka::partition::marks::LogPosition;
    pub use crate::kafka::partition::read::Fetch;
    pub use crate::kafka::partition::timestamp_lookup::TimestampQuery;
    pub use crate::kafka::partition::waiters::Readable;
}

pub mod record {
    //! Records, batches and their fields, re-exported from [`kseg_format`] and [`bytes`].
    //!
    //! [`RecordBatchBuilder`] encodes a batch. [`Record`] borrows its data, and [`OwnedRecord`] owns it.

    pub use bytes::{Bytes, BytesMut};
    pub use kseg_format::validate::ValidationError;
    pub use kseg_format::{
        Batch, BatchHeader, BatchOptions, Codec, DecodeError, EncodeError, Header, Headers, LeaderEpoch,
        OwnedHeader, OwnedRecord, Producer, ProducerEpoch, ProducerId, Record, RecordBatchBuilder, Sequence,
        Timestamp, TimestampType,
    };
}

pub mod config {
    //! Log and data directory configuration, using Kafka's keys.
    //!
    //! [`LogConfig`](crate::LogConfig) holds a topic's keys and [`BrokerConfig`] a broker's. Each field is named after its key, with underscores
    //! for dots. [`LogConfig::validate`](crate::LogConfig::validate) checks ranges and cross-key rules, including for values set in code.
    //! [`ConfigResolver`] determines the configuration of the topics in an existing directory.

    pub use crate::error::ConfigError;
    pub use crate::kafka::config::{
        BrokerConfig, CleanupPolicy, CompressionType, ConfigOrigin, ConfigResolver, ConfigSources,
        ResolvedConfig, ThrottledReplicas,
    };
}

pub mod directory {
    //! Topics, partition names, loading and shutdown of data directories.
    //!
    //! These types are used with [`LogDir`](crate::LogDir) and [`LogManager`](crate::LogManager).

    pub use kseg_format::checkpoint::CheckpointError;
    pub use kseg_format::metadata_files::SmallFileError;
    pub use kseg_format::{TopicPartition, Uuid};

    pub use crate::error::{DirNameError, TopicNameError, TopicProblem};
    pub use crate::files::config::topics_file::Topic;
    pub use crate::kafka::dir::{
        DirContents, LoadOptions, LoadProgress, LoadSummary, ShutdownReport, TopicSurvey,
    };
    pub use crate::kafka::manager::DirStatus;
    pub use crate::kafka::topic_name::{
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

    pub use crate::error::PolicyReason;
    pub use crate::kafka::dir::Compaction;
    pub use crate::kafka::partition::retention::RetentionReport;
    pub use crate::kafka::partition::retention::policy::{
        KeepReason, RetentionLimit, RetentionPlan, SegmentFacts, plan_retention,
    };
    pub use crate::kafka::partition::segment_swap::{LastRecord, SealedSegment};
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

    pub use crate::kafka::dir::{DirMetrics, LogMetrics, Metrics};
    pub use crate::kafka::dir_shared::counters::LogCounters;
    pub use crate::kafka::dir_shared::pressure::Pressure;
    pub use crate::kafka::partition::open::LoadReport;
    pub use crate::kafka::partition::replay_warnings::{ProducerWarning, ProducerWarningReason};
    pub use crate::kafka::partition::state::{LogState, ProducerInfo, SegmentState};
    pub use crate::kafka::producer::DiscardedSnapshot;
    pub use crate::runtime::background_error::BackgroundError;
}

pub mod broker {
    //! Leader epochs, producer state and transactions, for implementing a Kafka broker.
    //!
    //! A [`Log`](crate::Log) keeps the state of both. These types appear in its calls and errors.

    pub use kseg_format::checkpoint::EpochEntry;
    pub use kseg_format::producer_snapshot::{SnapshotBatch, SnapshotEntry, SnapshotError};

    pub use crate::error::ProducerStateError;
    pub use crate::kafka::leader_epoch::EpochEnd;
    pub use crate::kafka::partition::observer::Observer;
    pub use crate::kafka::producer::{
        ProducerBatch, TransactionRequest, TransactionVersion, VerificationGuard,
    };
}
