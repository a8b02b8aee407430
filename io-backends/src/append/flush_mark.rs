//! Shows other processes the part of a file in which a queued appender may have writes in flight.
//!
//! Those writes complete in any order, and a device can stall one for any time, so that part can have holes. The appender
//! holds a shared lock on a range that starts at its last flush. The kernel releases it if the process dies.
//!
//! The range starts at 2^62 plus the flushed position.

use crate::backend::RawFile;
use crate::os::lock::mark;

/// Returns the position after which a running appender of `file`, in any process, has flushed nothing.
///
/// Returns `None` if the file has no appender that writes out of order, or if that is unknown. Not part of the stable API.
pub fn unflushed_from(file: &dyn RawFile) -> Option<u64> {
    mark::get(file.as_fd()?)
}

/// Publishes that writes can be in flight from `position` on, in addition to any earlier position.
pub(super) fn lower(file: &dyn RawFile, position: u64) {
    if let Some(descriptor) = file.as_fd() {
        mark::lower(descriptor, position);
    }
}

/// Publishes that no write is in flight before `position`.
pub(super) fn raise(file: &dyn RawFile, position: u64) {
    if let Some(descriptor) = file.as_fd() {
        mark::raise(descriptor, position);
    }
}

/// Publishes that no write is in flight.
pub(super) fn clear(file: &dyn RawFile) {
    raise(file, u64::MAX);
}
