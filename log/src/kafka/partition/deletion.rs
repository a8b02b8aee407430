//! Durable deletions of a log's first records, and the size of those that are still on disk.
//!
//! A store commits a deletion to the journal, which hides the records from record readers. A checkpoint later *stores* it:
//! it syncs the records, writes the [start file](crate::files::start_file) and raises the log start offset. Only then can
//! retention remove their segments.
//!
//! A deletion is also stored by maintenance, or when it can free 1 MiB. On a full disk, one outside a transaction is stored
//! directly, unless its records are still in the tail. It then gets its own entry in the journal.

use std::sync::{Arc, Weak};

use kseg_format::{BATCH_OVERHEAD, Batch, Offset};
use kseg_segment::{BatchPlace, Segment};

use crate::embedded::hooks;
use crate::error::class::ErrorClass;
use crate::error::{Error, Result};
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::{Inner, Log};
use crate::sync::Mutex;

/// The largest batch whose deleted records are measured. No batch that combines commits is larger.
const MEASURED_BATCH_MAX: usize = 32 << 10;

/// The end of the deleted records in the segments.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    /// Held during a search, so that an older result never replaces a newer one.
    searching: Mutex<()>,
    /// Never held across I/O.
    place: Mutex<Option<Place>>,
}

/// The batch that holds the first readable offset.
#[derive(Clone, Debug)]
struct Place {
    segment: Weak<Segment>,
    start: LogPosition,
    /// The bytes of that batch that belong to deleted records.
    deleted: u64,
}

impl Deleted {
    /// Counts all records as readable again, after a truncation.
    pub(super) fn forget(&self) {
        *self.place.lock() = None;
    }
}

/// # Deleting records durably
impl Log {
    /// Returns the first offset that is not deleted.
    #[doc(hidden)]
    pub fn readable_start(&self) -> Offset {
        self.inner.marks.read().readable_start()
    }

    /// Works like [`delete_records_before`](Self::delete_records_before), but the deletion is durable on return, also in a
    /// data directory. It takes one sync, and another if the deleted records are not in a synced segment yet.
    ///
    /// If a full disk has no block for the first such deletion in a data directory, the call deletes the segments below `offset`
    /// itself and reuses their space.
    ///
    /// # Errors
    /// Those of `delete_records_before` and [`flush`](Self::flush). After a failed write, the records may be deleted when the
    /// log is reopened.
    pub fn delete_records_before_durable(&self, offset: Offset) -> Result<Offset> {
        self.inner.check_deletion(offset)?;
        self.inner.delete_checked(offset)?;
        Ok(self.log_start_offset())
    }

    /// Returns the [size](Self::size) without the batches that were deleted before the log was opened, or since
    /// then by [`delete_records_before_durable`](Self::delete_records_before_durable). Does no I/O.
    #[doc(hidden)]
    pub fn readable_size(&self) -> u64 {
        let segments = self.inner.segments();
        segments.size().saturating_sub(self.inner.deleted_size(&segments).0)
    }
}

impl Inner {
    /// Fails unless the records below `offset` may be deleted. Does no I/O.
    pub(crate) fn check_deletion(&self, offset: Offset) -> Result<()> {
        self.check_deletable()?;
        self.check_usable()?;

        let marks = self.marks();
        let end = marks.high_watermark.offset.max(marks.tail_end);
        if !(Offset::ZERO..=end).contains(&offset) {
            return Err(self.out_of_range(offset, marks.readable_start(), end));
        }
        Ok(())
    }

    /// Stores a deletion that has passed [`check_deletion`](Self::check_deletion), unless a truncation has overtaken it.
    pub(super) fn delete_checked(self: &Arc<Self>, offset: Offset) -> Result<()> {
        match self.store_deletion(offset) {
            Err(full) if full.is_disk_full() => self.store_deletion_without_space(offset, full),
            Err(overtaken @ Error::OffsetOutOfRange { .. }) => {
                self.marks.write().deleted_before = Offset::ZERO;
                self.track_health(self.recorder.cancel_deletion(self))?;
                Err(overtaken)
            }
            stored => stored,
        }
    }

    /// Hides the records below `offset`, whose deletion is durable. Call [`locate_start`](Self::locate_start) afterwards.
    pub(crate) fn hide_before(&self, offset: Offset) {
        let mut marks = self.marks.write();
        marks.deleted_before = marks.deleted_before.max(offset);
    }

    /// Makes the deletion of the committed records below `offset` durable in the log's own files.
    pub(crate) fn store_deletion(self: &Arc<Self>, offset: Offset) -> Result<()> {
        self.check_usable()?;
        if offset > self.marks().high_watermark.offset {
            hooks::write_tail_before(self, offset)?;
            // A replay can precede the high watermark.
            self.advance_high_watermark(offset);
        }
        // Recovery empties a log that ends below its start.
        if offset > self.marks().durable {
            self.flush_for(self.log_end())?;
        }

        self.track_health(self.recorder.store_deletion(self, offset))?;
        self.hide_before(offset);
        self.locked(|writer| {
            // The deletion is stored, although a follower may have lowered its high watermark since the check.
            let marks = self.marks();
            if marks.high_watermark.offset < offset && offset <= marks.log_end.offset {
                self.marks.write().set_high_watermark(offset);
                self.high_watermark_moved(writer);
            }

            self.increment_log_start(writer, offset)?;
            self.tolerate_full_disk(self.recorder.start_raised(self))
        })?;

        self.recorder.catch_up(self);
        self.locate_start()
    }

