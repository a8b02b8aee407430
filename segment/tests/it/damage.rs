//! Lookups return correct results even if an index file is corrupt.

use std::sync::Arc;

use kseg_format::{Codec, Magic, Offset};
use kseg_io_backends::{Backend, Call, Metered, Moment, Watched};
use kseg_segment::{Error, FileKind, Segment};
use parking_lot::Mutex;
use proptest::prelude::*;

use crate::sample;
use crate::support::*;

/// A sealed segment of twelve batches of 1000 bytes, closed.
fn closed() -> Arc<dyn Backend> {
    let backend = memory();
    let dir = std::path::Path::new(DIR);
    let segment = Segment::create(backend.clone(), dir, Offset::ZERO, config(4096, 1024), 0).expect("new");
    append_twelve_batches(&segment);
    segment.seal().expect("sealed");
    segment.close().expect("closed");
    backend
}

fn assert_lookups_are_correct(segment: &Segment) {
    for n in 0..12i64 {
        assert_eq!(position_of(segment, n), Some(n as u64 * 1000), "offset {n}");
        assert_eq!(at_time(segment, 100 + n, 0), Some((100 + n, n)), "time {}", 100 + n);
    }
    assert_eq!((position_of(segment, 12), at_time(segment, 112, 0)), (None, None));
}

#[test]
fn corrupt_indexes_are_rebuilt() {
    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        for junk in [vec![0xff; 48], vec![0; 48], vec![1; 16], Vec::new(), vec![0; 10_485_760], vec![7; 3]] {
            let backend = closed();
            overwrite(&*backend, 0, kind, &junk);
            let segment = reopen(backend, 0, config(4096, 1024));
            assert_lookups_are_correct(&segment);
            // An empty offset index is valid, although slow, and is kept.
            if kind == FileKind::TimeIndex || !junk.is_empty() {
                assert_eq!(
                    offset_entries(&segment),
                    [(5, 5000), (10, 10000)],
                    "{kind:?} with {} bytes",
                    junk.len()
                );
            }
            assert_eq!(time_entries(&segment), [(105, 5), (110, 10), (111, 11)]);
        }
    }
}

#[test]
fn a_missing_index_is_rebuilt_at_its_first_use() {
    for kind in [FileKind::OffsetIndex, FileKind::TimeIndex] {
        let backend = closed();
        assert!(backend.names().remove(&path(0, kind)).expect("removed"));
        let segment = reopen(backend, 0, config(4096, 1024));
        assert_lookups_are_correct(&segment);
        assert_eq!(time_entries(&segment), [(105, 5), (110, 10), (111, 11)]);
    }
}

#[test]
fn padded_index_is_not_mistaken_for_a_full_one() {
    let backend = memory();
    let dir = std::path::Path::new(DIR);
    let config = kseg_segment::SegmentConfig::default();
    let segment = Segment::create(backend.clone(), dir, Offset::ZERO, config.clone(), 0).expect("new");
    for n in 0..3 {
        append(&segment, n, &sized(n, 1, 100 + n, 1000));
    }
    segment.abandon();
    assert_eq!(len(&*backend, 0, FileKind::OffsetIndex), Some(10_485_760));
    let segment = reopen(backend.clone(), 0, config);
    segment.activate().expect("active");
    assert_eq!(offset_entries(&segment), []);
    append(&segment, 3, &sized(3, 1, 103, 1000));
    segment.seal().expect("sealed");
    // A rebuilt time index ends with the largest time, as after Kafka's recovery; the roll adds that of the append.
    assert_eq!(time_entries(&segment), [(102, 2), (103, 3)]);
    assert_eq!(
        (len(&*backend, 0, FileKind::OffsetIndex), len(&*backend, 0, FileKind::TimeIndex)),
        (Some(0), Some(24))
    );
}

