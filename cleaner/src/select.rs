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
