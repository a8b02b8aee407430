//! `kseg-state`: the offsets of a log that is opened without a data directory.
//!
//! Kafka stores these offsets per data directory. A standalone log stores them in a [`SlotFile`] in its own folder, which a broker
//! ignores. `docs/on-disk-format.md` describes the format.
//!
//! Without replicas, the file is also the evidence of what the log holds. Compaction leaves no gaps there, so two offsets name the
//! segments that must exist: they cover everything from `complete_from` or the log start, up to the recovery point.
//!
//! Kafka does not update the file. Its visit voids that claim, and shows in one of these ways:
//!
//! | Kafka has | Sign |
//! |---|---|
//! | The folder in its data directory | `meta.properties` in the parent |
//! | Appended or rolled | A closed log has grown. Without `partition.metadata`, only a later segment counts, and one that is the only change is [left over](crate::inspect::read_only::left_over) |
//! | Deleted the oldest segments | The first leader epoch starts later |
//! | Compacted | A segment has a gap between two batches |

use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;

use kseg_format::Offset;
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_io_backends::internal::SlotFile;
use kseg_io_backends::internal::Slots;
use kseg_io_backends::{Backend, Entry, OpenHow};
use kseg_segment::{BatchReader, FileKind, Suffix, file_name};

use crate::error::{Error, Result};
use crate::files::legacy;
use crate::files::segment_names::parse_own_name;
use crate::own_files;
use crate::own_files::parent_of;

/// The contents of the checkpoint file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogState {
    pub(crate) log_start: Offset,
    /// The durable end. It may lag, but never passes a record that is not durable.
    pub recovery_point: Offset,
    pub(crate) high_watermark: Offset,
    /// The offset from which a power loss can have damaged the indexes of sealed segments.
    pub(crate) indexed_end: Offset,
    /// The first and the last offset at which the log is known to have had no producers. It needs no snapshots there.
    pub(crate) no_producers: Option<(Offset, Offset)>,
    /// The offset from which each segment reaches the next one. `None` unless the last writer protected its durable records.
    pub complete_from: Option<Offset>,
    /// The base offset and size of the last segment at a clean close. That segment can have grown since.
    ///
    /// The recovery point was then the log end. Records that were appended just before a power loss can follow it.
    pub closed_at: Option<(Offset, u64)>,
}

/// The base offsets and sizes of a folder's files of one kind, in order.
pub(crate) fn files_of(backend: &dyn Backend, dir: &Path, kind: FileKind) -> Result<Vec<(Offset, u64)>> {
    files_among(backend, dir, &backend.names().list(dir)?, kind)
}

/// Works like [`files_of`] for a folder that has these `entries`.
pub(crate) fn files_among(
    backend: &dyn Backend,
    dir: &Path,
    entries: &[Entry],
    kind: FileKind,
) -> Result<Vec<(Offset, u64)>> {
    let mut files = Vec::new();
    for entry in entries {
        let name = parse_own_name(backend, dir, entry)?;
        let name = name.filter(|name| (name.kind, name.suffix) == (kind, Suffix::None));
        files.extend(name.map(|name| (name.offset, entry.len)));
    }

    files.sort();
    Ok(files)
}

impl LogState {
    pub(crate) const EMPTY: LogState = LogState {
        log_start: Offset::ZERO,
        recovery_point: Offset::ZERO,
        high_watermark: Offset::ZERO,
        indexed_end: Offset::ZERO,
        no_producers: None,
        complete_from: None,
        closed_at: None,
    };

    /// Returns the file's contents for a log that another call than its open has changed, and that now ends at `end`.
    pub fn changed_to(&self, end: Offset) -> Vec<u8> {
        let [log_start, recovery_point, high_watermark, indexed_end] =
            [self.log_start, self.recovery_point, self.high_watermark, self.indexed_end]
                .map(|offset| offset.min(end));
        let changed = LogState { log_start, recovery_point, high_watermark, indexed_end, ..LogState::EMPTY };
        SlotFile::encode(changed.print().as_bytes())
    }

    pub fn read(backend: &dyn Backend, dir: &Path) -> Result<Option<LogState>> {
        let path = dir.join(own_files::STATE);
        LogState::of_slots(SlotFile::read(backend.names(), &path)?, path)
    }

    pub(crate) fn of_slots(slots: Slots, path: PathBuf) -> Result<Option<LogState>> {
        let Some(text) = legacy::state_record(slots) else { return Ok(None) };

        let cause = "the file is damaged or from a newer version; run `kseg repair` on its folder";
        LogState::parse(&text).map(Some).ok_or_else(|| Error::Metadata { path, cause: cause.to_owned() })
    }

    /// Works like [`read`](Self::read), but drops the claim about the segments if Kafka may have changed them.
    pub fn read_current(backend: &dyn Backend, dir: &Path) -> Result<Option<LogState>> {
        let Some(mut stored) = LogState::read(backend, dir)? else { return Ok(None) };
        if stored.complete_from.is_some() {
            let last_segment = files_of(backend, dir, FileKind::Log)?.pop();
            stored.drop_outdated_claim(backend, dir, last_segment, Some(parent_of(dir)))?;
        }
        Ok(Some(stored))
    }

