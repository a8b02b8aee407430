//! The paths that earlier releases exported from the crate root. Do not add to them.
//!
//! The root re-exports this module with a glob, which the API documentation shows only with the feature `all-docs`.

use crate::api::{append, cleanup, diagnostics, directory, read};

pub use crate::api::append::{AppendInfo, Origin, WriterOptions};
pub use crate::api::broker::{
    BatchEffect, CompletedTransaction, EndMarker, EpochChange, EpochEnd, EpochEntry, FileWrite,
    LeaderEpochCache, LeaderEpochError, Observer, ProducerBatch, ProducerEntry, ProducerState,
    ProducerStateError, ProducerUpdate, SegmentPosition, SnapshotBatch, SnapshotEntry, SnapshotError,
    SnapshotStore, TransactionRequest, TransactionStart, TransactionVersion, VerificationGuard,
};
pub use crate::api::cleanup::{Compaction, Finished, LastRecord, PolicyReason, Replacement, SegmentFacts};
pub use crate::api::diagnostics::{
    BackgroundError, Cut, CutReason, DirMetrics, DiscardedSnapshot, LoadReport, LogMetrics, LogState,
    Metrics, Pressure, ProducerInfo, SegmentState,
};
pub use crate::api::directory::{
    CLUSTER_METADATA_TOPIC, CheckpointError, DirContents, DirKind, DirNameError, DirStatus, LoadOptions,
    LoadSummary, OffsetCheckpoint, REMOTE_LOG_INDEX_CACHE, ShutdownReport, SmallFileError, Topic,
    TopicNameError, TopicPartition, TopicProblem, TopicSurvey, Uuid, check_topic_name, dir_name,
    parse_dir_name, topic_names_collide,
};
pub use crate::api::read::{
    AbortedTransaction, Fetch, ReadError, ReadEvent, ReadWarning, Readable, Region, TimestampQuery,
    TimestampedOffset,
};
pub use crate::api::record::{
    Batch, BatchHeader, BatchOptions, Bytes, BytesMut, Codec, DecodeError, EncodeError, Header, Headers,
    LeaderEpoch, OwnedHeader, OwnedRecord, Producer, ProducerEpoch, ProducerId, Record, RecordBatchBuilder,
    Sequence, Timestamp, TimestampType, ValidationError,
};
pub use crate::kafka::config::{
    BrokerConfig, CleanupPolicy, ClusterMetadata, CompressionType, ConfigError, ConfigOrigin, ConfigResolver,
    ConfigSources, ResolvedConfig, ThrottledReplicas,
};
pub use crate::runtime::{
    Backend, Clock, InlineScheduler, IoError, ManualClock, ManualScheduler, Scheduler, SystemClock, Task,
    ThreadScheduler,
};

// A `use` cannot import variants through a type alias, so renamed enums are re-exports, which cannot be deprecated.
pub use crate::api::cleanup::KeepReason as HeldBack;
pub use crate::api::cleanup::RetentionLimit as Limit;
pub use crate::api::diagnostics::ProducerWarningReason as DoubtReason;
pub use crate::api::directory::DirContents as DirLook;

/// The former name of [`diagnostics::LogCounters`].
#[deprecated(note = "renamed to `diagnostics::LogCounters`")]
pub type Counts = diagnostics::LogCounters;

/// The former name of [`cleanup::RetentionPlan`].
#[deprecated(note = "renamed to `cleanup::RetentionPlan`")]
pub type Decision = cleanup::RetentionPlan;

/// The former name of [`diagnostics::ProducerWarning`].
#[deprecated(note = "renamed to `diagnostics::ProducerWarning`")]
pub type Doubt = diagnostics::ProducerWarning;

/// The former name of [`append::FlushHandle`].
#[deprecated(note = "renamed to `append::FlushHandle`")]
pub type Durability = append::FlushHandle;

/// The former name of [`directory::LoadProgress`].
#[deprecated(note = "renamed to `directory::LoadProgress`")]
pub type Loaded<'a> = directory::LoadProgress<'a>;

/// The former name of [`read::LogPosition`].
#[deprecated(note = "renamed to `read::LogPosition`")]
pub type Place = read::LogPosition;

/// The former name of [`cleanup::RetentionReport`].
#[deprecated(note = "renamed to `cleanup::RetentionReport`")]
pub type Retained = cleanup::RetentionReport;

/// The former name of [`cleanup::SealedSegment`].
#[deprecated(note = "renamed to `cleanup::SealedSegment`")]
pub type Sealed = cleanup::SealedSegment;

/// The former name of [`diagnostics::BackgroundError`].
#[deprecated(note = "renamed to `diagnostics::BackgroundError`")]
pub type Trouble = diagnostics::BackgroundError;

/// The former name of [`cleanup::plan_retention`].
#[deprecated(note = "renamed to `cleanup::plan_retention`")]
pub fn decide<E>(
    segments: impl Iterator<Item = Result<SegmentFacts, E>>,
    high_watermark: kseg_format::Offset,
    limit: cleanup::RetentionLimit,
) -> Result<cleanup::RetentionPlan, E> {
    cleanup::plan_retention(segments, high_watermark, limit)
}
