//! The limits beyond which the cluster's topic would delete records at once, against the user's wishes.
//!
//! Retention frees whole segments, so the oldest records of a source are usually past its own limits. Stopping at those would
//! keep back all newer ones, until they expire too.
//!
//! | Source | Records past its own limits that are sent |
//! |---|---|
//! | An open store | All, because it is about to delete them |
//! | Any other | Those that its segments explain. An old backup, or a directory whose retention never ran, has more. |

use std::ops::Range;

use crate::client::Config;
use crate::plan::{has_append_time, kept, limit};
use crate::settings::Settings;

/// Kafka's defaults of `segment.bytes`, `segment.ms` and `max.message.bytes`.
const SEGMENT_BYTES_DEFAULT: u64 = 1 << 30;
const SEGMENT_MS_DEFAULT: u64 = 7 * 86_400_000;
const MESSAGE_BYTES_DEFAULT: u64 = (1 << 20) + 12;
/// The size of an entry of the time index, which fills before the offset index.
const INDEX_ENTRY_BYTES: u64 = 12;

#[derive(Clone, Copy, Default)]
pub(crate) struct Retention {
    pub(crate) ms: Option<u64>,
    /// The age from which the source deletes a record itself.
    source_ms: Option<u64>,
    /// The greatest age that the segments of a source explain. `None` for an open store.
    explained_ms: Option<u64>,
    pub(crate) size: Option<SizeLimit>,
}

/// The largest backlogs that are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SizeLimit {
    pub(crate) target: Capacity,
    /// Present if the source's own limit is not higher.
    pub(crate) source: Option<Capacity>,
    /// The size of the largest record.
    pub(crate) record_bytes: u64,
}

/// The records that a partition holds before it loses its first segment: that segment, and `bytes` more.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) bytes: u64,
    segment_bytes: u64,
    /// The span of timestamps after which a segment rolls.
    segment_ms: u64,
    /// The bytes by which a roll can precede the record that causes it, because they share a batch.
    batch_bytes: u64,
}

/// The timestamps of the records that the cluster can delete at once.
pub(crate) struct Expired {
    all: Range<i64>,
    /// Those that are sent all the same.
    overdue: Range<i64>,
}

impl Retention {
    /// `is_open_store` means that this process applies the retention of the `source`.
    pub(crate) fn new(
        target: &Config,
        mut source: Config,
        is_open_store: bool,
        batch_bytes: u64,
        settings: &Settings,
    ) -> Retention {
        if settings.send_expired {
            return Retention::default();
        }
        source.entry("cleanup.policy".to_owned()).or_insert_with(|| "delete".to_owned());

        // The size of compressed records is not known in advance.
        let is_compressed = |config: &Config| {
            let codec = config.get("compression.type");
            codec.is_some_and(|codec| !["producer", "uncompressed", "none"].contains(&codec.as_str()))
        };
        let bytes = kept(target, "retention.bytes");
        let source_bytes = kept(&source, "retention.bytes").filter(|&own| Some(own) <= bytes);
        let is_bounded = is_open_store && source_bytes.is_some();
        let is_measured = !is_bounded && !is_compressed(target) && !is_compressed(&settings.client);

        let record_bytes = limit(target, "max.message.bytes").unwrap_or(MESSAGE_BYTES_DEFAULT);
        let measured_bytes = if is_measured { bytes } else { None };
        let size = measured_bytes.map(|bytes| SizeLimit {
            target: Capacity::of_target(target, bytes, record_bytes, batch_bytes),
            source: source_bytes.map(|bytes| Capacity::of_source(&source, bytes)),
            record_bytes,
        });

        // The source may have stopped up to one retention time ago, and still have a record that has not expired.
        let source_ms = kept(&source, "retention.ms");
        let explained_ms = source_ms.map(|ms| ms.saturating_mul(2).saturating_add(segment_ms(&source)));
        Retention {
            ms: if has_append_time(target) { None } else { kept(target, "retention.ms") },
            source_ms,
            explained_ms: if is_open_store { None } else { explained_ms },
            size,
        }
    }

