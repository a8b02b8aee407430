//! A minimal log of segments, which recovers when it is opened and rolls by size.
//!
//! A segment and its name are durable before the next one is created. Only the last segment therefore needs recovery.
//! Its name is also durable before its indexes are created, so an index without a `.log` file proves a loss.
//! The [checkpoint] claims a batch only after its sync, and gives it up before its removal.

mod checkpoint;
mod cursor;
mod directory;
mod left_over;
mod losses;
mod recover;
mod shrink;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::{Batch, BatchHeader, BatchMut, DecodeError, Expected, Found, Offset, Place};
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::internal::persist::finish_evictions;
use kseg_io_backends::{Backend, Held, Verdict};

use self::checkpoint::{Claim, ClaimFile};
use self::cursor::{Cursor, Cursors};
use self::directory::Listing;
use self::left_over::LeftOver;
use self::losses::unless_corrupt;
use self::recover::recover;
use crate::config::{MAX_SEGMENT_SIZE, SegmentConfig};
use crate::error::{Error, Result};
use crate::lookup::SegmentRead;
use crate::recovery::truncate_torn_tail::Cut;
use crate::roll_decision::roll_reason;
use crate::scan::Headers;
use crate::segment::Segment;
use crate::sync::panicking;

/// The time that segments are given. They use it only to roll by age.
const NO_TIME: i64 = 0;

/// A directory of [`Segment`]s with consecutive offsets and one writer.
///
/// It has no retention policy, compaction, transactions or high watermark. Use `kseg-log` for those. The [first page](crate) shows
/// how to write, reopen, read and free a log.
///
/// Each flush records what the log holds in the file `kseg-rolling-checkpoint`, without another sync. An open therefore does not
/// mistake damage for the remains of a crash, or a lost segment for a deleted one.
#[derive(Debug)]
pub struct RollingLog {
    sealed: Vec<Segment>,
    active: Segment,
    dir: PathBuf,
    segment_bytes: u64,
    next_offset: Offset,
    cut: Option<Cut>,
    set_aside: Vec<PathBuf>,
    /// Whether the durable checkpoint names the active segment. Until then, its batches would look [left over](left_over).
    is_active_claimed: bool,
    /// Whether the next append must roll, because a roll has failed or the active segment is damaged.
    is_rolling: bool,
    /// Whether the name of the active segment is durable.
    is_dir_synced: bool,
    /// Whether a truncation has failed, so that the end of the log is unknown.
    is_truncating: bool,
    /// Whether all batches were flushed since the last resume point.
    is_resume_point_due: bool,
    /// The durable contents of the log, once the name of the active segment is durable.
    claim: Claim,
    checkpoint: ClaimFile,
    cursors: Cursors,
    /// Declared last, so that it is released after the files.
    _lock: Box<dyn Held>,
}

impl RollingLog {
    /// Opens or creates the log in `dir`, and recovers its last segment. [`cut`](Self::cut) reports the truncation of
    /// an interrupted write.
    ///
    /// A segment grows to at most `segment_bytes`, and a larger batch gets a segment of its own. The log locks `dir`, and does not
    /// use its parent.
    ///
    /// After a closed log was copied over the folder, the call returns that log. [`set_aside`](Self::set_aside) lists the later segments
    /// that the copy had left in place.
    ///
    /// Bytes that a failed sync missed are written again. Without a valid `kseg-rolling-checkpoint`, the call checks that the segments have
    /// no gap, and writes that file again. Unrelated files, such as `20270101.log`, are ignored. `kseg-log` refuses the same losses as this
    /// call, and their repair keeps the later records and the end offset.
    ///
    /// # Errors
    /// - [`Error::InvalidArgument`] if `segment_bytes` is 0 or above [`MAX_SEGMENT_SIZE`], or if `dir` has state of Kafka or
    ///   `kseg-log` that this type would not maintain.
    /// - [`Error::Lost`] if flushed records are missing, or are damaged in the last segment. `kseg repair` accepts the loss.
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
        DirAnchor::create(names, dir, || names.create_dir_all(dir))?;
        names.sync_ancestors(dir)?;
        let (anchor, lock) = DirAnchor::lock(&backend, dir, |anchored| anchored.names().lock_dir(dir))?;
        let backend = anchor.wrap_relieved(backend);
        let names = backend.names();

