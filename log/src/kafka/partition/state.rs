//! A snapshot of a log's state, for tools and tests.

use std::sync::Arc;

use kseg_format::checkpoint::EpochEntry;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Offset, ProducerId, Timestamp};
use kseg_index::{OffsetPosition, TimestampOffset};
use kseg_segment::Segment;

use crate::error::Result;
use crate::kafka::partition::{Inner, Log};
use crate::kafka::producer::{ProducerBatch, ProducerEntry};
use crate::runtime::background_error::BackgroundError;

/// A snapshot of a log's offsets, leader epochs, producers and segments.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct LogState {
    /// First offset that may be read.
    pub log_start: Offset,
    /// Next offset to be written.
    pub log_end: Offset,
    /// Exclusive bound of committed records.
    pub high_watermark: Offset,
    /// The offset at which read-committed consumers stop.
    pub last_stable: Offset,
    /// The start of the earliest transaction that is open, or whose marker is at or above the high watermark.
    pub first_unstable: Option<Offset>,
    /// First offset not known to be durable.
    pub recovery_point: Offset,
    /// The total size of the segments in bytes.
    pub size: u64,
    /// Leader epochs, ascending.
    pub epochs: Vec<EpochEntry>,
    /// Producers, by ascending id.
    pub producers: Vec<ProducerInfo>,
    /// Segments, by ascending base offset.
    pub segments: Vec<SegmentState>,
    /// The most recent error from a background task.
    pub last_background_error: Option<BackgroundError>,
}

/// A snapshot of one producer's state.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ProducerInfo {
    /// The producer ID.
    pub id: ProducerId,
    /// The producer epoch, or -1 if unknown.
    pub epoch: i16,
    /// The epoch of the coordinator that wrote the producer's last transaction marker, or -1 if unknown.
    pub coordinator_epoch: i32,
    /// The timestamp of the producer's last batch or transaction marker.
    pub last_timestamp: Option<Timestamp>,
    /// The first offset of the producer's open transaction, if any.
    pub transaction_start: Option<Offset>,
    /// Up to five of the producer's most recent batches, oldest first.
    pub batches: Vec<ProducerBatch>,
}

impl ProducerInfo {
    fn of(entry: &ProducerEntry) -> ProducerInfo {
        ProducerInfo {
            id: entry.id,
            epoch: kseg_format::ProducerEpoch::to_raw(entry.epoch()),
            coordinator_epoch: entry.coordinator_epoch().unwrap_or(-1),
            last_timestamp: entry.last_timestamp(),
            transaction_start: entry.transaction_start,
            batches: entry.batches().to_vec(),
        }
    }
}

/// A snapshot of one segment's state.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SegmentState {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The segment's size in bytes.
    pub size: u64,
    /// The largest timestamp in the segment.
    pub largest_timestamp: Option<Timestamp>,
    /// The offset index entries. Empty unless [`Log::state`] was called with `with_indexes`.
    pub offset_entries: Vec<OffsetPosition>,
    /// The time index entries. Empty unless [`Log::state`] was called with `with_indexes`.
    pub time_entries: Vec<TimestampOffset>,
    /// The aborted transactions. Empty unless [`Log::state`] was called with `with_indexes`.
    pub aborted: Vec<AbortedTransaction>,
}

/// # State snapshots and maintenance
impl Log {
    /// Returns a snapshot of the log's state, including all index entries if `with_indexes` is set.
    ///
    /// This opens every time index and, with `with_indexes`, every offset index. Missing index files are
    /// created.
    ///
    /// # Errors
    /// [`Error::Segment`](crate::Error::Segment) if an index cannot be opened.
    pub fn state(&self, with_indexes: bool) -> Result<LogState> {
        let log = &self.inner;
        let writer = log.writer.lock();
        let marks = log.reported_marks();
        let mut segments = Vec::new();
        for segment in log.segments().as_slice() {
            let entries = || Ok((segment.offset_entries()?, segment.time_entries()?));
            let (offset_entries, time_entries) =
                if with_indexes { entries().map_err(|e| log.wrap(e))? } else { Default::default() };
            segments.push(SegmentState {
                base_offset: segment.base_offset(),
                size: segment.size(),
                largest_timestamp: segment
                    .largest()
                    .map_err(|e| log.wrap(e))?
                    .timestamp
                    .filter(|t| t.get() >= 0),
                offset_entries,
                time_entries,
                aborted: if with_indexes { segment.aborted().map_err(|e| log.wrap(e))? } else { Vec::new() },
            });
        }
        let producers = writer.producers.producers().into_iter().map(ProducerInfo::of);
        let last_background_error = log.background_errors.last();
        Ok(LogState {
            log_start: marks.log_start,
            log_end: marks.log_end.offset,
            high_watermark: marks.high_watermark.offset,
            last_stable: marks.last_stable().offset,
            first_unstable: marks.first_unstable.map(|m| m.offset),
            recovery_point: marks.recovery_point,
            size: log.segments().size(),
            epochs: log.epochs.read().entries().to_vec(),
            producers: producers.collect(),
            segments,
            last_background_error,
        })
    }

