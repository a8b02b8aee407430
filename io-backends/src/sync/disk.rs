//! The identity of a disk. Each disk has its own threads and queues, so that a stalled one cannot use up those of another.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// A mounted file system, identified by its device number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DiskId(Option<u64>);

impl DiskId {
    /// The disk of all files in memory and in custom engines.
    pub(crate) const UNKNOWN: DiskId = DiskId(None);

    pub(crate) fn of(metadata: &Metadata) -> DiskId {
        DiskId(Some(metadata.dev()))
    }
}
