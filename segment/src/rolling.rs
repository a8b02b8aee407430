//! A minimal log of segments, which recovers when it is opened and rolls by size.
//!
//! A segment and its name are durable before the next one is created. Only the last segment therefore needs recovery.
//! Its name is also durable before its indexes are created, so an index without a `.log` file proves a loss.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::{Batch, BatchHeader, BatchMut, DecodeError, Expected, Found, Offset, Place};
use kseg_io_backends::{Backend, Held};

use crate::config::{MAX_SEGMENT_SIZE, SegmentConfig};
use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name, parse_file_name};
use crate::recovery::eviction_marker::finish_evictions;
use crate::recovery::truncate_torn_tail::{Cut, CutReason};
use crate::recovery::{Checked, Overflow, Recovered};
use crate::roll_decision::roll_reason;
use crate::scan::Headers;
use crate::segment::Segment;

/// The time that segments are given. They use it only to roll by age.
const NO_TIME: i64 = 0;

/// A directory of [`Segment`]s with consecutive offsets and one writer.
///
/// It has no retention, compaction, transactions or high watermark. Use `kseg-log` for those. The README has an example.
#[derive(Debug)]
pub struct RollingLog {
    sealed: Vec<Segment>,
    active: Segment,
    dir: PathBuf,
    segment_bytes: u64,
    next_offset: Offset,
    cut: Option<Cut>,
    /// Whether a roll has failed, so that the next append must finish it.
    is_rolling: bool,
    /// Whether the name of the active segment is durable.
    is_dir_synced: bool,
    /// Declared last, so that it is released after the files.
    _lock: Box<dyn Held>,
}

impl RollingLog {
    /// Opens or creates the log in `dir`, and recovers its last segment. [`cut`](Self::cut) reports any truncation.
    ///
    /// A segment grows to at most `segment_bytes`, and a larger batch gets a segment of its own. The log locks `dir`, and shares
    /// a lock on the file `.lock` in its parent.
    ///
    /// # Errors
    /// - [`Error::InvalidArgument`] if `segment_bytes` is 0 or above [`MAX_SEGMENT_SIZE`], or if `dir` has state of Kafka or
    ///   `kseg-log` that this type would not maintain. Also if offsets would be reused, because the last segment is lost or
    ///   overlaps the one before it.
    /// - [`Error::Io`] if another writer has the lock.
    /// - The errors of [`Segment::recover`].
    pub fn open(
        backend: Arc<dyn Backend>,
        dir: &Path,
        config: SegmentConfig,
        segment_bytes: u64,
    ) -> Result<RollingLog> {
        if !(1..=MAX_SEGMENT_SIZE).contains(&segment_bytes) {
            return Err(invalid(
                dir,
                &format!("expected a segment size of 1 to {MAX_SEGMENT_SIZE}, found {segment_bytes}"),
            ));
        }

        let names = backend.names();
        names.create_dir_all(dir)?;
        names.sync_ancestors(dir)?;
        let lock = names.lock_subdir(dir, ".lock")?;

        let mut sealed = open_segments(&backend, dir, &config)?;
        let (active, next_offset, cut) = match sealed.pop() {
            Some(last) => {
                check_no_overlap(sealed.last(), &last)?;
                names.sync_dir(dir)?;
                finish_evictions(&*backend, dir)?;

                let recovered = recover(&last)?;
                last.activate()?;
                (last, recovered.next_offset, recovered.cut)
            }
            None => (Segment::create(backend, dir, Offset::ZERO, config, NO_TIME)?, Offset::ZERO, None),
        };

        Ok(RollingLog {
            sealed,
            active,
            dir: dir.to_path_buf(),
            segment_bytes,
            next_offset,
            cut,
            is_rolling: false,
            is_dir_synced: false,
            _lock: lock,
        })
    }

    /// Returns the truncation that [`open`](Self::open) performed, if any.
    pub fn cut(&self) -> Option<&Cut> {
        self.cut.as_ref()
    }

    /// Returns the offsets of the stored records. The next record gets the end of the range.
    pub fn offsets(&self) -> Range<Offset> {
        self.sealed.first().unwrap_or(&self.active).base_offset()..self.next_offset
    }

