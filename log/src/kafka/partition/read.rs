//! The read path: resolving an offset to a region of a segment file.

use std::ops::Range;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_segment::{FileRegion, Segment, SegmentRead};

use crate::error::{Error, Result};
use crate::kafka::partition::marks::{LogPosition, Mark, Marks};
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::{Inner, Log};
use crate::sync::yield_now;

/// The isolation level of a read, which determines the offset where it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Isolation {
    /// Reads up to the log end offset. Used by followers.
    LogEnd,
    /// Reads up to the high watermark. Used by `read_uncommitted` consumers.
    HighWatermark,
    /// Reads up to the last stable offset and lists aborted transactions. Used by `read_committed` consumers.
    Committed,
}

/// The parameters of a read, apart from its offset and isolation level.
#[derive(Clone, Copy)]
struct Request {
    max_bytes: usize,
    min_one: bool,
    /// Whether the position of a recent append is used without reading its header from the file.
    uses_recent_appends: bool,
}

/// The result of [`Log::read`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Fetch {
    /// The base offset of the first batch. It is at or below the requested offset, unless that offset is in a
    /// gap. For a read at the end of the readable range, it is that end offset.
    pub offset: Offset,
    /// The segment and byte position of `offset`, if known.
    pub place: Option<LogPosition>,
    /// The data, or `None` if there is nothing to read. It starts at a batch boundary and may end with a
    /// partial batch.
    pub region: Option<FileRegion>,
    /// Whether the region is too short to hold its first batch.
    pub first_incomplete: bool,
    /// All aborted transactions with records in the region, and possibly others. Only set for
    /// [`Isolation::Committed`].
    pub aborted: Option<Vec<AbortedTransaction>>,
    /// The log start offset at the time of the read.
    pub log_start_offset: Offset,
    /// The last stable offset at the time of the read.
    pub last_stable_offset: Offset,
    /// The high watermark at the time of the read.
    pub high_watermark: Offset,
}

impl Fetch {
    /// Returns the size of the data in bytes.
    pub fn len(&self) -> usize {
        self.region.as_ref().map_or(0, FileRegion::len)
    }

    /// Returns `true` if the read returned no data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a result without data. [`Inner::read`] sets the log's offsets.
    fn nothing(mark: Mark, isolation: Isolation) -> Self {
        let aborted = (isolation == Isolation::Committed).then(Vec::new);
        Fetch {
            offset: mark.offset,
            place: mark.place,
            region: None,
            first_incomplete: false,
            aborted,
            log_start_offset: Offset::ZERO,
            last_stable_offset: Offset::ZERO,
            high_watermark: Offset::ZERO,
        }
    }
}

/// # Reading raw batches
impl Log {
    /// Reads up to `max_bytes` from one segment, starting with the batch that contains `start`.
    ///
    /// With `min_one`, the first batch is returned in full even if it exceeds `max_bytes`. That batch may
    /// include records below `start`. If `start` is in a gap, the read begins at the next batch.
    ///
    /// A read does not wait for the I/O of an append, roll or flush. The returned region stays readable after
    /// the segment is deleted or the log is closed. A read from the start of one of the last eight appends to the end of the
    /// readable range finds its region without I/O.
    ///
    /// A committed read lists every aborted transaction in its region, or fails. It waits for a running truncation. Records
    /// from before the log was opened also have their headers read once, and a transaction index that has lost entries is
    /// rebuilt.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `start` is below the log start offset or above the log end offset.
    /// [`Error::Segment`] if a batch header cannot be read. For a committed read, also if a transaction index cannot be read
    /// or rebuilt, and [`Error::Lost`] if a marker is missing. [`Error::Io`] if a full disk keeps the record at `start` in the
    /// journal, where only [`records`](Self::records) can read it.
    ///
    /// Source: Kafka `UnifiedLog.read`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// let fetch = log.read(Offset::ZERO, 1 << 20, Isolation::LogEnd, true)?;
    /// let batches = fetch.region.expect("the log is not empty").to_bytes()?;
    /// assert_eq!(batches.len() as u64, log.size());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read(
        &self,
        start: Offset,
        max_bytes: usize,
        isolation: Isolation,
        min_one: bool,
    ) -> Result<Fetch> {
        let log = &self.inner;
        log.check_health()?;
        if log.has_waiting_records() && (log.log_end()..log.appended_end()).contains(&start) {
            log.write_waiting_records()?;
        }

        let request = Request { max_bytes, min_one, uses_recent_appends: true };
        if isolation != Isolation::Committed {
            return log.track_health(log.fetch(start, isolation, request));
        }

        log.track_health(log.rebuilding_lost_aborts(|| {
            // A truncation removes markers, whose transactions are then open again.
            let _untruncated = log.truncations.read();
            log.fetch(start, isolation, request)
        }))
    }

    /// Returns the aborted transactions that start below `to`, searching from the segment that contains
    /// `from`.
    ///
    /// The result includes transactions that ended before `from` in that segment. It is empty if `from` is
    /// below the first segment. Like a committed [`read`](Self::read), it rebuilds an index that has lost entries.
    ///
    /// # Errors
    /// [`Error::Segment`] if a transaction index cannot be read or rebuilt. [`Error::Lost`] if a marker is missing.
    ///
    /// Source: Kafka `UnifiedLog.collectAbortedTransactions`.
    #[doc(hidden)]
    pub fn aborted_transactions(&self, from: Offset, to: Offset) -> Result<Vec<AbortedTransaction>> {
        let log = &self.inner;
        log.rebuilding_lost_aborts(|| {
            let _untruncated = log.truncations.read();
            log.in_one_view(Isolation::Committed, |segments, marks| {
                log.check_aborts_of(segments, &marks, from..to)?;
                log.aborted_from_segment_of(segments, from, marks.log_start..to)
            })
        })
    }
}