    /// Returns whether overdue records are sent only together with one that the cluster keeps.
    pub(crate) fn needs_kept_record(&self) -> bool {
        self.ms.is_some() && self.explained_ms.is_some()
    }

    /// `has_kept_record` means that the partition has had an unsent record that the cluster keeps.
    pub(crate) fn expired(&self, now_ms: u64, has_kept_record: bool) -> Expired {
        let oldest = |ms: Option<u64>| ms.map_or(0, |ms| now_ms.saturating_sub(ms).cast_signed());
        let is_stale = self.needs_kept_record() && !has_kept_record;

        let overdue = if is_stale { 0..0 } else { oldest(self.explained_ms)..oldest(self.source_ms) };
        Expired { all: 0..oldest(self.ms), overdue }
    }
}

impl Expired {
    pub(crate) fn contains(&self, timestamp: i64) -> bool {
        self.all.contains(&timestamp)
    }

    /// Returns whether a record with `timestamp` must not be sent.
    pub(crate) fn stops(&self, timestamp: i64) -> bool {
        self.contains(timestamp) && !self.overdue.contains(&timestamp)
    }
}

impl Capacity {
    /// Returns the least that the cluster's partition holds.
    ///
    /// Source: Kafka `LogSegment.shouldRoll`.
    fn of_target(config: &Config, bytes: u64, record_bytes: u64, batch_bytes: u64) -> Capacity {
        let entries = limit(config, "segment.index.bytes").map(|size| size / INDEX_ENTRY_BYTES);
        let interval = limit(config, "index.interval.bytes");
        let indexed = entries.zip(interval).map_or(u64::MAX, |(entries, step)| entries.saturating_mul(step));

        // A segment rolls before the batch that would not fit.
        let segment_bytes = segment_bytes(config).saturating_sub(record_bytes).min(indexed);
        let jitter_ms = limit(config, "segment.jitter.ms").unwrap_or(0);
        let segment_ms =
            if has_append_time(config) { u64::MAX } else { segment_ms(config).saturating_sub(jitter_ms) };
        Capacity { bytes, segment_bytes, segment_ms, batch_bytes }
    }

    /// Returns the most that a source holds. A second segment can fill before its next retention check.
    fn of_source(config: &Config, bytes: u64) -> Capacity {
        let segment_bytes = segment_bytes(config).saturating_mul(2);
        Capacity { bytes, segment_bytes, segment_ms: segment_ms(config).saturating_mul(2), batch_bytes: 0 }
    }
}

fn segment_bytes(config: &Config) -> u64 {
    limit(config, "segment.bytes").unwrap_or(SEGMENT_BYTES_DEFAULT)
}

fn segment_ms(config: &Config) -> u64 {
    limit(config, "segment.ms").unwrap_or(SEGMENT_MS_DEFAULT)
}

/// A measurement of consecutive records against a [`Capacity`].
pub(crate) struct Gauge {
    capacity: Capacity,
    first_ms: Option<u64>,
    /// The size of the first segment, as far as the records so far show it.
    segment_bytes: u64,
    bytes: u64,
}

impl Gauge {
    pub(crate) fn new(capacity: Capacity) -> Gauge {
        Gauge { capacity, first_ms: None, segment_bytes: capacity.segment_bytes, bytes: 0 }
    }

    pub(crate) fn add(&mut self, timestamp: i64, bytes: u64) {
        if let Ok(time_ms) = u64::try_from(timestamp) {
            let first_ms = *self.first_ms.get_or_insert(time_ms);
            if time_ms.saturating_sub(first_ms) > self.capacity.segment_ms {
                let before_roll = self.bytes.saturating_sub(self.capacity.batch_bytes);
                self.segment_bytes = self.segment_bytes.min(before_roll);
            }
        }

        self.bytes += bytes;
    }

    pub(crate) fn fits(&self) -> bool {
        self.bytes <= self.capacity.bytes.saturating_add(self.segment_bytes)
    }
}
