//! What there is to measure, as plain numbers that any library can export.

use std::path::PathBuf;

use kseg_format::{Offset, TopicPartition};

use crate::dir::LogDir;
use crate::partition::Log;
use crate::partition::counters::Counts;

/// A snapshot: directories, logs that are open, and counts since the directories were opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// Each data directory.
    pub dirs: Vec<DirMetrics>,
    /// Each log that is open, ascending within a directory.
    pub logs: Vec<LogMetrics>,
    /// What was refused and flushed.
    pub counts: Counts,
}

impl Metrics {
    /// Data directories that are out of service (Kafka's `OfflineLogDirectoryCount`).
    pub fn offline_dirs(&self) -> usize {
        self.dirs.iter().filter(|dir| dir.offline).count()
    }

    /// Data directories that take no new partitions (Kafka's `CordonedLogDirectoryCount`).
    pub fn cordoned_dirs(&self) -> usize {
        self.dirs.iter().filter(|dir| dir.cordoned).count()
    }

    pub(crate) fn add(&mut self, other: &Metrics) {
        self.logs.extend(other.logs.iter().cloned());
        self.counts.add(&other.counts);
    }
}

/// One data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirMetrics {
    /// Its path.
    pub path: PathBuf,
    /// Whether it is out of service (Kafka's `LogDirectoryOffline`).
    pub offline: bool,
    /// Whether it takes no new partitions (Kafka's `LogDirectoryCordoned`).
    pub cordoned: bool,
    /// How many partitions it has.
    pub partitions: usize,
}

/// One log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogMetrics {
    /// The partition.
    pub partition: TopicPartition,
    /// Whether it is a copy that is being moved in (Kafka's tag `is-future`).
    pub is_future: bool,
    /// Bytes in its segments (`Size`).
    pub size: u64,
    /// How many segments it has (`NumLogSegments`).
    pub segments: usize,
    /// The first offset that may be read (`LogStartOffset`).
    pub log_start_offset: Offset,
    /// The next offset to be written (`LogEndOffset`).
    pub log_end_offset: Offset,
    /// Size in percent of `retention.bytes`, rounded down; 0 without a limit (`RetentionSizeInPercent`).
    pub retention_size_percent: u64,
    /// Producers that it remembers (`ProducerIdCount` is the sum).
    pub producers: usize,
}

impl LogDir {
    /// What there is to measure, of the directory and the logs that are open in it.
    pub fn metrics(&self) -> Metrics {
        let dir = &self.inner;
        let open = dir.open_logs();
        let futures: Vec<_> = dir.futures.lock().values().cloned().collect();
        let logs = open.iter().map(|(_, log)| log.metrics(false));
        let logs: Vec<_> = logs.chain(futures.iter().map(|log| log.metrics(true))).collect();
        let this = DirMetrics {
            path: dir.path.clone(),
            offline: dir.health.cause().is_some(),
            cordoned: false,
            partitions: logs.len(),
        };
        Metrics { dirs: vec![this], logs, counts: dir.health.counters.counts() }
    }
}

impl Log {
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
