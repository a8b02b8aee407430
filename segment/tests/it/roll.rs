//! The inputs of the roll decision, as a segment reports them.

use kseg_format::{Offset, Timestamp};
use kseg_segment::{RollCheck, RollReason, Segment};

use crate::support::*;

const NOW_MS: i64 = 700;
/// The largest timestamp of the pending append.
const NEWEST: i64 = 500;

fn check(segment: &Segment) -> RollCheck {
    segment
        .roll_check(NOW_MS, 69, Some(Timestamp::new(NEWEST)), Offset::new(50), 10_000, 1000)
        .expect("a check")
}

#[test]
fn roll_check_reports_which_index_is_full() {
    let full = |segment: &Segment| {
        // The second call uses the cached state.
        let (first, second) = (check(segment), check(segment));
        assert_eq!(first, second);
        (first.offset_index_full, first.time_index_full)
    };
    // 36 bytes hold four offset entries, or two time entries and the final one.
    let filled = |times: &[i64]| {
        let segment = segment(0, 0, 36);
        (0..).zip(times).for_each(|(offset, &time)| append(&segment, offset, &sized(offset, 1, time, 69)));
        segment
    };
    assert_eq!(full(&filled(&[1, 1, 1, 1])), (false, false));
    assert_eq!(full(&filled(&[1, 1, 1, 1, 1])), (true, false));
    assert_eq!(full(&filled(&[1, 2, 3])), (false, true));
    let segment = filled(&[1, 2, 3, 4, 5]);
    assert_eq!(full(&segment), (true, true));
    segment.truncate_to(Offset::new(1), 0).expect("truncated");
    assert_eq!(full(&segment), (false, false));
}

#[test]
fn segment_has_no_age_until_its_first_batch() {
    let segment = segment(0, 4096, 1024);
    assert_eq!(check(&segment).waited_ms, 0);
    append(&segment, 0, &sized(0, 1, 100, 69));
    assert_eq!(check(&segment).waited_ms, NEWEST - 100);
}

#[test]
fn negative_first_timestamp_makes_the_age_follow_the_clock() {
    let age = |first: i64| {
        // Byte 35 of a batch holds its largest timestamp.
        let log = patched(&log_of([0], 69), 35, &first.to_be_bytes());
        check(&with_log(memory(), &log, config(4096, 1024))).waited_ms
    };
    assert_eq!([0, -1, -2].map(age), [NEWEST, NOW_MS, NOW_MS]);
}

#[test]
fn roll_reason_is_described_in_words() {
    assert_eq!(RollReason::IndexFull.to_string(), "an index is full");
}
