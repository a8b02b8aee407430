//! The error types of this crate.

pub(crate) mod class;
mod config;
mod producer;
mod topic;

use std::fmt;
use std::path::PathBuf;

use kseg_format::{
    CheckpointError, DecodeError, Offset, SmallFileError, TopicPartition, Uuid, ValidationError,
};
use kseg_io_backends::IoError;

pub use self::config::ConfigError;
pub use self::producer::ProducerStateError;
pub(crate) use self::topic::TOPIC_LEN_MAX;
pub use self::topic::{CLUSTER_METADATA_TOPIC, DirNameError, TopicNameError, TopicProblem};

/// A result whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a log or a data directory.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed. The inner error names the operation, file and position.
    Io(IoError),
    /// A segment of the log reported an error.
    Segment {
        /// The partition's directory.
        dir: PathBuf,
        /// The segment's error, with file and position.
        source: kseg_segment::Error,
    },
    /// The bytes passed to an append are not valid record batches. Nothing was written.
    Decode {
        /// The partition's directory.
        dir: PathBuf,
        /// The byte position of the invalid batch in the input.
        position: usize,
        /// The decoding error.
        source: DecodeError,
    },
    /// A leader append failed record validation. Nothing was written.
    Validation {
        /// The partition's directory.
        dir: PathBuf,
        /// The invalid records and the rules they violate.
        source: ValidationError,
    },
    /// A batch is not valid for the origin of the append, such as a client. Nothing was written.
    InvalidRecord {
        /// The partition's directory.
        dir: PathBuf,
        /// A description of the expected value.
        expected: String,
        /// A description of the actual value.
        found: String,
    },
    /// A batch is larger than `max.message.bytes`. Nothing was written.
    RecordTooLarge {
        /// The partition's directory.
        dir: PathBuf,
        /// Size of the batch in bytes.
        size: usize,
        /// The value of `max.message.bytes`.
        limit: i32,
    },
    /// The batches of one append are larger than `segment.bytes`. Nothing was written.
    RecordSetTooLarge {
        /// The partition's directory.
        dir: PathBuf,
        /// The total size of the batches in bytes.
        size: usize,
        /// The maximum segment size in bytes.
        limit: u64,
    },
    /// The offsets in an append do not increase from batch to batch. Nothing was written.
    OffsetsOutOfOrder {
        /// The partition's directory.
        dir: PathBuf,
        /// The byte position of the out-of-order batch in the input.
        position: usize,
        /// The last offset of that batch.
        last_offset: Offset,
    },
    /// The offsets in an append start below the log end offset. Nothing was written.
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
    Producer {
        /// The partition's directory.
        dir: PathBuf,
        /// The check that failed.
        source: ProducerStateError,
    },
    /// An offset is outside the valid range.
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
    /// This topic does not allow deleting records by offset.
    Policy {
        /// The partition's directory.
        dir: PathBuf,
        /// The reason deletion is not allowed.
        reason: PolicyReason,
    },
    /// A roll failed because the new base offset is already in use or is below the active segment.
    Roll {
        /// The partition's directory.
        dir: PathBuf,
        /// The requested base offset.
        base: Offset,
        /// Base offset of the active segment.
        active: Offset,
    },
    /// The log is read-only because an earlier write or sync failed. Reopen it to recover.
    Fenced {
        /// The partition's directory.
        dir: PathBuf,
        /// The message of the original error.
        cause: String,
    },
    /// Durability cannot be confirmed because a flush failed, the records were truncated, or the log was
    /// abandoned.
    NotDurable {
        /// The partition's directory.
        dir: PathBuf,
        /// The exclusive end offset of the affected records.
        end: Offset,
        /// A description of the cause.
        cause: String,
    },
    /// The log has been closed.
    Closed {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// A segment was truncated or replaced while its replacement was being written.
    Replaced {
        /// The partition's directory.
        dir: PathBuf,
        /// Base offset of the segment.
        base: Offset,
    },
    /// An argument is invalid.
    InvalidArgument {
        /// A description of the problem.
        what: String,
    },
    /// A configuration is invalid.
    Config(ConfigError),
    /// A directory name is not a valid partition directory name.
    DirName {
        /// The directory.
        dir: PathBuf,
        /// The reason the name is invalid.
        source: DirNameError,
    },
    /// A path is missing or is not a directory.
    NotADirectory {
        /// The path.
        path: PathBuf,
        /// A description of the entry at the path, such as "a file".
        found: &'static str,
    },
    /// A partition directory was passed instead of a data directory. Nothing was changed.
    PartitionFolder {
        /// The path.
        path: PathBuf,
    },
    /// A topic name is invalid.
    TopicName {
        /// The invalid name.
        topic: String,
        /// The reason the name is invalid.
        source: TopicNameError,
    },
    /// A checkpoint file is malformed.
    Checkpoint(CheckpointError),
    /// A metadata file such as `partition.metadata` or `meta.properties` is malformed.
    SmallFile {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: SmallFileError,
    },
    /// `kseg-topics.json` or `kseg-config.json` is invalid.
    Topics {
        /// The file.
        path: PathBuf,
        /// A description of the problem and its location.
        what: String,
    },
    /// A request to create, alter or delete a topic was rejected. Nothing was changed.
    Topic {
        /// The topic.
        topic: String,
        /// The reason the request was rejected.
        problem: TopicProblem,
    },
    /// A partition's directory belongs to another topic of the same name.
    TopicId {
        /// The partition's directory.
        dir: PathBuf,
        /// The id of the topic.
        expected: Uuid,
        /// The id stored in the directory's `partition.metadata`.
        found: Uuid,
    },
    /// Two directories hold the same partition.
    Duplicate {
        /// The partition.
        partition: TopicPartition,
        /// The directories.
        dirs: [PathBuf; 2],
    },
    /// The data directory is offline after an I/O failure. Its logs are unavailable until it is reopened.
    Offline {
        /// The data directory.
        dir: PathBuf,
        /// The message of the error that took the directory offline.
        cause: String,
    },
    /// The data directory has been shut down.
    ShutDown {
        /// The data directory.
        dir: PathBuf,
    },
    /// The log is already open in this process.
    AlreadyOpen {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// The directory is locked by a broker, another process, or another handle in this process.
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// Cluster metadata, a configuration file or a log's checkpoint file cannot be used.
    Metadata {
        /// The file or directory.
        path: PathBuf,
        /// A description of the problem.
        cause: String,
    },
    /// Recovery found damage below the recovery point and did not truncate the log. See
    /// [`LogDir::protect_durable_records`](crate::LogDir::protect_durable_records).
    DurableRecordsCorrupt {
        /// The `.log` file.
        path: PathBuf,
        /// The position of the damaged batch.
        position: u64,
        /// The first offset that truncation would remove.
        offset: Offset,
    },
    /// Retention deleted records that a reader had not reached, or the log was truncated below its position.
    Overtaken {
        /// The partition's directory.
        dir: PathBuf,
        /// The reader's position.
        offset: Offset,
        /// The offset at which to continue. Records already read from this offset on are no longer in the log.
        resume_from: Offset,
    },
}

/// The reason a topic does not allow deleting records or changing its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PolicyReason {
    /// The topic's `cleanup.policy` is `compact` without `delete`.
    CompactOnly,
    /// The topic is a Kafka internal topic.
    InternalTopic,
    /// The topic uses tiered storage, and the change would orphan or delete its remote segments.
    Tiered,
}

