//! The new topics of a store that `kseg-topics.json` does not have yet.
//!
//! Each has a line as in [`kseg-topics.changes`](super::topic_changes). The writer adds it to the manifest without a sync, and
//! then commits it to the journal. The manifest therefore has every line before its mark, and a reader needs only the later frames.
//! The writer replaces `kseg-topics.json` before it frees a frame.

use crate::files::config::topics_file::is_altered;

/// Lines that add topics to one version of `kseg-topics.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicLines {
    /// The CRC-32C of that file.
    pub(crate) base: u32,
    pub(crate) text: Vec<u8>,
}

impl TopicLines {
    /// Adds `later` lines. Those of an earlier version of the file are void.
    pub(crate) fn extend(&mut self, later: TopicLines) {
        if later.base == self.base && !later.text.is_empty() {
            self.text.extend(later.text);
        } else {
            *self = later;
        }
    }

    /// Returns the lines if they apply to this `kseg-topics.json`. An edit by hand does not replace them.
    pub(crate) fn for_file(&self, file: Option<&[u8]>) -> &[u8] {
        let is_base = |file| crc32c::crc32c(file) == self.base || is_altered(file);
        if !self.text.is_empty() && file.is_some_and(is_base) { &self.text } else { &[] }
    }
}
