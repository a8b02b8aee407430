//! Finds the dormant topics that need retention or compaction, for a program that ends before its first maintenance run.
//!
//! Opening all such topics would make each shutdown pay for the whole store. A shutdown instead inspects a topic once in each
//! of its periods, and opens it only if the manifest, the cleaner's checkpoint or one entry of a time index shows work to do.
//! A period is a quarter of the topic's shortest time limit, and at most an hour.
//!
//! The time of the last inspection is the modification time of `kseg-store-id`, so a shutdown within the periods reads only that.
//! The record of the close has the shortest period, so such a shutdown visits no topic.
//! A wrong time causes an early inspection, or delays one by a period.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, Timestamp, TopicPartition};
use kseg_io_backends::OpenHow;
use kseg_log::LogConfig;
use kseg_log::internal::files::{OffsetCheckpoint, SegmentClaim};
use kseg_log::internal::own_files::STORE_ID;
use kseg_log::internal::repair::RepairDir;
use kseg_log::internal::store::{StoreLog, Upkeep};
use kseg_log::kseg_index::TimeIndex;
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use kseg_log::runtime::{Clock, SystemClock};

use super::oversized::excess_of;
use crate::topics::catalog::Catalog;
use crate::topics::positions;
use crate::topics::retention::{SEGMENTS_PER_LIMIT, is_managed, retention_limits};
use crate::{Error, Result};

const PERIOD_MAX_MS: i64 = 60 * 60 * 1000;
/// The size of an entry of a time index.
const TIME_ENTRY_BYTES: usize = 12;

/// Returns the dormant topics whose limits are due to be applied.
pub(super) fn find(catalog: &Catalog) -> Vec<String> {
    let now_ms = SystemClock.now_ms();
    let inspected_ms = LazyCell::new(|| last_inspection_ms(catalog));
    let has_ended =
        |period_ms: i64| inspected_ms.is_none_or(|then_ms| now_ms / period_ms != then_ms / period_ms);
    if catalog.dir.upkeep().is_some_and(|upkeep| !upkeep.period_ms.is_some_and(has_ended)) {
        return Vec::new();
    }

    let mut topics = managed_topics(catalog);
    topics.retain(|(_, _, config)| has_ended(period_ms(config)));
    if topics.is_empty() {
        return Vec::new();
    }

    // Without the checkpoint, all records count as dirty.
    let mut cleaned = BTreeMap::new();
    if topics.iter().any(|(_, _, config)| config.cleanup_policy.compact) {
        let mut checkpoint = OffsetCheckpoint::new(catalog.dir.path().join(CLEANER_OFFSETS));
        cleaned = checkpoint.read(catalog.backend.names()).unwrap_or_default();
    }

    topics.retain(|(name, count, config)| {
        let mut partitions = (0..*count).map(|index| TopicPartition::new(name, index));
        partitions.any(|partition| {
            let cleaned = cleaned.get(&partition).copied().unwrap_or_default();
            is_due(catalog, &partition, config, cleaned, now_ms)
        })
    });

    set_last_inspection(catalog, now_ms);
    topics.into_iter().map(|(name, ..)| name).collect()
}

/// Returns the dormant topics that have records and limits, each with its partition count and settings.
fn managed_topics(catalog: &Catalog) -> Vec<(String, i32, LogConfig)> {
    let dormant = catalog.topics.lock().dormant.clone();

    let mut topics = Vec::new();
    for (name, topic) in dormant {
        if !topic.failed_in_recovery
            && topic.logs.iter().any(|log| log.size > 0)
            && let Ok(config) = catalog.dir.config_of(&name)
            && is_managed(&config, false)
        {
            topics.push((name, topic.logs.len() as i32, config));
        }
    }
    topics
}

/// Returns the facts that spare the next run a visit to each topic. Call it when the store closes.
pub(crate) fn upkeep(catalog: &Catalog) -> Upkeep {
    let has_outgrown = catalog.topics().iter().any(|topic| topic.was_tiny && !topic.is_tiny());
    if !has_outgrown && let Some(stored) = catalog.dir.upkeep() {
        return stored;
    }

    let configs = catalog.names().into_iter().filter(|name| name != positions::TOPIC);
    let configs = configs.filter_map(|name| catalog.dir.config_of(&name).ok());
    let period_ms = configs.filter(|config| is_managed(config, false)).map(|config| period_ms(&config)).min();
    Upkeep { partitions_with_spares: catalog.partitions_with_spares() as u32, period_ms }
}