#[test]
fn partial_index_entry_is_never_read() {
    let backend = closed();
    let mut offsets = contents(&*backend, 0, FileKind::OffsetIndex);
    offsets.extend_from_slice(&[1, 2, 3, 4]);
    let mut times = contents(&*backend, 0, FileKind::TimeIndex);
    times.push(9);
    overwrite(&*backend, 0, FileKind::OffsetIndex, &offsets);
    overwrite(&*backend, 0, FileKind::TimeIndex, &times);
    let segment = reopen(backend.clone(), 0, config(4096, 1024));
    assert_lookups_are_correct(&segment);
    segment.activate().expect("active");
    for n in 12..18 {
        append(&segment, n, &sized(n, 1, 100 + n, 1000));
    }
    segment.seal().expect("sealed");
    assert_eq!(offset_entries(&segment)[..2], [(5, 5000), (10, 10000)]);
    assert_eq!(len(&*backend, 0, FileKind::OffsetIndex).map(|l| l % 8), Some(0));
    assert_eq!(len(&*backend, 0, FileKind::TimeIndex).map(|l| l % 12), Some(0));
}

#[test]
fn opening_and_closing_leaves_indexes_unchanged() {
    let backend = closed();
    let files =
        || (contents(&*backend, 0, FileKind::OffsetIndex), contents(&*backend, 0, FileKind::TimeIndex));
    let before = files();
    for _ in 0..5 {
        let segment = reopen(backend.clone(), 0, config(4096, 1024));
        segment.activate().expect("active");
        assert_eq!(position_of(&segment, 7), Some(7000));
        segment.close().expect("closed");
        assert_eq!(files(), before);
    }
    let segment = reopen(backend.clone(), 0, config(4096, 1024));
    segment.activate().expect("active");
    append(&segment, 12, &sized(12, 1, 112, 1000));
    segment.close().expect("closed");
    assert_eq!(len(&*backend, 0, FileKind::TimeIndex), Some(48));
}

proptest! {
    #![proptest_config(sample::property_config!(64))]

    /// One changed byte anywhere in either index.
    #[test]
    fn a_flipped_byte_in_an_index_changes_no_answer(at in 0..52usize, with in 1..=255u8) {
        let backend = closed();
        let (kind, at) = if at < 16 { (FileKind::OffsetIndex, at) } else { (FileKind::TimeIndex, at - 16) };
        let mut bytes = contents(&*backend, 0, kind);
        bytes[at] ^= with;
        overwrite(&*backend, 0, kind, &bytes);
        assert_lookups_are_correct(&reopen(backend, 0, config(4096, 1024)));
    }

    /// Arbitrary bytes in both indexes.
    #[test]
    fn arbitrary_indexes_change_no_answer(
        offsets in prop::collection::vec(any::<u8>(), 0..64),
        times in prop::collection::vec(any::<u8>(), 0..96),
    ) {
        let backend = closed();
        overwrite(&*backend, 0, FileKind::OffsetIndex, &offsets);
        overwrite(&*backend, 0, FileKind::TimeIndex, &times);
        assert_lookups_are_correct(&reopen(backend, 0, config(4096, 1024)));
    }

    /// Arbitrary bytes as a log: recovery ends, keeps only good batches and never panics.
    #[test]
    fn arbitrary_logs_are_recovered(log in prop::collection::vec(any::<u8>(), 0..600), good in 0..3usize) {
        let backend = memory();
        let mut bytes: Vec<u8> = (0..good as i64).flat_map(|n| sized(n, 1, 1, 69).to_vec()).collect();
        bytes.extend_from_slice(&log);
        overwrite(&*backend, 0, FileKind::Log, &bytes);
        let segment = reopen(backend, 0, config(0, 1024));
        let recovered = segment.recover(&mut |_, _| {}).expect("a recovery");
        prop_assert!(recovered.valid_bytes >= good as u64 * 69);
        prop_assert_eq!(segment.size(), recovered.valid_bytes);
        let _ = segment.next_offset();
        let _ = segment.translate(Offset::ZERO);
    }
}

