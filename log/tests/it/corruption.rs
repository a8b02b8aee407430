//! Corruption that a clean shutdown could hide: offsets outside the checksum, missing or short files, and
//! checkpoints of another log. No acknowledged record is lost, no offset is reused, and repairs are reported.

use kseg_format::{LeaderEpoch, Offset, Origin, Timestamp};
use kseg_log::diagnostics::CutReason;
use kseg_log::read::TimestampQuery;
use kseg_log::{Isolation, Log};

use crate::support::*;

/// Size of each batch.
const SIZE: usize = 100;

/// Creates a cleanly closed log of ten single-record batches, with every third batch indexed.
fn ten() -> Bench {
    let bench = Bench::new(&[("index.interval.bytes", "200")]);
    let log = bench.open();
    for n in 0..10 {
        lead(&log, 1, 100 + n, SIZE);
    }
    log.close().expect("closed");
    bench
}

/// Overwrites bytes at position `at` of batch `n`.
fn corrupt(bench: &Bench, n: usize, at: usize, with: &[u8]) {
    let mut bytes = contents(bench, &name(0, "log"));
    bytes[n * SIZE + at..][..with.len()].copy_from_slice(with);
    overwrite(bench, &name(0, "log"), &bytes);
}

fn set_base(bench: &Bench, n: usize, base: i64) {
    corrupt(bench, n, 0, &base.to_be_bytes());
}

const LAST_OFFSET_DELTA: usize = 23;

fn refused(log: &Log, offset: i64) -> String {
    log.read(Offset::new(offset), 1 << 20, Isolation::LogEnd, true).expect_err("damage").to_string()
}

#[test]
fn corrupt_last_offset_is_truncated_after_clean_shutdown() {
    let corruptions: [fn(&Bench); 4] = [
        |bench| set_base(bench, 9, 0),
        |bench| set_base(bench, 9, 5),
        // The checksum is valid, so only the recovery point reveals the corruption.
        |bench| set_base(bench, 9, i64::MAX - 1),
        |bench| corrupt(bench, 9, LAST_OFFSET_DELTA, &[0x7f]),
    ];
    for (n, corrupt) in corruptions.iter().enumerate() {
        for log_start in [0, 4] {
            let bench = ten();
            corrupt(&bench);
            let before = contents(&bench, &name(0, "log"));
            let log = bench.open_at(true, 10, log_start);
            assert_eq!(offsets(&log), (log_start, log_start, 9), "{n}");
            let report = log.load_report();
            assert_eq!((report.recovered.len(), report.emptied), (1, false), "{n}");
            assert_eq!(report.missing_up_to, Some(Offset::new(10)), "{n}");
            assert!(!report.is_quiet());
            assert_eq!(contents(&bench, &name(0, "log.cut")), before[9 * SIZE..], "{n}");
            assert_eq!(lead(&log, 1, 200, SIZE).first_offset, Some(Offset::new(9)), "{n}");
            let expected: Vec<_> = (log_start..10).map(|n| (n, n)).collect();
            assert_eq!(spans(&log, log_start), expected, "{n}");
            log.close().expect("closed");
            let log = bench.open_at(true, 10, log_start);
            assert!(log.load_report().is_quiet(), "{n}: {}", log.load_report());
            assert_eq!(spans(&log, log_start), expected, "{n}");
        }
    }
}

#[test]
fn decreasing_offsets_are_detected_without_a_recovery_point() {
    let bench = ten();
    set_base(&bench, 9, 3);
    let log = bench.open();
    assert_eq!(log.log_end_offset().get(), 9);
    let cut = &log.load_report().cuts[0];
    assert!(
        matches!(cut.reason, CutReason::OffsetsGoBack { after, found } if (after.get(), found.get()) == (8, 3))
    );
}

