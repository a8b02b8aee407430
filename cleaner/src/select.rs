//! Selection of the next log to clean.
//!
//! The dirtiest eligible log wins. Overdue compaction makes a log eligible but does not raise its priority.
//!
//! Source: Kafka `LogCleanerManager.grabFilthiestCompactedLog`, `PreCleanStats`.

use crate::dirty::{Rules, Sections};

/// The result of [`select`]: the chosen log and statistics about all candidates.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Selection {
    /// The index of the chosen candidate, or `None` if none is eligible. The first candidate wins a tie.
    pub chosen: Option<usize>,
    /// The highest cleanable ratio of any candidate, eligible or not. 0 if there are no candidates.
    pub cleanable_ratio_max: f64,
    /// The number of candidates that are eligible for cleaning.
    pub eligible: usize,
    /// The number of candidates with a dirty record older than `max.compaction.lag.ms`.
    pub delayed: usize,
    /// The longest time by which a candidate exceeds `max.compaction.lag.ms`, in milliseconds.
    pub compaction_delay_ms_max: u64,
}

/// Chooses the eligible log with the highest cleanable ratio.
///
/// Pass only compacted logs that are not being cleaned, paused or marked uncleanable. Logs with neither clean
/// nor cleanable bytes are skipped.
///
/// ```
/// use kseg_cleaner::internal::{LogFacts, Rules, Sections, SegmentFacts, select};
/// use kseg_cleaner::kseg_format::{Offset, Timestamp};
///
/// let segment = |base, size| SegmentFacts {
///     base_offset: Offset::new(base),
///     size,
///     largest_timestamp: Timestamp::new(1000),
///     first_batch_timestamp: None,
/// };
/// let sealed = [segment(0, 300), segment(100, 700)];
/// let log = LogFacts {
///     sealed: &sealed,
///     active_base_offset: Offset::new(200),
///     active_size: 50,
///     log_start_offset: Offset::ZERO,
///     log_end_offset: Offset::new(210),
///     last_stable_offset: Offset::new(210),
///     checkpoint: Some(Offset::new(100)),
/// };
/// let rules = Rules::default();
/// let sections = Sections::of(&log, &rules, Timestamp::new(5000));
///
/// assert_eq!(sections.cleanable_ratio(), 0.7);
/// assert_eq!(select([(&sections, &rules)]).chosen, Some(0));
/// ```
pub fn select<'a>(candidates: impl IntoIterator<Item = (&'a Sections, &'a Rules)>) -> Selection {
    let mut selection = Selection {
        chosen: None,
        cleanable_ratio_max: 0.0,
        eligible: 0,
        delayed: 0,
        compaction_delay_ms_max: 0,
    };
    let mut ratio_chosen = f64::NEG_INFINITY;
    for (number, (sections, rules)) in candidates.into_iter().enumerate() {
        if sections.compaction_delay_ms > 0 {
            selection.delayed += 1;
            selection.compaction_delay_ms_max =
                selection.compaction_delay_ms_max.max(sections.compaction_delay_ms);
        }
        if sections.total_bytes() == 0 {
            continue;
        }
        let ratio = sections.cleanable_ratio();
        selection.cleanable_ratio_max = selection.cleanable_ratio_max.max(ratio);
        if !sections.is_eligible(rules) {
            continue;
        }
        selection.eligible += 1;
        if ratio > ratio_chosen {
            ratio_chosen = ratio;
            selection.chosen = Some(number);
        }
    }
    selection
}
