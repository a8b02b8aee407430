use std::sync::Arc;

use kseg_format::{BatchMut, Offset};
use kseg_io_backends::{Call, Metered};
use kseg_segment::{CutReason, FileKind, Overflow, Recovered, Segment, SegmentConfig};

use crate::support::*;

/// Recovers a segment with these bytes as its `.log` file.
fn recovered(base: i64, log: &[u8], config: SegmentConfig) -> (Segment, Recovered) {
    let backend = memory();
    overwrite(&*backend, base, FileKind::Log, log);
    let segment = reopen(backend, base, config);
    let recovered = segment.recover(&mut |_, _| {}).expect("a recovery");
    (segment, recovered)
}

fn ten() -> Vec<u8> {
    log_of(0..10, 100)
}

#[test]
fn recovery_keeps_the_batches_before_the_corruption() {
    for k in 0..10usize {
        for within in [0, 1, 12, 17, 30, 61, 99] {
            let mut log = ten();
            let from = k * 100 + within;
            for byte in &mut log[from..] {
                *byte = 0xab;
            }
            let (segment, recovered) = recovered(0, &log, config(150, 1024));
            // A changed base offset is not under the checksum, and 0xab.. is negative: offsets decrease.
            assert_eq!(recovered.valid_bytes as usize, k * 100, "junk at {from}");
            assert_eq!(recovered.next_offset.get(), k as i64);
            let cut = recovered.cut.expect("a cut");
            assert_eq!((cut.position, cut.len), (k as u64 * 100, 1000 - k as u64 * 100));
            assert_eq!(segment.size() as usize, k * 100);
        }
    }
}

#[test]
fn truncated_bytes_are_saved_to_a_cut_file() {
    let backend = memory();
    let mut log = ten();
    log[450] ^= 1;
    overwrite(&*backend, 0, FileKind::Log, &log);
    let segment = reopen(backend.clone(), 0, config(4096, 1024));
    let cut = segment.recover(&mut |_, _| {}).expect("a recovery").cut.expect("a cut");
    assert!(matches!(cut.reason, CutReason::Corrupt(_)), "{cut}");
    assert!(cut.to_string().contains("00000000000000000000.log"), "{cut}");
    let kept = cut.kept.expect("kept");
    assert_eq!(kept.file_name().and_then(|n| n.to_str()), Some("00000000000000000000.log.cut"));
    assert_eq!(backend.names().read(&kept, 1 << 20).expect("read"), Some(log[400..].to_vec()));
    // A second `.cut` file does not overwrite the first.
    overwrite(&*backend, 0, FileKind::Log, &log[..450]);
    let again = reopen(backend, 0, config(4096, 1024)).recover(&mut |_, _| {}).expect("a recovery");
    let cut = again.cut.expect("a cut");
    assert!(matches!(cut.reason, CutReason::TornTail));
    assert_eq!(cut.kept.and_then(|k| k.extension().map(|e| e.to_os_string())), Some("1".into()));
}

#[test]
fn trailing_zeros_are_truncated_without_a_cut_file() {
    let mut log = ten();
    log.resize(5000, 0);
    let (segment, recovered) = recovered(0, &log, config(4096, 1024));
    let cut = recovered.cut.expect("a cut");
    assert!(matches!(cut.reason, CutReason::ZeroTail), "{cut}");
    assert_eq!((segment.size(), cut.kept), (1000, None));
}

#[test]
fn rebuilt_indexes_match_the_originals() {
    let backend = memory();
    let dir = std::path::Path::new(DIR);
    let segment = Segment::create(backend.clone(), dir, Offset::ZERO, config(4096, 1024), 0).expect("new");
    for n in 0..12 {
        append(&segment, n * 10 + 9, &sized(n * 10, 10, 100 + n, 1000));
    }
    segment.close().expect("closed");
    let files =
        || (contents(&*backend, 0, FileKind::OffsetIndex), contents(&*backend, 0, FileKind::TimeIndex));
    let written = files();
    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        assert!(backend.names().remove(&path(0, kind)).expect("removed"));
    }
    let segment = reopen(backend.clone(), 0, config(4096, 1024));
    let recovered = segment.recover(&mut |_, _| {}).expect("a recovery");
    assert!(recovered.cut.is_none());
    assert_eq!(offset_entries(&segment), [(59, 5000), (109, 10000)]);
    assert_eq!(files(), written);
    assert_eq!(
        (position_of(&segment, 55), position_of(&segment, 59), position_of(&segment, 60)),
        (Some(5000), Some(5000), Some(6000))
    );
}

