//! The range that a round compacts without a manager.

use kseg_cleaner::{Cleaner, Error, Result, Unhindered};
use kseg_format::Offset;

use crate::fixture::*;

/// Returns a log with the given keys in each sealed segment.
fn log_of(pairs: &[(&str, &str)], segments: &[&[i64]], high_watermark: i64) -> Fixture {
    let fixture = Fixture::new(pairs);
    for keys in segments {
        fixture.keys(keys.iter().copied());
        fixture.roll();
    }

    fixture.log.update_high_watermark(Offset::new(high_watermark));
    fixture
}

fn compact(fixture: &Fixture, checkpoint: Option<i64>) -> Result<Option<i64>> {
    let mut cleaner = Cleaner::new(fixture.options.clone())?;
    let round = cleaner.compact(&fixture.log, checkpoint.map(Offset::new), &Unhindered)?;
    Ok(round.end.map(Offset::get))
}

#[test]
fn clean_keeps_the_last_value_below_the_high_watermark() {
    let fixture = log_of(&[], &[&[1, 1], &[2, 2]], 3);

    assert_eq!(fixture.round(3, NOW).unwrap().end, None);
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(2)));
    assert_eq!(fixture.offsets(), [1, 2, 3]);
}

#[test]
fn clean_keeps_a_value_that_an_open_transaction_overwrites() {
    let fixture = log_of(&[], &[&[1, 1]], 2);
    fixture.txn(7, &[1]);

    assert_eq!(fixture.clean().end, Some(Offset::new(2)));
    assert_eq!(fixture.offsets(), [1, 2]);
}

#[test]
fn clean_keeps_a_value_between_the_records_of_an_open_transaction() {
    let fixture = log_of(&[], &[&[1, 1]], 2);
    fixture.txn(7, &[2]);
    fixture.keys([3]);
    fixture.txn(7, &[3]);

    assert_eq!(fixture.clean().end, Some(Offset::new(2)));
    assert_eq!(fixture.offsets(), [1, 2, 3, 4]);
}

#[test]
fn compact_keeps_the_committed_value_if_the_transaction_index_is_lost() {
    let fixture = Fixture::new(&[]);
    fixture.keys([1]);
    fixture.txn(7, &[1]);
    fixture.abort(7);
    fixture.roll();

    let fixture = fixture.reopened(false, true);
    fixture.backend.names().remove(&fixture.path("00000000000000000000.txnindex")).unwrap();
    let fixture = fixture.reopened(false, true);

    let error = compact(&fixture, None).unwrap_err();
    assert!(matches!(error, Error::UnindexedAbort { offset, .. } if offset.get() == 2), "{error}");
    assert_eq!(fixture.all_offsets(), [0, 1, 2]);
}

#[test]
fn compact_finds_a_lost_transaction_index_after_its_range() {
    let fixture = Fixture::new(&[]);
    fixture.keys([1]);
    fixture.txn(7, &[1]);
    fixture.roll();
    fixture.keys([2]);
    fixture.abort(7);

    let fixture = fixture.reopened(false, true);
    fixture.backend.names().remove(&fixture.path("00000000000000000002.txnindex")).unwrap();
    let fixture = fixture.reopened(false, true);

    let error = compact(&fixture, None).unwrap_err().to_string();
    assert!(error.contains("00000000000000000002.log: the abort marker at offset 3 is missing"), "{error}");
    assert_eq!(fixture.all_offsets(), [0, 1, 2, 3]);
}

#[test]
fn clean_covers_its_whole_range_if_no_committed_value_is_lost() {
    for high_watermark in [0, 2] {
        let fixture = log_of(&[], &[&[1, 1], &[2, 2]], high_watermark);

        assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(4)));
        assert_eq!(fixture.offsets(), [1, 3]);
    }
}

#[test]
fn compact_flushes_and_follows_the_high_watermark() {
    let fixture = log_of(&[], &[&[1, 1], &[2, 2]], 2);
    assert_eq!(compact(&fixture, None).unwrap(), Some(2));
    assert_eq!(compact(&fixture, Some(3)).unwrap(), None);
    assert_eq!(fixture.offsets(), [1, 2, 3]);
    assert_eq!(fixture.log.recovery_point(), Offset::new(4));

    fixture.log.advance_high_watermark(Offset::new(4));
    assert_eq!(compact(&fixture, Some(2)).unwrap(), Some(4));
    assert_eq!(fixture.offsets(), [1, 3]);
}

#[test]
fn compact_respects_the_policy_and_the_lag() {
    let events = log_of(&[("cleanup.policy", "delete")], &[&[1, 1]], 2);
    assert!(matches!(compact(&events, None), Err(Error::Config { name: "cleanup.policy", .. })));
    assert_eq!(events.offsets(), [0, 1]);

    let recent = log_of(&[("min.compaction.lag.ms", "1000")], &[&[1, 1]], 2);
    assert_eq!(compact(&recent, None).unwrap(), None);
    assert_eq!(recent.offsets(), [0, 1]);
}