        let mut listing = Listing::read(names, dir)?;
        listing.check_owner(dir)?;
        finish_evictions(&*backend, dir)?;
        let found = checkpoint::read(names, dir)?;
        let left_over = LeftOver::take(&*backend, dir, &mut listing, found.as_ref())?;
        losses::check(&*backend, dir, &listing, found.as_ref())?;
        if let (Some(claim), false) = (found, left_over.is_empty()) {
            // After a failed sync, an earlier claim to these segments may still be the durable one.
            ClaimFile::open(&backend, dir)?.lower(claim)?;
        }
        let set_aside = left_over.set_aside(&*backend, dir)?;

        let open =
            |&(base, size)| Segment::open(Arc::clone(&backend), dir, base, config.clone(), NO_TIME, size);
        let mut sealed = listing.segments.iter().map(open).collect::<Result<Vec<_>>>()?;
        let mut resume = found.and_then(|claim| claim.resume);
        let (active, next_offset, cut) = match sealed.pop() {
            Some(last) => {
                names.sync_dir(dir)?;
                resume.take_if(|point| point.base != last.base_offset());

                let recovered = recover(&last, resume)?;
                last.activate()?;
                // The sync of a truncation may have failed, so that a power loss would bring its batches back.
                last.flush(false)?;
                (last, recovered.next_offset, recovered.cut)
            }
            None => {
                let first = Segment::create(Arc::clone(&backend), dir, Offset::ZERO, config, NO_TIME)?;
                names.sync_dir(dir)?;
                (first, Offset::ZERO, None)
            }
        };

        let claim = Claim { resume, ..Claim::new(&sealed, &active, active.size(), next_offset) };
        let mut checkpoint = ClaimFile::open(&backend, dir)?;
        let is_active_claimed = match found == Some(claim) {
            // The roll to an empty segment may have failed to sync its claim.
            true => active.size() > 0 || sealed.is_empty(),
            false => checkpoint.raise_durably(claim)?,
        };

