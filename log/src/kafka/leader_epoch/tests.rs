use proptest::prelude::*;

use super::*;
use crate::test_sample as sample;

type Pair = (i32, i64);

fn epoch(raw: i32) -> LeaderEpoch {
    LeaderEpoch::new(raw)
}

fn offset(raw: i64) -> Offset {
    Offset::new(raw)
}

/// Returns a cache of entries that are already monotonic.
fn cache(entries: &[Pair]) -> LeaderEpochCache {
    let cache = assigned(entries);
    assert_eq!(pairs(&cache), entries);
    cache
}

fn assigned(entries: &[Pair]) -> LeaderEpochCache {
    LeaderEpochCache::from_entries(
        entries.iter().map(|&(e, o)| EpochEntry { epoch: epoch(e), start_offset: offset(o) }),
    )
    .unwrap()
}

fn pairs(cache: &LeaderEpochCache) -> Vec<Pair> {
    cache.entries().iter().map(|entry| (entry.epoch.get(), entry.start_offset.get())).collect()
}

fn end(cache: &LeaderEpochCache, of: i32, log_end: i64) -> (i32, i64) {
    cache
        .end_offset_for(epoch(of), offset(log_end))
        .map_or((-1, -1), |end| (end.epoch.get(), end.end_offset.get()))
}

#[test]
fn truncate_from_start_keeps_the_covering_epoch() {
    let mut epochs = cache(&[(0, 0), (1, 7), (2, 10)]);
    assert!(epochs.truncate_from_start(offset(5)));
    assert_eq!(pairs(&epochs), [(0, 5), (1, 7), (2, 10)]);
    let mut epochs = cache(&[(0, 0), (1, 5), (2, 10)]);
    assert!(epochs.truncate_from_start(offset(5)));
    assert_eq!(pairs(&epochs), [(1, 5), (2, 10)]);
}

#[test]
fn truncate_from_end_removes_later_epochs() {
    let mut epochs = cache(&[(0, 0), (1, 10), (2, 16)]);
    for (to, left) in [(20, 3), (11, 2), (10, 1), (0, 0)] {
        let _ = epochs.truncate_from_end(offset(to));
        assert_eq!(epochs.entries().len(), left, "truncated to {to}");
    }
}

#[test]
fn truncations_report_whether_entries_changed() {
    let all = [(2, 6), (3, 8), (4, 11)];
    for (at, left) in [
        (1, &all[..]),
        (6, &all),
        (8, &[(3, 8), (4, 11)]),
        (9, &[(3, 9), (4, 11)]),
        (11, &[(4, 11)]),
        (15, &[(4, 15)]),
        (-1, &all),
    ] {
        let mut epochs = cache(&all);
        assert_eq!(epochs.truncate_from_start(offset(at)), left != all, "from start {at}");
        assert_eq!(pairs(&epochs), left, "from start {at}");
    }
    for (at, left) in [(8, &[(2, 6)][..]), (9, &[(2, 6), (3, 8)]), (-1, &all), (12, &all)] {
        let mut epochs = cache(&all);
        assert_eq!(epochs.truncate_from_end(offset(at)), left != all, "from end {at}");
        assert_eq!(pairs(&epochs), left, "from end {at}");
    }
}

#[test]
fn assignments_stay_monotonic() {
    assert_eq!(pairs(&assigned(&[(2, 6), (2, 10)])), [(2, 6)]);
    assert_eq!(pairs(&assigned(&[(2, 9), (3, 9)])), [(3, 9)]);
    assert_eq!(pairs(&assigned(&[(2, 6), (3, 5)])), [(3, 5)]);
    assert_eq!(pairs(&assigned(&[(1, 5), (2, 6), (1, 7)])), [(1, 7)]);
    assert_eq!(pairs(&assigned(&[(5, 11), (6, 12), (7, 13), (7, 12)])), [(5, 11), (7, 12)]);
}

