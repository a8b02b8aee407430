//! Statistics for monitoring.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use kseg_format::Uuid;
use kseg_log::Isolation;
use kseg_log::internal::store::ClosedLog;

use crate::Store;
use crate::convert::from_offsets;
use crate::topics::catalog::{Catalog, TopicState, Topics};
use crate::topics::positions;
use crate::write::queue::{Health, Queue};

/// A snapshot of a store, returned by [`Store::stats`]. Counters start at zero when the store is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStats {
    /// Whether the store and all of its partitions work.
    pub state: Health,
    /// The cause if the store is degraded or offline. Otherwise, the last error of a background task or a partition.
    pub last_error: Option<String>,
    /// All partitions, sorted by topic and index.
    pub partitions: Vec<PartitionStats>,
    /// The number of syncs that made records durable, of segments and of the journal.
    pub syncs: u64,
    /// The total duration of those syncs. Syncs can overlap.
    pub sync_time: Duration,
    /// The part of `syncs` that went to the journal.
    pub journal_syncs: u64,
    /// The part of `sync_time` that went to the journal.
    pub journal_sync_time: Duration,
    /// The bytes in the journal that wait for a checkpoint. See [`journal_size`](crate::StoreBuilder::journal_size).
    pub journal_bytes: u64,
    /// The memory of the records that wait for their segments. See [`write_buffer_size`](crate::StoreBuilder::write_buffer_size).
    pub write_buffer_bytes: u64,
    /// The state of the [archive](crate::StoreBuilder::archive), if the store has one.
    pub archive: Option<ArchiveStats>,
}

/// A snapshot of the uploads to an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveStats {
    /// The number of offsets that wait for their upload, in all partitions. A lost disk would take these records.
    pub pending_records: u64,
    /// An upper bound for how long they have waited, counted at most from the opening of the store. Zero if there are none.
    pub lag: Duration,
    /// The error of the last upload, if it failed.
    pub error: Option<String>,
}

/// A snapshot of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStats {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub index: u32,
    /// Whether the partition works.
    pub state: Health,
    /// The last error of a write or a background task. It stays after the partition has recovered.
    pub last_error: Option<String>,
    /// The size of the records in bytes, including deleted ones whose space is not free yet.
    pub bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// The first offset that has not been deleted.
    pub start_offset: u64,
    /// The first offset on disk. The records from `start_offset` to here are only in the archive.
    pub local_start_offset: u64,
    /// The offset after the archived records. `None` until the archive is known to have the partition.
    pub archived_offset: Option<u64>,
    /// The offset after the last visible record.
    pub end_offset: u64,
    /// The approximate size of the appends that wait for their write to start.
    pub queued_bytes: u64,
    /// The number of offsets left to read, for each consumer with a saved position. Deleted offsets do not count.
    pub lag: BTreeMap<String, u64>,
    /// The consumer for which compaction keeps tombstones beyond `delete.retention.ms`: the one that is furthest behind in a
    /// compacted partition. [`delete_position`](crate::Partition::delete_position) releases them if it will never return.
    pub tombstones_kept_for: Option<String>,
    /// Whether the last maintenance run kept the oldest segment, and so all later ones, from expiring because it has a
    /// timestamp that is still in the future.
    pub retention_blocked: bool,
    /// The offsets that a read or maintenance has found damaged or missing, until they are deleted or repaired.
    /// A restart keeps them.
    pub damaged: Vec<Range<u64>>,
}

impl Store {
    /// Returns current statistics. This does no I/O and never waits for any, so async code can call it.
    ///
    /// The values are read one after another while the store continues to change.
    pub fn stats(&self) -> StoreStats {
        let catalog = &self.shared.catalog;
        // Read first, so that no position is beyond its partition's end.
        let positions = self.shared.positions.all();
        let mut partitions = Vec::new();
        let Topics { open, dormant, failed, .. } = catalog.topics.lock().clone();
        let stopped = stopped(catalog);
        let with_status = |mut stats: PartitionStats, failure: Option<String>| {
            let failed = failure.map(|error| (Health::Unavailable, Some(error)));
            if let Some(health) = stopped.clone().or(failed) {
                (stats.state, stats.last_error) = health;
            }
            stats
        };
        for topic in open.values().filter(|topic| topic.name != positions::TOPIC) {
            let is_compacted = topic.logs().take(1).any(|log| log.config().cleanup_policy.compact);
            for (&index, slot) in &topic.slots {
                partitions.push(match slot.queue() {
                    Some(queue) => snapshot(topic, index, queue, &positions),
                    None => {
                        let stats =
                            closed((&topic.name, topic.id), index, &slot.closed, is_compacted, &positions);
                        with_status(stats, slot.failure().map(|error| error.to_string()))
                    }
                });
            }
        }
        for (name, topic) in dormant.iter().filter(|(name, _)| *name != positions::TOPIC) {
            for (index, log) in (0..).zip(&topic.logs) {
                let stats = closed((name, topic.id), index, log, topic.is_compacted, &positions);
                partitions.push(with_status(stats, failed.get(name).cloned()));
            }
        }
        partitions.sort_by(|a, b| a.topic.cmp(&b.topic));
        let (counts, (journal_syncs, journal_sync_time)) =
            (catalog.dir.counts(), catalog.dir.journal_syncs());
        let archive = catalog.archive.as_ref().map(|archive| {
            let pending = |one: &PartitionStats| {
                one.end_offset.saturating_sub(one.archived_offset.unwrap_or(0).max(one.local_start_offset))
            };
            let (pending_records, (lag, error)) = (partitions.iter().map(pending).sum(), archive.status());
            ArchiveStats {
                pending_records,
                lag: if pending_records > 0 { lag } else { Duration::ZERO },
                error,
            }
        });
        let (state, last_error) = health(catalog, stopped, &partitions);
        StoreStats {
            state,
            last_error,
            archive,
            partitions,
            syncs: counts.flushes + journal_syncs,
            sync_time: counts.flush_time + journal_sync_time,
            journal_syncs,
            journal_sync_time,
            journal_bytes: catalog.dir.journal_bytes(),
            write_buffer_bytes: catalog.dir.tail_bytes(),
        }
    }
}

