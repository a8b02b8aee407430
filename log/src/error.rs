//! The error types of this crate.
//!
//! Only `log`, `cleaner` and `archive` derive errors with `thiserror`. Lower crates build no procedural macro, and `format`
//! has a dependency limit. Elsewhere the source is in an `Arc` or a `Box`, and a derived `source()` would break downcasts.

pub(crate) mod class;
mod config;
pub(crate) mod copy;
mod producer;
mod protocol;
mod topic;

use std::path::{Path, PathBuf};

use kseg_format::checkpoint::CheckpointError;
use kseg_format::metadata_files::SmallFileError;
use kseg_format::validate::ValidationError;
use kseg_format::{DecodeError, NewerFormat, Offset, TopicPartition, Uuid};
use kseg_io_backends::IoError;

pub use self::config::ConfigError;
pub use self::producer::ProducerStateError;
pub(crate) use self::topic::TOPIC_LEN_MAX;
pub use self::topic::{CLUSTER_METADATA_TOPIC, DirNameError, TopicNameError, TopicProblem};

/// Implements `Debug` as `Display`, so that an error that `main` returns prints its message.
macro_rules! debug_as_message {
    ($error:ty) => {
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    };
}
pub(crate) use debug_as_message;

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a log or a data directory.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed. The inner error names the operation, file and position.
    #[error(transparent)]
    Io(IoError),
    /// A segment of the log reported an error.
    #[error("{source}")]
    Segment {
        /// The partition's directory.
        dir: PathBuf,
        /// The segment's error, with file and position.
        source: kseg_segment::Error,
    },
    /// The bytes passed to an append are not valid record batches. Nothing was written.
    #[error("{dir}: append rejected: batch at byte {position}: {source}")]
    Decode {
        /// The partition's directory.
        dir: PathBuf,
        /// The byte position of the invalid batch in the input.
        position: usize,
        /// The decoding error.
        source: DecodeError,
    },
    /// A leader append failed record validation. Nothing was written.
    #[error("{dir}: append rejected: {source}")]
    Validation {
        /// The partition's directory.
        dir: PathBuf,
        /// The invalid records and the rules they violate.
        source: ValidationError,
    },
    /// A batch is not valid for the origin of the append, such as a client. Nothing was written.
    #[error("{dir}: append rejected: expected {expected}, found {found}")]
    InvalidRecord {
        /// The partition's directory.
        dir: PathBuf,
        /// A description of the expected value.
        expected: String,
        /// A description of the actual value.
        found: String,
    },
    /// A batch is larger than `max.message.bytes`. Nothing was written.
    #[error("{dir}: append rejected: a batch of {size} bytes exceeds max.message.bytes = {limit}")]
    RecordTooLarge {
        /// The partition's directory.
        dir: PathBuf,
        /// Size of the batch in bytes.
        size: usize,
        /// The value of `max.message.bytes`.
        limit: i32,
    },
    /// The batches of one append are larger than `segment.bytes`. Nothing was written.
    #[error("{dir}: append rejected: the total size of {size} bytes exceeds segment.bytes = {limit}")]
    RecordSetTooLarge {
        /// The partition's directory.
        dir: PathBuf,
        /// The total size of the batches in bytes.
        size: usize,
        /// The maximum segment size in bytes.
        limit: u64,
    },
    /// The offsets in an append do not increase from batch to batch. Nothing was written.
    #[error(
        "{dir}: append rejected: batch at byte {position}: last offset {last_offset} must be greater than the previous batch's last offset"
    )]
    OffsetsOutOfOrder {
        /// The partition's directory.
        dir: PathBuf,
        /// The byte position of the out-of-order batch in the input.
        position: usize,
        /// The last offset of that batch.
        last_offset: Offset,
    },
    /// The offsets in an append start below the log end offset. Nothing was written.
    #[error("{dir}: append rejected: offsets {first} to {last} start below the log end offset {log_end}")]
    UnexpectedAppendOffset {
        /// The partition's directory.
        dir: PathBuf,
        /// The first offset of the append.
        first: Offset,
        /// The last offset of the append.
        last: Offset,
        /// The log end offset, which is the lowest offset that can be appended.
        log_end: Offset,
    },
    /// A batch failed its producer's sequence, epoch or transaction check. Nothing was written.
    #[error("{dir}: append rejected: {source}")]
    Producer {
        /// The partition's directory.
        dir: PathBuf,
        /// The check that failed.
        source: ProducerStateError,
    },
    /// An offset is outside the valid range.
    #[error("{dir}: offset {offset} is out of range: expected {log_start} to {log_end}")]
    OffsetOutOfRange {
        /// The partition's directory.
        dir: PathBuf,
        /// The requested offset.
        offset: Offset,
        /// The first offset allowed.
        log_start: Offset,
        /// The last offset allowed.
        log_end: Offset,
    },
    /// This topic does not allow the call, such as deleting records by offset.
    #[error("{dir}: {reason}")]
    Policy {
        /// The partition's directory.
        dir: PathBuf,
        /// The reason the call is not allowed.
        reason: PolicyReason,
    },
    /// A roll failed because the new base offset is already in use or is below the active segment.
    #[error(
        "{dir}: cannot start a segment at offset {base}: it must be above the active segment's base offset {active}"
    )]
    Roll {
        /// The partition's directory.
        dir: PathBuf,
        /// The requested base offset.
        base: Offset,
        /// Base offset of the active segment.
        active: Offset,
    },
    /// The log is read-only because an earlier write or sync failed. Reopen it to recover.
    #[error("{dir}: the log is read-only because a write or sync failed ({cause}); reopen it to recover")]
    Fenced {
        /// The partition's directory.
        dir: PathBuf,
        /// The message of the original error.
        cause: String,
    },
    /// Durability cannot be confirmed because a flush failed, the records were truncated, or the log was
    /// abandoned.
    #[error("{dir}: records below offset {end} are not known to be durable: {cause}")]
    NotDurable {
        /// The partition's directory.
        dir: PathBuf,
        /// The exclusive end offset of the affected records.
        end: Offset,
        /// A description of the cause.
        cause: String,
    },
    /// The log has been closed.
    #[error("{dir}: the log is closed")]
    Closed {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// A segment was truncated or replaced while its replacement was being written.
    #[error(
        "{dir}: the segment at offset {base} was truncated or replaced while its replacement was being written"
    )]
    Replaced {
        /// The partition's directory.
        dir: PathBuf,
        /// Base offset of the segment.
        base: Offset,
    },
    /// An argument is invalid.
    #[error("{what}")]
    InvalidArgument {
        /// A description of the problem.
        what: String,
    },
    /// A configuration is invalid.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// A directory name is not a valid partition directory name.
    #[error("{dir}: {source}")]
    DirName {
        /// The directory.
        dir: PathBuf,
        /// The reason the name is invalid.
        source: DirNameError,
    },
    /// A path is missing or is not a directory.
    #[error("{path}: expected a directory, found {found}")]
    NotADirectory {
        /// The path.
        path: PathBuf,
        /// A description of the entry at the path, such as "a file".
        found: &'static str,
    },
    /// A partition directory was passed instead of a data directory. Nothing was changed.
    #[error("{path}: expected a data directory, found a partition directory; use its parent")]
    PartitionFolder {
        /// The path.
        path: PathBuf,
    },
    /// A topic name is invalid.
    #[error("{source}")]
    TopicName {
        /// The invalid name.
        topic: String,
        /// The reason the name is invalid.
        source: TopicNameError,
    },
    /// A checkpoint file is malformed.
    #[error("{0}")]
    Checkpoint(#[source] CheckpointError),
    /// A metadata file such as `partition.metadata` or `meta.properties` is malformed.
    #[error("{path}: {source}")]
    SmallFile {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: SmallFileError,
    },
    /// `kseg-topics.json` or `kseg-config.json` is invalid.
    #[error("{path}: {what}")]
    Topics {
        /// The file.
        path: PathBuf,
        /// A description of the problem and its location.
        what: String,
    },
    /// A request to create, alter or delete a topic was rejected. Nothing was changed.
    #[error("topic {topic}: {problem}")]
    Topic {
        /// The topic.
        topic: String,
        /// The reason the request was rejected.
        problem: TopicProblem,
    },
    /// A partition's directory belongs to another topic of the same name.
    #[error("{dir}: topic id mismatch in partition.metadata: expected {expected}, found {found}")]
    TopicId {
        /// The partition's directory.
        dir: PathBuf,
        /// The id of the topic.
        expected: Uuid,
        /// The id stored in the directory's `partition.metadata`.
        found: Uuid,
    },
    /// Two directories hold the same partition.
    #[error(
        "{partition}: the partition exists in both {} and {}; remove one copy manually",
        dirs[0].display(),
        dirs[1].display()
    )]
    Duplicate {
        /// The partition.
        partition: TopicPartition,
        /// The directories.
        dirs: [PathBuf; 2],
    },
    /// Two topics of a data directory have the same id, usually because a partition directory was copied or renamed.
    #[error(
        "{} and {} have the same topic id {id}; if one is a copy, move it out of the data directory, \
         and if one was renamed, rename it back",
        dirs[0].display(),
        dirs[1].display()
    )]
    #[non_exhaustive]
    SharedTopicId {
        /// The id.
        id: Uuid,
        /// A partition directory of each topic.
        dirs: [PathBuf; 2],
    },
    /// The data directory is offline after an I/O failure. Its logs are unavailable until it is reopened.
    #[error("{dir}: the data directory is offline after an error: {cause}")]
    Offline {
        /// The data directory.
        dir: PathBuf,
        /// The message of the error that took the directory offline.
        cause: String,
    },
    /// The data directory has been shut down.
    #[error("{dir}: the data directory has been shut down: open it again")]
    ShutDown {
        /// The data directory.
        dir: PathBuf,
    },
    /// The log is already open in this process.
    #[error("{dir}: the log is already open in this process")]
    AlreadyOpen {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// The directory is locked by a broker, another process, or another handle in this process.
    #[error("{path}: locked by this or another process: the data directory is in use")]
    Locked {
        /// The directory, or its lock file.
        path: PathBuf,
    },
    /// Cluster metadata, a configuration file or a log's checkpoint file cannot be used.
    #[error("{path}: {cause}")]
    Metadata {
        /// The file or directory.
        path: PathBuf,
        /// A description of the problem.
        cause: String,
    },
    /// The recovery of a `LogDir` found damage that a crash cannot explain, and did not truncate the log. It logs the reason. See
    /// [`protect_durable_records`](crate::LogDirOptions::protect_durable_records).
    #[error(
        "{path}: durable records are corrupt at position {position} (offset {offset}); nothing was truncated; \
         run `kseg repair` on the data directory to remove only the damaged batches"
    )]
    DurableRecordsCorrupt {
        /// The `.log` file.
        path: PathBuf,
        /// The position of the damaged batch.
        position: u64,
        /// The first offset that truncation would remove.
        offset: Offset,
    },
    /// A store, or a log without replicas, lacks data that it must have. The error is repeated until the data is back, or until a
    /// `kseg repair` has accepted the loss.
    #[error("{path}: {cause}")]
    #[non_exhaustive]
    Lost {
        /// The missing or incomplete file or folder.
        path: PathBuf,
        /// A description of the loss and its remedy.
        cause: String,
    },
    /// Retention deleted records that a reader had not reached, or the log was truncated below its position.
    #[error(
        "{dir}: retention or truncation overtook the reader at offset {offset}; resume from offset {resume_from}"
    )]
    Overtaken {
        /// The partition's directory.
        dir: PathBuf,
        /// The reader's position.
        offset: Offset,
        /// The offset at which to continue. Records already read from this offset on are no longer in the log.
        resume_from: Offset,
    },
    /// A file has a format that this release does not know. It is not damaged, and was left unchanged.
    #[error("{path}: {source}; use a newer kseg")]
    #[non_exhaustive]
    Newer {
        /// The file.
        path: PathBuf,
        /// The unknown value.
        source: NewerFormat,
    },
    /// Another call has the log to itself. The log is unchanged.
    #[error("{dir}: {work} is in progress; try again when it has ended")]
    #[non_exhaustive]
    Busy {
        /// The partition's directory.
        dir: PathBuf,
        /// The work of the other call.
        work: &'static str,
    },
    /// A [`BatchWriter`](crate::BatchWriter) has accepted records that it could not append, because it was dropped or the log was
    /// closed. All others are durable.
    #[error(
        "{dir}: the buffered records of a `BatchWriter` were lost when it was dropped or the log was closed; reopen the log, \
         append them again, and flush each writer first"
    )]
    #[non_exhaustive]
    Unflushed {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// A [`BatchWriter`](crate::BatchWriter) cannot sync all of its records, because a failed append has discarded some.
    #[error(
        "{dir}: a failed append discarded {records} of the records that this `BatchWriter` had accepted; \
         call `clear`, and append them again"
    )]
    #[non_exhaustive]
    Discarded {
        /// The partition's directory.
        dir: PathBuf,
        /// The number of discarded records.
        records: usize,
    },
    /// Like [`DurableRecordsCorrupt`](Self::DurableRecordsCorrupt), from a store or [`Log::open_unreplicated`](crate::Log::open_unreplicated).
    #[error(
        "{path}: durable records are corrupt at position {position} (offset {offset}); nothing was truncated; \
         run `kseg repair` on the data directory to remove only the damaged batches; a crash is not the cause, because {reason}"
    )]
    #[non_exhaustive]
    RecoveryRefused {
        /// The `.log` file.
        path: PathBuf,
        /// The position of the damaged batch.
        position: u64,
        /// The first offset that truncation would remove.
        offset: Offset,
        /// A description of the evidence.
        reason: &'static str,
    },
}