#[test]
fn intact_log_is_unchanged_by_a_wrong_recovery_point() {
    for (point, missing, left) in [(5, None, Some(5)), (25, Some(25), None), (0, None, None)] {
        let bench = ten();
        let before = bench.files();
        let log = bench.open_at(true, point, 0);
        let report = log.load_report();
        assert_eq!(log.log_end_offset().get(), 10);
        assert_eq!((report.cuts.len(), report.recovered.len()), (0, 0));
        assert_eq!((report.missing_up_to, report.left_at), (missing.map(Offset::new), left.map(Offset::new)));
        assert_eq!(report.is_quiet(), point == 0);
        log.close().expect("closed");
        assert_eq!(bench.files(), before);
    }
}

#[test]
fn segments_below_the_log_start_are_saved_to_cut_files() {
    for clean in [true, false] {
        let bench = Bench::new(&[]);
        let log = bench.open();
        lead(&log, 3, 1, 1000);
        log.roll(None).expect("a roll");
        lead(&log, 3, 1, 1000);
        log.close().expect("closed");
        let before = [contents(&bench, &name(0, "log")), contents(&bench, &name(3, "log"))];
        let log = bench.open_at(clean, 6, 99_999);
        assert_eq!((offsets(&log), bases(&log)), ((99_999, 99_999, 99_999), vec![99_999]));
        let report = log.load_report();
        assert!(report.emptied && !report.is_quiet());
        let kept: Vec<_> =
            report.set_aside.iter().map(|p| p.file_name().expect("a name").to_owned()).collect();
        assert_eq!(kept, [name(0, "log.cut").as_str(), name(3, "log.cut").as_str()]);
        assert_eq!([contents(&bench, &name(0, "log.cut")), contents(&bench, &name(3, "log.cut"))], before);
        assert!(report.to_string().contains("was reset to an empty log"), "{report}");
        lead(&log, 1, 1, 100);
        log.close().expect("closed");
        let log = bench.open_at(true, 100_000, 99_999);
        assert!(log.load_report().is_quiet(), "{}", log.load_report());
        assert!(bench.files().iter().any(|(n, _)| *n == name(3, "log.cut")));
    }
}

#[test]
fn rebuilt_indexes_exclude_a_corrupt_offset() {
    type Corruption = fn(&Bench, usize);
    let corruptions: [(usize, Corruption); 6] = [
        (4, |bench, n| corrupt(bench, n, LAST_OFFSET_DELTA, &[0x7f])),
        (8, |bench, n| corrupt(bench, n, LAST_OFFSET_DELTA, &[0x7f])),
        (4, |bench, n| set_base(bench, n, 0)),
        (4, |bench, n| set_base(bench, n, 7)),
        (6, |bench, n| set_base(bench, n, 1 << 40)),
        (8, |bench, n| set_base(bench, n, 0)),
    ];
    for (case, (n, corrupt)) in corruptions.iter().enumerate() {
        for without in [&["timeindex"][..], &["index", "timeindex"]] {
            let bench = ten();
            corrupt(&bench, *n);
            for kind in without {
                remove(&bench, &name(0, kind));
            }
            let log = bench.open_at(true, 10, 0);
            assert_eq!(log.log_end_offset().get(), 10, "{case}");
            for n in 10..14 {
                assert_eq!(lead(&log, 1, 100 + n, SIZE).first_offset, Some(Offset::new(n)), "{case}");
            }
            log.roll(None).expect("a roll");
            log.close().expect("closed");
            let log = bench.open_at(true, 14, 0);
            assert_eq!((log.log_end_offset().get(), log.load_report().cuts.len()), (14, 0), "{case}");
            for n in [9, 10, 13] {
                let found = log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(100 + n)));
                assert_eq!(found.expect("a lookup").map(|f| f.offset.get()), Some(n), "{case}");
            }
            assert_eq!(read(&log, 13).0, 13, "{case}");
        }
    }
}

