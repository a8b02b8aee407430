//! The file that stores one log's start offset between checkpoints, which cost time in proportion to all partitions.
//!
//! It has two lines. A write changes only the one with the lower offset, in place, so it needs no space and a torn write
//! leaves the other. `docs/on-disk-format.md` describes the format.

use std::path::Path;
use std::sync::{Arc, Weak};

use kseg_format::Offset;
use kseg_io_backends::Backend;
use kseg_segment::Segment;

use crate::error::Result;
use crate::partition::segment_list::Segments;
use crate::partition::{Inner, Log};
use crate::sync::Mutex;

pub(crate) const FILE_NAME: &str = "kseg-log-start";
const LINE_BYTES: usize = 30;

#[derive(Debug)]
pub(crate) struct StartFile {
    /// Held during a write.
    stored: Mutex<Stored>,
    /// The segment and position of the batch that holds the stored offset. Never held across I/O.
    place: Mutex<Option<(Weak<Segment>, u64)>>,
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
        log.locate_start()?;
        Ok(start)
    }

    /// Returns the [size](Self::size) without the batches that were deleted before the log was opened, or since
    /// then by [`delete_records_before_durable`](Self::delete_records_before_durable). Does no I/O.
    pub fn readable_size(&self) -> u64 {
        let segments = self.inner.segments();
        segments.size().saturating_sub(self.inner.deleted_size(&segments))
    }
}

impl Inner {
    /// Returns the number of bytes in `segments` before the known position of the log start offset.
    pub(crate) fn deleted_size(&self, segments: &Segments) -> u64 {
        let Some((start, position)) = self.start_file.place.lock().clone() else { return 0 };
        let list = segments.as_slice();
        let index = list.iter().position(|segment| start.as_ptr() == Arc::as_ptr(segment));
        index.map_or(0, |index| list[..index].iter().map(|segment| segment.size()).sum::<u64>() + position)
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
            let lines = [Some(start), None];
            self.backend.names().replace(&self.dir.join(FILE_NAME), lines.map(print).concat().as_bytes())?;
            *stored = Stored { lines, synced: true };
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
        let position = match segment.translate(start) {
            Ok(batch) => batch.map_or(size, |batch| batch.position),
            // Retention or compaction has removed the segment.
            Err(_) if !self.segments().as_slice().iter().any(|live| Arc::ptr_eq(live, segment)) => {
                return Ok(());
            }
            Err(error) => return Err(self.wrap(error)),
        };
        *self.start_file.place.lock() = Some((Arc::downgrade(segment), position));
        Ok(())
    }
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
