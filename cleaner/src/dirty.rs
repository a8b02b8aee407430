//! The clean, cleanable and uncleanable sections of a log.
//!
//! Sections are bounded by offsets, but sizes count whole segments. A segment split by the first dirty offset
//! counts as both clean and cleanable. The active segment is never cleanable.
//!
//! The cleanable section ends before the first segment that is active, contains the last stable offset, or has records newer than
//! `min.compaction.lag.ms`. A log is eligible if `cleanable / (clean + cleanable)` exceeds `min.cleanable.dirty.ratio`, or if it has
//! cleanable data and a dirty record is older than `max.compaction.lag.ms`.
//!
//! Source: Kafka `LogCleanerManager.cleanableOffsets`, `calculateCleanableBytes`, `maxCompactionDelay`; `LogToClean`.

use std::ops::Range;

use kseg_format::{Offset, Timestamp};

/// The properties of a sealed segment that determine when it is cleaned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct SegmentFacts {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The size of the `.log` file in bytes.
    pub size: u64,
    /// The largest record timestamp, or the file's modification time if no record has a timestamp.
    pub largest_timestamp: Timestamp,
    /// The largest timestamp in the first batch, if any. May be `None` if [`Rules::max_compaction_lag_ms`]
    /// has its default value, because it is then unused.
    pub first_batch_timestamp: Option<Timestamp>,
}

/// A snapshot of a log's segments and offsets: the input of [`Sections::of`].
///
/// The base offsets in `sealed` must be ascending and less than `active_base_offset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct LogFacts<'a> {
    /// All segments except the active one.
    pub sealed: &'a [SegmentFacts],
    /// Base offset of the active segment.
    pub active_base_offset: Offset,
    /// The size of the active segment's `.log` file in bytes.
    pub active_size: u64,
    /// The earliest readable offset.
    pub log_start_offset: Offset,
    /// The offset that the next appended record will get.
    pub log_end_offset: Offset,
    /// The high watermark or the start of the earliest open transaction, whichever is lower.
    pub last_stable_offset: Offset,
    /// The offset where the last completed round ended, as stored in `cleaner-offset-checkpoint`.
    pub checkpoint: Option<Offset>,
}

/// The topic settings that determine when a log is cleaned.
#[derive(Debug, Clone, Copy, PartialEq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct Rules {
    /// A log is cleaned when its cleanable ratio is above this. Default: 0.5. Range: 0 to 1.
    pub min_cleanable_dirty_ratio: f64,
    /// The minimum time that a record stays uncompacted, in milliseconds. Default: 0. Minimum: 0.
    pub min_compaction_lag_ms: i64,
    /// The age of a dirty record, in milliseconds, after which its log is cleaned regardless of the ratio.
    /// Default: [`i64::MAX`]. Minimum: 1; smaller values are treated as 0.
    pub max_compaction_lag_ms: i64,
}

impl Default for Rules {
    fn default() -> Self {
        Rules { min_cleanable_dirty_ratio: 0.5, min_compaction_lag_ms: 0, max_compaction_lag_ms: i64::MAX }
    }
}

/// The start of the dirty section, and whether the checkpoint needs correcting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers destructure it")]
pub struct FirstDirty {
    /// The first offset that has not been compacted.
    pub offset: Offset,
    /// Set if the checkpoint is outside the log's offset range. The caller should store `offset` as the new
    /// checkpoint, even if it does not clean the log now.
    pub reset: Option<Reset>,
}

/// The reason a cleaner checkpoint must be reset to the log start offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reset {
    /// The checkpoint is below the log start offset because records were deleted. This is normal with
    /// `cleanup.policy=compact,delete` and unexpected otherwise.
    BelowLogStart,
    /// The checkpoint is above the log end offset, which is unexpected.
    PastLogEnd,
}

/// The boundaries and sizes of a log's clean and cleanable sections at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sections {
    /// The start of the dirty section.
    pub first_dirty: FirstDirty,
    /// The first offset that cannot be cleaned yet. It is never below the first dirty offset.
    ///
    /// This is the minimum of the last stable offset, the active segment's base offset, and the base offset
    /// of the first dirty segment with records newer than `min.compaction.lag.ms`.
    pub first_uncleanable_dirty_offset: Offset,
    /// The end of the cleanable section: `first_uncleanable_dirty_offset` rounded down to a segment boundary.
    pub first_uncleanable_offset: Offset,
    /// The total size of the segments that start below the first dirty offset.
    pub clean_bytes: u64,
    /// The total size of the segments between the first dirty offset and the first uncleanable offset.
    pub cleanable_bytes: u64,
    /// The milliseconds by which compaction is overdue according to `max.compaction.lag.ms`, or 0.
    pub compaction_delay_ms: u64,
}

