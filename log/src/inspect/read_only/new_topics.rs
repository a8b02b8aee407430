//! Finds the [lines](crate::files::config::topic_lines) of a store's new topics in its manifest and its journal.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::Uuid;
use kseg_io_backends::{Backend, IoError};
use kseg_journal::{Event, Follower};

use crate::error::Result;
use crate::file_limits;
use crate::files::chunk::Chunk;
use crate::files::config::topic_lines::TopicLines;
use crate::files::config::topics_file::manifest_sequence;
use crate::files::manifest::{Manifest, Stored};
use crate::own_files::MANIFEST;

/// The result of [`lines_after`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) lines: TopicLines,
    /// The topics that have records in the frames after a line.
    pub(crate) used: BTreeSet<Uuid>,
    pub(crate) error: Option<IoError>,
}

/// Reads the lines of the data directory `root`. Call it before reading `kseg-topics.json`, which a writer changes first.
pub(crate) fn read_topic_lines(backend: &dyn Backend, root: &Path) -> Result<TopicLines> {
    let file = file_limits::MANIFEST.read(backend.names(), &root.join(MANIFEST))?;
    let stored = Stored::decode(root, file.as_deref())?;

    // A reader of one partition needs no readable journal. Only a directory's open does.
    Ok(lines_after(backend, root, &stored.manifest, None).lines)
}

/// Returns the lines of `manifest`, and those of the journal's frames that it may lack, up to the first error.
///
/// With an intact `file`, a frame counts only if it adds to that version of `kseg-topics.json`.
pub(crate) fn lines_after(
    backend: &dyn Backend,
    root: &Path,
    manifest: &Manifest,
    file: Option<&[u8]>,
) -> Found {
    let base = LazyCell::new(|| file.filter(|file| manifest_sequence(file).is_some()).map(crc32c::crc32c));
    let mut found = Found { lines: manifest.topic_lines.clone(), ..Found::default() };
    let add = |event: Event<'_>, _| {
        let (Event::Entry(entry) | Event::LostEntry(entry)) = event else { return };
        match Chunk::topic_lines(entry) {
            Some(later) if base.is_none_or(|base| base == later.base) => found.lines.extend(later),
            Some(_) => {}
            None if found.lines.text.is_empty() => {}
            None => found.used.extend(Chunk::all(entry).map(|chunk| chunk.topic_id)),
        }
    };

    let polled = Follower::from_mark(manifest.journal).poll(backend, root, None, add);
    Found { error: polled.err(), ..found }
}
