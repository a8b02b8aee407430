//! Validation of the index files when they are opened, and the entries that a rebuild writes.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Metered};
use kseg_segment::{Error, FileKind, Segment, SegmentConfig};

use crate::support::*;

const REBUILT_OFFSETS: [(i64, u32); 2] = [(10, 5000), (20, 10_000)];
const REBUILT_TIMES: [(i64, i64); 3] = [(105, 10), (110, 20), (111, 22)];

/// Opens twelve batches of 1000 bytes at the even offsets, with the given index entries.
fn with_indexes(backend: Arc<dyn Backend>, offsets: &[(i64, u32)], times: &[(i64, i64)]) -> Segment {
    write_offset_index(&*backend, offsets);
    write_time_index(&*backend, times);
    with_log(backend, &log_of((0..24).step_by(2), 1000), config(4096, 1024))
}

#[test]
fn valid_indexes_are_kept_even_if_a_rebuild_would_differ() {
    for (case, offsets) in [
        ("empty", &[][..]),
        ("another interval", &[(6, 3000)]),
        ("a multi-batch append of an older Kafka, indexed by its first position", &[(6, 1000)]),
    ] {
        let segment = with_indexes(memory(), offsets, &[(111, 22)]);
        assert_eq!(
            (time_entries(&segment), offset_entries(&segment)),
            (vec![(111, 22)], offsets.to_vec()),
            "{case}"
        );
    }
}

#[test]
fn invalid_offset_index_is_rebuilt_when_it_is_opened() {
    for (problem, offsets) in [
        ("unordered", &[(6, 3000), (4, 2000)][..]),
        ("the batch has a later offset", &[(6, 4000)]),
        ("inside a batch", &[(6, 3500)]),
        ("too close to the end for a header", &[(6, 11_990)]),
        ("at the end of the file", &[(6, 12_000)]),
    ] {
        let segment = with_indexes(memory(), offsets, &REBUILT_TIMES);
        assert_eq!(offset_entries(&segment), REBUILT_OFFSETS, "{problem}");
    }
}

#[test]
fn invalid_time_index_is_rebuilt_when_it_is_opened() {
    for (problem, times) in [
        ("unordered", &[(112, 10), (111, 22)][..]),
        ("no batch ends at the offset", &[(111, 21)]),
        ("the batch has another timestamp", &[(112, 22)]),
        ("ends early", &[(105, 10)]),
        ("empty", &[]),
    ] {
        let segment = with_indexes(memory(), &REBUILT_OFFSETS, times);
        assert_eq!(time_entries(&segment), REBUILT_TIMES, "{problem}");
    }
}

#[test]
fn empty_time_index_is_valid_for_batches_without_timestamps() {
    let backend = memory();
    write_offset_index(&*backend, &[]);
    write_time_index(&*backend, &[]);
    let log: Vec<u8> = (0..3).flat_map(|offset| batch(offset, &[None], None)).collect();
    let segment = with_log(backend, &log, config(0, 1024));
    assert_eq!((time_entries(&segment), offset_entries(&segment)), (vec![], vec![]));
}

#[test]
fn new_segment_does_not_rebuild_its_empty_indexes() {
    let metered = Arc::new(Metered::new(memory()));
    let segment = Segment::create(metered.clone(), Path::new(DIR), Offset::ZERO, config(4096, 1024), 0);
    segment.expect("a new segment").open_indexes().expect("opened");
    // Creating a file sets its length once, and a rebuild would set it again.
    assert_eq!(["index", "timeindex"].map(|role| metered.calls(Call::SetLen, role).calls), [1, 1]);
}

#[test]
fn index_is_validated_again_after_a_failed_read() {
    for times in [&[][..], &[(105, 10)]] {
        let faulty = Arc::new(Faulty::new(memory()));
        let segment = with_indexes(faulty.clone(), &[(6, 4000)], times);
        faulty.inject(Fault::on(Call::Read).role("log").always());
        assert!(matches!(segment.offset_entries(), Err(Error::Io(_))));
        assert!(matches!(segment.time_entries(), Err(Error::Io(_))));
        faulty.clear();
        assert_eq!(
            (offset_entries(&segment), time_entries(&segment)),
            (REBUILT_OFFSETS.into(), REBUILT_TIMES.into())
        );
    }
}

#[test]
fn index_sizes_count_only_the_entries_in_use() {
    let segment = segment(0, 4096, 1024);
    append_twelve_batches(&segment);
    assert_eq!(segment.index_sizes().expect("the sizes"), (2 * 8, 2 * 12));
}

/// Rebuilds the indexes of batches of 100 bytes with an entry for each batch, and returns the numbers of the batches in the
/// offset index and in the time index.
fn indexed_batches(log: &[u8]) -> (Vec<i64>, Vec<i64>) {
    let segment = with_log(memory(), log, config(0, 1024));
    segment.rebuild_indexes().expect("rebuilt");
    (
        offset_entries(&segment).iter().map(|&(_, position)| i64::from(position) / 100).collect(),
        time_entries(&segment).iter().map(|&(time, _)| time - 100).collect(),
    )
}