#[test]
fn index_that_rejects_new_entries_is_rebuilt() {
    // Simulates the entries that an older version wrote for a batch with a corrupt last offset.
    let bench = ten();
    corrupt(&bench, 7, LAST_OFFSET_DELTA, &[0x7f]);
    let mut index = [7i32.to_be_bytes(), 700i32.to_be_bytes()].concat();
    index[0] = 0x7f;
    overwrite(&bench, &name(0, "index"), &index);
    let mut times = [&107i64.to_be_bytes()[..], &7i32.to_be_bytes()].concat();
    times[8] = 0x7f;
    overwrite(&bench, &name(0, "timeindex"), &times);
    let log = bench.open_at(true, 10, 0);
    for n in 10..14 {
        lead(&log, 1, 100 + n, SIZE);
    }
    log.close().expect("closed");
    assert_eq!(contents(&bench, &name(0, "timeindex")).last_chunk(), Some(&13i32.to_be_bytes()));
    let log = bench.open_at(true, 14, 0);
    assert_eq!(read(&log, 13).0, 13);
}

#[test]
fn read_reports_an_impossible_base_offset() {
    // A base offset that is too high or too low hides either later batches or the corrupt one.
    for (base, found) in [((1 << 40) + 4, "found 1099511627780"), (1, "found 1")] {
        for rolled in [false, true] {
            let bench = Bench::new(&[]);
            let log = bench.open();
            for n in 0..10 {
                lead(&log, 1, 100 + n, SIZE);
            }
            if rolled {
                log.roll(None).expect("a roll");
                lead(&log, 1, 110, SIZE);
            }
            log.close().expect("closed");
            set_base(&bench, 4, base);
            let log = bench.open_at(true, if rolled { 11 } else { 10 }, 0);
            assert_eq!(read(&log, 3).0, 3);
            for offset in [4, 5, 9] {
                let error = refused(&log, offset);
                assert!(error.contains(&name(0, "log")) && error.contains("at position 400"), "{error}");
                assert!(error.contains(found), "{error}");
            }
        }
    }
}

#[test]
fn aborted_transactions_survive_the_loss_of_all_indexes() {
    for (clean, without) in [(true, true), (false, true), (true, false), (false, false)] {
        let bench = Bench::new(&[]);
        let log = bench.open();
        Draft::new(2).of(7, 0, 0).transactional().lead(&log).expect("an append");
        log.append_as_leader(marker_bytes(0, (7, 0), false, 0), LeaderEpoch::new(0), Origin::Coordinator)
            .expect("a marker");
        log.roll(None).expect("a roll");
        lead(&log, 1, 1, 100);
        log.update_high_watermark(Offset::new(4));
        let expected = vec![(7, 0, 2, 3)];
        assert_eq!(aborted(&log), expected);
        log.close().expect("closed");
        let right = contents(&bench, &name(0, "txnindex"));
        for kind in ["index", "timeindex"] {
            remove(&bench, &name(0, kind));
        }
        if without {
            remove(&bench, &name(0, "txnindex"));
        }
        let log = bench.open_at(clean, 4, 0);
        assert_eq!(aborted(&log), expected, "{clean}");
        assert_eq!(contents(&bench, &name(0, "txnindex")), right);
        assert_eq!(log.load_report().aborted_rebuilt.len(), usize::from(without));
    }
}

#[test]
fn torn_or_invalid_transaction_index_is_rebuilt() {
    const ENTRY: usize = 34;
    let prepared = || {
        let bench = Bench::new(&[]);
        let log = bench.open();
        for n in 0..2 {
            Draft::new(2).of(7, 0, 2 * n).transactional().lead(&log).expect("an append");
            log.append_as_leader(marker_bytes(0, (7, 0), false, 0), LeaderEpoch::new(0), Origin::Coordinator)
                .expect("a marker");
        }
        log.roll(None).expect("a roll");
        log.close().expect("closed");
        bench
    };
    let corruptions: [fn(&mut Vec<u8>); 5] = [
        |bytes| bytes.truncate(ENTRY + 19),
        |bytes| bytes.truncate(19),
        // Cases: a negative first offset, and a last stable offset above the marker or below the previous
        // entry's.
        |bytes| bytes[10] = 0xff,
        |bytes| bytes[ENTRY - 1] = 99,
        |bytes| bytes[2 * ENTRY - 1] = 0,
    ];
    for (n, corrupt) in corruptions.iter().enumerate() {
        let bench = prepared();
        let right = contents(&bench, &name(0, "txnindex"));
        let mut bytes = right.clone();
        corrupt(&mut bytes);
        overwrite(&bench, &name(0, "txnindex"), &bytes);
        let log = bench.open_at(true, 6, 0);
        assert_eq!(log.load_report().aborted_rebuilt, [Offset::ZERO], "{n}");
        assert_eq!(contents(&bench, &name(0, "txnindex")), right, "{n}");
        assert_eq!(aborted(&log), [(7, 0, 2, 3), (7, 3, 5, 6)], "{n}");
    }
}

