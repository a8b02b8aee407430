//! The name of the empty file that takes the place of a rename to `-delete`, for a folder that cannot be renamed.

use super::deletion_marker::suffix;
use super::murmur2;

pub(crate) const PREFIX: &str = super::REMOVING_PREFIX;

/// Returns the marker's file name. `metadata` is the folder's `partition.metadata`, which keeps the marker from applying to
/// a partition that another tool has created since.
pub(crate) fn name(folder: &str, metadata: &[u8]) -> String {
    format!("{PREFIX}{:08x}{}", murmur2(metadata), suffix(folder))
}

/// Returns whether `file` marks a folder of this name, whatever its topic id.
pub fn marks(file: &str, folder: &str) -> bool {
    file.starts_with(PREFIX) && file.ends_with(&suffix(folder))
}
