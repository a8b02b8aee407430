//! Counters of rejected appends and of flushes, shared by the logs of a data directory.

use std::time::Duration;

use kseg_format::validate::Rejections;

use crate::error::Error;
use crate::sync::{AtomicU64, Ordering};

/// Rejection and flush counters since a data directory was opened. Each field names the equivalent Kafka
/// metric.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogCounters {
    /// The bytes rejected because a batch exceeded `max.message.bytes` (`BytesRejectedPerSec`).
    pub bytes_rejected: u64,
    /// The number of records rejected by compacted topics for having no key
    /// (`NoKeyCompactedTopicRecordsPerSec`).
    pub no_key_records: u64,
    /// The number of records rejected for a wrong format version (`InvalidMagicNumberRecordsPerSec`).
    pub invalid_magic_records: u64,
    /// The number of batches or records rejected for a checksum mismatch (`InvalidMessageCrcRecordsPerSec`).
    pub invalid_crc_records: u64,
    /// The number of records rejected for an invalid offset or sequence
    /// (`InvalidOffsetOrSequenceRecordsPerSec`).
    pub invalid_offset_or_sequence_records: u64,
    /// The number of segment flushes (`LogFlushRateAndTimeMs`).
    pub flushes: u64,
    /// The total time spent flushing segments (`LogFlushRateAndTimeMs`).
    pub flush_time: Duration,
}

impl LogCounters {
    pub(crate) fn add(&mut self, other: &LogCounters) {
        self.bytes_rejected += other.bytes_rejected;
        self.no_key_records += other.no_key_records;
        self.invalid_magic_records += other.invalid_magic_records;
        self.invalid_crc_records += other.invalid_crc_records;
        self.invalid_offset_or_sequence_records += other.invalid_offset_or_sequence_records;
        self.flushes += other.flushes;
        self.flush_time += other.flush_time;
    }
}

/// The atomics behind [`LogCounters`]. They are independent and Relaxed, so a snapshot is not atomic.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    bytes_rejected: AtomicU64,
    no_key: AtomicU64,
    invalid_magic: AtomicU64,
    invalid_crc: AtomicU64,
    invalid_offset_or_sequence: AtomicU64,
    flushes: AtomicU64,
    flush_ns: AtomicU64,
}

impl Counters {
    /// Counts a rejected append of `size` bytes.
    #[cold]
    pub(crate) fn refused(&self, error: &Error, size: usize) {
        let rejections = match error {
            Error::Decode { source, .. } => Rejections::from(source),
            Error::Validation { source, .. } => Rejections::from(source),
            Error::OffsetsOutOfOrder { .. } | Error::InvalidRecord { .. } => {
                Rejections { invalid_offset_or_sequence: 1, ..Rejections::default() }
            }
            Error::RecordTooLarge { .. } => {
                self.bytes_rejected.fetch_add(size as u64, Ordering::Relaxed);
                return;
            }
            _ => return,
        };
        for (counter, by) in [
            (&self.no_key, rejections.no_key),
            (&self.invalid_magic, rejections.invalid_magic),
            (&self.invalid_crc, rejections.invalid_checksum),
            (&self.invalid_offset_or_sequence, rejections.invalid_offset_or_sequence),
        ] {
            counter.fetch_add(by, Ordering::Relaxed);
        }
    }

    pub(crate) fn flushed(&self, took: Duration) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.flush_ns.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> LogCounters {
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogCounters {
            bytes_rejected: now(&self.bytes_rejected),
            no_key_records: now(&self.no_key),
            invalid_magic_records: now(&self.invalid_magic),
            invalid_crc_records: now(&self.invalid_crc),
            invalid_offset_or_sequence_records: now(&self.invalid_offset_or_sequence),
            flushes: now(&self.flushes),
            flush_time: Duration::from_nanos(now(&self.flush_ns)),
        }
    }
}
