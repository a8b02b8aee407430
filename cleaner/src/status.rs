//! The compaction status of a log.

use std::fmt;

use kseg_format::Offset;
use kseg_log::TopicPartition;

use crate::dirty::{Rules, Sections};
use crate::states::PartitionState;
use crate::stats::RoundStats;

/// The failure that caused the cleaner to skip a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Uncleanable {
    /// The error message, including the file and position if known.
    pub reason: String,
    /// The name of the corresponding Kafka exception.
    pub kafka_name: &'static str,
    /// The time of the failure, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    /// The number of consecutive failures.
    pub failures: u32,
    /// The time of the next retry, in milliseconds since the Unix epoch. `None` if automatic retries are
    /// disabled.
    pub retry_ms: Option<i64>,
}

/// The compaction status of one log.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Status {
    /// The partition.
    pub partition: TopicPartition,
    /// Whether the log is ready for compaction, or the reason it is not.
    pub next: Next,
    /// The log's clean and cleanable sections, or `None` if the log could not be inspected.
    pub sections: Option<Sections>,
    /// The end offset and statistics of the last round that this manager completed on the log.
    pub last_round: Option<(Offset, RoundStats)>,
}

/// A log's readiness for compaction, or the reason it is not being compacted.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Next {
    /// `cleanup.policy` does not include `compact`.
    NotCompacted,
    /// The log is being cleaned, or cleaning is paused.
    Taken(PartitionState),
    /// The log is skipped because cleaning it failed.
    Uncleanable(Uncleanable),
    /// All records are in the active segment, which must roll before it can be cleaned.
    AllActive {
        /// The size of the active segment.
        bytes: u64,
    },
    /// No data has become cleanable since the last round.
    AllClean,
    /// An open transaction or the high watermark blocks cleaning.
    Undecided {
        /// The last stable offset.
        last_stable: Offset,
    },
    /// The first dirty segment has records newer than `min.compaction.lag.ms`.
    TooYoung {
        /// The configured `min.compaction.lag.ms`.
        min_compaction_lag_ms: i64,
    },
    /// The cleanable ratio does not exceed `min.cleanable.dirty.ratio`.
    BelowRatio {
        /// The cleanable bytes divided by the sum of clean and cleanable bytes.
        ratio: f64,
        /// The configured `min.cleanable.dirty.ratio`.
        least: f64,
    },
    /// The log is eligible and is waiting for a cleaner thread.
    Waiting {
        /// The cleanable bytes divided by the sum of clean and cleanable bytes.
        ratio: f64,
    },
    /// The log could not be inspected.
    Unknown {
        /// The error message.
        reason: String,
    },
}

impl Next {
    /// Derives the status from a log's sections.
    pub(crate) fn of(sections: &Sections, rules: &Rules, last_stable: Offset, active: (Offset, u64)) -> Next {
        let (active, active_size) = active;
        let ratio = sections.cleanable_ratio();
        if sections.is_eligible(rules) {
            return Next::Waiting { ratio };
        }
        if sections.cleanable_bytes > 0 {
            return Next::BelowRatio { ratio, least: rules.min_cleanable_dirty_ratio };
        }
        let first_dirty = sections.first_dirty.offset;
        if first_dirty >= active {
            // The active segment counts as clean if it contains the log start offset or the checkpoint.
            let counted = if first_dirty > active { active_size } else { 0 };
            let all = sections.clean_bytes == counted;
            return if all { Next::AllActive { bytes: active_size } } else { Next::AllClean };
        }
        if last_stable <= sections.first_uncleanable_dirty_offset && last_stable < active {
            return Next::Undecided { last_stable };
        }
        if rules.min_compaction_lag_ms > 0 {
            return Next::TooYoung { min_compaction_lag_ms: rules.min_compaction_lag_ms };
        }
        Next::AllClean
    }
}

// Scripts match on these strings: `kseg clean --json` prints them in the `next` field.
impl fmt::Display for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Next::NotCompacted => f.write_str("not compacted: cleanup.policy has no compact"),
            Next::Taken(state) => write!(f, "{state}"),
            Next::Uncleanable(mark) => {
                write!(f, "left alone after {} failures: {}", mark.failures, mark.reason)
            }
            Next::AllActive { bytes } => write!(
                f,
                "nothing to clean: all of its {bytes} bytes are in the active segment, which has to roll first (segment.bytes, segment.ms)"
            ),
            Next::AllClean => f.write_str("clean: nothing has been sealed since the last round"),
            Next::Undecided { last_stable } => write!(
                f,
                "held back at offset {last_stable}: an open transaction begins there, or the high watermark stands there"
            ),
            Next::TooYoung { min_compaction_lag_ms } => {
                write!(f, "too young: min.compaction.lag.ms is {min_compaction_lag_ms}")
            }
            Next::BelowRatio { ratio, least } => write!(
                f,
                "not dirty enough: ratio {ratio:.3}, and min.cleanable.dirty.ratio {least} has to be exceeded"
            ),
            Next::Waiting { ratio } => write!(f, "worth cleaning: ratio {ratio:.3}"),
            Next::Unknown { reason } => write!(f, "unknown: {reason}"),
        }
    }
}