fn period_ms(config: &LogConfig) -> i64 {
    let mut limits = Vec::from_iter(retention_limits(config, false).1);
    if config.cleanup_policy.compact {
        limits.extend([config.max_compaction_lag_ms, config.segment_ms]);
        limits.extend(Some(config.min_compaction_lag_ms).filter(|&lag| lag > 0));
    }

    let shortest = limits.into_iter().min().unwrap_or(i64::MAX);
    (shortest / i64::from(SEGMENTS_PER_LIMIT)).clamp(1, PERIOD_MAX_MS)
}

/// Returns whether a closed partition, which is compacted up to `cleaned`, may have records to remove.
fn is_due(
    catalog: &Catalog,
    partition: &TopicPartition,
    config: &LogConfig,
    cleaned: Offset,
    now_ms: i64,
) -> bool {
    let segments = claimed_segments(catalog, partition);
    let Some(oldest) = segments.first() else { return false };
    let size: u64 = segments.iter().map(|segment| segment.size).sum();
    let (size_limit, age_limit_ms) = retention_limits(config, false);

    if size_limit.is_some_and(|limit| size - oldest.size >= limit) || excess_of(config, size).is_some() {
        return true;
    }

    // An offset beyond the end is that of an earlier topic with this name.
    let is_stale = segments.last().is_some_and(|last| cleaned > last.offsets.end);
    let cleaned = if is_stale { Offset::ZERO } else { cleaned };
    let dirty: u64 =
        segments.iter().filter(|segment| segment.offsets.end > cleaned).map(|segment| segment.size).sum();
    let is_dirty_enough = dirty as f64 > config.min_cleanable_dirty_ratio * size as f64;
    let has_deadline = config.max_compaction_lag_ms < i64::MAX;
    if config.cleanup_policy.compact && dirty > 0 && (is_dirty_enough || has_deadline) {
        return true;
    }

    // Opening the partition rebuilds an unusable index, or reports the error. Only that can confirm a time in the future.
    age_limit_ms.is_some_and(|limit_ms| {
        let newest = largest_timestamp(catalog, partition, oldest.offsets.start);
        let age_ms = newest.map(|newest| now_ms.saturating_sub(newest.get()));
        age_ms.is_none_or(|age_ms| age_ms < 0 || age_ms > limit_ms)
    })
}

fn claimed_segments(catalog: &Catalog, partition: &TopicPartition) -> Vec<SegmentClaim> {
    let Ok(dir) = RepairDir::of(&catalog.dir) else { return Vec::new() };
    let segments = dir.manifest.read(|manifest| manifest.partitions.get(partition)?.segments.clone());
    segments.unwrap_or_default()
}

/// Returns the largest timestamp of a closed segment, which is the last entry of its time index.
fn largest_timestamp(catalog: &Catalog, partition: &TopicPartition, base: Offset) -> Option<Timestamp> {
    let folder = catalog.dir.path().join(partition.to_string());
    let path = folder.join(file_name(base, FileKind::TimeIndex, Suffix::None));
    let file = catalog.backend.open(&path, OpenHow::Read).ok()?;

    let mut entry = [0; TIME_ENTRY_BYTES];
    let position = file.len().ok()?.checked_sub(TIME_ENTRY_BYTES as u64)?;
    file.read_at(&mut entry, position).ok()?;
    TimeIndex::from_bytes(base, &entry).ok()?.last_entry().timestamp
}

/// Returns whether an open log exceeds its size limit, or its oldest segment may have expired.
pub(super) fn exceeds_limits(log: &StoreLog) -> Result<bool> {
    let (size_limit, age_limit_ms) = retention_limits(&log.config(), false);
    if size_limit.is_some_and(|limit| log.size() > limit) {
        return Ok(true);
    }
    let Some(limit_ms) = age_limit_ms else { return Ok(false) };

    let timestamp = match log.sealed_segments()?.0.first() {
        Some(oldest) => oldest.segment().largest().map_err(Error::storage)?.timestamp,
        None => log.active_first_timestamp()?,
    };
    Ok(timestamp.is_some_and(|timestamp| log.now_ms().saturating_sub(timestamp.get()) > limit_ms))
}

fn last_inspection_ms(catalog: &Catalog) -> Option<i64> {
    let stat = catalog.backend.names().stat(&catalog.dir.path().join(STORE_ID)).ok()??;
    stat.modified.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

/// Makes the next shutdown inspect all dormant topics.
pub(super) fn request_inspection(catalog: &Catalog) {
    set_last_inspection(catalog, SystemClock.now_ms() - PERIOD_MAX_MS);
}

fn set_last_inspection(catalog: &Catalog, time_ms: i64) {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.max(0).unsigned_abs());
    if let Err(error) = catalog.backend.names().set_modified(&catalog.dir.path().join(STORE_ID), time) {
        tracing::debug!(%error, "cannot record the inspection of the dormant topics");
    }
}
