//! Reading the valid batches of a segment in large runs, for copies that must also account for what they cannot read.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Batch, BatchHeader, BatchOptions, Batches, Offset, RecordBatchBuilder};
use kseg_io_backends::{Backend, IoError, MemoryBackend, OpenHow, RawFile};

use super::file::BufferedFile;
use super::hints::seek_offset;
use super::layout::SegmentFile;
use super::scanner::Scanner;
use crate::inspect::read_only::recut::split_last;

/// The size of a read, unless one batch is larger.
const STEP: u64 = 1 << 20;
/// The size of a read after a batch was skipped, because the next one may be skipped too.
const SEARCH_STEP: u64 = 4096;

/// An item returned by [`BatchRuns::next`].
#[derive(Debug)]
pub enum Run {
    /// Adjacent batches with valid checksums and ascending offsets.
    Batches(Bytes),
    /// Offsets that are skipped before a valid batch. The gap rule decides whether they are lost.
    Hole(Range<Offset>),
    /// Offsets in place of which the file has invalid bytes, and a message with the file, the position and the cause.
    Damage(Range<Offset>, String),
}

/// The batches of one segment within a range of offsets. The reader continues after damage.
#[derive(Debug)]
pub struct BatchRuns {
    /// Its buffer is used only for large batches and after damage.
    scanner: Scanner,
    base: Offset,
    /// The position of the next batch.
    pub position: u64,
    /// The offset after the last valid batch.
    floor: Offset,
    wanted: Range<Offset>,
    /// The message for the invalid bytes since that batch.
    damage: Option<String>,
    /// Holes that end at or before this offset are not reported.
    pub holes_below: Offset,
    buffer: Bytes,
}

/// The reason why a run does not include a batch.
enum Obstacle {
    /// The batch needs a read of this size.
    Short(u64),
    Invalid(String),
    /// The batch is valid, but is not the next wanted one.
    Valid(BatchHeader),
}

/// Returns a file in memory with the given batches.
pub fn memory_file(contents: &[u8]) -> Result<Arc<dyn RawFile>, IoError> {
    let (backend, path) = (MemoryBackend::new(), Path::new("/kseg-journal"));
    backend.names().write(path, contents, false)?;
    backend.open(path, OpenHow::Read)
}

/// Returns a part of an empty batch that stands in for lost records. A copy without it would have a gap.
fn empty_part(header: &BatchHeader, offsets: Range<Offset>) -> Option<Bytes> {
    let options = BatchOptions {
        base_offset: offsets.start,
        leader_epoch: header.leader_epoch(),
        ..BatchOptions::default()
    };
    let mut part = bytes::BytesMut::new();
    RecordBatchBuilder::new(options)
        .finish_empty(&mut part, offsets.end.checked_add(-1)?, header.max_timestamp())
        .ok()?;
    Some(part.freeze())
}

fn first_offset(header: &BatchHeader) -> Offset {
    header.base_offset().unwrap_or(header.last_offset())
}

impl BatchRuns {
    /// Starts at `position` in the segment `base`. The batches before that position end at or before `wanted`.
    pub fn new(
        file: Arc<dyn RawFile>,
        base: Offset,
        position: u64,
        wanted: Range<Offset>,
    ) -> Result<BatchRuns, IoError> {
        let scanner = Scanner::new(BufferedFile::new(file)?);
        let floor = if position == 0 { base } else { wanted.start };
        let (damage, holes_below, buffer) = (None, Offset::ZERO, Bytes::new());
        Ok(BatchRuns { scanner, base, position, floor, wanted, damage, holes_below, buffer })
    }