    /// Assigns the next offsets to one batch, appends it, and returns its first offset.
    ///
    /// The batch is readable on return, and durable after [`flush`](Self::flush).
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] unless `batch` is exactly one batch with a valid checksum. [`Error::Io`] if a roll fails.
    /// Otherwise, the errors of [`Segment::append`].
    pub fn append(&mut self, mut batch: BytesMut) -> Result<Offset> {
        let first = self.next_offset;
        let header = assign_offsets(&mut batch, first)
            .map_err(|why| invalid(&self.dir, &format!("cannot append the batch: {why}")))?;
        let last = header.last_offset();

        self.sync_name()?;
        let check =
            self.active.roll_check(NO_TIME, batch.len() as u64, None, last, self.segment_bytes, i64::MAX)?;
        if self.is_rolling || (check.size > 0 && roll_reason(&check).is_some()) {
            self.roll()?;
        }

        // The batch stays in the segment if only its index entry fails.
        let size = self.active.size();
        let appended = self.active.append(last, batch.freeze());
        if self.active.size() > size {
            self.next_offset = last.next();
        }
        appended.map(|_| first)
    }

    fn roll(&mut self) -> Result<()> {
        self.is_rolling = true;
        self.active.seal()?;
        self.flush()?;

        let Segment { backend, config, .. } = &self.active;
        let next =
            Segment::create(Arc::clone(backend), &self.dir, self.next_offset, config.clone(), NO_TIME)?;
        self.sealed.push(std::mem::replace(&mut self.active, next));
        self.is_dir_synced = false;
        self.is_rolling = false;
        self.sync_name()
    }

    /// Makes the name of the active segment durable.
    fn sync_name(&mut self) -> Result<()> {
        if !self.is_dir_synced {
            self.active.backend.names().sync_dir(&self.dir)?;
            self.is_dir_synced = true;
        }
        Ok(())
    }

    /// Returns the batch that contains `offset`, or `None` if that offset has not been appended yet.
    ///
    /// The caller verifies the checksum, with [`Batch::verify`].
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if no segment has the offset, as after the removal of a file. [`Error::Corrupt`] if the
    /// batch's offsets overlap those of the next one. Otherwise, the errors of [`Segment::read`].
    pub fn read(&self, offset: Offset) -> Result<Option<Bytes>> {
        if offset >= self.next_offset {
            return Ok(None);
        }

        let missing = || invalid(&self.dir, &format!("no segment contains offset {offset}"));
        let (segment, end) = if offset >= self.active.base_offset() {
            (&self.active, self.next_offset)
        } else {
            let after = self.sealed.partition_point(|segment| segment.base_offset() <= offset);
            let next = self.sealed.get(after).unwrap_or(&self.active);
            (self.sealed[..after].last().ok_or_else(missing)?, next.base_offset())
        };

        let read = segment.read(offset, 1, Some(segment.size()), true)?;
        let read = read.filter(|read| read.batch_base_offset <= offset).ok_or_else(missing)?;
        check_offsets(segment, read.position, end)?;
        Ok(Some(read.region.to_bytes()?))
    }

    /// Makes all appended batches durable.
    ///
    /// # Errors
    /// [`Error::Io`] if a sync fails. Reopen the log then.
    pub fn flush(&mut self) -> Result<()> {
        self.sync_name()?;
        self.active.flush(false)?;
        Ok(())
    }

    /// Flushes the log, and trims unused space from its files.
    ///
    /// # Errors
    /// The errors of [`flush`](Self::flush) and [`Segment::close`].
    pub fn close(mut self) -> Result<()> {
        self.flush()?;
        self.active.close()?;
        self.sealed.iter().try_for_each(Segment::close)
    }
}

