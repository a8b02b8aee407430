//! Finds the segments of a log, and refuses a directory in which offsets would be reused or skipped.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::Backend;

use super::{NO_TIME, checkpoint, invalid};
use crate::{
    Error, FileKind, FileName, Headers, Result, ResumePoint, Segment, SegmentConfig, Suffix, file_name,
    parse_file_name,
};

/// Returns the base offset and the size of the last segment in `dir`, or `None` if there is none or only its indexes remain.
pub(super) fn last_segment(backend: &dyn Backend, dir: &Path) -> Result<Option<(Offset, u64)>> {
    let entries = backend.names().list(dir)?;
    let files = entries.iter().filter_map(|entry| Some((parse(entry.name.to_str()?)?, entry.len)));
    let last = files.max_by_key(|(file, _)| (file.offset, file.kind == FileKind::Log));
    Ok(last.filter(|(file, _)| file.kind == FileKind::Log).map(|(file, size)| (file.offset, size)))
}

/// Opens the segments in `dir`, in the order of their offsets.
pub(super) fn open_segments(
    backend: &Arc<dyn Backend>,
    dir: &Path,
    config: &SegmentConfig,
    point: Option<ResumePoint>,
) -> Result<Vec<Segment>> {
    let mut segments = Vec::new();
    let mut last_indexed = None;
    let mut has_checkpoint = false;
    for entry in backend.names().list(dir)? {
        let name = entry.name.to_string_lossy();
        if is_partition_state(&name) {
            return Err(invalid(dir, &format!("{name} belongs to a Kafka partition; open it with kseg-log")));
        }

        if name == "kseg-repair-unfinished" {
            return Err(invalid(dir, "a repair was interrupted; run `kseg repair` again"));
        }

        has_checkpoint |= name == checkpoint::NAME;
        let Some(file) = parse(&name) else { continue };

        if file.kind == FileKind::Log {
            segments.push(Segment::open(
                Arc::clone(backend),
                dir,
                file.offset,
                config.clone(),
                NO_TIME,
                entry.len,
            )?);
        } else {
            last_indexed = last_indexed.max(Some(file.offset));
        }
    }

    segments.sort_by_key(Segment::base_offset);

    let last = segments.last().map(Segment::base_offset);
    let last_known = last_indexed.max(point.map(|point| point.base_offset()));
    if let Some(lost) = last_known.filter(|&base| Some(base) > last) {
        let name = file_name(lost, FileKind::Log, Suffix::None);
        let why = format!(
            "{name} is missing; restore it, or remove its index files and {} to reuse its offsets",
            checkpoint::NAME
        );
        return Err(invalid(dir, &why));
    }
    // Even a checkpoint that is damaged, or that a repair has emptied, shows that there was a segment.
    if has_checkpoint && segments.is_empty() {
        let why = format!(
            "all segments are missing; restore them, or remove {} to start at offset 0",
            checkpoint::NAME
        );
        return Err(invalid(dir, &why));
    }
    if let [.., previous, last] = &segments[..] {
        check_last(previous, last, last_known == Some(last.base_offset()))?;
    }
    Ok(segments)
}

/// Fails if `last` has no batch of its own, and would hide or skip offsets after `previous`.
fn check_last(previous: &Segment, last: &Segment, has_index: bool) -> Result<()> {
    if has_index && last.size() > 0 {
        return Ok(());
    }
    match Headers::new(&*last.log.open()?, 0, last.size()).next() {
        Ok(Some((_, first))) if first.base_offset().is_none_or(|base| base == last.base_offset()) => {
            return Ok(());
        }
        Ok(_) | Err(Error::Corrupt { .. }) => {}
        Err(error) => return Err(error),
    }

    let end = previous.next_offset()?;
    if end > last.base_offset() || (end < last.base_offset() && !has_index) {
        let why = format!("the previous segment continues until offset {end}; move this file out of the log");
        return Err(last.refused(&why));
    }
    Ok(())
}

/// Parses a name that a log can have written. A file such as `30.log` is not a segment.
fn parse(name: &str) -> Option<FileName> {
    parse_file_name(name).filter(|file| name == file_name(file.offset, file.kind, file.suffix))
}

/// Returns whether only a complete partition log writes a file of this name.
fn is_partition_state(name: &str) -> bool {
    match parse(name) {
        Some(file) => {
            file.suffix != Suffix::None || matches!(file.kind, FileKind::TxnIndex | FileKind::Snapshot)
        }
        None => matches!(name, "leader-epoch-checkpoint" | "partition.metadata" | "kseg-state"),
    }
}