debug_as_message!(Error);

/// Fails if the side file at `path`, which contains `bytes`, has a newer format.
pub(crate) fn refuse_newer(path: &Path, bytes: &[u8]) -> Result<()> {
    match NewerFormat::of_file(path, bytes).and_then(NewerFormat::unambiguous) {
        Some(source) => Err(Error::Newer { path: path.to_owned(), source }),
        None => Ok(()),
    }
}

/// The reason a topic does not allow appending, deleting records or changing its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyReason {
    /// The topic's `cleanup.policy` is `compact` without `delete`.
    #[error(
        "records cannot be deleted by offset: cleanup.policy is compact; it must include delete or be empty"
    )]
    CompactOnly,
    /// The topic is a Kafka internal topic.
    #[error("records cannot be deleted by offset: this is a Kafka internal topic")]
    InternalTopic,
    /// The topic uses tiered storage, and the change would orphan or delete its remote segments.
    #[error(
        "cannot change the history of a topic in tiered storage; let the broker do it, \
         or provide the metadata log if the topic is not tiered"
    )]
    Tiered,
    /// A client tried to append to an internal topic of Kafka or of a store.
    #[error("append rejected: a client cannot write to an internal topic")]
    InternalAppend,
}

/// The cause of a backend call's failure after its log was closed.
#[derive(Debug, thiserror::Error)]
#[error("the log is closed")]
struct LeaseEnded;