/// A state and a last error.
type Status = (Health, Option<String>);

/// Returns the status of a store that is closed or offline.
fn stopped(catalog: &Catalog) -> Option<Status> {
    let cause = catalog.dir.offline();
    if catalog.topics.lock().is_closed {
        return Some((Health::Closed, cause));
    }
    cause.is_some().then_some((Health::Offline, cause))
}

/// Returns the status of the whole store, which includes the topic of the consumer positions.
fn health(catalog: &Catalog, stopped: Option<Status>, partitions: &[PartitionStats]) -> Status {
    let mut all: Vec<_> = partitions.iter().map(|one| (one.state, one.last_error.clone())).collect();
    all.extend(catalog.failure(positions::TOPIC).map(|cause| (Health::Unavailable, Some(cause))));
    if let Some(internal) = catalog.get(positions::TOPIC) {
        all.extend(internal.queues().map(|queue| queue.health()));
    }

    // A partition of an open store is closed only while its topic is being deleted.
    let failing = all.iter().find(|(state, _)| !matches!(state, Health::Healthy | Health::Closed));
    let degraded = failing.map(|(_, error)| (Health::Degraded, error.clone()));
    let (state, cause) = stopped.or(degraded).unwrap_or((Health::Healthy, None));

    let last_error = cause
        .or_else(|| catalog.errors.last())
        .or_else(|| catalog.dir.last_background_error().map(|error| error.to_string()))
        .or_else(|| all.into_iter().find_map(|(_, error)| error));
    (state, last_error)
}

fn snapshot(
    topic: &TopicState,
    index: u32,
    queue: &Queue,
    positions: &BTreeMap<String, u64>,
) -> PartitionStats {
    let log = queue.log();
    let mut summary = ClosedLog::default();
    summary.start = queue.start_offset();
    summary.end = log.readable_end(Isolation::HighWatermark);
    summary.size = log.sizes().total;
    summary.segments = log.segment_count() as u32;

    let is_compacted = log.config().cleanup_policy.compact;
    let local_start = log.readable_start();
    let archived_end = queue.offload.as_ref().and_then(|offload| offload.archived_end());
    let (state, last_error) = queue.health();

    PartitionStats {
        state,
        last_error,
        local_start_offset: local_start.get().unsigned_abs(),
        archived_offset: archived_end.map(|end| end.get().unsigned_abs()),
        queued_bytes: queue.queued_bytes() as u64,
        retention_blocked: log.is_retention_blocked(),
        damaged: queue.damage.list(log).iter().map(|damage| from_offsets(&damage.offsets)).collect(),
        ..closed((&topic.name, topic.id), index, &summary, is_compacted, positions)
    }
}

/// Returns the statistics of a partition that has not been opened. Those of an open one build on them.
fn closed(
    topic: (&str, Uuid),
    index: u32,
    log: &ClosedLog,
    is_compacted: bool,
    positions: &BTreeMap<String, u64>,
) -> PartitionStats {
    let (start_offset, end_offset) = (log.start.get().unsigned_abs(), log.end.get().unsigned_abs());
    let prefix = positions::Key::partition_prefix(topic.0, topic.1, index);
    let mut lag = positions::by_consumer(positions, &prefix);
    for value in lag.values_mut() {
        *value = end_offset.saturating_sub(start_offset.max(*value));
    }

    PartitionStats {
        topic: topic.0.to_owned(),
        index,
        state: Health::Healthy,
        last_error: None,
        bytes: log.size,
        segments: log.segments as usize,
        start_offset,
        local_start_offset: start_offset,
        archived_offset: None,
        end_offset,
        queued_bytes: 0,
        tombstones_kept_for: if is_compacted { furthest_behind(&lag) } else { None },
        lag,
        retention_blocked: false,
        damaged: Vec::new(),
    }
}

/// Returns the consumer with the largest `lag`, unless all have read everything.
fn furthest_behind(lag: &BTreeMap<String, u64>) -> Option<String> {
    let behind = lag.iter().filter(|(_, offsets)| **offsets > 0);
    behind.max_by_key(|(_, offsets)| **offsets).map(|(name, _)| name.clone())
}