    /// Starts at the first `wanted` batch of `file`, which is the segment with the given base offset and path.
    pub fn seek(
        backend: &dyn Backend,
        file: Arc<dyn RawFile>,
        (base, path): &(Offset, PathBuf),
        wanted: Range<Offset>,
    ) -> Result<BatchRuns, IoError> {
        let mut runs = BatchRuns::new(file, *base, 0, wanted)?;
        let BatchRuns { scanner, floor, wanted, .. } = &mut runs;
        if wanted.start > *base {
            let segment =
                SegmentFile { base: *base, next_base: None, path: path.clone(), size: scanner.end() };
            scanner.headers_only(true);
            seek_offset(backend, scanner, &segment, wanted.start)?;
            if scanner.position > 0 {
                *floor = scanner.header()?.map_or(*base, |header| first_offset(&header));
            }
            while let Some(header) = scanner.header()?.filter(|header| header.last_offset() < wanted.start) {
                *floor = header.next_offset().max(*floor);
                scanner.advance(&header);
            }
        }
        runs.position = runs.scanner.position;
        Ok(runs)
    }

    /// Returns the size of the file when it was opened.
    pub fn file_size(&self) -> u64 {
        self.scanner.end()
    }

    /// Returns the wanted offsets that are neither read nor reported. After the last run, the file ends before them.
    pub fn remaining(&self) -> Range<Offset> {
        self.floor.max(self.wanted.start).min(self.wanted.end)..self.wanted.end
    }

    /// Returns the next run, and replaces `headers` with those of its batches.
    ///
    /// A store's batch that spans an end of the wanted offsets is encoded again, with only the wanted records and with the
    /// last of them in a batch of its own. Any other such batch is left out.
    pub fn next(&mut self, headers: &mut Vec<BatchHeader>) -> Result<Option<Run>, IoError> {
        headers.clear();
        let mut size = STEP;
        while !self.remaining().is_empty() && self.position < self.file_size() {
            let bytes = self.read(size)?;
            let is_last = (bytes.len() as u64) < size;
            let (mut rest, mut obstacle) = (&bytes[..], None);
            while obstacle.is_none() && !self.remaining().is_empty() {
                match self.check(rest, is_last) {
                    Ok(header) => {
                        (self.floor, rest) = (header.next_offset(), &rest[header.size()..]);
                        headers.push(header);
                    }
                    Err(found) => obstacle = Some(found),
                }
            }
            let taken = bytes.len() - rest.len();
            let Some(obstacle) = obstacle.filter(|_| taken == 0) else {
                self.position += taken as u64;
                // A short run must not keep the whole buffer alive.
                let is_short = taken < bytes.len() / 2;
                let run =
                    if is_short { Bytes::copy_from_slice(&bytes[..taken]) } else { bytes.slice(..taken) };
                return Ok(Some(Run::Batches(run)));
            };
            size = STEP;
            match obstacle {
                // A corrupt size must not cause a large allocation.
                Obstacle::Short(needed) if self.scanner.checked(self.position)?.is_some() => size = needed,
                Obstacle::Short(_) => self.skip_damage("the size or the checksum does not match")?,
                Obstacle::Invalid(cause) => self.skip_damage(&cause)?,
                Obstacle::Valid(header) => {
                    if let Some(part) = self.divide(&header, &bytes) {
                        if part.is_empty() {
                            // Compaction has removed the wanted records.
                            continue;
                        }
                        headers.extend(Batches::new(&part).flatten().map(|batch| *batch.header()));
                        return Ok(Some(Run::Batches(part)));
                    }
                    if let Some(run) = self.approach(&header) {
                        return Ok(Some(run));
                    }
                    size = SEARCH_STEP;
                }
            }
        }
        Ok(self.damage.is_some().then(|| self.skip_to(self.wanted.end)).flatten())
    }

    fn read(&mut self, size: u64) -> Result<Bytes, IoError> {
        let mut bytes = std::mem::take(&mut self.buffer).try_into_mut().unwrap_or_default();
        let size = size.min(self.file_size() - self.position) as usize;
        if bytes.capacity() < size {
            bytes = bytes::BytesMut::zeroed(size);
        }
        bytes.resize(size, 0);
        let read = self.scanner.file.peek(self.position, &mut bytes)?;
        bytes.truncate(read);
        self.buffer = bytes.freeze();
        Ok(self.buffer.clone())
    }

