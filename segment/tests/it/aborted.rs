use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Offset, ProducerId};
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_segment::{FileKind, Suffix};

use crate::support::*;

fn with_backend() -> (std::sync::Arc<dyn kseg_io_backends::Backend>, kseg_segment::Segment) {
    let backend = memory();
    let dir = std::path::Path::new(DIR);
    let segment = kseg_segment::Segment::create(backend.clone(), dir, Offset::ZERO, config(4096, 1024), 0);
    (backend, segment.expect("a new segment"))
}

fn entry(producer: i64, first: i64, last: i64, stable: i64) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: ProducerId::new(producer),
        first_offset: Offset::new(first),
        last_offset: Offset::new(last),
        last_stable_offset: Offset::new(stable),
    }
}

#[test]
fn partial_entry_is_ignored_and_overwritten() {
    let (backend, segment) = with_backend();
    assert!(segment.aborted().expect("no file").is_empty());
    assert_eq!(len(&*backend, 0, FileKind::TxnIndex), None);
    let all = [entry(1, 0, 10, 11), entry(2, 5, 15, 13), entry(3, 18, 35, 25)];
    segment.append_aborted(&all[0]).expect("added");
    let bytes = contents(&*backend, 0, FileKind::TxnIndex);
    let expected = [
        &[0, 0][..],
        &1_i64.to_be_bytes(),
        &0_i64.to_be_bytes(),
        &10_i64.to_be_bytes(),
        &11_i64.to_be_bytes(),
    ];
    assert_eq!(bytes, expected.concat());
    overwrite(&*backend, 0, FileKind::TxnIndex, &[bytes, vec![7; 10]].concat());
    assert_eq!(segment.aborted().expect("read"), all[..1]);
    segment.append_aborted(&all[1]).expect("overwrites the partial entry");
    segment.append_aborted(&all[2]).expect("added");
    assert_eq!(segment.aborted().expect("read"), all);
}

#[test]
fn index_follows_truncation_rename_and_removal() {
    let segment = segment(0, 4096, 1024);
    for n in 0..3 {
        append(&segment, n * 20 + 19, &sized(n * 20, 20, 1, 200));
    }
    let all = [entry(1, 0, 10, 11), entry(2, 5, 19, 13), entry(3, 18, 45, 25)];
    for entry in &all {
        segment.append_aborted(entry).expect("added");
    }
    segment.truncate_to(Offset::new(40), 0).expect("truncated");
    assert_eq!(segment.aborted().expect("read"), all[..2]);
    segment.rename(Suffix::Deleted).expect("renamed");
    assert_eq!(segment.aborted().expect("under the new name"), all[..2]);
    segment.remove().expect("removed");
    assert!(
        matches!(segment.aborted(), Err(kseg_segment::Error::Closed { .. })),
        "a removed index is not an empty one"
    );
}

#[test]
#[cfg(target_os = "linux")]
fn frequent_aborts_keep_the_index_open_only_while_it_is_written() {
    let releases: [fn(&kseg_segment::Segment); 4] = [
        |segment| segment.seal().expect("sealed"),
        |segment| segment.close().expect("closed"),
        |segment| segment.abandon(),
        |segment| assert!(segment.try_abandon_deleted()),
    ];
    let all = Vec::from_iter((0..40).map(|n| entry(1, 2 * n, 2 * n + 1, 2 * n + 2)));

    for release in releases {
        let dir = tempfile::tempdir().expect("a folder");
        let backend = kseg_io_backends::open("std").expect("a backend");
        let segment = kseg_segment::Segment::create(backend, dir.path(), Offset::ZERO, config(4096, 1024), 0);
        let segment = segment.expect("a new segment");

        all[..20].iter().for_each(|entry| segment.append_aborted(entry).expect("added"));
        segment.replace_aborted(&all[..10]).expect("replaced");
        assert_eq!(open_indexes(dir.path()), 0);

        all[10..].iter().for_each(|entry| segment.append_aborted(entry).expect("added"));
        assert_eq!(segment.aborted().expect("read"), all);

        release(&segment);
        assert_eq!(open_indexes(dir.path()), 0);
    }
}

/// Returns the number of descriptors of transaction indexes in `dir`, including deleted ones.
#[cfg(target_os = "linux")]
fn open_indexes(dir: &std::path::Path) -> usize {
    let dir = dir.canonicalize().expect("the folder exists");
    let descriptors = std::fs::read_dir("/proc/self/fd").expect("a listing").flatten();
    let paths = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok());
    paths.filter(|path| path.starts_with(&dir) && path.to_string_lossy().contains(".txnindex")).count()
}

