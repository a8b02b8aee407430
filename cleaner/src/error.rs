//! Compaction errors.

use std::path::{Path, PathBuf};

use kseg_format::filter::FilterError;
use kseg_format::{DecodeError, Offset};
use kseg_io_backends::{IoError, Verdict};
use kseg_log::TopicPartition;

/// A result whose error type defaults to this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A compaction error.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A log operation failed. See [`Rewrite::replace_segments`](kseg_log::internal::cleanup::Rewrite::replace_segments) for the state
    /// after a failed swap.
    #[error(transparent)]
    Log(#[from] kseg_log::Error),
    /// A segment operation failed.
    #[error(transparent)]
    Segment(kseg_segment::Error),
    /// A call to the operating system failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// A batch is malformed, fails its checksum, has a newer format, exceeds a limit or needs a disabled codec. None of its records were copied.
    #[error(
        "{path}: {} batch at position {position}: {source}",
        if source.is_limit() || matches!(source, DecodeError::CodecDisabled { .. } | DecodeError::Newer(_)) { "cannot read the" } else { "corrupt" }
    )]
    Corrupt {
        /// The `.log` file.
        path: PathBuf,
        /// Byte position of the batch.
        position: u64,
        /// The decoding error.
        source: DecodeError,
    },
    /// The retained records of a batch could not be encoded as a new batch.
    #[error("{path}: cannot rebuild the batch at position {position}: {source}")]
    Rebuild {
        /// The `.log` file.
        path: PathBuf,
        /// Byte position of the batch.
        position: u64,
        /// The underlying error.
        source: FilterError,
    },
    /// Cleaning of this log was aborted on request.
    #[error("{partition}: cleaning was aborted")]
    Aborted {
        /// The partition.
        partition: TopicPartition,
    },
    /// The cleaner is shutting down.
    #[error("the cleaner is shutting down")]
    ShuttingDown,
    /// A round's reader or writer thread panicked. Completed segment swaps remain, and the rest of the log is
    /// unchanged.
    #[error("a cleaner thread exited unexpectedly while {work}")]
    Thread {
        /// The thread's task, such as `writing`.
        work: &'static str,
    },
    /// The requested dirty range ends before it starts.
    #[error("invalid dirty range: start offset {first_dirty} is above end offset {end}")]
    Range {
        /// The start of the range.
        first_dirty: Offset,
        /// The end of the range.
        end: Offset,
    },
    /// An option has an invalid value.
    #[error("{name}: expected {expected}, found {found}")]
    Config {
        /// The name of the option.
        name: &'static str,
        /// A description of the valid values.
        expected: String,
        /// The rejected value.
        found: String,
    },
    /// Cleaning of this log panicked, which indicates a bug. The panic message was printed to standard error.
    #[error("{partition}: the cleaner panicked")]
    Panicked {
        /// The partition.
        partition: TopicPartition,
    },
    /// The partition's cleaning state does not allow the operation.
    #[error("{partition}: invalid cleaning state: expected {expected}, found {found}")]
    State {
        /// The partition.
        partition: TopicPartition,
        /// The required state.
        expected: &'static str,
        /// The actual state.
        found: String,
    },
    /// A transaction index lacks an aborted transaction, whose records would replace committed ones. Nothing was compacted.
    #[error(
        "{path}: the abort marker at offset {offset} is missing from the transaction index; \
         rebuild the index with `kseg repair`"
    )]
    #[non_exhaustive]
    UnindexedAbort {
        /// The `.log` file.
        path: PathBuf,
        /// The offset of the marker.
        offset: Offset,
    },
}

/// Prints the message, also when `main` returns the error.
impl std::fmt::Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl Error {
    /// Returns the unqualified name of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            Error::Log(source) => source.kafka_name(),
            Error::Segment(source) => source.kafka_name(),
            Error::Io(_) => "IOException",
            Error::Corrupt { source, .. } => source.kafka_name(),
            Error::Rebuild { source, .. } => source.kafka_name(),
            Error::Aborted { .. } => "LogCleaningAbortedException",
            Error::ShuttingDown => "ThreadShutdownException",
            Error::Range { .. } => "IllegalArgumentException",
            Error::Config { .. } => "ConfigException",
            Error::State { .. } | Error::Thread { .. } | Error::UnindexedAbort { .. } => {
                "IllegalStateException"
            }
            Error::Panicked { .. } => "RuntimeException",
        }
    }

    /// Returns whether the round was interrupted by an abort, a shutdown or a concurrent change to the log.
    /// Such a log is not damaged and can be cleaned again.
    pub fn is_abort(&self) -> bool {
        matches!(
            self,
            Error::Aborted { .. } | Error::ShuttingDown | Error::Log(kseg_log::Error::Replaced { .. })
        )
    }

    /// Returns whether the log has refused the work because of another round or call.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self, Error::Log(kseg_log::Error::Busy { .. }))
    }

    /// Returns whether a file was closed or not found, as that of a deleted segment is.
    pub(crate) fn is_missing_segment(&self) -> bool {
        let is_closed = matches!(
            self,
            Error::Segment(kseg_segment::Error::Closed { .. })
                | Error::Log(kseg_log::Error::Segment { source: kseg_segment::Error::Closed { .. }, .. })
        );
        is_closed || self.io().is_some_and(|error| error.verdict() == Verdict::Absent)
    }

    /// Returns the underlying I/O error, if any.
    pub fn io(&self) -> Option<&IoError> {
        match self {
            Error::Io(io)
            | Error::Segment(kseg_segment::Error::Io(io))
            | Error::Log(kseg_log::Error::Io(io))
            | Error::Log(kseg_log::Error::Segment { source: kseg_segment::Error::Io(io), .. }) => Some(io),
            _ => None,
        }
    }

    pub(crate) fn corrupt(path: &Path, position: u64, source: DecodeError) -> Error {
        Error::Corrupt { path: path.to_path_buf(), position, source }
    }
}

impl From<kseg_segment::Error> for Error {
    fn from(source: kseg_segment::Error) -> Error {
        match source {
            kseg_segment::Error::Corrupt { path, position, source } => {
                Error::Corrupt { path, position, source }
            }
            other => Error::Segment(other),
        }
    }
}