#[test]
fn batch_extending_past_the_segment_is_corrupt() {
    let backend = closed();
    let mut log = contents(&*backend, 0, FileKind::Log);
    log[3000 + 8..3000 + 12].copy_from_slice(&0x7fff_0000_i32.to_be_bytes());
    overwrite(&*backend, 0, FileKind::Log, &log);
    let segment = reopen(backend, 0, config(4096, 1024));
    assert_eq!(position_of(&segment, 2), Some(2000));
    for offset in [3, 4] {
        let damaged = segment.translate(Offset::new(offset)).expect_err("a damaged length");
        assert_eq!(damaged.kafka_name(), "CorruptRecordException");
        assert!(damaged.to_string().contains("position 3000"), "{damaged}");
        assert!(damaged.to_string().contains("found 9000 bytes"), "{damaged}");
    }
    // From the next index entry on the segment can be read.
    assert_eq!(position_of(&segment, 5), Some(5000));
}

#[test]
fn bounded_read_checks_offsets_only_before_its_end() {
    let backend = closed();
    let mut log = contents(&*backend, 0, FileKind::Log);
    // The checksum does not cover the base offset.
    log[1000..1008].copy_from_slice(&900_i64.to_be_bytes());
    overwrite(&*backend, 0, FileKind::Log, &log);
    let segment = reopen(backend, 0, config(4096, 1024));
    let read = |end| segment.read_before(Offset::new(1), 1000, Some(end), true, Some(Offset::new(12)));
    let damaged = read(12_000).expect_err("an offset above the limit");
    assert!(damaged.to_string().contains("position 1000"), "{damaged}");
    // A batch at the end position may have been appended after the limit was determined.
    assert!(read(1000).expect("a read").expect("a batch").region.is_empty());
}

#[test]
fn bounded_read_names_the_offset_field_that_is_out_of_range() {
    let refusal = |log: &[u8]| {
        let segment = with_log(memory(), log, config(4096, 1024));
        let read =
            segment.read_before(Offset::new(3), 1000, Some(segment.size()), true, Some(Offset::new(4)));
        read.expect_err("an offset out of range").to_string()
    };
    for (log, field) in [
        (log_of([0, 1, 1, 3], 100), "base offset"),
        (log_of([0, 1, 4], 100), "base offset"),
        ([log_of([0, 1], 100), sized(2, 3, 1, 100).to_vec()].concat(), "last offset"),
        (
            [log_of([0, 1], 100), messages(Magic::V1, Codec::Gzip, &[(0, 1), (1, 1)]).to_vec()].concat(),
            "last offset",
        ),
    ] {
        let message = refusal(&log);
        assert!(message.contains(field) && message.contains("position 200"), "{message}");
    }
}

/// Opens a segment whose offset index has the wrong entry `(5, position)`, which the check on opening misses.
fn with_wrong_entry(log: &[u8], position: u32) -> Segment {
    let backend = memory();
    write_offset_index(&*backend, &[(5, position), (10, 10_000)]);
    let segment = with_log(backend, log, config(4096, 1024));
    assert_eq!(offset_entries(&segment), [(5, position), (10, 10_000)]);
    segment
}

#[test]
fn wrong_offset_entry_is_repaired_by_the_lookup_that_uses_it() {
    let log = log_of(0..12, 1000);
    // A record's value can hold the header of a batch.
    let header = &sized(3, 1, 1, 100)[..61];
    let too_long = patched(header, LENGTH, &50_000_i32.to_be_bytes());
    for (target, log, position) in [
        ("a later batch", log.clone(), 7000),
        ("no header", log.clone(), 4500),
        ("a header inside a value", patched(&log, 4500, header), 4500),
        ("a header that extends past the segment", patched(&log, 4500, &too_long), 4500),
    ] {
        let segment = with_wrong_entry(&log, position);
        assert_eq!(position_of(&segment, 6), Some(6000), "{target}");
        assert_eq!(offset_entries(&segment), [(5, 5000), (10, 10_000)], "{target}");
    }
}