impl Inner {
    /// Works like [`Log::read`], but always checks the first header in the file. For a committed read, the caller holds the
    /// `truncations` lock.
    pub(crate) fn read(
        &self,
        start: Offset,
        max_bytes: usize,
        isolation: Isolation,
        min_one: bool,
    ) -> Result<Fetch> {
        self.fetch(start, isolation, Request { max_bytes, min_one, uses_recent_appends: false })
    }

    fn fetch(&self, start: Offset, isolation: Isolation, request: Request) -> Result<Fetch> {
        self.in_one_view(isolation, |segments, marks| {
            let fetch = self.read_in(segments, marks, start, isolation, request)?;
            let marks = self.with_waiting_records(marks);
            Ok(Fetch {
                log_start_offset: marks.log_start,
                last_stable_offset: marks.last_stable().offset,
                high_watermark: marks.high_watermark.offset,
                ..fetch
            })
        })
    }

    /// Calls `read` with segments and marks that belong together, and again if a swap or a deletion has disturbed it.
    fn in_one_view<T>(
        &self,
        isolation: Isolation,
        read: impl Fn(&Segments, Marks) -> Result<T>,
    ) -> Result<T> {
        loop {
            let (marks, segments) = (self.marks(), self.segments());
            if marks.swaps != segments.swaps() {
                // A swap has updated the list but not yet the marks. It does no I/O in between, so yield and
                // retry.
                yield_now();
                continue;
            }
            let result = read(&segments, marks);
            let is_valid = match &result {
                // A segment that was replaced or deleted may be gone by the time it is opened.
                Err(_) => Arc::ptr_eq(&segments, &self.segments()),
                // A later swap gives the `.deleted` name of a transaction index to another file.
                Ok(_) => {
                    isolation != Isolation::Committed || self.segments.read().swaps() == segments.swaps()
                }
            };
            if is_valid {
                return result;
            }
        }
    }

    fn read_in(
        &self,
        segments: &Segments,
        marks: Marks,
        start: Offset,
        isolation: Isolation,
        request: Request,
    ) -> Result<Fetch> {
        let log_end = self.with_waiting_records(marks).log_end.offset;
        if start < marks.log_start {
            return Err(self.out_of_range(start, marks.log_start, log_end));
        }
        let end = match isolation {
            Isolation::LogEnd => marks.log_end,
            Isolation::HighWatermark => self.locate_mark(segments, marks.high_watermark)?,
            Isolation::Committed => self.locate_mark(segments, marks.last_stable())?,
        };
        let floor = segments.floor_index(start);
        let (Some(floor), true) = (floor, start <= log_end) else {
            return Err(self.out_of_range(start, marks.log_start, log_end));
        };
        if start == end.offset {
            return Ok(Fetch::nothing(end, isolation));
        }
        if start > end.offset {
            return Ok(Fetch::nothing(self.look_up(segments, start)?, isolation));
        }
        for segment in &segments.as_slice()[floor..] {
            let next = segments.above(segment.base_offset()).first().map(|next| next.base_offset());
            let limit = next.unwrap_or(marks.log_end.offset);
            let Some(read) = self.read_segment(segment, start, (end, limit), request)? else {
                continue;
            };

            let aborted = match isolation {
                Isolation::Committed => Some(self.aborted_in(segments, &marks, segment, start, &read)?),
                _ => None,
            };
            return Ok(Fetch {
                offset: read.batch_base_offset,
                place: Some(LogPosition { segment: segment.base_offset(), position: read.position }),
                first_incomplete: read.first_incomplete,
                region: Some(read.region).filter(|r| !r.is_empty()),
                aborted,
                ..Fetch::nothing(end, isolation)
            });
        }
        Ok(Fetch { aborted: None, ..Fetch::nothing(marks.log_end, isolation) })
    }