        Ok(RollingLog {
            sealed,
            active,
            dir: dir.to_path_buf(),
            segment_bytes,
            next_offset,
            cut,
            set_aside,
            is_active_claimed,
            is_rolling: false,
            is_truncating: false,
            is_resume_point_due: false,
            claim,
            checkpoint,
            cursors: Cursors::new(),
            is_dir_synced: true,
            _lock: lock,
        })
    }

    /// Returns the end offset that the log in `dir` had at its last flush, or `None` without a valid checkpoint.
    ///
    /// After a power loss, it can be that of an earlier flush.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    #[doc(hidden)]
    pub fn checkpointed_end(backend: &dyn Backend, dir: &Path) -> Result<Option<Offset>> {
        Ok(checkpoint::read(backend.names(), dir)?.map(|claim| claim.end))
    }

    /// Returns the base offsets of the first and the last segment that the log in `dir` must have, if its checkpoint has them.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    #[doc(hidden)]
    pub fn checkpointed_segments(backend: &dyn Backend, dir: &Path) -> Result<Option<[Offset; 2]>> {
        let claim = checkpoint::read(backend.names(), dir)?;
        Ok(claim.and_then(|claim| Some([claim.sealed?.start, claim.base])))
    }

    /// Checks the log in `dir` for the losses that fail an [`open`](Self::open). Changes nothing. The log must have no writer.
    ///
    /// # Errors
    /// [`Error::Lost`] for such a loss, or [`Error::Io`] if a file cannot be read.
    #[doc(hidden)]
    pub fn check(backend: &dyn Backend, dir: &Path) -> Result<()> {
        let mut listing = Listing::read(backend.names(), dir)?;
        let claim = checkpoint::read(backend.names(), dir)?;
        LeftOver::take(backend, dir, &mut listing, claim.as_ref())?;
        losses::check(backend, dir, &listing, claim.as_ref())
    }

    /// Returns the base offsets of the segments in `dir` that an [`open`](Self::open) would remove or set aside.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    #[doc(hidden)]
    pub fn left_over(backend: &dyn Backend, dir: &Path) -> Result<BTreeSet<Offset>> {
        let mut listing = Listing::read(backend.names(), dir)?;
        let claim = checkpoint::read(backend.names(), dir)?;
        let LeftOver { deleted, unclaimed } = LeftOver::take(backend, dir, &mut listing, claim.as_ref())?;
        Ok(&deleted | &unclaimed)
    }

    /// Returns the `.cut` files with the segments of another moment that [`open`](Self::open) found, as after a copy over the folder.
    pub fn set_aside(&self) -> &[PathBuf] {
        &self.set_aside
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
        self.check_usable()?;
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

        if !self.is_active_claimed {
            self.checkpoint.lower(self.claim)?;
            self.is_active_claimed = true;
        }
        self.is_resume_point_due = false;

        // The batch stays in the segment if only its index entry fails.
        let size = self.active.size();
        let appended = self.active.append(last, batch.freeze());
        if self.active.size() > size {
            self.next_offset = last.next();
        }
        appended.map(|_| first)
    }

    fn roll(&mut self) -> Result<()> {
        self.roll_with(|sealed, base| {
            Segment::create(Arc::clone(&sealed.backend), &sealed.dir(), base, sealed.config.clone(), NO_TIME)
        })
    }

    /// Seals the active segment, and continues in the one that `create` returns for it and the next offset.
    fn roll_with(&mut self, create: impl FnOnce(&Segment, Offset) -> Result<Segment>) -> Result<()> {
        self.is_rolling = true;
        self.active.seal()?;
        self.flush()?;

        let next = create(&self.active, self.next_offset)?;
        self.sealed.push(std::mem::replace(&mut self.active, next));
        self.is_dir_synced = false;
        self.is_rolling = false;
        self.is_active_claimed = false;
        self.claim = Claim::new(&self.sealed, &self.active, 0, self.next_offset);

        self.sync_name()?;
        self.is_active_claimed = self.checkpoint.raise_durably(self.claim)?;
        Ok(())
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
    /// [`Batch::verify`] and [`Batch::records`] verify its checksum. The caller skips any records below `offset`. Up to eight
    /// sequential scans are buffered.
    ///
    /// A damaged header hides the batches up to the next index entry, and a wrong length can hide the rest of its segment.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if no segment has the offset, as after the removal of a file. [`Error::Corrupt`] if the
    /// batch's offsets do not lead up to those of the next one. Otherwise, the errors of [`Segment::read`].
    pub fn read(&self, offset: Offset) -> Result<Option<Bytes>> {
        self.check_usable()?;
        if offset >= self.next_offset {
            return Ok(None);
        }

        let (segment, end) = self.segment_of(offset)?;
        if let Some(cursor) = self.cursors.take(segment, offset, end)? {
            return Ok(Some(self.cursors.put(cursor)));
        }

        let read = self.find(segment, offset, end)?;
        let batch = read.region.to_bytes()?;
        let Ok(header) = BatchHeader::read(&batch) else { return Ok(Some(batch)) };

        let offsets = read.batch_base_offset..header.next_offset();
        Ok(Some(self.cursors.put(Cursor::new(segment, read.position, offsets, batch))))
    }

    /// Returns the segment for `offset`, and the offset after that segment.
    fn segment_of(&self, offset: Offset) -> Result<(&Segment, Offset)> {
        if offset >= self.active.base_offset() {
            return Ok((&self.active, self.next_offset));
        }

        let after = self.sealed.partition_point(|segment| segment.base_offset() <= offset);
        let segment = self.sealed[..after].last().ok_or_else(|| self.missing(offset))?;
        Ok((segment, self.sealed.get(after).unwrap_or(&self.active).base_offset()))
    }

    /// Looks up the batch that contains `offset`.
    fn find(&self, segment: &Segment, offset: Offset, end: Offset) -> Result<SegmentRead> {
        let read = segment.read_before(offset, 1, Some(segment.size()), true, Some(end))?;
        let read =
            read.filter(|read| read.batch_base_offset <= offset).ok_or_else(|| self.missing(offset))?;
        check_offsets(segment, read.position, end)?;
        Ok(read)
    }

    fn missing(&self, offset: Offset) -> Error {
        invalid(&self.dir, &format!("no segment contains offset {offset}"))
    }

    fn check_usable(&self) -> Result<()> {
        if self.is_truncating {
            return Err(invalid(&self.dir, "a truncation has failed; reopen the log"));
        }
        Ok(())
    }

    /// Makes all appended batches durable.
    ///
    /// # Errors
    /// [`Error::Io`] if a sync fails, or another program has removed, renamed or replaced the last segment. Reopen the log then.
    pub fn flush(&mut self) -> Result<()> {
        self.check_usable()?;
        self.sync_name()?;
        self.active.flush(false)?;
        self.active.check_name()?;

        self.is_resume_point_due = true;
        self.claim.position = self.active.size();
        self.claim.end = self.next_offset;
        self.checkpoint.raise(self.claim)
    }

    /// Syncs the checkpoint of a flushed log. Unless the disk is full, the next open need not rebuild the indexes.
    fn save_resume_point(&mut self) -> Result<()> {
        assert!(self.is_resume_point_due, "only durable batches are recorded");
        self.is_resume_point_due = false;

        let point = self.active.resume_point()?.filter(|point| point.next_offset == self.next_offset);
        match self.active.flush_indexes() {
            Ok(()) => self.claim.resume = point,
            Err(error) if error.has_verdict(Verdict::NoSpace) => {}
            Err(error) => return Err(error),
        }
        self.checkpoint.raise_durably(self.claim).map(drop)
    }

    /// Flushes the log, and trims unused space from its files.
    ///
    /// # Errors
    /// The errors of [`flush`](Self::flush) and [`Segment::close`].
    pub fn close(mut self) -> Result<()> {
        self.flush()?;
        self.save_resume_point()?;
        self.active.close()?;
        self.sealed.iter().try_for_each(Segment::close)
    }
}