#[test]
fn wrong_entry_for_a_large_batch_does_not_skip_the_batch() {
    let backend = memory();
    write_offset_index(&*backend, &[(2, 10_000), (3, 30_000)]);
    let segment = with_log(backend, &log_of([0, 1, 2, 3], 10_000), config(4096, 1024));
    assert_eq!(position_of(&segment, 1), Some(10_000));
    let backend = memory();
    write_offset_index(&*backend, &[(6, 10_000), (7, 30_000)]);
    let segment = with_log(backend, &log_of([0, 1, 5, 7], 10_000), config(4096, 1024));
    assert_eq!(position_of(&segment, 4), Some(20_000));
}

#[test]
fn corrupt_batch_is_reported_and_leaves_the_index_alone() {
    let bad_magic = |at: usize| patched(&log_of(0..12, 1000), at + MAGIC, &[9]);
    for (log, offset, damaged_at) in [
        (bad_magic(2000), 3, 2000),
        (bad_magic(7000), 8, 7000),
        (patched(&bad_magic(7000), 2000 + MAGIC, &[9]), 8, 7000),
    ] {
        // A rebuild would move the entry to position 5000.
        let segment = with_wrong_entry(&log, 4000);
        let error = segment.translate(Offset::new(offset)).expect_err("a corrupt batch");
        assert!(matches!(error, Error::Corrupt { position, .. } if position == damaged_at), "{error}");
        assert_eq!(offset_entries(&segment), [(5, 4000), (10, 10_000)]);
    }
}

#[test]
fn lookup_scans_from_the_start_if_the_rebuilt_index_fails_too() {
    let files = closed();
    // For each read of the `.log` file: whether the indexed batch at position 5000 is corrupt.
    let script = Arc::new(Mutex::new(Vec::new()));
    let watched = Watched::new(files.clone(), {
        let (script, log) = (script.clone(), path(0, FileKind::Log));
        move |moment, call, path| {
            if (moment, call, path) == (Moment::Before, Call::Read, &log) {
                let magic = if script.lock().pop() == Some(true) { 99 } else { 2 };
                overwrite(&*files, 0, FileKind::Log, &patched(&log_of(0..12, 1000), 5000 + MAGIC, &[magic]));
            }
        }
    });
    let metered = Arc::new(Metered::new(Arc::new(watched)));
    let segment = reopen(metered.clone(), 0, config(4096, 1024));
    segment.open_indexes().expect("opened");
    metered.reset();
    segment.rebuild_indexes().expect("rebuilt");
    let (reads, resizes) =
        (metered.calls(Call::Read, "log").calls, metered.calls(Call::SetLen, "index").calls);
    metered.reset();
    // The batch is corrupt before and after the rebuild.
    *script.lock() = [&[true][..], &vec![false; reads as usize], &[true]].concat();
    assert_eq!((position_of(&segment, 7), script.lock().len()), (Some(7000), 0));
    assert_eq!(metered.calls(Call::SetLen, "index").calls, resizes, "one rebuild");
    assert!(metered.calls(Call::Read, "log").calls > reads + 3, "a scan from the start takes several reads");
}

#[test]
fn wrong_time_entry_is_repaired_by_the_lookup_that_uses_it() {
    // Offsets are even, so that offset 9 is in a gap before the batch with timestamp 105.
    for wrong in [(103, 10), (105, 9)] {
        let backend = memory();
        write_offset_index(&*backend, &[]);
        write_time_index(&*backend, &[wrong, (111, 22)]);
        let segment = with_log(backend, &log_of((0..24).step_by(2), 1000), config(4096, 1024));
        assert_eq!(time_entries(&segment), [wrong, (111, 22)]);
        assert_eq!(at_time(&segment, wrong.0, 0), Some((wrong.0, 2 * (wrong.0 - 100))));
        assert_eq!(time_entries(&segment), [(105, 10), (110, 20), (111, 22)]);
    }
}

#[test]
fn time_lookup_keeps_an_index_that_matches() {
    // A rebuild with this interval would add entries.
    let segment = reopen(closed(), 0, config(0, 1024));
    assert_lookups_are_correct(&segment);
    assert_eq!(time_entries(&segment), [(105, 5), (110, 10), (111, 11)]);
    assert_eq!(offset_entries(&segment), [(5, 5000), (10, 10_000)]);
}