impl Sections {
    /// Computes the sections of a log at time `now`, which must use the same clock as the record timestamps.
    pub fn of(log: &LogFacts<'_>, rules: &Rules, now: Timestamp) -> Sections {
        debug_assert!(log.sealed.is_sorted_by(|a, b| a.base_offset < b.base_offset));
        debug_assert!(log.sealed.last().is_none_or(|last| last.base_offset < log.active_base_offset));
        let first_dirty = first_dirty(log);
        let dirty = sealed_from(log, first_dirty.offset);
        let first_uncleanable_dirty_offset = first_dirty.offset.max(first_undecided(log, dirty, rules, now));
        let first_uncleanable_offset = sealed_from(log, first_uncleanable_dirty_offset)
            .first()
            .map_or(log.active_base_offset, |segment| segment.base_offset);
        Sections {
            first_dirty,
            first_uncleanable_dirty_offset,
            first_uncleanable_offset,
            clean_bytes: clean_bytes(log, first_dirty.offset),
            cleanable_bytes: size_of(
                &log.sealed[between(
                    log.sealed,
                    first_dirty.offset.min(first_uncleanable_offset),
                    first_uncleanable_offset,
                )],
            ),
            compaction_delay_ms: compaction_delay_ms(dirty, rules, now),
        }
    }

    /// Returns the share of the cleanable bytes in the clean and cleanable ones, or 0 if there are none.
    pub fn cleanable_ratio(&self) -> f64 {
        match self.clean_bytes.saturating_add(self.cleanable_bytes) {
            0 => 0.0,
            total => self.cleanable_bytes as f64 / total as f64,
        }
    }

    /// Returns whether the log should be cleaned, because compaction is overdue or the cleanable ratio
    /// exceeds the minimum.
    pub fn is_eligible(&self, rules: &Rules) -> bool {
        (self.compaction_delay_ms > 0 && self.cleanable_bytes > 0)
            || self.cleanable_ratio() > rules.min_cleanable_dirty_ratio
    }
}

fn first_dirty(log: &LogFacts<'_>) -> FirstDirty {
    let at_log_start = |reset| FirstDirty { offset: log.log_start_offset, reset };
    match log.checkpoint {
        None => at_log_start(None),
        Some(checkpoint) if checkpoint < log.log_start_offset => at_log_start(Some(Reset::BelowLogStart)),
        Some(checkpoint) if checkpoint > log.log_end_offset => at_log_start(Some(Reset::PastLogEnd)),
        Some(checkpoint) => FirstDirty { offset: checkpoint, reset: None },
    }
}

/// Returns the first offset that is in the active segment, not yet stable, or within the minimum compaction
/// lag.
fn first_undecided(log: &LogFacts<'_>, dirty: &[SegmentFacts], rules: &Rules, now: Timestamp) -> Offset {
    let decided = log.last_stable_offset.min(log.active_base_offset);
    if rules.min_compaction_lag_ms <= 0 {
        return decided;
    }
    let young_after = now.get().saturating_sub(rules.min_compaction_lag_ms);
    dirty
        .iter()
        .find(|segment| segment.largest_timestamp.get() > young_after)
        .map_or(decided, |young| decided.min(young.base_offset))
}

fn clean_bytes(log: &LogFacts<'_>, first_dirty: Offset) -> u64 {
    let sealed = log.sealed.partition_point(|segment| segment.base_offset < first_dirty);
    let active = if log.active_base_offset < first_dirty { log.active_size } else { 0 };
    size_of(&log.sealed[..sealed]).saturating_add(active)
}

fn compaction_delay_ms(dirty: &[SegmentFacts], rules: &Rules, now: Timestamp) -> u64 {
    let latest = now.get().saturating_sub(rules.max_compaction_lag_ms.max(0));
    let waiting_since = dirty
        .iter()
        .filter_map(|segment| segment.first_batch_timestamp)
        .map(Timestamp::get)
        .filter(|&timestamp| timestamp > 0)
        .min();
    match waiting_since {
        Some(earliest) if earliest < latest => latest.abs_diff(earliest),
        _ => 0,
    }
}

/// Returns the sealed segments, starting with the one that contains `offset`.
fn sealed_from<'a>(log: &LogFacts<'a>, offset: Offset) -> &'a [SegmentFacts] {
    if offset > log.active_base_offset {
        return &[];
    }
    &log.sealed[between(log.sealed, offset, log.active_base_offset)]
}

/// Returns the indices of the segments that overlap `from..to`.
fn between(segments: &[SegmentFacts], from: Offset, to: Offset) -> Range<usize> {
    if from >= to {
        return 0..0;
    }
    let end = segments.partition_point(|segment| segment.base_offset < to);
    let holding = segments.partition_point(|segment| segment.base_offset <= from).saturating_sub(1);
    holding.min(end)..end
}

fn size_of(segments: &[SegmentFacts]) -> u64 {
    segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.size))
}
