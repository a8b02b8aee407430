//! Keeps the records that a workload reads out of the page cache.
//!
//! Buffered backends usually read from the page cache. With `--evict`, each slice first writes, syncs and evicts up to 48 MiB in segments of the
//! default size. A producer evicts a partition again after every 128 reads of it, which is timed. Dirty pages and the store's own buffers
//! still serve the latest records. `mmap` is left out, because mapped pages cannot be evicted.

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
pub(super) fn prefill(topics: &dyn Topics, topic: &Topic, duration: Duration) -> Result<(), BenchError> {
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