#[test]
fn epoch_ends_where_the_next_one_starts() {
    let epochs = cache(&[(0, 10), (2, 13), (4, 17)]);
    assert_eq!(end(&epochs, 1, 99), (0, 13));
    assert_eq!(end(&epochs, 2, 99), (2, 17));
    assert_eq!(end(&epochs, 3, 99), (2, 17));
    assert_eq!(end(&epochs, 4, 99), (4, 99));
    assert_eq!(end(&epochs, 5, 99), (-1, -1));
    assert_eq!(end(&epochs, -1, 99), (-1, -1));
    assert_eq!(end(&cache(&[(5, 11), (6, 12)]), 4, 99), (4, 11));
    assert_eq!(end(&LeaderEpochCache::new(), 0, 99), (-1, -1));
}

#[test]
fn epoch_for_offset_returns_the_covering_epoch() {
    let epochs = cache(&[(0, 10), (1, 20), (5, 30)]);
    let of = |at| epochs.epoch_for_offset(offset(at)).map(LeaderEpoch::get);
    assert_eq!([of(25), of(20), of(30), of(50), of(5)], [Some(1), Some(1), Some(5), Some(5), None]);
}

#[test]
fn epoch_without_records_ends_at_its_start() {
    let mut epochs = assigned(&[(0, 0), (1, 0)]);
    assert_eq!((end(&epochs, 1, 0), end(&epochs, 0, 0)), ((1, 0), (0, 0)));
    assert_eq!((end(&epochs, 1, 5), end(&epochs, 0, 5)), ((1, 5), (0, 0)));
    epochs.assign(epoch(2), offset(5)).unwrap();
    assert_eq!((end(&epochs, 2, 10), end(&epochs, 1, 10), end(&epochs, 0, 10)), ((2, 10), (1, 5), (0, 0)));
}

#[test]
fn repeated_assignments_keep_the_first_offset() {
    let epochs = assigned(&[(0, 0), (0, 1), (0, 2), (1, 3), (1, 4), (1, 5), (2, 6), (2, 7), (2, 8)]);
    assert_eq!(pairs(&epochs), [(0, 0), (1, 3), (2, 6)]);
    assert_eq!((end(&epochs, 0, 9), end(&epochs, 1, 9), end(&epochs, 2, 9)), ((0, 3), (1, 6), (2, 9)));
}

#[test]
fn truncating_an_empty_cache_changes_nothing() {
    let mut epochs = LeaderEpochCache::new();
    assert!(!epochs.truncate_from_start(offset(7)));
    assert!(!epochs.truncate_from_end(offset(7)));
    assert_eq!((epochs.latest(), epochs.earliest()), (None, None));
}

#[test]
fn truncating_both_ends_keeps_the_middle() {
    let mut epochs = cache(&[(2, 6), (3, 8), (4, 11)]);
    assert!(epochs.truncate_from_end(offset(11)));
    assert!(epochs.truncate_from_start(offset(8)));
    assert_eq!(pairs(&epochs), [(3, 8)]);
}

#[test]
fn only_a_new_assignment_writes_the_file() {
    let mut epochs = LeaderEpochCache::new();
    assert!(epochs.assign(epoch(2), offset(6)).unwrap());
    assert!(!epochs.assign(epoch(2), offset(9)).unwrap());
    assert!(epochs.assign(epoch(2), offset(5)).unwrap());
    let before = epochs.clone();
    for (e, o) in [(-1, 7), (3, -1)] {
        assert!(epochs.assign(epoch(e), offset(o)).is_err());
    }
    assert_eq!(epochs, before);
    epochs.clear();
    assert!(epochs.is_empty());
}

proptest! {
    #![proptest_config(sample::property_config!(256))]

    #[test]
    fn epochs_and_offsets_always_increase(
        steps in prop::collection::vec((0..4u8, -1..9i32, -1..20i64), 0..30),
    ) {
        let mut epochs = LeaderEpochCache::new();
        for (step, e, o) in steps {
            let before = epochs.clone();
            let has_changed = match step {
                0 => epochs.truncate_from_end(offset(o)),
                1 => epochs.truncate_from_start(offset(o)),
                _ => epochs.assign(epoch(e), offset(o)).unwrap_or(false),
            };
            prop_assert_eq!(has_changed, before != epochs);
            let ascend = epochs
                .entries()
                .windows(2)
                .all(|pair| pair[0].epoch < pair[1].epoch && pair[0].start_offset < pair[1].start_offset);
            prop_assert!(ascend, "{:?}", epochs);
        }
    }
}
