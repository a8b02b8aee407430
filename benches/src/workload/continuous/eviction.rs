//! Keeps the records that a workload reads out of the page cache.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use super::load::Topic;
use super::topics::Topics;
use crate::error::BenchError;
use crate::filled::evict_all;

/// The reads of a producer between two evictions. They touch only a small part of the prefilled records.
pub(super) const READS_PER_EVICTION: u64 = 128;

/// Writes, syncs and evicts the first batches of the measured topic, if its workload evicts.
///
/// A short run would otherwise read only its last appends, which are dirty and cannot be evicted.
pub(super) fn prefill(topics: &dyn Topics, topic: &Topic<'_>, duration: Duration) -> Result<(), BenchError> {
    let workload = &topic.lane.job.workload;
    if !workload.evicts {
        return Ok(());
    }

    for producer in 0..workload.producers {
        for (partition, batches) in topic.prefilled(producer, duration) {
            topics.append(0, partition, batches, false)?;
        }
    }

    for (partition, dir) in topic.dirs.iter().enumerate() {
        topics.sync(0, partition)?;
        evict(dir)?;
    }
    Ok(())
}

/// Evicts the clean pages of a partition's segments.
pub(super) fn evict(dir: &Path) -> Result<(), BenchError> {
    match evict_all(dir) {
        // Retention has deleted a segment. The next call evicts the others.
        Err(BenchError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