    /// Returns the number of bytes in `segments` before the batch with the first readable offset, and of deleted records in it.
    pub(crate) fn deleted_size(&self, segments: &Segments) -> (u64, u64) {
        let Some(place) = self.deleted.place.lock().clone() else { return (0, 0) };
        if segments.get(place.start.segment).map(Arc::as_ptr) != Some(place.segment.as_ptr()) {
            return (0, 0);
        }
        (segments.size_before(place.start), place.deleted)
    }

    /// Finds the position of the first readable offset, in the tail and in the segments.
    pub(crate) fn locate_start(&self) -> Result<()> {
        let _searching = self.deleted.searching.lock();
        let start = self.marks().readable_start();
        hooks::tail(self).measure_deleted(start);

        let segments = self.segments();
        let Some(segment) = segments.floor(start) else { return Ok(()) };
        // An append after the search must not count as deleted.
        let size = segment.size();
        let end = self.marks().log_end;
        let is_after_last = start > end.offset
            || (start == end.offset && end.place.is_some_and(|place| place.position == size));
        let found = if is_after_last { Ok(None) } else { segment.translate(start) };

        let (position, deleted) = match found {
            Ok(None) => (size, 0),
            Ok(Some(batch)) => (batch.position, read_deleted_part(segment, &batch, start).unwrap_or(0)),
            // Retention or compaction has removed the segment.
            Err(_) if !self.segments().contains(segment) => return Ok(()),
            // The deletion stands. The bytes from the damage on count as readable.
            Err(kseg_segment::Error::Corrupt { position, .. }) => (position, 0),
            Err(error) if ErrorClass::of(&error) == ErrorClass::Corrupt => (0, 0),
            Err(error) => return Err(self.wrap(error)),
        };
        let start = LogPosition { segment: segment.base_offset(), position };
        *self.deleted.place.lock() = Some(Place { segment: Arc::downgrade(segment), start, deleted });
        Ok(())
    }

    /// Works like [`locate_start`](Self::locate_start). After a failure, deleted batches count as readable.
    pub(crate) fn locate_start_or_report(&self) {
        self.background_errors.note("locate-log-start", self.locate_start());
    }
}

/// Reads a small batch that spans `start`, and returns its [`deleted_part`].
fn read_deleted_part(segment: &Segment, place: &BatchPlace, start: Offset) -> Option<u64> {
    let size = place.header.size();
    if size > MEASURED_BATCH_MAX || place.header.base_offset()? >= start {
        return None;
    }

    let bytes = segment.region_from(None).ok()?.slice(place.position as usize, size).ok()?.to_bytes().ok()?;
    deleted_part(&Batch::parse(&bytes).ok()?, start)
}

/// Returns the share of a small batch's size that its records below `start` take, or `None` if it is not known.
pub(crate) fn deleted_part(batch: &Batch<'_>, start: Offset) -> Option<u64> {
    if batch.size() > MEASURED_BATCH_MAX || batch.base_offset()? >= start {
        return None;
    }

    let mut scratch = Vec::new();
    let mut deleted = 0;
    let mut total = 0;
    for record in batch.verify().ok()?.records(&mut scratch, 32 * MEASURED_BATCH_MAX).ok()? {
        let record = record.ok()?;
        let len = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
        let headers: usize = record.headers().map(|header| header.key.len() + len(header.value)).sum();
        // A record's other fields take at least this much.
        let len = 7 + len(record.key()) + len(record.value()) + headers;

        total += len;
        if record.offset() < start {
            deleted += len;
        }
    }
    (batch.size().saturating_sub(BATCH_OVERHEAD) as u64 * deleted as u64).checked_div(total as u64)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::{Isolation, OpenOptions};

    fn readable(log: &Log) -> Vec<i64> {
        let records = log.records(Offset::new(2), Isolation::LogEnd).unwrap();
        records.map(|record| record.unwrap().offset.get()).collect()
    }

    #[test]
    fn a_deletion_that_a_truncation_overtakes_hides_no_later_record() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let open = || Log::open_replica("/data/orders-0", OpenOptions::new(backend.clone())).unwrap();
        let log = open();
        log.truncate_fully_and_start_at(Offset::new(4), None).unwrap();

        log.inner.check_deletion(Offset::new(4)).unwrap();
        log.truncate_fully_and_start_at(Offset::new(2), None).unwrap();
        let overtaken = log.inner.delete_checked(Offset::new(4));
        assert!(matches!(overtaken, Err(Error::OffsetOutOfRange { .. })), "{overtaken:?}");

        for _ in 0..3 {
            log.append_record(None, Some(b"later")).unwrap();
        }
        assert_eq!(readable(&log), [2, 3, 4]);

        log.close().unwrap();
        drop(log);
        assert_eq!(readable(&open()), [2, 3, 4]);
    }
}
