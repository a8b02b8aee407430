//! Looking up offsets by timestamp.
//!
//! The first search after an open reads the end of the indexes of each segment that it passes. In the matching segment, it scans from
//! the previous entry of the time index, which can be far away if the timestamps are not in order.
//!
//! A time index must be known to be complete before a search skips the segment, retention deletes it or appends continue in it. kseg
//! marks an index that it has written or checked. Without that mark, it reads the batch headers after the last entry once. A read-only
//! handle cannot write the mark, so it reads those headers again each time that it lists the folder.

use std::sync::Arc;

use kseg_format::{Offset, Timestamp};
use kseg_segment::{Segment, TimestampedOffset};

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::inspect::read_only::search::first_since;
use crate::kafka::partition::marks::Marks;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::{Inner, Log};

/// A query for [`Log::offset_for_timestamp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TimestampQuery {
    /// The first record whose timestamp is at or above this one.
    At(Timestamp),
    /// The log end offset.
    Latest,
    /// The log start offset.
    Earliest,
    /// The first locally stored offset. kseg has no tiered storage, so this is the log start offset.
    EarliestLocal,
    /// The last offset in remote storage. kseg has no tiered storage, so the result is always `None`.
    LatestTiered,
    /// The first offset awaiting upload to remote storage. kseg has no tiered storage, so the result is
    /// always `None`.
    EarliestPendingUpload,
    /// The first record with the log's largest timestamp.
    Max,
}

/// # Searching by time
impl Log {
    /// Returns the offset that matches `query`, or `None` (-1 in Kafka's protocol) if there is no match.
    ///
    /// - [`TimestampQuery::At`] searches only the first segment whose largest timestamp is at or above the
    ///   target. For a segment without timestamps, the file modification time is used. As in Kafka, the result is `None`
    ///   if that segment's matches are all below the log start offset. [`records_since`](Log::records_since) searches on.
    /// - [`TimestampQuery::Max`] can return an offset below the log start offset, until its segment is
    ///   deleted.
    /// - The other queries return no timestamp.
    ///
    /// # Errors
    /// [`Error::Segment`](crate::Error::Segment) if an index or batch cannot be read.
    ///
    /// Source: Kafka `UnifiedLog.fetchOffsetByTimestamp`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::read::TimestampQuery;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::Offset;
    ///
    /// // The records at offsets 0 to 2 have the timestamps 1000, 2000 and 3000.
    /// let found = log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(1500)))?;
    /// assert_eq!(found.map(|found| found.offset), Some(Offset::new(1)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn offset_for_timestamp(&self, query: TimestampQuery) -> Result<Option<TimestampedOffset>> {
        let log = &self.inner;
        log.check_health()?;
        if matches!(query, TimestampQuery::At(_) | TimestampQuery::Max) {
            log.write_waiting_records()?;
        }

        let marks = log.reported_marks();
        let named =
            |offset, leader_epoch| Ok(Some(TimestampedOffset { timestamp: None, offset, leader_epoch }));
        match query {
            TimestampQuery::Latest => {
                named(marks.log_end.offset, log.epochs.read().latest().map(|e| e.epoch))
            }
            TimestampQuery::Earliest | TimestampQuery::EarliestLocal => {
                let earliest = log.epochs.read().earliest().filter(|e| e.start_offset <= marks.log_start);
                named(marks.log_start, earliest.map(|e| e.epoch))
            }
            TimestampQuery::LatestTiered | TimestampQuery::EarliestPendingUpload => Ok(None),
            TimestampQuery::Max => log.track_health(self.largest_timestamp()),
            TimestampQuery::At(timestamp) => log.track_health(self.at(timestamp, marks.log_start)),
        }
    }

    /// Like [`offset_for_timestamp`](Log::offset_for_timestamp), for a reader with `isolation`.
    ///
    /// [`TimestampQuery::Latest`] returns the offset at which that reader stops. A search by time returns `None` if its
    /// match is at or above that offset.
    ///
    /// # Errors
    /// The same as [`offset_for_timestamp`](Log::offset_for_timestamp).
    ///
    /// Source: Kafka `Partition.fetchOffsetForTimestamp`.
    pub fn visible_offset_for_timestamp(
        &self,
        query: TimestampQuery,
        isolation: Isolation,
    ) -> Result<Option<TimestampedOffset>> {
        let end = self.inner.marks().readable_end(isolation);
        let found = self.offset_for_timestamp(query)?;

        Ok(match query {
            TimestampQuery::Latest => found.map(|found| TimestampedOffset { offset: end, ..found }),
            TimestampQuery::At(_) | TimestampQuery::Max => found.filter(|found| found.offset < end),
            _ => found,
        })
    }

    fn at(&self, timestamp: Timestamp, log_start: Offset) -> Result<Option<TimestampedOffset>> {
        let log = &self.inner;
        log.on_segments(|segments| {
            for segment in segments.as_slice() {
                if segment.verified_retention_time_ms().map_err(|e| log.wrap(e))? >= timestamp.get() {
                    return segment.find_by_timestamp(timestamp, log_start).map_err(|e| log.wrap(e));
                }
            }
            Ok(None)
        })
    }

    fn largest_timestamp(&self) -> Result<Option<TimestampedOffset>> {
        let log = &self.inner;
        log.on_segments(|segments| {
            let mut best: Option<(Option<Timestamp>, usize)> = None;
            for (n, segment) in segments.as_slice().iter().enumerate() {
                let largest = segment.verified_largest().map_err(|e| log.wrap(e))?.timestamp;
                if best.is_none_or(|(so_far, _)| largest > so_far) {
                    best = Some((largest, n));
                }
            }
            match best {
                Some((_, n)) => segments.as_slice()[n].find_largest_timestamp().map_err(|e| log.wrap(e)),
                None => Ok(None),
            }
        })
    }
}

