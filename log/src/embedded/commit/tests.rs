//! The choice of the route, and the fallback from one to the other.

use kseg_format::Offset;
use kseg_io_backends::{Call, Fault, Loss};

use super::fixture::Fixture;
use super::{Commit, Deletions, SHARED_BYTES_MAX};
use crate::error::Error;

#[test]
fn large_batches_before_a_transaction_go_to_their_segment() {
    for (size, ends) in [(SHARED_BYTES_MAX - 1000, [0, 0, 2]), (SHARED_BYTES_MAX, [1, 1, 2])] {
        let fixture = Fixture::new(1, &[]);
        let writers = vec![fixture.writer(0, size), fixture.writer(0, 10)];

        let (plain, transaction) = fixture.commit_batches(0, writers, Some(1));

        assert!(plain.is_ok() && transaction.is_ok());
        assert_eq!(fixture.ends(0), ends);
        assert_eq!(fixture.restart(Loss::Everything, |_| {}).ends(0)[1..], [2, 2]);
    }
}

#[test]
fn a_commit_that_leaves_its_transaction_keeps_its_plain_batches() {
    let fixture = Fixture::new(1, &[]);
    let mut writers = [fixture.writer(0, 10), fixture.writer(0, 10)];
    let mut commits = [Commit::new(
        &fixture.logs[0],
        Offset::ZERO,
        writers.iter_mut().collect(),
        Some(1),
        Deletions::default(),
    )];

    commits[0].leave_transaction();
    fixture.dir.commit_through_journal(&mut commits).unwrap();

    assert_eq!(commits.map(|mut commit| commit.take_outcome().end.get()), [1]);
    writers.iter_mut().for_each(|writer| writer.clear());
    assert_eq!(fixture.ends(0), [0, 0, 1]);
}

#[test]
fn earlier_records_are_journalled_unless_they_are_hidden_or_large() {
    for (size, is_visible, ends) in
        [(10, true, [0, 1, 2]), (10, false, [2, 2, 2]), (300 << 10, true, [2, 2, 2])]
    {
        let fixture = Fixture::new(1, &[]);
        fixture.writer(0, size).flush().unwrap();
        fixture.logs[0].advance_high_watermark(Offset::new(is_visible.into()));

        fixture.commit(0, 10);

        assert_eq!(fixture.ends(0), ends);
        assert_eq!(fixture.restart(Loss::Everything, |_| {}).ends(0)[1..], [2, 2]);
    }
}

#[test]
fn only_a_transaction_empties_a_journal_that_cannot_grow() {
    for (first_atomic, ends) in [(None, [0, 0, 1]), (Some(0), [1, 1, 1])] {
        let fixture = Fixture::new(2, &[]);
        fixture.commit(1, 10);
        fixture
            .faulty
            .inject(Fault::on(Call::Write).under("/d/kseg-journal.0").times(2).error(Fault::ENOSPC));

        let (plain, transaction) = fixture.commit_batches(0, vec![fixture.writer(0, 10)], first_atomic);

        assert!(plain.is_ok() && transaction.is_ok());
        assert_eq!(fixture.ends(1), ends);
        assert_eq!(fixture.logs[0].recovery_point().get(), i64::from(first_atomic.is_none()));
    }
}

#[test]
fn a_failed_sync_of_the_journal_is_the_error_of_each_log() {
    let fixture = Fixture::new(2, &[]);
    fixture.commit(0, 10);
    for index in 0..2 {
        fixture.writer(index, 10).flush().unwrap();
    }
    fixture.faulty.inject(Fault::on(Call::Flush).under("/d/kseg-journal.0").error(5));

    let results = fixture.dir.commit(&[&fixture.logs[0], &fixture.logs[1]]);

    assert_eq!(results.len(), 2);
    for result in results {
        assert!(
            matches!(&result, Err(Error::Io(io)) if io.io_error().raw_os_error() == Some(5)),
            "{result:?}"
        );
    }
}

#[test]
fn an_atomic_commit_needs_space_for_its_segments_and_open_logs() {
    let fixture = Fixture::new(2, &[]);
    let commit = |logs: &[_]| {
        let mut writer = fixture.writer(0, 1000);
        let result = fixture.dir.commit_atomically(logs, &mut [&mut writer]);
        writer.clear();
        result
    };
    commit(&[]).unwrap();

    fixture.faulty.report_space(Some(500));
    assert!(commit(&[]).is_err());
    assert_eq!((fixture.dir.offline(), fixture.logs[0].log_end_offset().get()), (None, 1));

    fixture.faulty.report_space(None);
    fixture.logs[1].close().unwrap();
    assert!(matches!(commit(&[&fixture.logs[1]]), Err(Error::Closed { .. })));
    assert_eq!(fixture.logs[0].log_end_offset().get(), 1);
}

#[test]
fn a_closed_log_fails_only_a_commit_that_has_records() {
    let fixture = Fixture::new(1, &[]);
    let [empty, full] = [fixture.writer_at(0, 10, &[]), fixture.writer(0, 10)];
    fixture.logs[0].close().unwrap();

    assert!(fixture.commit_batches(0, vec![empty], None).0.is_ok());
    assert!(matches!(fixture.commit_batches(0, vec![full], None).0, Err(Error::Closed { .. })));
}

#[test]
fn a_recovered_log_is_flushed_once_before_it_uses_the_journal() {
    // The number of unsynced records, whether the log is then truncated, and whether each of two commits flushes.
    for (unsynced, truncates, expected) in
        [(0, false, [true, false]), (1, false, [true, false]), (1, true, [false, false])]
    {
        let before = Fixture::new(1, &[]);
        before.writer(0, 10).flush().unwrap();
        let fixture = before.restart(Loss::Nothing, |_| {});
        let log = &fixture.logs[0];
        log.flush(false).unwrap();

        for _ in 0..unsynced {
            fixture.writer(0, 10).flush().unwrap();
        }
        if truncates {
            log.truncate_to(Offset::new(1)).unwrap();
        }
        log.advance_high_watermark(log.appended_end());

        let flushes = |_| {
            let before = log.pressure().flushes;
            fixture.timer.advance(1);
            fixture.commit(0, 10);
            log.pressure().flushes > before
        };
        let case = format!("{unsynced} unsynced, truncated: {truncates}");
        assert_eq!([(); 2].map(flushes), expected, "{case}");

        // A commit with unsynced records before it is flushed together with them.
        let synced = if unsynced > 0 && !truncates { 3 } else { 1 };
        assert_eq!(log.recovery_point().get(), synced, "{case}");
    }
}
