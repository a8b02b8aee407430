//! The copy of one segment: checks its batches, stages them and builds its indexes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use kseg_format::checkpoint::{EpochEntry, print_epochs};
use kseg_format::{BatchHeader, LeaderEpoch, Offset};
use kseg_io_backends::{Gather, IoError, Op, OpenHow, RawFile};
use kseg_log::LogConfig;
use kseg_log::internal::inspect::{BatchRuns, Run};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use serde::{Deserialize, Serialize};

use super::commit::staged_path;
use super::output::{AlignedOutput, write};
use crate::{Backend, Error, Result};

/// The size of a copy from which it is synced at once.
const SYNC_BYTES: u64 = 1 << 20;
const KINDS: [FileKind; 3] = [FileKind::Log, FileKind::OffsetIndex, FileKind::TimeIndex];
const OFFSET_ENTRY: u64 = 8;
const TIME_ENTRY: u64 = 12;

/// The state of a copied segment, from which a later backup can continue.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SegmentCopy {
    /// The size of the batches in bytes.
    pub(super) size: u64,
    /// The base offset of the first batch.
    pub(super) first: Option<i64>,
    /// The offset after the last batch, or 0 without one.
    pub(super) next: i64,
    /// The offset after the last gap between batches, or 0.
    pub(super) gap_end: i64,
    /// Each leader epoch with its first offset.
    pub(super) epochs: Vec<(i32, i64)>,
    /// Whether the segment has markers of Kafka transactions, and so may have a transaction index.
    pub(super) has_markers: bool,
    /// Whether the batches came from the journal. The store's segment may get their records in other batches.
    #[serde(default)]
    pub(super) is_journalled: bool,
    /// Whether opening the backup may have changed the indexes, so that the segment must be copied again.
    #[serde(skip)]
    pub(super) has_stale_indexes: bool,
    /// The positions and checksums of the first and the last batch.
    bounds: [(u64, u32); 2],
    /// The position of the last indexed batch.
    indexed: u64,
    offset_entries: u32,
    /// The number of time index entries, without a final one for `largest`.
    time_entries: u32,
    /// The timestamp of the last of those entries.
    indexed_time: Option<i64>,
    /// The largest timestamp and the relative offset of its batch.
    largest: Option<(i64, i32)>,
    /// The position at which each staged file starts, or `None` if nothing is staged.
    #[serde(skip)]
    staged: Option<[u64; 3]>,
}

/// The batches to add to a [`SegmentCopy`].
pub(super) struct Extension<'a> {
    pub(super) base: i64,
    pub(super) source: Arc<dyn RawFile>,
    /// The offset at which the copy stops.
    pub(super) end: Offset,
    pub(super) config: &'a LogConfig,
}

impl SegmentCopy {
    /// Returns the names and final sizes of the segment's files.
    pub(super) fn files(&self, base: i64) -> [(String, u64); 3] {
        let mut sizes = self.fixed_sizes();
        sizes[2] += if self.final_time_entry().is_some() { TIME_ENTRY } else { 0 };
        [0, 1, 2].map(|n| (file_name(Offset::new(base), KINDS[n], Suffix::None), sizes[n]))
    }

    /// Returns the sizes of the parts of the files that an extension keeps.
    fn fixed_sizes(&self) -> [u64; 3] {
        [self.size, u64::from(self.offset_entries) * OFFSET_ENTRY, u64::from(self.time_entries) * TIME_ENTRY]
    }

    fn final_time_entry(&self) -> Option<(i64, i32)> {
        self.largest.filter(|&(time, _)| Some(time) > self.indexed_time)
    }

    /// Returns the paths of the staged files in `folder`.
    pub(super) fn staged_paths(&self, folder: &Path, base: i64) -> Vec<PathBuf> {
        let files = self.files(base).into_iter().zip(self.staged.into_iter().flatten());
        files.map(|((name, _), at)| staged_path(folder, &name, at)).collect()
    }

    /// Returns the staged files that need a sync. An empty index is only a name, which the sync of `folder` makes durable.
    pub(super) fn unsynced_paths(&self, folder: &Path, base: i64) -> Vec<PathBuf> {
        let Some(staged) = self.staged else { return Vec::new() };
        let files = self.files(base);

        let unsynced = (0..KINDS.len()).filter(|&n| KINDS[n] == FileKind::Log || files[n].1 > staged[n]);
        unsynced.map(|n| staged_path(folder, &files[n].0, staged[n])).collect()
    }