#[test]
fn entries_of_a_partly_failed_write_are_stored_once() {
    const ENOSPC: i32 = 28;
    let faulty = std::sync::Arc::new(Faulty::new(memory()));
    let dir = std::path::Path::new(DIR);
    let segment = kseg_segment::Segment::create(faulty.clone(), dir, Offset::ZERO, config(4096, 1024), 0);
    let segment = segment.expect("a new segment");
    let all = Vec::from_iter((0..7).map(|n| entry(1, 2 * n, 2 * n + 1, 2 * n + 2)));
    segment.append_aborted(&all[0]).expect("added");

    faulty.inject(Fault::on(Call::Write).role("txnindex").error_after(2 * 34 + 10, ENOSPC));
    segment.append_all_aborted(&all[1..5]).expect("kept in memory");
    assert_eq!(len(&*faulty, 0, FileKind::TxnIndex), Some(3 * 34 + 10));
    assert_eq!(segment.aborted().expect("read"), all[..5]);

    segment.append_all_aborted(&[all[5], all[5]]).expect_err("out of order");
    segment.append_all_aborted(&all[5..]).expect("added");
    assert_eq!(len(&*faulty, 0, FileKind::TxnIndex), Some(7 * 34));
    assert_eq!(segment.aborted().expect("read"), all);
}

#[test]
fn an_entry_of_a_later_version_is_an_error() {
    let (backend, segment) = with_backend();
    segment.append_aborted(&entry(1, 0, 10, 11)).expect("added");
    let mut bytes = contents(&*backend, 0, FileKind::TxnIndex);
    bytes[0] = 1;
    overwrite(&*backend, 0, FileKind::TxnIndex, &bytes);
    assert!(segment.aborted().expect_err("version 256").to_string().contains("found 256"));
}

#[test]
fn markers_must_be_appended_in_order() {
    let (backend, segment) = with_backend();
    segment.append_aborted(&entry(1, 0, 10, 11)).expect("added");
    for last in [10, 9] {
        let refused = segment.append_aborted(&entry(2, 3, last, 11)).expect_err("out of order");
        assert_eq!(refused.kafka_name(), "IllegalArgumentException");
        assert!(refused.to_string().contains("at offset 11 or above"), "{refused}");
    }
    assert_eq!(segment.aborted().expect("read"), [entry(1, 0, 10, 11)]);
    segment.append_aborted(&entry(2, 3, 11, 12)).expect("in order");
    // The last marker offset is not restored on open.
    let dir = std::path::Path::new(DIR);
    let again = kseg_segment::Segment::open(backend, dir, Offset::ZERO, config(4096, 1024), 0, 0)
        .expect("the same segment");
    again.append_aborted(&entry(3, 4, 5, 6)).expect("the first one");
    assert!(again.append_aborted(&entry(3, 4, 5, 6)).is_err());
}

#[test]
fn truncation_keeps_transactions_that_ended_earlier() {
    for (offset, kept) in [(51, 4), (50, 3), (36, 3), (35, 2), (10, 0)] {
        let segment = segment(0, 4096, 1024);
        for n in 0..3 {
            append(&segment, n * 20 + 19, &sized(n * 20, 20, 1, 200));
        }
        let all = [entry(0, 0, 10, 11), entry(1, 5, 15, 13), entry(2, 18, 35, 25), entry(3, 32, 50, 40)];
        for entry in &all {
            segment.append_aborted(entry).expect("added");
        }
        segment.truncate_to(Offset::new(offset), 0).expect("truncated");
        assert_eq!(segment.aborted().expect("read"), all[..kept], "{offset}");
        // The next may end where the log ends now.
        let last = all[..kept].last().map_or(0, |t| t.last_offset.get());
        assert_eq!(segment.append_aborted(&entry(9, 0, last, last)).is_ok(), kept == 0, "{offset}");
        segment.append_aborted(&entry(9, 0, last + 1, last + 2)).expect("in order");
    }
}

#[test]
fn renamed_index_accepts_more_entries() {
    let (backend, segment) = with_backend();
    append(&segment, 0, &sized(0, 1, 1, 100));
    segment.flush(true).expect("there is no index to flush");
    assert_eq!(len(&*backend, 0, FileKind::TxnIndex), None);
    segment.append_aborted(&entry(0, 0, 2, 3)).expect("added");
    segment.rename(Suffix::Swap).expect("renamed");
    segment.append_aborted(&entry(1, 3, 4, 5)).expect("added under the new name");
    assert_eq!(segment.aborted().expect("read"), [entry(0, 0, 2, 3), entry(1, 3, 4, 5)]);
    segment.rename(Suffix::None).expect("renamed back");
    assert_eq!(segment.aborted().expect("read").len(), 2);
}

/// The four entries of Kafka's own test.
fn four() -> [AbortedTransaction; 4] {
    [entry(1, 0, 10, 11), entry(2, 5, 15, 13), entry(3, 18, 35, 25), entry(4, 32, 50, 40)]
}

#[test]
fn out_of_order_entry_error_names_the_file() {
    let (backend, segment) = with_backend();
    segment.append_aborted(&entry(1, 5, 15, 16)).expect("added");
    for last in [15, 10] {
        let refused = segment.append_aborted(&entry(2, 5, last, 16)).expect_err("out of order");
        assert_eq!(refused.kafka_name(), "IllegalArgumentException");
        assert!(refused.to_string().contains(".txnindex"), "{refused}");
    }
    assert_eq!(segment.aborted().expect("read"), [entry(1, 5, 15, 16)]);
    // Only entries added through this instance are compared. After reopening, any first entry is accepted.
    reopen(backend, 0, config(4096, 1024)).append_aborted(&entry(2, 5, 10, 16)).expect("added");
}