#[test]
fn emptied_transaction_index_is_rebuilt() {
    for (committed, expected) in [(false, vec![(7, 0, 2, 3)]), (true, vec![])] {
        let bench = Bench::new(&[]);
        let log = bench.open();
        Draft::new(2).of(7, 0, 0).transactional().lead(&log).expect("an append");
        let marker = marker_bytes(0, (7, 0), committed, 0);
        log.append_as_leader(marker, LeaderEpoch::new(0), Origin::Coordinator).expect("a marker");
        log.roll(None).expect("a roll");
        log.close().expect("closed");
        // A truncation also leaves an empty file.
        overwrite(&bench, &name(0, "txnindex"), &[]);
        for again in [false, true] {
            let log = bench.open_at(true, 3, 0);
            assert_eq!(aborted(&log), expected, "{committed}");
            let rebuilt = usize::from(!committed && !again);
            assert_eq!(log.load_report().aborted_rebuilt.len(), rebuilt, "{committed} {again}");
            log.close().expect("closed");
        }
        assert_eq!(contents(&bench, &name(0, "txnindex")).len(), 34 * expected.len());
    }
}

#[test]
fn unreadable_batch_does_not_prevent_opening() {
    for (without, magic) in [(&["snapshot"][..], 3), (&["index", "snapshot"], 99)] {
        let bench = Bench::new(&[]);
        let log = bench.open();
        for n in 0..3 {
            Draft::new(1).of(7, 0, n).lead(&log).expect("an append");
        }
        let size = log.size() as usize / 3;
        log.roll(None).expect("a roll");
        lead(&log, 1, 1, 100);
        log.close().expect("closed");
        let mut bytes = contents(&bench, &name(0, "log"));
        bytes[size + 16] = magic;
        overwrite(&bench, &name(0, "log"), &bytes);
        for kind in without {
            let gone = bench.files().into_iter().filter(|(n, _)| n.ends_with(&format!(".{kind}")));
            for (name, _) in gone.collect::<Vec<_>>() {
                remove(&bench, &name);
            }
        }
        // Provide an older snapshot. Without one, producer state would start empty.
        overwrite(&bench, &name(0, "snapshot"), &[]);
        let log = bench.open_at(true, 4, 0);
        assert_eq!((log.log_end_offset().get(), read(&log, 3).0), (4, 3));
        let report = log.load_report().to_string();
        assert!(report.contains("kept but ignored for producer state"), "{report}");
        assert_eq!(producers(&log), [(7, 2, None)], "later batches are read");
        assert!(refused(&log, 1).contains("magic"));
        assert_eq!(contents(&bench, &name(0, "log")), bytes);
    }
}

#[test]
fn index_rebuild_below_the_log_start_keeps_producers() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    Draft::new(2).of(7, 0, 0).transactional().lead(&log).expect("an append");
    log.roll(None).expect("a roll");
    Draft::new(2).of(8, 0, 0).lead(&log).expect("an append");
    log.roll(None).expect("a roll");
    Draft::new(2).of(8, 0, 2).lead(&log).expect("an append");
    log.update_high_watermark(Offset::new(6));
    log.increment_log_start_offset(Offset::new(3)).expect("moved");
    let before = producers(&log);
    assert_eq!(before, [(7, 1, Some(0)), (8, 3, None)]);
    log.close().expect("closed");
    remove(&bench, &name(0, "index"));
    let log = bench.open_at(true, 6, 3);
    assert_eq!(producers(&log), before);
    assert_eq!(log.load_report().rebuilt, [Offset::ZERO]);
}