    /// Returns whether `source` starts with the first copied batch.
    pub(super) fn starts_like(&self, source: &dyn RawFile) -> Result<bool, IoError> {
        Ok(self.size > 0 && header_at(source, 0)?.is_some_and(|header| header.crc() == self.bounds[0].1))
    }

    /// Returns whether `source` starts with the copied batches.
    ///
    /// A segment only grows, or loses records to compaction. That moves or changes the last copied batch.
    pub(super) fn is_prefix_of(&self, source: &dyn RawFile) -> Result<bool, IoError> {
        let mut last = None;
        for (position, crc) in self.bounds.into_iter().filter(|_| self.size > 0) {
            last = header_at(source, position)?.filter(|header| header.crc() == crc);
            if last.is_none() {
                return Ok(false);
            }
        }
        Ok(last.is_none_or(|last| {
            last.next_offset().get() == self.next
                && self.bounds[1].0.checked_add(last.size() as u64) == Some(self.size)
        }))
    }

    /// Stages the batches of the source that follow the copied ones. The files are not synced.
    pub(super) fn extend(
        &mut self,
        extension: &Extension<'_>,
        (backend, folder): (&dyn Backend, &Path),
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let before = self.fixed_sizes();
        let staged = *self.staged.get_or_insert(before);
        let paths = self.staged_paths(folder, extension.base);
        let log = backend.open(&paths[0], OpenHow::Create).map_err(Error::storage)?;
        let mut output = AlignedOutput::new(&*log, before[0] - staged[0]);
        let scanned = self.scan(extension, |batches, _| {
            let size = batches.len() as u64;
            output.push(batches)?;
            progress(size);
            Ok(())
        });
        let finished = output.finish();
        let indexes = scanned?;
        finished?;

        if self.size - before[0] >= SYNC_BYTES {
            // The later sync through another handle could miss an error of this writeback.
            log.submit(Op::Flush { metadata: false }).wait().result.map_err(Error::storage)?;
        }

        for (n, entries) in (1..).zip(indexes) {
            let file = backend.open(&paths[n], OpenHow::Create).map_err(Error::storage)?;
            write(&*file, before[n] - staged[n], Gather::from_vec(entries))?;
        }
        Ok(())
    }

    /// Checks and records the batches of the source that follow the known ones. Calls `each` with the bytes and the headers of
    /// each run. Returns the new entries of the offset index and of the time index.
    pub(super) fn scan(
        &mut self,
        extension: &Extension<'_>,
        mut each: impl FnMut(Bytes, &[BatchHeader]) -> Result<()>,
    ) -> Result<[Vec<u8>; 2]> {
        let mut indexes = [Vec::new(), Vec::new()];
        let (base, mut headers) = (Offset::new(extension.base), Vec::new());
        let wanted = Offset::new(self.next).max(base)..extension.end;
        let mut runs =
            BatchRuns::new(extension.source.clone(), base, self.size, wanted).map_err(Error::storage)?;
        // The caller applies the gap rule.
        runs.holes_below = extension.end;

        while let Some(run) = runs.next(&mut headers).map_err(Error::storage)? {
            let batches = match run {
                Run::Batches(batches) if runs.position == self.size + batches.len() as u64 => batches,
                Run::Batches(part) if self.is_divided(extension).map_err(Error::storage)? => part,
                Run::Hole(_) => continue,
                Run::Batches(_) => {
                    let (path, position) = (extension.source.path(), self.size);
                    return Err(corrupt(format!("{}: invalid bytes at position {position}", path.display())));
                }
                Run::Damage(_, message) => return Err(corrupt(message)),
            };
            headers.iter().for_each(|header| self.add(header, extension, &mut indexes));
            each(batches, &headers)?;
        }

        put_time_entry(&mut indexes[1], self.final_time_entry());
        Ok(indexes)
    }

    /// Returns whether the next batch of the source spans the end of the copy, because compaction has combined it with later records.
    fn is_divided(&self, extension: &Extension<'_>) -> Result<bool, IoError> {
        let next = header_at(&*extension.source, self.size)?;
        Ok(next.is_some_and(|header| header.next_offset() > extension.end))
    }