    /// Returns the state of all producers, by ascending id. Does no I/O.
    ///
    /// Source: Kafka `UnifiedLog.activeProducers`.
    pub fn producers(&self) -> Vec<ProducerInfo> {
        let writer = self.inner.writer.lock();
        writer.producers.producers().into_iter().map(ProducerInfo::of).collect()
    }

    /// Returns the state of the producers that have an open transaction, oldest transaction first. Does no I/O.
    pub fn open_transactions(&self) -> Vec<ProducerInfo> {
        let writer = self.inner.writer.lock();
        writer.producers.with_open_transaction().map(ProducerInfo::of).collect()
    }

    /// Removes idle producers and pending verifications older than `producer_expiration_ms`. Returns the
    /// number of remaining producers.
    ///
    /// The scheduler also does this every `producer_expiration_check_ms`.
    #[doc(hidden)]
    pub fn expire_producers(&self) -> usize {
        self.inner.expire_producers()
    }

    /// Closes the files and memory maps of sealed, durable segments that have not been read since the
    /// previous call. Returns the number of segments released.
    ///
    /// Reads reopen segments on demand. This does nothing if the log is closed or fenced.
    ///
    /// # Errors
    /// [`Error::Segment`](crate::Error::Segment) if an index cannot be synced. The files then stay open.
    #[doc(hidden)]
    pub fn release_idle_segments(&self) -> Result<usize> {
        self.inner.segments().active().inspect(|active| active.suspend_if_idle());
        self.inner.release_idle(|segments| segments.windows(2).collect())
    }

    /// Writes a producer snapshot at the log end offset, unless one already exists there.
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) or [`Error::Fenced`](crate::Error::Fenced) if the log is not
    /// writable. [`Error::Io`](crate::Error::Io) if the write fails.
    #[doc(hidden)]
    pub fn take_producer_snapshot(&self) -> Result<()> {
        self.inner.locked(|writer| {
            self.inner.check_writable()?;
            self.inner.take_snapshot(writer, true).map(drop)
        })
    }
}

/// The number of recent sealed segments that a roll keeps open for tail readers.
const LEFT_OPEN: usize = 8;
/// The maximum number of open segments that a roll checks for idleness.
const IDLE_CHECKS_MAX: usize = 64;

impl Inner {
    /// Releases idle segments just before the newest [`LEFT_OPEN`], so that frequent rolls do not accumulate
    /// open files.
    pub(crate) fn release_left_behind(&self) -> Result<usize> {
        self.release_idle(|segments| {
            let pairs = segments.windows(2).rev().skip(LEFT_OPEN);
            pairs.take(IDLE_CHECKS_MAX).take_while(|pair| pair[0].is_open()).collect()
        })
    }

    /// Releases the idle segments among those selected by `choose`, which pairs each with its successor.
    fn release_idle(&self, choose: impl FnOnce(&[Arc<Segment>]) -> Vec<&[Arc<Segment>]>) -> Result<usize> {
        if self.check_writable().is_err() {
            return Ok(0);
        }
        let marks = self.marks();
        let segments = self.segments();
        let mut idle = Vec::new();
        for pair in choose(segments.as_slice()) {
            // A segment is durable if its successor starts at or below the recovery point.
            let end = pair[1].base_offset();
            if end > marks.recovery_point {
                continue;
            }
            // The check for idleness would sync the indexes.
            let has_waiting_indexes = end > marks.indexed_end && self.lets_indexes_wait(&pair[0]);
            if has_waiting_indexes || pair[0].is_idle().map_err(|e| self.wrap(e))? {
                idle.push((pair[0].clone(), has_waiting_indexes));
            }
        }
        if idle.is_empty() {
            return Ok(0);
        }
        // Take the writer lock, because a truncation could make one of the segments active.
        self.locked(|_| {
            let open = self.check_writable().is_ok();
            let release = |(segment, keeps_indexes): &&(Arc<Segment>, bool)| {
                if *keeps_indexes { segment.release_file() } else { segment.rest() }
            };
            Ok(if open { idle.iter().filter(release).count() } else { 0 })
        })
    }

    pub(crate) fn expire_producers(&self) -> usize {
        let now_ms = self.clock.now_ms();
        let mut writer = self.writer.lock();
        writer.producers.expire(now_ms);
        writer.producers.producers().len()
    }
}