#[test]
fn recovery_truncates_at_a_decreasing_offset() {
    let bytes =
        |offsets: &[i64]| offsets.iter().flat_map(|&o| sized(o, 1, 1, 69).to_vec()).collect::<Vec<_>>();
    let (segment, recovered) = recovered(0, &bytes(&[0, 1, 2, 0, 1, 2]), config(0, 1024));
    assert_eq!((segment.size(), recovered.next_offset.get()), (3 * 69, 3));
    assert!(matches!(recovered.cut.expect("a cut").reason, CutReason::OffsetsGoBack { .. }));
    let (segment, recovered) = self::recovered(10, &bytes(&[10, 3, 11]), config(4096, 1024));
    assert_eq!((segment.size(), recovered.next_offset.get()), (69, 11));
}

#[test]
fn corrupt_base_offset_is_distinguished_from_overflow() {
    const M: i64 = i32::MAX as i64;
    let mut log = ten();
    let mut batch = BatchMut::parse(&mut log[300..400]).expect("a batch");
    batch.set_base_offset(Offset::new(1 << 40)).expect("set");
    let (segment, recovered) = recovered(0, &log, config(4096, 1024));
    assert_eq!((segment.size(), recovered.next_offset.get()), (300, 3));

    let backend = memory();
    let overflowing: Vec<u8> =
        [0, M, M + 1, M + 2].iter().flat_map(|&o| sized(o, 1, 1, 69).to_vec()).collect();
    overwrite(&*backend, 0, FileKind::Log, &overflowing);
    let refused =
        reopen(backend.clone(), 0, config(4096, 1024)).recover(&mut |_, _| {}).expect_err("to be split");
    assert_eq!(refused.kafka_name(), "LogSegmentOffsetOverflowException");
    assert_eq!(contents(&*backend, 0, FileKind::Log), overflowing);
}

#[test]
fn tail_recovery_checks_only_the_framing() {
    let backend = memory();
    let mut log = ten();
    log[950] ^= 1; // under the checksum of the last batch
    log.extend_from_slice(&sized(10, 1, 1, 100)[..93]);
    overwrite(&*backend, 0, FileKind::Log, &log);
    let segment = reopen(backend, 0, config(4096, 1024));
    let recovered = segment.recover_tail().expect("a recovery");
    assert_eq!((recovered.next_offset.get(), segment.size()), (10, 1000));
    assert!(matches!(recovered.cut.expect("a cut").reason, CutReason::TornTail));
}

#[test]
fn index_rebuild_leaves_nothing_of_the_old_contents() {
    let backend = memory();
    overwrite(&*backend, 0, FileKind::Log, &ten());
    let kinds = [FileKind::OffsetIndex, FileKind::TimeIndex];
    reopen(backend.clone(), 0, config(300, 1020)).recover(&mut |_, _| {}).expect("a recovery");
    let expected = kinds.map(|kind| contents(&*backend, 0, kind));
    assert_eq!(expected[0].len(), 2 * 8);

    for old in [0, 3, 600, 5000] {
        for kind in kinds {
            overwrite(&*backend, 0, kind, &vec![0xee; old]);
        }
        let segment = reopen(backend.clone(), 0, config(300, 1020));
        assert!(segment.recover(&mut |_, _| {}).expect("a recovery").cut.is_none());
        assert_eq!(kinds.map(|kind| contents(&*backend, 0, kind)), expected, "{old} bytes");
    }
}

#[test]
fn recovery_visits_every_valid_batch_once() {
    let backend = memory();
    overwrite(&*backend, 0, FileKind::Log, &ten());
    let mut seen = Vec::new();
    let segment = reopen(backend, 0, config(4096, 1024));
    segment
        .recover(&mut |position, batch| seen.push((position, batch.header().last_offset().get())))
        .expect("a recovery");
    assert_eq!(seen, (0..10).map(|n| (n as u64 * 100, n)).collect::<Vec<_>>());
}

#[test]
fn largest_timestamp_lookup_returns_the_exact_record() {
    let segment = segment(0, 4096, 1024);
    append(&segment, 2, &batch(0, &[Some(0), Some(2), Some(1)], None));
    let found = segment.find_largest_timestamp().expect("a lookup").expect("a record");
    assert_eq!((found.timestamp.map(|t| t.get()), found.offset.get()), (Some(2), 1));
    assert_eq!(at_time(&segment, 2, 0), Some((2, 1)));
}

