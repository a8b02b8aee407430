//! Builds the files that turn restored segments into a closed store, like the one that a backup writes.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_io_backends::OpenHow;

use super::TopicEntry;
use super::segment::{Extension, SegmentCopy, epochs_file};
use crate::topics::config::{base_config, pairs};
use crate::{Backend, Error, ErrorKind, Result};

/// The outcome of [`write_side_files`].
#[derive(Debug, Default)]
pub struct SideFiles {
    /// The written files that have contents. An empty file needs only the sync of its folder.
    pub unsynced: Vec<PathBuf>,
    /// The base offset and the size of each segment, unless the partition needs recovery. Only recovery builds producer state,
    /// and judges damage.
    pub segments: Option<Vec<(Offset, u64)>>,
}

/// Writes the side files for the segments in `folder`, which have the ascending `bases` and hold `offsets`. Syncs nothing.
pub fn write_side_files(
    backend: &dyn Backend,
    folder: &Path,
    topic: &TopicEntry,
    bases: &[i64],
    offsets: Range<Offset>,
) -> Result<SideFiles> {
    let mut files = SideFiles::default();
    let Ok(config) = base_config().with_pairs(pairs(&topic.config)) else { return Ok(files) };
    let mut write = |name: &str, contents: &[u8]| {
        let path = folder.join(name);
        backend.names().write(&path, contents, false).map_err(Error::storage)?;
        files.unsynced.extend((!contents.is_empty()).then_some(path));
        Ok::<_, Error>(())
    };

    let mut segments = Vec::new();
    let mut reached = None;
    for (index, &base) in bases.iter().enumerate() {
        let mut segment = SegmentCopy::default();
        let [(log, _), (offset_index, _), (time_index, _)] = segment.files(base);
        let source = backend.open(&folder.join(log), OpenHow::Read).map_err(Error::storage)?;
        let size = source.len().map_err(Error::storage)?;
        let end = bases.get(index + 1).map_or(offsets.end, |&next| Offset::new(next));

        let mut has_producer = false;
        let scanned = segment.scan(&Extension { base, source, end, config: &config }, |_, headers| {
            has_producer |=
                headers.iter().any(|header| header.producer_id().is_some() || header.is_control());
            Ok(())
        });
        let [offset_entries, time_entries] = match scanned {
            Ok(indexes) if segment.size == size && !has_producer => indexes,
            Err(error) if error.kind() != ErrorKind::Corrupt => return Err(error),
            _ => return Ok(files),
        };

        write(&offset_index, &offset_entries)?;
        write(&time_index, &time_entries)?;
        reached = Some(segment.next.max(base));
        segments.push(segment);
    }

    if reached == Some(offsets.end.get()) {
        write(LEADER_EPOCHS, &epochs_file(&segments, offsets.start.get()))?;
        let sizes = bases.iter().zip(&segments).map(|(&base, segment)| (Offset::new(base), segment.size));
        files.segments = Some(sizes.collect());
    }
    Ok(files)
}
