//! The conditions under which a log is eligible for a round.

use kseg_cleaner::internal::{Rules, Sections};

use crate::{HOUR, TestLog, ratio};

/// Two clean segments followed by `dirty` cleanable ones, ten bytes each.
fn log_with(dirty: i64) -> Sections {
    TestLog::new(2 + dirty + 1, 10).checkpoint(20).sections(&Rules::default(), 5000)
}

#[test]
fn a_clean_log_is_not_eligible() {
    assert!(!log_with(0).is_eligible(&ratio(0.05)));
}

#[test]
fn a_checkpoint_is_reset_even_with_nothing_to_clean() {
    let log = TestLog::new(3, 10).start(20).checkpoint(15).sections(&ratio(0.0), 5000);
    assert!(!log.is_eligible(&ratio(0.0)));
    assert_eq!(log.first_dirty.offset.get(), 20);
    assert!(log.first_dirty.reset.is_some());
}

#[test]
fn the_dirty_ratio_must_exceed_the_minimum() {
    let half = log_with(2);
    assert_eq!(half.cleanable_ratio(), 0.5);
    assert!(!half.is_eligible(&ratio(0.5)));
    assert!(half.is_eligible(&ratio(0.499)));
}

#[test]
fn with_a_min_ratio_of_one_only_the_max_lag_selects_a_log() {
    let rules = Rules {
        min_cleanable_dirty_ratio: 1.0,
        min_compaction_lag_ms: HOUR,
        max_compaction_lag_ms: 6 * HOUR,
    };
    // Three segments have timestamp 1000. The others are just over six hours newer.
    let log = TestLog::new(6, 10).times(3, 6 * HOUR + 1001);
    let at = |now| log.sections(&rules, now);
    assert!(!at(3 * HOUR).is_eligible(&rules));
    let first = at(6 * HOUR + 1001);
    assert!(first.is_eligible(&rules));
    assert_eq!((first.compaction_delay_ms, first.first_uncleanable_offset.get()), (1, 30));
    let both = at(12 * HOUR + 1003);
    assert_eq!((both.is_eligible(&rules), both.first_uncleanable_offset.get()), (true, 50));
}

#[test]
fn exceeding_the_max_lag_makes_a_log_eligible() {
    let rules = Rules { min_cleanable_dirty_ratio: 1.0, max_compaction_lag_ms: 1000, ..Rules::default() };
    let log = TestLog::new(2, 10).times(0, 4000).sections(&rules, 10_000);
    assert_eq!((log.is_eligible(&rules), log.compaction_delay_ms), (true, 5000));
}
