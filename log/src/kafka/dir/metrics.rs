//! Metrics as plain numbers that any library can export.

use std::path::PathBuf;

use kseg_format::{Offset, TopicPartition};

use crate::kafka::dir::LogDir;
use crate::kafka::dir_shared::counters::LogCounters;
use crate::kafka::partition::Log;
use crate::sync::Ordering;

/// A snapshot of the metrics of data directories and their open logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// The metrics of each data directory.
    pub dirs: Vec<DirMetrics>,
    /// The metrics of each open log, sorted by partition within a directory.
    pub logs: Vec<LogMetrics>,
    /// Counts of rejected appends and of flushes since the directories were opened.
    pub counts: LogCounters,
}

impl Metrics {
    /// Returns the number of offline data directories (Kafka's `OfflineLogDirectoryCount`).
    pub fn offline_dirs(&self) -> usize {
        self.dirs.iter().filter(|dir| dir.offline).count()
    }

    /// Returns the number of data directories that accept no new partitions (Kafka's
    /// `CordonedLogDirectoryCount`).
    pub fn cordoned_dirs(&self) -> usize {
        self.dirs.iter().filter(|dir| dir.cordoned).count()
    }
}

/// The metrics of one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirMetrics {
    /// The path of the directory.
    pub path: PathBuf,
    /// Whether the directory is offline (Kafka's `LogDirectoryOffline`).
    pub offline: bool,
    /// Whether the directory is closed to new partitions (Kafka's `LogDirectoryCordoned`).
    pub cordoned: bool,
    /// The number of partitions.
    pub partitions: usize,
}

/// The metrics of one log. The names in parentheses are the equivalent Kafka metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogMetrics {
    /// The partition.
    pub partition: TopicPartition,
    /// Whether the log is a copy being moved in from another data directory (Kafka's tag `is-future`).
    pub is_future: bool,
    /// The total size of the segments in bytes (`Size`).
    pub size: u64,
    /// The number of segments (`NumLogSegments`).
    pub segments: usize,
    /// The first offset that may be read (`LogStartOffset`).
    pub log_start_offset: Offset,
    /// The next offset to be written (`LogEndOffset`).
    pub log_end_offset: Offset,
    /// The log size as a percentage of `retention.bytes`, rounded down, or 0 without a limit
    /// (`RetentionSizeInPercent`).
    pub retention_size_percent: u64,
    /// The number of tracked producers (`ProducerIdCount` is the sum over all logs).
    pub producers: usize,
}

impl LogDir {
    /// Returns the directory's counters. Unlike [`metrics`](Self::metrics), this never waits for a writer.
    #[doc(hidden)]
    pub fn counts(&self) -> LogCounters {
        self.inner.shared.counters.counts()
    }

    /// Returns the metrics of the directory and its open logs.
    pub fn metrics(&self) -> Metrics {
        let dir = &self.inner;
        let open = dir.open_logs();
        let futures: Vec<_> = dir.futures.lock().values().cloned().collect();
        let logs = open.iter().map(|(_, log)| log.metrics(false));
        let logs: Vec<_> = logs.chain(futures.iter().map(|log| log.metrics(true))).collect();
        let this = DirMetrics {
            path: dir.path.clone(),
            offline: dir.shared.health.cause().is_some(),
            cordoned: false,
            partitions: logs.len(),
        };
        Metrics { dirs: vec![this], logs, counts: dir.shared.counters.counts() }
    }
}

/// # Status
impl Log {
    /// Returns the number of segments. Does no I/O.
    #[doc(hidden)]
    pub fn segment_count(&self) -> usize {
        self.inner.segments().as_slice().len()
    }

    /// Returns whether the last retention pass stopped at a segment whose timestamp is still in the future. Does no I/O.
    #[doc(hidden)]
    pub fn is_retention_blocked(&self) -> bool {
        let config = self.config();
        config.cleanup_policy.delete
            && config.retention_age_ms_max().is_some()
            && self.inner.oldest_retained_ms.load(Ordering::Relaxed) > self.now_ms()
    }

    /// Returns whether the log has not been closed. Does no I/O.
    pub fn is_open(&self) -> bool {
        self.inner.check_open().is_ok()
    }

    fn metrics(&self, is_future: bool) -> LogMetrics {
        let (marks, segments) = (self.inner.marks(), self.inner.segments());
        let size = segments.size();
        let limit = self.inner.config().retention_size_max();
        LogMetrics {
            partition: self.partition().clone(),
            is_future,
            size,
            segments: segments.as_slice().len(),
            log_start_offset: marks.log_start,
            log_end_offset: marks.log_end.offset,
            retention_size_percent: limit.map_or(0, |limit| size.saturating_mul(100) / limit.max(1)),
            producers: self.inner.writer.lock().producers.producers().len(),
        }
    }
}
