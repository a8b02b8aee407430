//! The new topics of a store that `kseg-topics.json` does not have yet.
//!
//! Each has a line as in [`kseg-topics.changes`](super::topic_changes). The writer adds it to the manifest without a sync, and
//! then commits it to the journal. The manifest therefore has every line before its mark, and a reader needs only the later frames.
//! The writer replaces `kseg-topics.json` before it frees a frame.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::Uuid;
use kseg_io_backends::{Backend, IoError};
use kseg_journal::{Event, Follower};

use crate::error::Result;
use crate::file_limits;
use crate::files::chunk::Chunk;
use crate::files::config::topics_file::is_altered;
use crate::files::manifest::{Manifest, Stored};
use crate::own_files::MANIFEST;

/// Lines that add topics to one version of `kseg-topics.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicLines {
    /// The CRC-32C of that file.
    pub(crate) base: u32,
    pub(crate) text: Vec<u8>,
}

/// The result of [`TopicLines::after`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) lines: TopicLines,
    /// The topics that have records in the frames after a line.
    pub(crate) used: BTreeSet<Uuid>,
    pub(crate) error: Option<IoError>,
}

impl TopicLines {
    /// Reads the lines of the data directory `root`. Call it before reading `kseg-topics.json`, which a writer changes first.
    pub(crate) fn read(backend: &dyn Backend, root: &Path) -> Result<TopicLines> {
        let file = file_limits::MANIFEST.read(backend.names(), &root.join(MANIFEST))?;
        let stored = Stored::decode(root, file.as_deref())?;
        // A reader of one partition needs no readable journal. Only a directory's open does.
        Ok(TopicLines::after(backend, root, &stored.manifest, None).lines)
    }

    /// Returns the lines of `manifest`, and those of the journal's frames that it may lack, up to the first error.
    ///
    /// With an unaltered `file`, a frame counts only if it adds to that version of `kseg-topics.json`.
    pub(crate) fn after(
        backend: &dyn Backend,
        root: &Path,
        manifest: &Manifest,
        file: Option<&[u8]>,
    ) -> Found {
        let base = LazyCell::new(|| file.filter(|file| !is_altered(file)).map(crc32c::crc32c));
        let mut found = Found { lines: manifest.topic_lines.clone(), ..Found::default() };
        let add = |event: Event<'_>, _| {
            let (Event::Entry(mut entry) | Event::LostEntry(mut entry)) = event else { return };
            match Chunk::topic_lines(entry) {
                Some(later) if base.is_none_or(|base| base == later.base) => found.lines.extend(later),
                Some(_) => {}
                None if found.lines.text.is_empty() => {}
                None => found
                    .used
                    .extend(std::iter::from_fn(|| Chunk::take(&mut entry)).map(|chunk| chunk.topic_id)),
            }
        };

        let polled = Follower::from_mark(manifest.journal).poll(backend, root, None, add);
        Found { error: polled.err(), ..found }
    }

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