impl Inner {
    /// Returns the offset of the first record at or after `timestamp`, or else the log end offset. Unlike
    /// Kafka's lookup, this continues after a segment whose only matches are below the log start offset.
    pub(crate) fn first_offset_since(&self, timestamp: Timestamp) -> Result<Offset> {
        // Records only move from the tail to the segments, so the tail is copied first.
        let tail = hooks::tail(self).freeze();
        let marks = self.marks();
        let start = marks.readable_start();
        self.on_segments(|segments| {
            for (number, segment) in segments.as_slice().iter().enumerate() {
                let next_base = segments.as_slice().get(number + 1).map(|next| next.base_offset());
                if segment.verified_largest().map_err(|e| self.wrap(e))?.timestamp >= Some(timestamp)
                    && let Some(found) =
                        segment.find_by_timestamp(timestamp, start).map_err(|e| self.wrap(e))?
                {
                    if found.offset >= next_base.unwrap_or_else(|| self.log_end()) {
                        self.check_below_end(segment, found.offset, next_base, &marks)?;
                    }
                    return Ok(found.offset);
                }
                segment.check_largest().map_err(|e| self.wrap(e))?;
            }
            let end = tail.end().unwrap_or_default().max(marks.log_end.offset).max(start);
            let mut batches = tail.batches_from(start);
            Ok(batches.find_map(|batch| first_since(&batch, start, timestamp)).unwrap_or(end))
        })
    }

    /// Fails if a search has found `offset` beyond the end of `segment`, which shows a damaged base offset.
    ///
    /// `begun` holds the marks from before the search.
    #[cold]
    fn check_below_end(
        &self,
        segment: &Segment,
        offset: Offset,
        next_base: Option<Offset>,
        begun: &Marks,
    ) -> Result<()> {
        // An append publishes its batch before the log end.
        drop(self.writer.lock());
        let marks = self.marks();
        let end = next_base.unwrap_or(marks.log_end.offset);
        if offset < end || marks.truncations != begun.truncations {
            return Ok(());
        }

        let cause = format!("expected offsets below {end}, found {offset}; run `kseg repair`");
        Err(Error::Metadata { path: segment.path(), cause })
    }

    /// Runs `look` on the segment list. Retries on error if a segment was replaced, deleted or truncated meanwhile.
    fn on_segments<T>(&self, look: impl Fn(&Segments) -> Result<T>) -> Result<T> {
        // The lock waits for a running truncation. It is not held during `look`, which may take the writer lock.
        let finished_truncations = || {
            let _untruncated = self.truncations.read();
            self.marks().truncations
        };

        loop {
            let truncations = finished_truncations();
            let segments = self.segments();
            let found = look(&segments);

            let is_unchanged =
                || finished_truncations() == truncations && Arc::ptr_eq(&segments, &self.segments());
            if found.is_ok() || is_unchanged() {
                return found;
            }
        }
    }
}