#[test]
fn rebuild_leaves_out_batches_with_corrupt_offsets() {
    for (problem, offsets, batch_numbers) in [
        ("too high", &[0, 1, 900, 3, 4][..], &[1, 3, 4][..]),
        ("out of range", &[0, 1, 1 << 40, 3], &[1, 3]),
        ("last out of range", &[0, 1, 1 << 40], &[1]),
        ("first out of range", &[1 << 40, 0, 1], &[1, 2]),
        ("too low", &[0, 5, 10, 7, 11], &[1, 2, 4]),
        ("two below an indexed offset", &[0, 5, 10, 2, 3, 11], &[1, 2, 5]),
        ("too high, then equal to an indexed offset", &[0, 5, 10, 5, 6, 7], &[1, 4, 5]),
        ("repeated", &[0, 5, 10, 10, 11], &[1, 2, 4]),
        ("too high, then repeated", &[0, 5, 900, 7, 7, 8], &[1, 3, 5]),
        ("two too high", &[0, 5, 900, 800, 7, 8], &[1, 4, 5]),
    ] {
        let (in_offset_index, in_time_index) = indexed_batches(&log_of(offsets.iter().copied(), 100));
        assert_eq!([in_offset_index, in_time_index], [batch_numbers; 2], "{problem}");
    }
}

#[test]
fn rebuild_indexes_only_the_time_of_a_conflicting_last_batch() {
    assert_eq!(indexed_batches(&log_of([0, 5, 10, 7], 100)), (vec![1], vec![1, 3]));
}

#[test]
fn rebuild_skips_a_malformed_batch_if_its_length_is_valid() {
    let log = log_of(0..5, 100);
    assert_eq!(indexed_batches(&patched(&log, 200 + MAGIC, &[9])).0, [1, 3, 4]);
    assert_eq!(indexed_batches(&patched(&log, 200 + LENGTH, &[0; 4])).0, [1]);
}

#[test]
fn rebuild_writes_the_same_entries_as_appends() {
    // Repeated and falling timestamps, an interval that batches meet exactly, and indexes that fill up.
    for (interval, index_size_max) in [(0, 1024), (200, 1024), (0, 36)] {
        let segment = segment(0, interval, index_size_max);
        for (offset, time) in (0..).zip([1, 3, 3, 2, 4, 4, 5, 6, 6, 1]) {
            append(&segment, offset, &sized(offset, 1, time, 100));
        }
        segment.seal().expect("sealed");
        let appended = (offset_entries(&segment), time_entries(&segment));
        segment.rebuild_indexes().expect("rebuilt");
        assert_eq!(
            (offset_entries(&segment), time_entries(&segment)),
            appended,
            "{interval}, {index_size_max}"
        );
    }
}

#[test]
fn rebuild_trims_the_indexes_only_of_a_sealed_segment() {
    let backend = memory();
    let segment = with_indexes(backend.clone(), &[], &[]);
    let lengths = || {
        segment.rebuild_indexes().expect("rebuilt");
        [FileKind::OffsetIndex, FileKind::TimeIndex].map(|kind| len(&*backend, 0, kind))
    };
    assert_eq!(lengths(), [Some(2 * 8), Some(3 * 12)]);
    segment.activate().expect("active");
    assert_eq!(lengths(), [Some(1024), Some(1024 / 12 * 12)]);
}

#[test]
fn lean_rebuild_leaves_no_unused_space() {
    let backend = memory();
    let segment = lean(backend.clone(), 4096);
    append_twelve_batches(&segment);
    segment.rebuild_indexes().expect("rebuilt");
    let lengths = [FileKind::OffsetIndex, FileKind::TimeIndex].map(|kind| len(&*backend, 0, kind));
    assert_eq!(lengths, [Some(2 * 8), Some(3 * 12)]);
}

fn lean(backend: Arc<dyn Backend>, interval: u32) -> Segment {
    let segment = Segment::create(
        backend,
        Path::new(DIR),
        Offset::ZERO,
        SegmentConfig { is_lean: true, ..config(interval, 1 << 20) },
        0,
    );
    segment.expect("a new segment")
}

#[test]
fn lean_indexes_grow_with_their_entries() {
    let segment = lean(memory(), 0);
    (0..1200).for_each(|n| append(&segment, n, &sized(n, 1, n, 69)));
    assert_eq!(segment.index_sizes().expect("the sizes"), (1199 * 8, 1199 * 12));
}

#[test]
fn lean_index_that_was_deleted_is_rebuilt_when_it_must_grow() {
    let backend = memory();
    let segment = lean(backend.clone(), 0);
    append(&segment, 0, &sized(0, 1, 0, 69));
    assert!(backend.names().remove(&path(0, FileKind::TimeIndex)).expect("removed"));
    segment.append(Offset::new(1199), log_of(1..1200, 69).into()).expect("an append");
    // Offset 1 has the timestamp 100, so offset 601 has 700.
    assert_eq!((offset_entries(&segment).len(), at_time(&segment, 700, 0)), (1199, Some((700, 601))));
    assert!(len(&*backend, 0, FileKind::TimeIndex) >= Some(1199 * 12));
}
