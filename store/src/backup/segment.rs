//! The copy of one segment: checks its batches, stages them and builds its indexes.

use std::path::{Path, PathBuf};

use bytes::{BufMut, Bytes};
use kseg_format::{Batch, BatchHeader, Offset};
use kseg_io_backends::{Advice, IoError, Op, OpenHow, RawFile, write_all};
use kseg_log::LogConfig;
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use serde::{Deserialize, Serialize};

use super::commit::staged_path;
use crate::{Backend, Error, Result};

/// The size of a read and a write.
const STEP: usize = 1 << 20;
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
    pub(super) source: &'a dyn RawFile,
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
        buffer: &mut Bytes,
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let before = self.fixed_sizes();
        let staged = *self.staged.get_or_insert(before);
        let paths = self.staged_paths(folder, extension.base);
        let log = backend.open(&paths[0], OpenHow::Create).map_err(Error::storage)?;
        let mut indexes = [Vec::new(), Vec::new()];
        let len = extension.source.len().map_err(Error::storage)?;
        while self.size < len && self.next < extension.end.get() {
            let from = self.size;
            let batches = self.take_batches(extension, len, buffer, &mut indexes)?;
            if batches.is_empty() {
                break;
            }
            write(&*log, from - staged[0], batches)?;
            progress(self.size - from);
        }
        if self.size - before[0] >= STEP as u64 {
            // The later sync through another handle could miss an error of this writeback.
            log.submit(Op::Flush { metadata: false }).wait().result.map_err(Error::storage)?;
        }
        put_time_entry(&mut indexes[1], self.final_time_entry());
        for (n, entries) in (1..).zip(indexes) {
            let file = backend.open(&paths[n], OpenHow::Create).map_err(Error::storage)?;
            write(&*file, before[n] - staged[n], entries.into())?;
        }
        Ok(())
    }

    /// Reads, checks and indexes the next batches of a source of `len` bytes. Returns none at a tail of zeros.
    fn take_batches(
        &mut self,
        extension: &Extension<'_>,
        len: u64,
        buffer: &mut Bytes,
        indexes: &mut [Vec<u8>; 2],
    ) -> Result<Bytes> {
        let (source, from) = (extension.source, self.size);
        let corrupt = |(position, offset): (u64, i64), cause: &dyn std::fmt::Display| {
            let path = source.path();
            Error::with_kind(
                crate::ErrorKind::Corrupt,
                format!(
                    "{}: corrupt batch at position {position}, offset {}: {cause}; run `kseg verify`",
                    path.display(),
                    offset.max(extension.base)
                ),
            )
        };
        let first = header_at(source, from).map_err(Error::storage)?;
        let size = (len - from).min(first.map_or(0, |header| header.size()).max(STEP) as u64) as usize;
        // A corrupt size must not cause a large allocation.
        if size > STEP && first.is_some_and(|header| !has_valid_checksum(source, from, &header)) {
            return Err(corrupt((from, self.next), &"the checksum does not match"));
        }
        let mut bytes = std::mem::take(buffer).try_into_mut().unwrap_or_default();
        bytes.resize(size, 0);
        let read = source.read_at(&mut bytes, from).map_err(Error::storage)?;
        *buffer = bytes.freeze();
        let mut taken = 0;
        while self.next < extension.end.get() {
            let rest = &buffer[taken..read];
            let header = match Batch::parse(rest).and_then(|batch| batch.verify()) {
                Ok(batch) => *batch.header(),
                // The next step starts with this batch.
                Err(_) if taken > 0 || rest.iter().all(|&byte| byte == 0) => break,
                Err(error) => return Err(corrupt((self.size, self.next), &error)),
            };
            let base = header.base_offset().unwrap_or(header.last_offset()).get();
            let relative = header
                .last_offset()
                .get()
                .checked_sub(extension.base)
                .and_then(|offset| offset.try_into().ok());
            let Some(relative) = relative.filter(|_| base >= self.next.max(extension.base)) else {
                return Err(corrupt((self.size, self.next), &format_args!("offset {base} is out of order")));
            };
            if header.next_offset() > extension.end {
                break;
            }
            self.add(&header, (base, relative), extension.config, indexes);
            taken += header.size();
        }
        Ok(buffer.slice(..taken))
    }

    /// Records a batch, given its base offset and its last offset relative to the segment.
    fn add(
        &mut self,
        header: &BatchHeader,
        (base, relative): (i64, i32),
        config: &LogConfig,
        indexes: &mut [Vec<u8>; 2],
    ) {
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

/// Writes `bytes` and starts their writeback, so that the device works during the copy and a slow one holds it back.
fn write(file: &dyn RawFile, at: u64, bytes: Bytes) -> Result<()> {
    let range = at..at + bytes.len() as u64;
    write_all(file, at, bytes.into()).map_err(Error::storage)?;
    file.submit(Op::Advise { range, how: Advice::WriteBack }).wait().result.map(drop).map_err(Error::storage)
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

/// Checks a batch of more than [`STEP`] bytes in pieces. An I/O error is left to the read that follows.
fn has_valid_checksum(file: &dyn RawFile, position: u64, header: &BatchHeader) -> bool {
    let (mut piece, mut checksum) = (vec![0; STEP], None::<kseg_format::BatchChecksum>);
    for skip in (0..header.size()).step_by(STEP) {
        let Ok(read) = file.read_at(&mut piece, position + skip as u64) else { return true };
        match &mut checksum {
            Some(checksum) => checksum.add(&piece[..read]),
            None => checksum = kseg_format::BatchChecksum::begin(&piece[..read]).ok(),
        }
    }
    checksum.is_some_and(|checksum| checksum.verify().is_ok())
}
