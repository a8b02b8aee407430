//! Recovery from a failed sync, after which the page cache can hold bytes that the device never received.

use std::ops::Range;
use std::path::Path;

use kseg_io_backends::internal::persist;
pub(crate) use kseg_io_backends::internal::persist::rewrite;
use kseg_io_backends::{Backend, IoError, RawFile};

/// Ensures that the bytes which a read of `range` returns are durable, even after a failed sync.
///
/// Each cached chunk is compared with the device. It is written again if it differs, or if it could not be read back.
///
/// # Errors
/// Fails if `file`, which must be open for writing, cannot be read, written or synced.
pub fn persist_cached(file: &dyn RawFile, range: Range<u64>) -> Result<(), IoError> {
    persist::persist_cached(file, range)
}

/// Works like [`persist_cached`] for the `file` at `path`, and lets [`finish_evictions`] follow an interruption.
///
/// # Errors
/// The same as [`persist_cached`]. Also fails if the file's directory cannot be changed.
pub fn persist_marked(
    backend: &dyn Backend,
    path: &Path,
    file: &dyn RawFile,
    range: Range<u64>,
) -> Result<(), IoError> {
    persist::persist_marked(backend, path, file, range)
}

/// Overwrites with zeros the blocks in `dir` that an interrupted [`persist_marked`] has left unreadable.
///
/// The files are then as a power loss would have left them. A missing `dir` is no error.
///
/// # Errors
/// Fails if `dir` cannot be listed, or a marked file cannot be written.
pub fn finish_evictions(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    persist::finish_evictions(backend, dir)
}