/// Returns the error for a call by path on the folder of a closed log. It converts to [`Error::Closed`].
pub(crate) fn lease_ended(folder: &std::path::Path) -> IoError {
    IoError::new("access", folder, std::io::Error::other(LeaseEnded))
        .with_verdict(kseg_io_backends::Verdict::Misuse)
}

pub(crate) fn is_lease_ended(error: &IoError) -> bool {
    error.io_error().get_ref().is_some_and(|cause| cause.is::<LeaseEnded>())
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Error {
        if is_lease_ended(&error) { Error::Closed { dir: error.path().to_owned() } } else { Error::Io(error) }
    }
}

impl Error {
    /// Converts the error of an attempt to lock a directory.
    pub(crate) fn of_lock(error: IoError) -> Error {
        match error.kind() {
            std::io::ErrorKind::WouldBlock => Error::Locked { path: error.path().to_owned() },
            _ => Error::Io(error),
        }
    }

    /// Returns the name of the equivalent Kafka exception. For a storage error this is the underlying cause,
    /// such as `IOException`.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            Error::Io(_) => "IOException",
            Error::Segment { source, .. } => source.kafka_name(),
            Error::Decode { source, .. } => source.kafka_name(),
            Error::Validation { source, .. } => source.kafka_name(),
            Error::InvalidRecord { .. } => "InvalidRecordException",
            Error::RecordTooLarge { .. } => "RecordTooLargeException",
            Error::RecordSetTooLarge { .. } => "RecordBatchTooLargeException",
            Error::OffsetsOutOfOrder { .. } => "OffsetsOutOfOrderException",
            Error::UnexpectedAppendOffset { .. } => "UnexpectedAppendOffsetException",
            Error::Producer { source, .. } => source.kafka_name(),
            Error::DurableRecordsCorrupt { .. } | Error::RecoveryRefused { .. } | Error::Lost { .. } => {
                "CorruptRecordException"
            }
            Error::OffsetOutOfRange { .. } | Error::Overtaken { .. } => "OffsetOutOfRangeException",
            Error::Policy { reason: PolicyReason::CompactOnly | PolicyReason::Tiered, .. } => {
                "PolicyViolationException"
            }
            Error::Policy { reason: PolicyReason::InternalTopic | PolicyReason::InternalAppend, .. } => {
                "InvalidTopicException"
            }
            Error::Roll { .. } | Error::DirName { .. } | Error::AlreadyOpen { .. } | Error::Locked { .. } => {
                "KafkaException"
            }
            Error::Fenced { .. }
            | Error::NotDurable { .. }
            | Error::Closed { .. }
            | Error::Offline { .. }
            | Error::ShutDown { .. } => "KafkaStorageException",
            Error::Replaced { .. } => "LogCleaningAbortedException",
            Error::Topics { .. } | Error::Metadata { .. } | Error::Newer { .. } => "IOException",
            Error::Topic { problem, .. } => problem.kafka_name(),
            Error::TopicId { .. } | Error::SharedTopicId { .. } => "InconsistentTopicIdException",
            Error::Duplicate { .. }
            | Error::Busy { .. }
            | Error::Unflushed { .. }
            | Error::Discarded { .. } => "IllegalStateException",
            Error::InvalidArgument { .. } => "IllegalArgumentException",
            Error::Config(source) => source.kafka_name(),
            Error::NotADirectory { .. } | Error::PartitionFolder { .. } => "IOException",
            Error::TopicName { source, .. } => source.kafka_name(),
            Error::Checkpoint(source) => source.kafka_name(),
            Error::SmallFile { source, .. } => source.kafka_name(),
        }
    }

    /// Returns whether the error makes the log read-only: a sync failed, or a write left the file in an
    /// unknown state.
    pub(crate) fn fences(&self) -> bool {
        use kseg_io_backends::Verdict;
        self.io().is_some_and(|io| matches!(io.verdict(), Verdict::Damaged | Verdict::Fenced))
    }

    /// Returns the failed I/O call, also if a segment has made it.
    pub(crate) fn io(&self) -> Option<&IoError> {
        match self {
            Error::Io(io) | Error::Segment { source: kseg_segment::Error::Io(io), .. } => Some(io),
            _ => None,
        }
    }
}