    /// Drops the claim if Kafka may have changed the log in `dir`, which may be a partition of `data_dir`.
    pub(crate) fn drop_outdated_claim(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        last_segment: Option<(Offset, u64)>,
        data_dir: Option<&Path>,
    ) -> Result<()> {
        let has_grown = match self.closed_at.zip(last_segment) {
            Some(((base, size), (last, last_size))) if last == base && last_size > size => {
                // The log itself appends without a durable withdrawal of its close, unless a broker can use its folder.
                backend.names().stat(&dir.join(PartitionMetadata::FILE_NAME))?.is_some()
                    && has_batch_at(backend, dir, base, size)?
            }
            Some((closed, last)) => last > closed,
            None => false,
        };
        let properties = data_dir.map(|root| backend.names().stat(&root.join(MetaProperties::FILE_NAME)));
        if has_grown || properties.transpose()?.flatten().is_some() {
            self.complete_from = None;
            self.no_producers = None;
        }
        Ok(())
    }

    /// Returns the first offset that the segments must have, if that is known.
    pub fn claimed_start(&self) -> Option<Offset> {
        self.complete_from.map(|offset| offset.max(self.log_start))
    }

    /// Returns whether `gap`, which ends at a segment of the log in `dir`, is a loss. This can read all segments.
    pub(crate) fn claims(&self, backend: &dyn Backend, dir: &Path, gap: &Range<Offset>) -> Result<bool> {
        if self.claimed_start().is_none_or(|start| gap.end <= start) {
            return Ok(false);
        }

        let segments = files_of(backend, dir, FileKind::Log)?;
        if segments.first().is_none_or(|&(first, _)| first >= gap.end) {
            return Ok(true);
        }
        for (base, _) in segments {
            if has_inner_gap(backend, dir, base)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn parse(bytes: &[u8]) -> Option<LogState> {
        let text = str::from_utf8(bytes).ok()?;
        let number = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.parse::<u64>().ok());
        let offset = |key| i64::try_from(number(key)?).ok().map(Offset::new);
        let checkpoint = LogState {
            log_start: offset("log-start ")?,
            recovery_point: offset("recovery-point ")?,
            high_watermark: offset("high-watermark ")?,
            indexed_end: offset("indexed-end ")?,
            no_producers: offset("no-producers-from ").zip(offset("no-producers-to ")),
            complete_from: offset("complete-from "),
            closed_at: offset("closed-segment ").zip(number("closed-size ")),
        };
        // This checks the version and the checksum.
        (checkpoint.print() == text).then_some(checkpoint)
    }

    pub(crate) fn print(&self) -> String {
        let mut lines = vec![
            ("version", 2),
            ("log-start", self.log_start.get()),
            ("recovery-point", self.recovery_point.get()),
            ("high-watermark", self.high_watermark.get()),
        ];
        lines.extend(self.complete_from.map(|offset| ("complete-from", offset.get())));
        if let Some((base, size)) = self.closed_at {
            lines.extend([("closed-segment", base.get()), ("closed-size", size.cast_signed())]);
        }
        if let Some((first, last)) = self.no_producers {
            lines.extend([("no-producers-from", first.get()), ("no-producers-to", last.get())]);
        }
        lines.push(("indexed-end", self.indexed_end.get()));

        let text = String::from_iter(lines.iter().map(|(key, value)| format!("{key} {value}\n")));
        format!("{text}crc {:08x}\n", crc32c::crc32c(text.as_bytes()))
    }
}

/// Returns whether the segment at `base` has a whole batch at `position`.
fn has_batch_at(backend: &dyn Backend, dir: &Path, base: Offset, position: u64) -> Result<bool> {
    let file = backend.open(&dir.join(file_name(base, FileKind::Log, Suffix::None)), OpenHow::Read)?;
    let mut batches = BatchReader::new(&*file, position, file.len()?);
    Ok(matches!(batches.next(), Ok(Some(_))))
}

/// Returns whether the intact batches of the segment at `base` skip offsets. A damaged base offset also makes them overlap.
fn has_inner_gap(backend: &dyn Backend, dir: &Path, base: Offset) -> Result<bool> {
    let file = backend.open(&dir.join(file_name(base, FileKind::Log, Suffix::None)), OpenHow::Read)?;
    let mut batches = BatchReader::new(&*file, 0, file.len()?);
    let mut end = base;
    let mut has_gap = false;

    while let Ok(Some((_, batch))) = batches.next() {
        let start = batch.header().base_offset().unwrap_or(end);
        if start < end {
            return Ok(false);
        }
        has_gap |= start > end;
        end = batch.header().next_offset();
    }
    Ok(has_gap)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn every_damaged_byte_is_detected() {
        let checkpoint = LogState {
            log_start: Offset::new(5),
            complete_from: Some(Offset::new(2)),
            closed_at: Some((Offset::new(3), 70)),
            no_producers: Some((Offset::new(1), Offset::new(4))),
            ..LogState::EMPTY
        };
        let bytes = checkpoint.print().into_bytes();
        assert_eq!(LogState::parse(&bytes), Some(checkpoint));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((LogState::parse(&damaged), LogState::parse(&bytes[..at])), (None, None), "{at}");
        }
    }
}