#[test]
fn entries_survive_reopening() {
    let (backend, segment) = with_backend();
    for entry in four() {
        segment.append_aborted(&entry).expect("added");
    }
    segment.close().expect("closed");
    let segment = reopen(backend, 0, config(4096, 1024));
    assert_eq!(segment.aborted().expect("read"), four());
    segment.append_aborted(&entry(5, 28, 70, 80)).expect("added");
    assert_eq!(segment.aborted().expect("read"), [&four()[..], &[entry(5, 28, 70, 80)]].concat());
}

#[test]
fn invalid_entries_are_detected_and_replaceable() {
    let sound = |base: i64, end, entries: &[AbortedTransaction]| {
        let segment = segment(base, 4096, 1024);
        for entry in entries {
            segment.append_aborted(entry).expect("added");
        }
        segment.aborted_are_sound(Offset::new(end)).expect("read")
    };
    assert!(sound(0, 51, &four()) && sound(0, 0, &[]));
    assert!(!sound(100, 200, &four()), "below the base");
    assert!(!sound(0, 50, &four()), "after the end");
    assert!(!sound(0, 51, &[entry(1, 20, 10, 11)]), "a marker before its transaction");
    let (backend, segment) = with_backend();
    let bytes = [four()[1].encode(), four()[0].encode()].concat();
    overwrite(&*backend, 0, FileKind::TxnIndex, &bytes);
    assert!(!segment.aborted_are_sound(Offset::new(51)).expect("read"), "decreasing markers");
    overwrite(&*backend, 0, FileKind::TxnIndex, &[1; 34]);
    assert!(!segment.aborted_are_sound(Offset::new(51)).expect("read"), "a later version");
    segment.replace_aborted(&four()).expect("replaced");
    assert!(segment.aborted_are_sound(Offset::new(51)).expect("read"));
    assert_eq!(segment.aborted().expect("read"), four());
    assert!(segment.append_aborted(&four()[3]).is_err(), "appends must follow the last entry");
}

#[test]
fn truncation_uses_the_marker_offset() {
    let (backend, segment) = with_backend();
    for n in 0..6 {
        append(&segment, n * 10 + 9, &sized(n * 10, 10, 1, 200));
    }
    for entry in four() {
        segment.append_aborted(&entry).expect("added");
    }
    for (to, left) in [(51, 4), (50, 3), (0, 0)] {
        segment.truncate_to(Offset::new(to), 0).expect("truncated");
        assert_eq!(segment.aborted().expect("read"), four()[..left], "{to}");
    }
    assert_eq!(len(&*backend, 0, FileKind::TxnIndex), Some(0));
    // A dropped entry can be added again.
    segment.append_aborted(&entry(9, 0, 3, 4)).expect("added");
}

#[test]
fn missing_or_empty_file_is_an_empty_index() {
    let (backend, segment) = with_backend();
    assert!(segment.aborted().expect("no file").is_empty());
    overwrite(&*backend, 0, FileKind::TxnIndex, &[]);
    assert!(segment.aborted().expect("an empty file").is_empty());
    segment.append_aborted(&entry(983_493, 137, 299, 200)).expect("added");
    assert_eq!(segment.aborted().expect("read"), [entry(983_493, 137, 299, 200)]);
    segment.remove().expect("removed");
    assert_eq!(len(&*backend, 0, FileKind::TxnIndex), None);
}

#[test]
fn a_search_of_a_long_index_matches_a_scan() {
    let (_, segment) = with_backend();
    // Every 200th transaction spans those before it.
    let transaction = |n: i64| match n % 200 {
        199 => entry(2, 2 * (n - 199), 2 * n + 1, 2 * n + 2),
        within => entry(1, 2 * n, 2 * n + 1, 2 * (n - within)),
    };
    let all = Vec::from_iter((0..600).map(transaction));
    segment.replace_aborted(&all).expect("written");

    for first in (0..1210).step_by(7) {
        let offsets = Offset::new(first)..Offset::new(first + 5);
        let mut expected = Vec::new();
        let is_complete = AbortedTransaction::collect(all.clone(), offsets.start, offsets.end, &mut expected);

        let mut found = Vec::new();
        assert_eq!(
            segment.collect_aborted(offsets.start, offsets.end, &mut found).expect("read"),
            is_complete
        );
        assert_eq!(found, expected, "{first}");
    }
}

#[test]
fn zeroed_entries_hide_no_others_from_a_search() {
    let (backend, segment) = with_backend();
    let all = Vec::from_iter((0..600).map(|n| entry(1, 2 * n, 2 * n + 1, 2 * n + 2)));
    segment.replace_aborted(&all).expect("written");
    let mut bytes = contents(&*backend, 0, FileKind::TxnIndex);
    bytes[295 * AbortedTransaction::LEN..][..512].fill(0);
    overwrite(&*backend, 0, FileKind::TxnIndex, &bytes);

    let mut found = Vec::new();
    segment.collect_aborted(Offset::new(20), Offset::new(22), &mut found).expect("read");
    assert_eq!(found, [all[10]]);
}
