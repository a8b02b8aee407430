//! Regression tests for known cleaner bugs in log selection.

use kseg_cleaner::internal::{LogFacts, Reset, Rules, Sections, SegmentFacts};
use kseg_format::{Offset, Timestamp};

use crate::{TestLog, min_lag, ratio};

/// A log with one sealed clean segment and one sealed dirty one of these sizes; the active one is empty.
fn two_segments(clean: u64, dirty: u64, dirty_since: i64, rules: &Rules, now: i64) -> Sections {
    let segment = |base, size, time| SegmentFacts {
        base_offset: Offset::new(base),
        size,
        largest_timestamp: Timestamp::new(time),
        first_batch_timestamp: Some(Timestamp::new(time)),
    };
    let log = LogFacts {
        sealed: &[segment(0, clean, 1), segment(10, dirty, dirty_since)],
        active_base_offset: Offset::new(20),
        active_size: 0,
        log_start_offset: Offset::ZERO,
        log_end_offset: Offset::new(20),
        last_stable_offset: Offset::new(20),
        checkpoint: Some(Offset::new(10)),
    };
    Sections::of(&log, rules, Timestamp::new(now))
}

#[test]
fn an_out_of_range_checkpoint_is_reset_to_the_log_start() {
    let first_dirty = |checkpoint: Option<i64>| {
        let mut log = TestLog::new(10, 100).start(10);
        log.checkpoint = checkpoint;
        log.sections(&Rules::default(), 5000).first_dirty
    };
    for (checkpoint, reset) in
        [(Some(5), Some(Reset::BelowLogStart)), (Some(500), Some(Reset::PastLogEnd)), (None, None)]
    {
        let found = first_dirty(checkpoint);
        assert_eq!((found.offset, found.reset), (Offset::new(10), reset));
    }
}

#[test]
fn the_dirty_ratio_of_large_logs_is_exact() {
    let log = two_segments(3_221_225_472, 3_221_225_472, 1, &Rules::default(), 5000);
    assert_eq!(log.cleanable_ratio(), 0.5);
    assert!(log.is_eligible(&ratio(0.49)));
    assert!(!log.is_eligible(&ratio(0.5)));
}

#[test]
fn selection_waits_for_a_roll_the_ratio_and_the_min_lag() {
    let all_active = TestLog::new(1, 100_000).sections(&ratio(0.0), 5000);
    assert!(!all_active.is_eligible(&ratio(0.0)));

    let rules = ratio(0.5);
    assert!(!two_segments(1000, 1000, 1, &rules, 5000).is_eligible(&rules));
    assert!(two_segments(1000, 1001, 1, &rules, 5000).is_eligible(&rules));

    let lag = min_lag(1000);
    let young = TestLog::new(2, 100).times(0, 4001);
    assert!(!young.sections(&lag, 5000).is_eligible(&lag));
    assert!(young.sections(&lag, 5001).is_eligible(&lag));
}

#[test]
fn a_slow_log_is_selected_after_the_max_lag() {
    let rules = Rules { max_compaction_lag_ms: 1000, ..ratio(0.9) };
    let now = 1_000_000;
    assert!(two_segments(10_000, 100, now - 1001, &rules, now).is_eligible(&rules));
    assert!(!two_segments(10_000, 100, now - 1000, &rules, now).is_eligible(&rules));
}
