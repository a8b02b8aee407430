//! Log state cached between appends to avoid locking.
//!
//! Without the cache, an append would take one lock per value and follow pointers that the previous write
//! evicted from the CPU cache. Version counters detect when the cached values are stale.

use std::sync::Arc;

use kseg_format::validate::{LeaderRules, Levels};
use kseg_format::{LeaderEpoch, Offset};
use kseg_segment::Segment;

use crate::error::Result;
use crate::kafka::config::LogConfig;
use crate::kafka::partition::flush_timer::FlushPolicy;
use crate::kafka::partition::{Inner, Writer};

#[derive(Debug)]
pub(crate) struct AppendCache {
    versions: Versions,
    /// The version of the marks that `log_end` was read from. It changes with every append.
    marks: u64,
    pub(crate) log_end: Offset,
    /// The latest leader epoch. `None` if it starts after the log end, because an append may move its start
    /// back.
    pub(crate) epoch: Option<LeaderEpoch>,
    pub(crate) active: Arc<Segment>,
    pub(crate) segment_size_max: u64,
    /// The limit on the span of the active segment's timestamps.
    pub(crate) age_max_ms: i64,
    /// The limit on the time since its first batch arrived, which does not apply to a replica.
    pub(crate) lag_max_ms: i64,
    pub(crate) flush_messages: i64,
    pub(crate) flush_policy: FlushPolicy,
    /// The topic's validation rules. Each append sets the origin, time and epoch.
    pub(crate) rules: LeaderRules,
}

/// The versions of the cache's sources. They are loaded before the values, so the values are at least this
/// new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Versions {
    config: u64,
    segments: u64,
    epochs: u64,
}

impl Versions {
    #[inline]
    fn of(log: &Inner) -> Self {
        Versions {
            config: log.config.version(),
            segments: log.segments.version(),
            epochs: log.epochs.version(),
        }
    }
}

impl AppendCache {
    #[cold]
    fn new(log: &Inner) -> Result<Box<AppendCache>> {
        let versions = Versions::of(log);
        let marks = log.marks.version();
        let config = log.config();
        let lag_max_ms = compaction_lag_max(&config);
        let log_end = log.log_end();
        let latest = log.epochs.read().latest().filter(|latest| latest.start_offset <= log_end);
        Ok(Box::new(AppendCache {
            versions,
            marks,
            log_end,
            epoch: latest.map(|latest| latest.epoch),
            active: log.active()?,
            segment_size_max: u64::try_from(config.segment_size_max()).unwrap_or(0),
            age_max_ms: if log.mode.is_only_copy() {
                config.segment_ms
            } else {
                config.segment_ms.min(lag_max_ms)
            },
            lag_max_ms,
            flush_messages: config.flush_messages,
            flush_policy: log.flush_policy(&config),
            rules: rules(&config),
        }))
    }

    /// Records a new log end offset. The caller must hold the write lock on the marks.
    #[inline]
    pub(crate) fn set_log_end(&mut self, offset: Offset, log: &Inner) {
        self.log_end = offset;
        self.marks = log.marks.version();
    }
}

impl Inner {
    /// Takes the cache from `writer`, refreshing it if stale. A successful append puts it back.
    #[inline]
    pub(crate) fn take_append_cache(&self, writer: &mut Writer) -> Result<Box<AppendCache>> {
        match writer.cache.take() {
            Some(mut cache) if cache.versions == Versions::of(self) => {
                let marks = self.marks.version();
                if cache.marks != marks {
                    cache.marks = marks;
                    cache.log_end = self.log_end();
                }
                Ok(cache)
            }
            // A stale file follows a change of the epochs, so it never meets a valid cache.
            _ => self.settle_epoch_file(writer).and_then(|()| AppendCache::new(self)),
        }
    }
}

pub(crate) fn rules(config: &LogConfig) -> LeaderRules {
    LeaderRules {
        compacted: config.cleanup_policy.compact,
        target_codec: config.compression_type.codec(),
        levels: Levels {
            gzip: config.compression_gzip_level,
            lz4: config.compression_lz4_level,
            zstd: config.compression_zstd_level,
        },
        timestamp_type: config.message_timestamp_type,
        timestamp_before_max_ms: config.message_timestamp_before_max_ms,
        timestamp_after_max_ms: config.message_timestamp_after_max_ms,
        decompressed_limit: i32::MAX as usize,
        ..LeaderRules::default()
    }
}

/// Returns the age at which a segment rolls, so that its records become eligible for compaction in time.
fn compaction_lag_max(config: &LogConfig) -> i64 {
    let lag = config.max_compaction_lag_ms;
    if config.cleanup_policy.compact && lag > 0 { lag } else { i64::MAX }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use bytes::BytesMut;
    use kseg_format::{BatchOptions, Origin, RecordBatchBuilder};

    use super::*;
    use crate::kafka::partition::Log;
    use crate::kafka::partition::open::OpenOptions;

    fn append(log: &Log, epoch: i32) {
        let mut batch = RecordBatchBuilder::new(BatchOptions::default());
        batch.append(None, None, Some(b"v"), &[]).expect("a record");
        let mut bytes = BytesMut::new();
        batch.finish(&mut bytes).expect("a batch");
        log.append_as_leader(bytes, LeaderEpoch::new(epoch), Origin::Client).expect("an append");
    }

    /// Asserts that the log's cache matches a freshly built one, and returns the latter.
    #[track_caller]
    fn check(log: &Log) -> AppendCache {
        let (writer, now) = (&mut log.inner.writer.lock(), AppendCache::new(&log.inner).expect("a copy"));
        let cache = log.inner.take_append_cache(writer).expect("a copy");
        assert!(Arc::ptr_eq(&cache.active, &now.active));
        // Ignore the per-append fields.
        let (now_ms, leader_epoch) = (cache.rules.now, cache.rules.leader_epoch);
        let fields = |cache: &AppendCache| {
            let rules = LeaderRules { now: now_ms, leader_epoch, ..cache.rules.clone() };
            (cache.log_end, cache.epoch, cache.segment_size_max, cache.flush_messages, rules)
        };
        assert_eq!(fields(&cache), fields(&now));
        writer.cache = Some(cache);
        *now
    }

    #[test]
    fn cache_follows_every_change() {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let log =
            Log::open_replica(std::path::Path::new("/data/t-0"), OpenOptions::new(backend)).expect("a log");
        for n in 0..4 {
            append(&log, n);
            assert!(log.inner.writer.lock().cache.is_some(), "an append leaves its copy");
        }
        let before = check(&log);
        assert_eq!((before.log_end.get(), before.epoch), (4, Some(LeaderEpoch::new(3))));
        log.roll(None).expect("a roll");
        assert_eq!(check(&log).active.base_offset().get(), 4);
        append(&log, 3);
        let pairs = [("segment.bytes", "2000000"), ("flush.messages", "7"), ("cleanup.policy", "compact")];
        log.update_config(LogConfig::from_pairs(pairs).expect("valid")).expect("a change");
        let changed = check(&log);
        assert_eq!((changed.segment_size_max, changed.flush_messages), (2_000_000, 7));
        assert!(changed.rules.compacted);
        assert!(log.truncate_to(Offset::new(2)).expect("a truncation"));
        let cut = check(&log);
        assert_eq!((cut.log_end.get(), cut.epoch), (2, Some(LeaderEpoch::new(1))));
        assert_eq!(cut.active.base_offset(), Offset::ZERO);
        log.truncate_fully_and_start_at(Offset::new(9), None).expect("a truncation");
        assert_eq!((check(&log).log_end.get(), check(&log).epoch), (9, None));
    }
}