#[test]
fn recovery_reports_no_damage_in_an_intact_file() {
    for log in [Vec::new(), ten()] {
        let checked =
            with_log(memory(), &log, config(4096, 1024)).check(None, None, Overflow::Refuse, &mut |_, _| {});
        let checked = checked.expect("a check");
        assert!(checked.damage.is_none() && checked.valid_bytes == log.len() as u64, "{checked:?}");
    }
}

#[test]
fn distant_offset_is_corrupt_unless_the_next_batch_exceeds_it() {
    const FAR: i64 = 1 << 40;
    let damage = |offsets: &[i64]| {
        let segment = with_log(memory(), &log_of(offsets.iter().copied(), 100), config(4096, 1024));
        let checked = segment.check(None, None, Overflow::Cut, &mut |_, _| {}).expect("a check");
        assert_eq!(checked.valid_bytes, 200);
        checked.damage.expect("damage")
    };
    assert!(matches!(damage(&[0, 1, FAR, 3]), CutReason::OffsetsGoBack { .. }));
    assert!(matches!(damage(&[0, 1, FAR, FAR]), CutReason::OffsetsGoBack { .. }));
    assert!(matches!(damage(&[0, 1, FAR, FAR + 1]), CutReason::TooFar { .. }));
    assert!(matches!(damage(&[0, 1, FAR]), CutReason::TooFar { .. }));
}

#[test]
fn check_syncs_the_file_only_if_it_has_unsynced_batches() {
    let syncs = |unsynced| {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("00000000000000000000.log"), ten()).expect("written");
        let metered = Arc::new(Metered::new(kseg_io_backends::open("std").expect("std")));
        let segment = Segment::open(metered.clone(), dir.path(), Offset::ZERO, config(4096, 1024), 0, 1000);
        let mut visited = 0;
        let checked = segment
            .expect("a segment")
            .check(None, Some(Offset::new(unsynced)), Overflow::Refuse, &mut |_, _| visited += 1)
            .expect("a check");
        assert_eq!((checked.valid_bytes, visited), (1000, 10));
        metered.calls(Call::Flush, "log").calls > 0
    };
    assert_eq!([0, 9, 10].map(syncs), [true, true, false]);
}

#[test]
fn unexpected_end_offset_makes_every_batch_get_verified() {
    let is_as_left = |log: &[u8], end| {
        with_log(memory(), log, config(4096, 1024)).is_as_left(Some(Offset::new(end))).expect("a check")
    };
    let bad_checksum = patched(&ten(), 450, &[0xab]);
    assert!(is_as_left(&bad_checksum, 10), "the quick check verifies no checksum");
    assert!(is_as_left(&ten(), 11));
    for (damage, log) in [
        ("checksum", bad_checksum),
        ("magic", patched(&ten(), 400 + MAGIC, &[9])),
        ("torn tail", ten()[..999].to_vec()),
        ("repeated offset", log_of([0, 1, 1, 3], 100)),
        ("distant offset", log_of([0, 1, 1 << 40], 100)),
    ] {
        assert!(!is_as_left(&log, 11), "{damage}");
    }
}

#[test]
fn quick_check_without_an_end_offset_needs_an_ordered_tail() {
    // Only the full check notices the wrong checksum, so the result shows which check decided.
    let passes = |offsets: [i64; 4], index: &[(i64, u32)]| {
        let backend = memory();
        write_offset_index(&*backend, index);
        let log = patched(&log_of(offsets, 100), 50, &[0xab]);
        with_log(backend, &log, config(4096, 1024)).is_as_left(None).expect("a check")
    };
    assert!(passes([1, 2, 3, 4], &[]));
    assert!(!passes([1, 2, 2, 4], &[]));
    assert!(passes([1, 2, 3, 4], &[(4, 300)]));
    // Older Kafka versions index a multi-batch append by its last offset and its first position.
    assert!(passes([1, 2, 3, 4], &[(3, 100)]));
    assert!(!passes([1, 2, 3, 4], &[(5, 300)]), "no batch ends at the entry's offset");
}

#[test]
fn recovery_truncates_a_batch_that_ends_before_it_starts() {
    // The checksum is at byte 17 of a batch. It covers the bytes from 21 on, and the last offset delta is at 23.
    let log = patched(&log_of([0, 5], 100), 100 + 23, &(-1_i32).to_be_bytes());
    let log = patched(&log, 100 + 17, &kseg_format::crc32c_append(0, &log[100 + 21..]).to_be_bytes());
    let (segment, recovered) = recovered(0, &log, config(4096, 1024));
    let reason = recovered.cut.expect("a cut").reason;
    assert!(matches!(reason, CutReason::OffsetsGoBack { found, .. } if found.get() == 4), "{reason}");
    assert_eq!(segment.size(), 100);
}
