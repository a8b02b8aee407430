//! The file that stores one log's start offset between checkpoints, which cost time in proportion to all partitions.
//!
//! It has two lines. A write changes only the one with the lower offset, in place, so it needs no space and a torn write
//! leaves the other. `docs/on-disk-format.md` describes the format.

use std::path::Path;
use std::sync::{Arc, Weak};

use kseg_format::{BATCH_OVERHEAD, Batch, Offset};
use kseg_io_backends::Backend;
use kseg_segment::{BatchPlace, Segment};

use crate::error::Result;
use crate::own_files;
use crate::partition::segment_list::Segments;
use crate::partition::{Inner, Log};
use crate::sync::Mutex;

pub(crate) const FILE_NAME: &str = own_files::LOG_START;
const LINE_BYTES: usize = 30;
/// The largest batch that is read to measure its deleted records. No batch that combines commits is larger.
const MEASURED_BATCH_MAX: usize = 32 << 10;

#[derive(Debug)]
pub(crate) struct StartFile {
    /// Held during a write.
    stored: Mutex<Stored>,
    /// Never held across I/O.
    place: Mutex<Option<Place>>,
}

/// The batch that holds the stored offset.
#[derive(Clone, Debug)]
struct Place {
    segment: Weak<Segment>,
    position: u64,
    /// The bytes of that batch that belong to deleted records.
    deleted: u64,
}

#[derive(Debug)]
struct Stored {
    lines: [Option<Offset>; 2],
    /// Whether this process has synced the file and its name.
    synced: bool,
}

impl StartFile {
    pub(crate) fn read(backend: &dyn Backend, dir: &Path) -> Result<StartFile> {
        let bytes = backend.names().read(&dir.join(FILE_NAME), 4096)?.unwrap_or_default();
        let lines = [0, LINE_BYTES].map(|at| parse(bytes.get(at..at + LINE_BYTES)?));
        Ok(StartFile { stored: Mutex::new(Stored { lines, synced: false }), place: Mutex::new(None) })
    }

    /// Durably stores `start` for the closed log in `dir`.
    pub(crate) fn create(backend: &dyn Backend, dir: &Path, start: Offset) -> Result<()> {
        let lines = [Some(start), None];
        Ok(backend.names().replace(&dir.join(FILE_NAME), lines.map(print).concat().as_bytes())?)
    }

    pub(crate) fn offset(&self) -> Option<Offset> {
        self.stored.lock().offset()
    }
}

impl Stored {
    fn offset(&self) -> Option<Offset> {
        self.lines[0].max(self.lines[1])
    }
}

fn print(offset: Option<Offset>) -> String {
    let Some(offset) = offset else { return " ".repeat(LINE_BYTES - 1) + "\n" };
    let digits = format!("{:020}", offset.get());
    format!("{digits} {:08x}\n", crc32c::crc32c(digits.as_bytes()))
}

fn parse(line: &[u8]) -> Option<Offset> {
    let offset = Offset::new(str::from_utf8(line.get(..20)?).ok()?.parse().ok()?);
    (offset >= Offset::ZERO && print(Some(offset)).as_bytes() == line).then_some(offset)
}

/// # Deleting records durably
impl Log {
    /// Works like [`delete_records_before`](Self::delete_records_before), but the deletion is durable on return, also in a
    /// data directory. It takes one sync, and another if the deleted records are not in a synced segment yet.
    ///
    /// # Errors
    /// Those of `delete_records_before` and [`flush`](Self::flush). After a failed write, the records may be deleted when the
    /// log is reopened.
    pub fn delete_records_before_durable(&self, offset: Offset) -> Result<Offset> {
        let log = &self.inner;
        log.check_deletable()?;
        log.check_health()?;
        log.check_writable()?;
        let marks = log.marks();
        let end = marks.high_watermark.offset.max(marks.tail_end);
        if !(Offset::ZERO..=end).contains(&offset) {
            return Err(log.out_of_range(offset, marks.log_start, end));
        }
        if offset > marks.high_watermark.offset {
            log.force_tail()?;
        }
        // Recovery empties a log that ends below its start.
        if offset > marks.durable {
            log.flush_for(log.log_end())?;
        }
        log.track_health(log.raise_start_file(offset))?;
        let start = self.delete_records_before(Some(offset))?;
        log.claim_current();
        log.locate_start()?;
        Ok(start)
    }

    /// Returns the [size](Self::size) without the batches that were deleted before the log was opened, or since
    /// then by [`delete_records_before_durable`](Self::delete_records_before_durable). Does no I/O.
    pub fn readable_size(&self) -> u64 {
        let segments = self.inner.segments();
        segments.size().saturating_sub(self.inner.deleted_size(&segments).0)
    }
}

