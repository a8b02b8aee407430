//! The name of the empty file that commits the deletion of a topic. Opening a store finishes the deletion.

use kseg_format::Uuid;

use super::murmur2;

pub(crate) const PREFIX: &str = super::DELETING_PREFIX;

/// Returns the marker's file name. The id keeps it from applying to a topic that another tool has created since.
pub fn name(topic: &str, id: Uuid) -> String {
    format!("{PREFIX}{id}{}", suffix(topic))
}

/// Returns whether `file` is the name of a marker.
pub fn is_marker(file: &str) -> bool {
    file.starts_with(PREFIX)
}

/// Returns whether `file` marks a topic of this name, whatever its id.
pub(crate) fn marks(file: &str, topic: &str) -> bool {
    is_marker(file) && file.ends_with(&suffix(topic))
}

/// Shortens the topic's name to fit a file name of 255 bytes, and adds a hash of the whole name.
pub(super) fn suffix(topic: &str) -> String {
    format!("-{topic:.200}.{:08x}", murmur2(topic.as_bytes()))
}