impl Drop for RollingLog {
    fn drop(&mut self) {
        if self.is_resume_point_due && !self.is_truncating && !panicking() {
            // Without it, the next open recovers from the previous one.
            let _ = self.save_resume_point();
        }
    }
}

/// Returns whether damage could keep a lookup, or a rebuild of the indexes, from reaching a new batch at offset `end`.
fn has_damaged_header(segment: &Segment, end: Offset) -> Result<bool> {
    let file = segment.log.open()?;
    let mut headers = Headers::new(&*file, 0, segment.size());
    let mut next = segment.base_offset();
    loop {
        match headers.next() {
            Ok(Some((_, header))) if header.base_offset().unwrap_or(next) == next => {
                next = header.next_offset()
            }
            Ok(None) => return Ok(next != end || headers.position() < segment.size()),
            Ok(Some(_)) | Err(Error::Corrupt { .. }) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
}

/// Checks that the batch at `position` ends where the next one starts, or else at `end`. No checksum covers a base offset.
fn check_offsets(segment: &Segment, position: u64, end: Offset) -> Result<()> {
    let file = segment.log.open()?;
    let mut headers = Headers::new(&*file, position, segment.size());
    let Some((_, header)) = headers.next()? else { return Ok(()) };
    let is_last = headers.position() == segment.size();

    let start =
        |next: Option<(u64, BatchHeader)>| next.and_then(|(_, next)| next.base_offset()).unwrap_or(end);
    let next = unless_corrupt(headers.next())?;
    let expected = start(next);
    let is_wrong = match (header.next_offset().cmp(&expected), next) {
        (Ordering::Equal, _) => false,
        (Ordering::Greater, _) => true,
        // The gap can also come from a raised offset of the next batch, which then does not fit its own successor.
        (Ordering::Less, Some((_, next))) => next.next_offset() == start(unless_corrupt(headers.next())?),
        (Ordering::Less, None) => is_last,
    };

    if is_wrong {
        let last = Offset::new(expected.get().saturating_sub(1));
        return Err(wrong_offset(segment, position, "last offset", last..expected, header.last_offset()));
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