impl Inner {
    /// Returns the number of bytes in `segments` before the batch with the log start offset, and of deleted records in it.
    pub(crate) fn deleted_size(&self, segments: &Segments) -> (u64, u64) {
        let (place, list) = (self.start_file.place.lock().clone(), segments.as_slice());
        let found = place.and_then(|place| {
            let index = list.iter().position(|segment| place.segment.as_ptr() == Arc::as_ptr(segment))?;
            Some((
                list[..index].iter().map(|segment| segment.size()).sum::<u64>() + place.position,
                place.deleted,
            ))
        });
        found.unwrap_or_default()
    }

    fn raise_start_file(&self, offset: Offset) -> Result<()> {
        let (mut stored, names) = (self.start_file.stored.lock(), self.backend.names());
        let mut lines = stored.lines;
        if Some(offset) > stored.offset() {
            lines[usize::from(lines[0] > lines[1])] = Some(offset);
        } else if stored.synced {
            return Ok(());
        }
        names.write(&self.dir.join(FILE_NAME), lines.map(print).concat().as_bytes(), true)?;
        if !stored.synced {
            names.sync_dir(&self.dir)?;
        }
        *stored = Stored { lines, synced: true };
        Ok(())
    }

    /// Makes the stored offset durable. After a crash or a failed sync, it may be only in the page cache.
    pub(crate) fn persist_start_file(&self) -> Result<()> {
        self.start_file.offset().map_or(Ok(()), |offset| self.raise_start_file(offset))
    }

    /// Lowers the stored offset after a truncation. This must succeed before the next append reuses offsets.
    pub(crate) fn lower_start_file(&self) -> Result<()> {
        let (mut stored, start) = (self.start_file.stored.lock(), self.marks().log_start);
        if stored.offset() > Some(start) {
            StartFile::create(&*self.backend, &self.dir, start)?;
            *stored = Stored { lines: [Some(start), None], synced: true };
            *self.start_file.place.lock() = None;
        }
        Ok(())
    }

    /// Finds the position of the log start offset for [`Log::readable_size`].
    pub(crate) fn locate_start(&self) -> Result<()> {
        let (start, segments) = (self.marks().log_start, self.segments());
        let Some(segment) = segments.as_slice().iter().rfind(|segment| segment.base_offset() <= start) else {
            return Ok(());
        };
        // An append after the search must not count as deleted.
        let size = segment.size();
        let (position, deleted) = match segment.translate(start) {
            Ok(None) => (size, 0),
            Ok(Some(batch)) => (batch.position, deleted_part(segment, &batch, start).unwrap_or(0)),
            // Retention or compaction has removed the segment.
            Err(_) if !self.segments().as_slice().iter().any(|live| Arc::ptr_eq(live, segment)) => {
                return Ok(());
            }
            Err(error) => return Err(self.wrap(error)),
        };
        *self.start_file.place.lock() = Some(Place { segment: Arc::downgrade(segment), position, deleted });
        Ok(())
    }
}

/// Returns the share of a small batch's size that its records below `start` take, or `None` if it is not known.
fn deleted_part(segment: &Segment, place: &BatchPlace, start: Offset) -> Option<u64> {
    let size = place.header.size();
    if size > MEASURED_BATCH_MAX || place.header.base_offset()? >= start {
        return None;
    }
    let bytes = segment.region_from(None).ok()?.slice(place.position as usize, size).ok()?.to_bytes().ok()?;
    let (batch, mut scratch, mut deleted, mut total) = (Batch::parse(&bytes).ok()?, Vec::new(), 0, 0);
    for record in batch.verify().ok()?.records(&mut scratch, 32 * MEASURED_BATCH_MAX).ok()? {
        let record = record.ok()?;
        let len = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
        let headers: usize = record.headers().map(|header| header.key.len() + len(header.value)).sum();
        // A record's other fields take at least this much.
        let len = 7 + len(record.key()) + len(record.value()) + headers;
        (deleted, total) = (deleted + if record.offset() < start { len } else { 0 }, total + len);
    }
    (size.saturating_sub(BATCH_OVERHEAD) as u64 * deleted as u64).checked_div(total as u64)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_line_has_no_offset() {
        let line = print(Some(Offset::new(i64::MAX))).into_bytes();
        assert_eq!((line.len(), parse(&line)), (LINE_BYTES, Some(Offset::new(i64::MAX))));
        assert_eq!((print(None).len(), parse(print(None).as_bytes())), (LINE_BYTES, None));
        for at in 0..line.len() {
            let mut damaged = line.clone();
            damaged[at] ^= 1;
            assert_eq!(parse(&damaged), None, "byte {at}");
        }
    }
}
