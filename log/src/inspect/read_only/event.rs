//! The batches, warnings and errors that a reader returns.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{Batch, DecodeError, Offset};
use kseg_io_backends::IoError;

use crate::error::{Error, debug_as_message};

pub(super) type Result<T, E = ReadError> = std::result::Result<T, E>;

/// An item returned by [`LogReader::next_event`](super::LogReader::next_event).
#[derive(Debug)]
#[non_exhaustive]
pub enum ReadEvent<'a> {
    /// A batch with a valid checksum.
    #[non_exhaustive]
    Batch {
        /// The whole batch, borrowed from the reader's buffer.
        batch: Batch<'a>,
        /// The first offset to use. Skip records below it: they precede the seek target or the log start offset.
        from: Offset,
        /// The segment file.
        path: &'a Path,
        /// The byte position of the batch in the file.
        position: u64,
    },
    /// A problem that does not stop the reader.
    Warning(ReadWarning),
}

/// Creates a [`ReadEvent::Batch`], which a reader in another crate cannot do directly.
pub fn batch_event<'a>(batch: Batch<'a>, from: Offset, path: &'a Path, position: u64) -> ReadEvent<'a> {
    ReadEvent::Batch { batch, from, path, position }
}

/// A reason why the batches returned by a reader may be incomplete or out of date.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadWarning {
    /// A segment's `.log` file is lost or incomplete.
    MissingSegment {
        /// The first missing offset.
        from: Offset,
        /// The offset at which the log continues, or `None` if the last segment is missing.
        until: Option<Offset>,
    },
    /// No segment holds these offsets, and the files do not show whether they were lost or removed on purpose.
    UnexplainedGap(Range<Offset>),
    /// The log ends before these offsets, although its recovery point or a producer snapshot shows that it once held them.
    MissingTail(Range<Offset>),
    /// The log start offset moved past these offsets before the reader reached them, usually because of retention.
    Deleted(Range<Offset>),
    /// Batches before the reader's position were removed or overwritten.
    ///
    /// Discard the records received from `resume_at` on. The reader returns their current contents next.
    Truncated {
        /// The reader's new position, at or before the truncation point.
        resume_at: Offset,
    },
    /// The partition has a different topic id. The reader restarts at the beginning of the new log.
    Recreated,
    /// The stored log start offset is unreadable, so the reader may return deleted records.
    UnknownLogStart {
        /// The error message, including the file name.
        cause: String,
    },
    /// These offsets are not on disk, because a store has offloaded them. The reader continues after them.
    #[non_exhaustive]
    Offloaded {
        /// The offsets.
        offsets: Range<Offset>,
        /// The URL of the archive that holds them.
        archive: String,
    },
}

impl fmt::Display for ReadWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offsets = |range: &Range<Offset>| {
            format!("offsets {} to {}", range.start, range.end.get().saturating_sub(1))
        };
        match self {
            Self::MissingSegment { from, until: Some(until) } => {
                write!(f, "{} are missing: a segment file is lost or incomplete", offsets(&(*from..*until)))
            }
            Self::MissingSegment { from, until: None } => {
                write!(
                    f,
                    "offsets from {from} on are missing: the last segment has an index but no .log file"
                )
            }
            Self::UnexplainedGap(range) => write!(
                f,
                "no segment holds {}: a segment is missing, unless compaction or retention removed them",
                offsets(range)
            ),
            Self::MissingTail(range) => write!(f, "{} are missing from the end of the log", offsets(range)),
            Self::Deleted(range) => write!(f, "{} were deleted before they could be read", offsets(range)),
            Self::Truncated { resume_at } => {
                write!(f, "the log was truncated or replaced; continuing at offset {resume_at}")
            }
            Self::Recreated => f.write_str("the topic was recreated; continuing at the start of the new log"),
            Self::Offloaded { offsets: range, archive } => {
                write!(f, "{} are only in the archive {archive:?}", offsets(range))
            }
            Self::UnknownLogStart { cause } => {
                write!(f, "the log start offset is unknown, so deleted records may appear: {cause}")
            }
        }
    }
}

/// An error from a [`LogReader`](super::LogReader). The reader skips nothing on an error, so the call can be retried.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// [`Error::Io`], [`Error::NotADirectory`] or [`Error::OffsetOutOfRange`].
    #[error(transparent)]
    Log(Error),
    /// The directory contains no segment files.
    #[error("{}: the directory contains no segment files", dir.display())]
    NoSegments {
        /// The directory.
        dir: PathBuf,
    },
    /// A batch cannot be decoded or has the wrong checksum.
    #[error("{}: at position {position} (offset {offset}): {source}", path.display())]
    InvalidBatch {
        /// The segment file.
        path: PathBuf,
        /// The byte position of the batch.
        position: u64,
        /// The offset after the preceding batch.
        offset: Offset,
        /// The decoding error.
        source: DecodeError,
    },
    /// A segment has an incomplete batch, unwritten space or out-of-order offsets.
    #[error("{}: at position {position} (offset {offset}): expected {expected}, found {found}", path.display())]
    InvalidSegment {
        /// The segment file.
        path: PathBuf,
        /// The byte position of the damage.
        position: u64,
        /// The offset after the preceding batch.
        offset: Offset,
        /// A description of valid contents.
        expected: String,
        /// A description of the actual contents.
        found: String,
    },
    /// A writer changed the files during every attempt to read them.
    #[error("{}: changed repeatedly while being read; try again", path.display())]
    Changed {
        /// The file or directory that changed last.
        path: PathBuf,
    },
    /// After a power loss, acknowledged records of the partition are only in the data directory's journal, or the journal is
    /// damaged. Opening the directory for writing replays an intact journal, and `kseg repair` replays any.
    #[non_exhaustive]
    #[error("{}: {}", dir.display(), replay_message(reason, data_dir, *has_writer))]
    ReplayNeeded {
        /// The partition's folder.
        dir: PathBuf,
        /// The data directory.
        data_dir: PathBuf,
        /// A description of the missing records.
        reason: String,
        /// Whether the damage was found next to a running writer, whose next checkpoint makes a repair unnecessary.
        has_writer: bool,
    },
    /// The requested offset is not on disk, because a store has offloaded it.
    #[non_exhaustive]
    #[error(
        "{}: offsets {} to {} are only in the archive {archive:?}; read them from there, or start at offset {}",
        dir.display(), offsets.start, offsets.end.get().saturating_sub(1), offsets.end
    )]
    Offloaded {
        /// The partition's folder.
        dir: PathBuf,
        /// All offloaded offsets.
        offsets: Range<Offset>,
        /// The URL of the archive that holds them.
        archive: String,
    },
}

debug_as_message!(ReadError);

fn replay_message(reason: &str, data_dir: &Path, has_writer: bool) -> String {
    if has_writer {
        format!(
            "{reason}; try again after the writer's next checkpoint or clean shutdown, and do not kill it"
        )
    } else {
        format!("a replay is needed: {reason}; run `kseg repair {} --write`", data_dir.display())
    }
}

impl From<IoError> for ReadError {
    fn from(error: IoError) -> Self {
        Self::Log(Error::Io(error))
    }
}