    /// Reads from one segment, retrying after a concurrent truncation.
    fn read_segment(
        &self,
        segment: &Segment,
        start: Offset,
        (end, limit): (Mark, Offset),
        Request { max_bytes, min_one, uses_recent_appends }: Request,
    ) -> Result<Option<SegmentRead>> {
        loop {
            let truncations = segment.truncations();
            let base = segment.base_offset();
            let until = match end.place {
                Some(place) if base < place.segment => Some(segment.size()),
                Some(place) if base == place.segment => Some(place.position.min(segment.size())),
                _ => None,
            };
            let recent =
                if uses_recent_appends { segment.read_recent(start, max_bytes, until) } else { Ok(None) };
            let read = match recent {
                Ok(None) => segment.read_before(start, max_bytes, until, min_one, Some(limit)),
                found => found,
            };
            if segment.truncations() == truncations {
                return read.map_err(|e| self.wrap(e));
            }
        }
    }

    /// Returns the aborted transactions that may overlap `read` at or after `start`, in the view that `segment` is from.
    fn aborted_in(
        &self,
        segments: &Segments,
        marks: &Marks,
        segment: &Segment,
        start: Offset,
        read: &SegmentRead,
    ) -> Result<Vec<AbortedTransaction>> {
        let base = segment.base_offset();
        let len = read.region.len() as u64;
        self.check_aborts(segments, marks, start, (base, read.position)..(base, read.position + len))?;
        if segments.with_aborts_from(base).next().is_none() {
            return Ok(Vec::new());
        }

        let position = u32::try_from(read.position).unwrap_or(u32::MAX);
        let bound = segment.upper_bound_offset(position, len).map_err(|e| self.wrap(e))?;
        let next = segments.above(base).first().map(|s| s.base_offset());
        let upper = bound.or(next).unwrap_or(marks.log_end.offset);
        segments.aborted(base, start..upper).map_err(|e| self.wrap(e))
    }

    /// Collects the aborted transactions that overlap `offsets`, searching from the segment that contains `from`.
    pub(crate) fn aborted_from_segment_of(
        &self,
        segments: &Segments,
        from: Offset,
        offsets: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>> {
        let Some(first) = segments.floor(from) else { return Ok(Vec::new()) };
        segments.aborted(first.base_offset(), offsets).map_err(|e| self.wrap(e))
    }

    /// Resolves and caches the location of `mark`, without changing its offset.
    fn locate_mark(&self, segments: &Segments, mark: Mark) -> Result<Mark> {
        if mark.place.is_some() {
            return Ok(mark);
        }
        let found = Mark { offset: mark.offset, ..self.look_up(segments, mark.offset)? };
        let mut marks = self.marks.write();
        if marks.swaps != segments.swaps() {
            return Ok(found);
        }
        if marks.high_watermark == mark {
            marks.high_watermark = found;
        }
        if marks.first_unstable == Some(mark) {
            marks.first_unstable = Some(found);
        }
        Ok(found)
    }

    /// Locates the first batch that contains or follows `offset`, or else the log end. The result has no
    /// location if `offset` is out of range.
    fn look_up(&self, segments: &Segments, offset: Offset) -> Result<Mark> {
        let log_end = self.marks().log_end;
        if offset >= log_end.offset {
            return Ok(if offset == log_end.offset { log_end } else { Mark::at(offset) });
        }
        let Some(floor) = segments.floor_index(offset) else { return Ok(Mark::at(offset)) };
        for segment in &segments.as_slice()[floor..] {
            let read = match segment.read_recent(offset, 1, None) {
                Ok(None) => segment.read(offset, 1, None, false),
                found => found,
            };
            if let Some(read) = read.map_err(|e| self.wrap(e))? {
                let place = LogPosition { segment: segment.base_offset(), position: read.position };
                return Ok(Mark { offset: read.batch_base_offset, place: Some(place) });
            }
        }
        Ok(log_end)
    }

    pub(crate) fn out_of_range(&self, offset: Offset, log_start: Offset, log_end: Offset) -> Error {
        Error::OffsetOutOfRange { dir: self.dir.clone(), offset, log_start, log_end }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::partition::open::OpenOptions;

    #[test]
    fn read_without_a_bound_position_returns_no_data() {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let log =
            Log::open_replica(std::path::Path::new("/data/t-0"), OpenOptions::new(backend)).expect("a log");
        for n in 0..6 {
            if n == 2 || n == 4 {
                log.roll(None).expect("a roll");
            }
            log.append_record(None, Some(b"v")).expect("an append");
        }
        let segment = log.inner.segments().get(Offset::new(2)).expect("a segment").clone();
        let first = Some(LogPosition { segment: Offset::ZERO, position: 0 });
        for place in [None, first] {
            let end = Mark { offset: Offset::new(4), place };
            let request = Request { max_bytes: 100, min_one: true, uses_recent_appends: true };
            let read = log.inner.read_segment(&segment, Offset::new(3), (end, Offset::new(4)), request);
            let read = read.expect("a read").expect("a batch");
            let found = (read.batch_base_offset.get(), read.position, read.region.len());
            assert_eq!(found, (3, segment.size() / 2, 0));
        }
    }
}