    /// Records a batch, and adds its index entries.
    fn add(&mut self, header: &BatchHeader, extension: &Extension<'_>, indexes: &mut [Vec<u8>; 2]) {
        let (base, config) = (header.base_offset().unwrap_or(header.last_offset()).get(), extension.config);
        // The reader has checked that the offset fits.
        let relative = (header.last_offset().get() - extension.base) as i32;
        let position = self.size;
        self.bounds[usize::from(position > 0)..].fill((position, header.crc()));
        if self.first.is_some() && base > self.next {
            self.gap_end = base;
        }
        self.first.get_or_insert(base);
        (self.size, self.next) = (position + header.size() as u64, header.next_offset().get());
        self.has_markers |= header.is_control();
        let epoch = header.leader_epoch().map(|epoch| epoch.get());
        if epoch > self.epochs.last().map(|last| last.0) {
            self.epochs.extend(epoch.map(|epoch| (epoch, base)));
        }
        let time = header.max_timestamp().map(|time| time.get());
        if time > self.largest.map(|largest| largest.0) {
            self.largest = time.map(|time| (time, relative));
        }
        if position.saturating_sub(self.indexed) <= config.index_interval_bytes.unsigned_abs().into() {
            return;
        }
        self.indexed = position;
        let ([_, offsets, times], limit) =
            (self.fixed_sizes(), config.segment_index_bytes.unsigned_abs().into());
        if offsets + OFFSET_ENTRY <= limit {
            indexes[0].put_i32(relative);
            indexes[0].put_u32(position as u32);
            self.offset_entries += 1;
        }
        // The last slot is for the final entry.
        if let Some(entry) = self.final_time_entry().filter(|_| times + 2 * TIME_ENTRY <= limit) {
            put_time_entry(&mut indexes[1], Some(entry));
            (self.indexed_time, self.time_entries) = (Some(entry.0), self.time_entries + 1);
        }
    }
}

/// Returns the contents of the leader epoch checkpoint for consecutive `segments`, whose records begin at `start`.
pub(super) fn epochs_file<'s>(segments: impl IntoIterator<Item = &'s SegmentCopy>, start: i64) -> Vec<u8> {
    let mut epochs: Vec<EpochEntry> = Vec::new();
    for &(epoch, offset) in segments.into_iter().flat_map(|segment| &segment.epochs) {
        let entry =
            EpochEntry { epoch: LeaderEpoch::new(epoch), start_offset: Offset::new(offset.max(start)) };
        if epochs.last().is_none_or(|last| last.epoch < entry.epoch) {
            epochs.pop_if(|last| last.start_offset >= entry.start_offset);
            epochs.push(entry);
        }
    }
    print_epochs(&epochs)
}

fn put_time_entry(index: &mut Vec<u8>, entry: Option<(i64, i32)>) {
    if let Some((time, offset)) = entry {
        index.put_i64(time);
        index.put_i32(offset);
    }
}

fn header_at(file: &dyn RawFile, position: u64) -> Result<Option<BatchHeader>, IoError> {
    let mut bytes = [0; BatchHeader::MAX_LEN];
    let read = file.read_at(&mut bytes, position)?;
    Ok(BatchHeader::read(&bytes[..read]).ok())
}

pub(super) fn corrupt(message: String) -> Error {
    Error::with_kind(crate::ErrorKind::Corrupt, format!("{message}; run `kseg verify`"))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::{BatchOptions, RecordBatchBuilder, Timestamp};
    use kseg_log::internal::inspect::memory_file;

    use super::*;

    #[test]
    fn a_batch_that_spans_the_end_is_copied_up_to_that_end() {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        for _ in 0..3 {
            builder.append(Some(Timestamp::new(1)), Some(b"key"), Some(b"value"), &[]).unwrap();
        }
        let mut batch = bytes::BytesMut::new();
        builder.finish(&mut batch).unwrap();
        let source = memory_file(&batch).unwrap();
        let extension = Extension { base: 0, source, end: Offset::new(2), config: &LogConfig::default() };

        let mut copy = SegmentCopy::default();
        copy.scan(&extension, |_, _| Ok(())).unwrap();

        assert_eq!((copy.first, copy.next), (Some(0), 2));
        // The next backup must copy the segment again.
        assert!(!copy.is_prefix_of(&*extension.source).unwrap());
    }
}