impl Error {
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
            Error::DurableRecordsCorrupt { .. } => "CorruptRecordException",
            Error::OffsetOutOfRange { .. } | Error::Overtaken { .. } => "OffsetOutOfRangeException",
            Error::Policy { reason: PolicyReason::CompactOnly | PolicyReason::Tiered, .. } => {
                "PolicyViolationException"
            }
            Error::Policy { reason: PolicyReason::InternalTopic, .. } => "InvalidTopicException",
            Error::Roll { .. } | Error::DirName { .. } | Error::AlreadyOpen { .. } | Error::Locked { .. } => {
                "KafkaException"
            }
            Error::Fenced { .. }
            | Error::NotDurable { .. }
            | Error::Closed { .. }
            | Error::Offline { .. }
            | Error::ShutDown { .. } => "KafkaStorageException",
            Error::Replaced { .. } => "LogCleaningAbortedException",
            Error::Topics { .. } | Error::Metadata { .. } => "IOException",
            Error::Topic { problem, .. } => problem.kafka_name(),
            Error::TopicId { .. } => "InconsistentTopicIdException",
            Error::Duplicate { .. } => "IllegalStateException",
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
        let io = match self {
            Error::Io(io) | Error::Segment { source: kseg_segment::Error::Io(io), .. } => io,
            _ => return false,
        };
        matches!(io.verdict(), Verdict::Damaged | Verdict::Fenced)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Io(source) => source.fmt(f),
            Error::Segment { source, .. } => source.fmt(f),
            Error::Decode { dir, position, source } => {
                write!(f, "{}: append rejected: batch at byte {position}: {source}", dir.display())
            }
            Error::Validation { dir, source } => write!(f, "{}: append rejected: {source}", dir.display()),
            Error::InvalidRecord { dir, expected, found } => {
                write!(f, "{}: append rejected: expected {expected}, found {found}", dir.display())
            }
            Error::RecordTooLarge { dir, size, limit } => write!(
                f,
                "{}: append rejected: a batch of {size} bytes exceeds max.message.bytes = {limit}",
                dir.display()
            ),
            Error::RecordSetTooLarge { dir, size, limit } => write!(
                f,
                "{}: append rejected: the total size of {size} bytes exceeds segment.bytes = {limit}",
                dir.display()
            ),
            Error::OffsetsOutOfOrder { dir, position, last_offset } => write!(
                f,
                "{}: append rejected: batch at byte {position}: last offset {last_offset} must be greater than the previous batch's last offset",
                dir.display()
            ),
            Error::UnexpectedAppendOffset { dir, first, last, log_end } => write!(
                f,
                "{}: append rejected: offsets {first} to {last} start below the log end offset {log_end}",
                dir.display()
            ),
            Error::Producer { dir, source } => write!(f, "{}: append rejected: {source}", dir.display()),
            Error::OffsetOutOfRange { dir, offset, log_start, log_end } => {
                write!(
                    f,
                    "{}: offset {offset} is out of range: expected {log_start} to {log_end}",
                    dir.display()
                )
            }
            Error::DurableRecordsCorrupt { path, position, offset } => write!(
                f,
                "{}: durable records are corrupt at position {position} (offset {offset}); nothing was truncated; \
                 run `kseg repair` on the data directory to remove only the damaged batches",
                path.display()
            ),
            Error::Overtaken { dir, offset, resume_from } => write!(
                f,
                "{}: retention or truncation overtook the reader at offset {offset}; resume from offset {resume_from}",
                dir.display()
            ),
            Error::Policy { dir, reason } => {
                let why = match reason {
                    PolicyReason::CompactOnly => {
                        "cleanup.policy is compact; it must include delete or be empty"
                    }
                    PolicyReason::InternalTopic => "this is a Kafka internal topic",
                    PolicyReason::Tiered => {
                        return write!(
                            f,
                            "{}: cannot change the history of a topic in tiered storage; let the broker do it, \
                             or provide the metadata log if the topic is not tiered",
                            dir.display()
                        );
                    }
                };
                write!(f, "{}: records cannot be deleted by offset: {why}", dir.display())
            }
            Error::Roll { dir, base, active } => write!(
                f,
                "{}: cannot start a segment at offset {base}: it must be above the active segment's base offset {active}",
                dir.display()
            ),
            Error::Fenced { dir, cause } => write!(
                f,
                "{}: the log is read-only because a write or sync failed ({cause}); reopen it to recover",
                dir.display()
            ),
            Error::NotDurable { dir, end, cause } => {
                write!(
                    f,
                    "{}: records below offset {end} are not known to be durable: {cause}",
                    dir.display()
                )
            }
            Error::Closed { dir } => write!(f, "{}: the log is closed", dir.display()),
            Error::Replaced { dir, base } => write!(
                f,
                "{}: the segment at offset {base} was truncated or replaced while its replacement was being written",
                dir.display()
            ),
            Error::InvalidArgument { what } => f.write_str(what),
            Error::Config(source) => source.fmt(f),
            Error::DirName { dir, source } => write!(f, "{}: {source}", dir.display()),
            Error::NotADirectory { path, found } => {
                write!(f, "{}: expected a directory, found {found}", path.display())
            }
            Error::PartitionFolder { path } => {
                write!(
                    f,
                    "{}: expected a data directory, found a partition directory; use its parent",
                    path.display()
                )
            }
            Error::TopicName { source, .. } => source.fmt(f),
            Error::Checkpoint(source) => source.fmt(f),
            Error::SmallFile { path, source } => write!(f, "{}: {source}", path.display()),
            Error::Topics { path, what } => write!(f, "{}: {what}", path.display()),
            Error::Topic { topic, problem } => write!(f, "topic {topic}: {problem}"),
            Error::TopicId { dir, expected, found } => {
                write!(
                    f,
                    "{}: topic id mismatch in partition.metadata: expected {expected}, found {found}",
                    dir.display()
                )
            }
            Error::Duplicate { partition, dirs: [one, other] } => write!(
                f,
                "{partition}: the partition exists in both {} and {}; remove one copy manually",
                one.display(),
                other.display()
            ),
            Error::Offline { dir, cause } => {
                write!(f, "{}: the data directory is offline after an error: {cause}", dir.display())
            }
            Error::ShutDown { dir } => {
                write!(f, "{}: the data directory has been shut down: open it again", dir.display())
            }
            Error::Metadata { path, cause } => write!(f, "{}: {cause}", path.display()),
            Error::AlreadyOpen { dir } => {
                write!(f, "{}: the log is already open in this process", dir.display())
            }
            Error::Locked { path } => {
                write!(
                    f,
                    "{}: locked by this or another process: the data directory is in use",
                    path.display()
                )
            }
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io(source) => source.source(),
            Error::Segment { source, .. } => Some(source),
            Error::Decode { source, .. } => Some(source),
            Error::Validation { source, .. } => Some(source),
            Error::Producer { source, .. } => Some(source),
            Error::Config(source) => Some(source),
            Error::DirName { source, .. } => Some(source),
            Error::TopicName { source, .. } => Some(source),
            Error::Checkpoint(source) => Some(source),
            Error::SmallFile { source, .. } => Some(source),
            _ => None,
        }
    }
}

impl From<IoError> for Error {
    fn from(source: IoError) -> Self {
        Error::Io(source)
    }
}

impl From<ConfigError> for Error {
    fn from(source: ConfigError) -> Self {
        Error::Config(source)
    }
}