    /// Returns the header of the batch at the start of `bytes` if it continues the run. The file ends with the last bytes.
    #[inline]
    fn check(&self, bytes: &[u8], is_last: bool) -> Result<BatchHeader, Obstacle> {
        let invalid = |error: kseg_format::DecodeError| Obstacle::Invalid(error.to_string());
        let header = BatchHeader::read(bytes).map_err(invalid)?;
        let needed = header.size() + BatchHeader::MAX_LEN;
        if needed > bytes.len() && !is_last {
            return Err(Obstacle::Short(needed as u64));
        }
        Batch::parse(bytes).and_then(|batch| batch.verify()).map_err(invalid)?;
        // The checksum does not cover the base offset.
        let (first, last) = (first_offset(&header), header.last_offset());
        if first < self.floor
            || last < first
            || last.relative_to(self.base).is_none()
            || (first > self.floor && header.overlaps_next(&bytes[header.size()..]))
        {
            return Err(Obstacle::Invalid(format!("offset {first} is out of order")));
        }
        let is_adjacent = first <= self.floor.max(self.wanted.start).max(self.holes_below)
            || header.base_offset().is_none();
        let is_next =
            is_adjacent && self.damage.is_none() && first >= self.wanted.start && last < self.wanted.end;
        if is_next { Ok(header) } else { Err(Obstacle::Valid(header)) }
    }

    /// Takes the wanted records of the valid batch at the start of `bytes`, if it has the next one and others too.
    fn divide(&mut self, header: &BatchHeader, bytes: &[u8]) -> Option<Bytes> {
        let (Range { start, end }, next) = (self.remaining(), header.next_offset());
        (self.damage.is_none() && (first_offset(header)..next).contains(&start)).then_some(())?;
        let part = match header.records_count() {
            Some(0) if header.producer_id().is_none() => empty_part(header, start..end.min(next))?,
            _ => split_last(&Batch::parse(bytes).ok()?, start..end.min(next))?,
        };
        (self.floor, self.position) = (next, self.position + header.size() as u64);
        Some(part)
    }

    /// Moves up to a valid batch, or past it if it is not wanted. Returns the offsets that this leaves out.
    fn approach(&mut self, header: &BatchHeader) -> Option<Run> {
        let first = first_offset(header);
        if first < self.wanted.start {
            let is_divided = header.last_offset() >= self.wanted.start && header.records_count() != Some(0);
            self.damage = is_divided.then(|| self.message("the batch starts before this offset"));
            self.position += header.size() as u64;
            return self.skip_to(header.next_offset()).filter(|_| is_divided);
        }
        if self.damage.is_some() || first > self.remaining().start {
            return self.skip_to(first);
        }
        self.wanted.end = first;
        None
    }

    fn skip_to(&mut self, offset: Offset) -> Option<Run> {
        let (skipped, damage) = (self.remaining().start..offset.min(self.wanted.end), self.damage.take());
        self.floor = offset;
        match damage {
            _ if skipped.is_empty() => None,
            Some(message) => Some(Run::Damage(skipped, message)),
            None => (skipped.end > self.holes_below).then_some(Run::Hole(skipped)),
        }
    }

    fn skip_damage(&mut self, cause: &str) -> Result<(), IoError> {
        self.damage = self.damage.take().or_else(|| Some(self.message(cause)));
        self.scanner.seek(self.position);
        self.scanner.headers_only(false);
        self.scanner.floor = self.floor.get();
        self.position = self.scanner.skip_damage()?.unwrap_or(self.file_size());
        Ok(())
    }

    fn message(&self, cause: &str) -> String {
        let (path, offset) = (self.scanner.file.path.display(), self.remaining().start);
        format!("{path}: corrupt batch at position {}, offset {offset}: {cause}", self.position)
    }
}