/// Opens the segments in `dir`, in the order of their offsets.
fn open_segments(backend: &Arc<dyn Backend>, dir: &Path, config: &SegmentConfig) -> Result<Vec<Segment>> {
    let mut segments = Vec::new();
    let mut last_indexed = None;
    for entry in backend.names().list(dir)? {
        let name = entry.name.to_string_lossy();
        if is_partition_state(&name) {
            return Err(invalid(dir, &format!("{name} belongs to a Kafka partition; open it with kseg-log")));
        }

        // A file such as `30.log` is not a segment.
        let file =
            parse_file_name(&name).filter(|file| name == file_name(file.offset, file.kind, file.suffix));
        let Some(file) = file else { continue };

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
    if let Some(lost) = last_indexed.filter(|&base| Some(base) > last) {
        let name = file_name(lost, FileKind::Log, Suffix::None);
        let why = format!("{name} is missing; restore it, or remove its index files to reuse its offsets");
        return Err(invalid(dir, &why));
    }
    Ok(segments)
}

/// Fails if `last` is empty and would hide records of the segment before it.
fn check_no_overlap(previous: Option<&Segment>, last: &Segment) -> Result<()> {
    let Some(previous) = previous.filter(|_| last.size() == 0) else { return Ok(()) };

    let end = previous.next_offset()?;
    if end > last.base_offset() {
        let why = format!("the previous segment continues until offset {end}; remove this empty segment");
        return Err(invalid(&last.path(), &why));
    }
    Ok(())
}

/// Recovers the last segment. A gap in the offsets counts as damage, because no checksum covers a base offset.
fn recover(segment: &Segment) -> Result<Recovered> {
    let mut next_offset = segment.base_offset();
    let mut gap = None;
    let checked = segment.check_unsynced(next_offset, Overflow::Cut, &mut |position, batch| {
        let found = batch.header().base_offset().unwrap_or(next_offset);
        if gap.is_none() && found != next_offset {
            let error =
                wrong_offset(segment, position, "base offset", next_offset..next_offset.next(), found);
            gap =
                Some(Checked { valid_bytes: position, next_offset, damage: Some(CutReason::Corrupt(error)) });
        }
        next_offset = batch.header().next_offset();
    })?;
    let Some(gap) = gap else { return segment.cut(checked) };

    // The indexes have entries after the gap, so they are built again.
    let cut = segment.cut(gap)?.cut;
    let recovered = segment.recover(&mut |_, _| {})?;
    Ok(Recovered { cut, ..recovered })
}

/// Checks that the batch at `position` ends before the next batch, or else before `end`.
fn check_offsets(segment: &Segment, position: u64, end: Offset) -> Result<()> {
    let file = segment.log.open()?;
    let mut headers = Headers::new(&*file, position, segment.size());
    let Some((_, header)) = headers.next()? else { return Ok(()) };

    let end = match headers.next() {
        Ok(Some((_, next))) => next.base_offset().unwrap_or(end),
        Ok(None) | Err(Error::Corrupt { .. }) => end,
        Err(error) => return Err(error),
    };
    let last = header.last_offset();
    if last >= end {
        return Err(wrong_offset(segment, position, "last offset", segment.base_offset()..end, last));
    }
    Ok(())
}

fn wrong_offset(
    segment: &Segment,
    position: u64,
    field: &'static str,
    expected: Range<Offset>,
    found: Offset,
) -> Error {
    let source = DecodeError::Corrupt {
        field,
        place: Place::Batch(0),
        expected: Expected::Between(expected.start.get(), expected.end.get().saturating_sub(1)),
        found: Found::Value(found.get()),
    };
    Error::corrupt(&segment.path(), position, source)
}

/// Returns whether only a complete partition log writes a file of this name.
fn is_partition_state(name: &str) -> bool {
    match parse_file_name(name) {
        Some(file) => {
            file.suffix != Suffix::None || matches!(file.kind, FileKind::TxnIndex | FileKind::Snapshot)
        }
        None => matches!(name, "leader-epoch-checkpoint" | "partition.metadata" | "kseg-state"),
    }
}

/// Validates a batch, makes it start at `first`, and returns its new header.
fn assign_offsets(bytes: &mut [u8], first: Offset) -> Result<BatchHeader, Box<dyn std::error::Error>> {
    // Recovery would truncate the log at a wrong checksum, together with all later batches.
    let size = Batch::parse(bytes)?.verify()?.size();
    if size != bytes.len() {
        return Err(format!("expected one batch of {size} bytes, found {} bytes", bytes.len()).into());
    }

    let mut batch = BatchMut::parse(bytes)?;
    batch.set_base_offset(first)?;
    Ok(*batch.header())
}

fn invalid(dir: &Path, why: &str) -> Error {
    Error::InvalidArgument { what: format!("{}: {why}", dir.display()) }
}
