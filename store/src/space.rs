//! Disk space: the reserve, deleted files, and segments that move to an archive.

pub(crate) mod holds;
pub(crate) mod offload;
pub(crate) mod remote;
pub(crate) mod removals;
pub(crate) mod reserve;
