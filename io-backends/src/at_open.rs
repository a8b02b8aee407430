//! The attributes that the open of a file has returned, which save a query right after it.

use std::time::SystemTime;

use crate::backend::RawFile;
use crate::error::IoError;

/// Returns the length and the modification time that `file` had when it was opened, if the backend has kept them.
pub fn stat_at_open(file: &dyn RawFile) -> Option<(u64, SystemTime)> {
    // A wrapper that changes the bytes has no descriptor.
    file.as_fd().and_then(|_| file.caps().opened.0)
}

/// Returns the length of a `file` that has just been opened.
///
/// # Errors
/// Those of [`RawFile::len`].
pub fn len_at_open(file: &dyn RawFile) -> Result<u64, IoError> {
    stat_at_open(file).map_or_else(|| file.len(), |(len, _)| Ok(len))
}
