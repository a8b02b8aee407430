//! The interface to the archive of an open store.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use kseg_format::{Offset, Timestamp, Uuid};
use kseg_log::internal::own_files;

use crate::{Error, ErrorKind, Result};

/// The start of the name of the empty file that asks the archive to remove a topic. The topic id follows.
pub const DELETED_TOPIC_PREFIX: &str = own_files::ARCHIVE_DELETED_PREFIX;

/// A topic id and a partition number.
pub type Key = (Uuid, i32);

/// Whole batches from an archived segment, with verified checksums.
#[derive(Debug)]
pub struct Chunk {
    /// The URL of the segment.
    pub path: PathBuf,
    /// The position of `bytes` in the segment.
    pub position: u64,
    /// The batches.
    pub bytes: Bytes,
}

/// A sequential read of an archived partition.
pub trait Chunks: Debug + Send + Sync {
    /// Returns the next chunk, or `None` at the end of the archived records.
    fn next_chunk(&mut self) -> Result<Option<Chunk>>;
}

/// The archive of one open store.
pub trait Remote: Debug + Send + Sync {
    /// Returns the URL, without credentials.
    fn url(&self) -> &str;

    /// Uploads all visible records, applies retention, and waits for both.
    fn flush(&self) -> Result<()>;

    /// Works like [`flush`](Self::flush), but stops waiting once the archive is not responsive.
    fn flush_while_responsive(&self);

    /// Makes a last upload for a limited time. The archive does not access the store afterwards, but still serves reads.
    fn stop(&self);

    /// Reads from the batch that holds `offset`, or from an earlier one.
    fn read(&self, key: Key, offset: Offset) -> Result<Box<dyn Chunks>>;

    /// Returns the offset of the first record at or after both `from` and `time`.
    fn find_time(&self, key: Key, from: Offset, time: Timestamp) -> Result<Option<Offset>>;

    /// Returns the offset after the archived records, if that is known. Does no I/O.
    fn end(&self, key: Key) -> Option<Offset>;

    /// Returns the time since the archive was last known to be up to date, and why uploads do not succeed.
    fn status(&self) -> (Duration, Option<String>);

    /// Returns whether uploads succeed and make progress.
    fn is_responsive(&self) -> bool;
}

/// Creates an error of the kind [`ErrorKind::Archive`].
pub fn archive_error(message: impl std::fmt::Display) -> Error {
    Error::with_kind(ErrorKind::Archive, message)
}
