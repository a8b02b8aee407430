//! Offset map construction, full maps and segment grouping.

use bytes::BytesMut;
use kseg_cleaner::internal::{GroupFacts, GroupLimits, group};
use kseg_cleaner::{Cleaner, CleanerOptions, Dirty};
use kseg_format::{Offset, Timestamp};
use kseg_io_backends::Backend;

use crate::fixture::*;

fn facts(segments: &[(i64, u64, u64, u64)]) -> Vec<GroupFacts> {
    let fact = |&(base, size, offset_index_size, time_index_size)| GroupFacts {
        base_offset: Offset::new(base),
        size,
        offset_index_size,
        time_index_size,
    };
    segments.iter().map(fact).collect()
}

fn grouped(segments: &[(i64, u64, u64, u64)], size: u64, index_size: u64, end: i64) -> Vec<usize> {
    group(&facts(segments), &GroupLimits { size, index_size, first_uncleanable: Offset::new(end) })
}

const MAX: i64 = i32::MAX as i64;

#[test]
fn groups_grow_to_the_size_and_index_limits() {
    let ten: Vec<_> = (0..10).map(|n| (n * 10, 100, 16, 24)).collect();
    assert_eq!(grouped(&ten, MAX as u64, MAX as u64, 100), [10]);
    assert_eq!(grouped(&ten, 1, MAX as u64, 100), [1; 10]);
    assert_eq!(grouped(&ten, MAX as u64, 1, 100), [1; 10]);
    assert_eq!(grouped(&ten, 301, MAX as u64, 100), [3, 3, 3, 1]);
    assert_eq!(grouped(&ten, MAX as u64, 73, 100), [3, 3, 3, 1]);
}

#[test]
fn a_group_fits_in_the_relative_offset_range() {
    // The next segment's base offset bounds the last offset, inclusive.
    assert_eq!(grouped(&[(0, 100, 8, 12), (MAX - 1, 100, 8, 12)], 10_000, 10_000, MAX + 1), [2]);
    assert_eq!(grouped(&[(0, 100, 8, 12), (MAX - 1, 100, 8, 12)], 10_000, 10_000, MAX + 2), [1, 1]);
    let four = [(0, 100, 8, 12), (MAX - 1, 100, 8, 12), (MAX + 2, 100, 8, 12), (MAX + 3, 100, 8, 12)];
    assert_eq!(grouped(&four, 10_000, 10_000, MAX + 4), [1, 3]);
}

#[test]
fn empty_segments_are_grouped_at_any_offset_distance() {
    let far = 1_i64 << 31;
    let three = |size| [(0, size, 0, 0), (far, 100, 0, 0), (2 * far, 100, 0, 0)];
    assert_eq!(grouped(&three(100), 10_000, 10_000, 3 * far), [1, 1, 1]);
    assert_eq!(
        grouped(&[(0, 0, 0, 0), (far, 0, 0, 0), (2 * far, 100, 0, 0)], 10_000, 10_000, 3 * far),
        [2, 1]
    );
    // An empty index gives no information about the last offset.
    assert_eq!(grouped(&[(0, 100, 0, 0), (MAX / 2, 100, 0, 0)], 10_000, 10_000, MAX + 2), [1, 1]);
}

#[test]
fn empty_segments_are_merged_in_the_second_round() {
    let far = 1_i64 << 31;
    let fixture = Fixture::new(&[]);
    for n in 0..3 {
        fixture.follow(at(n * far, &[kv("k", "v")]));
        fixture.log.roll(Some(Offset::new((n + 1) * far))).unwrap();
    }
    fixture.log.update_high_watermark(fixture.log.log_end_offset());
    fixture.round(0, NOW).unwrap();
    assert_eq!((fixture.segments().len(), fixture.bytes()[0].len()), (4, 0));
    fixture.round(0, NOW).unwrap();
    assert_eq!((fixture.segments(), fixture.offsets()), (vec![0, 2 * far, 3 * far], vec![2 * far]));
}

#[test]
fn segment_groups_respect_size_offset_and_index_limits() {
    assert_eq!(grouped(&[(0, 400, 0, 0), (1, 400, 0, 0), (2, 400, 0, 0)], 1000, 100, 3), [2, 1]);
    let far = 1_i64 << 31;
    let bases = |a, b, c| [(a, 100, 0, 0), (b, 100, 0, 0), (c, 100, 0, 0)];
    assert_eq!(grouped(&bases(0, 10, far), 1000, 100, far + 12), [2, 1]);
    assert_eq!(grouped(&bases(0, 10, far + 10), 1000, 100, far + 12), [1, 1, 1]);
    assert_eq!(grouped(&[(0, 100, 16, 0), (10, 100, 16, 0)], 1000, 16, 20), [1, 1]);
}

#[test]
fn the_map_covers_the_whole_dirty_range() {
    let fixture = Fixture::new(&[("internal.segment.bytes", "1000")]);
    fixture.keys(0..500);
    fixture.roll();
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!((round.end, round.stats.map_records_read), (Some(Offset::new(500)), 500));
    assert_eq!(round.stats.map_utilization, 500.0 / 10_000.0);
    let from = fixture.log.sealed_segments().unwrap().0[3].base_offset().get();
    let round = fixture.round(from, NOW).unwrap();
    assert_eq!(round.stats.map_records_read as i64, 500 - from);
}

#[test]
fn the_map_covers_sparse_offsets() {
    let fixture = Fixture::new(&[]);
    fixture.follow(at(0, &[kv("0", "v")]));
    fixture.follow(at(7_206_178, &[kv("1", "v")]));
    fixture.roll();
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(7_206_179)));
    assert_eq!(fixture.offsets(), [0, 7_206_178]);
}

#[test]
fn a_full_map_ends_a_round_early() {
    let mut fixture = Fixture::new(&[]);
    fixture.options = options(3);
    fixture.keys(0..5);
    fixture.roll();
    let round = fixture.round(2, NOW).unwrap();
    assert_eq!((round.end, round.stats.map_records_read), (Some(Offset::new(4)), 4));
}

#[test]
fn rounds_with_a_small_map_advance_one_key_at_a_time() {
    let mut fixture = Fixture::new(&[]);
    fixture.options = options(2);
    fixture.keys([0, 1, 0, 1, 0]);
    fixture.roll();
    for (first, left) in [(2, vec![1, 2, 3, 4]), (3, vec![2, 3, 4]), (4, vec![3, 4])] {
        let round = fixture.round(first, NOW).unwrap();
        assert_eq!((round.end, fixture.offsets()), (Some(Offset::new(first + 1)), left));
    }
}

#[test]
fn a_round_counts_the_records_and_bytes_it_processes() {
    let mut fixture = Fixture::new(&[]);
    fixture.options = options(4);
    fixture.keys([0, 1, 0, 1, 0]);
    fixture.roll();
    let size = fixture.bytes()[0].len() as u64;
    let round = fixture.round(2, NOW).unwrap();
    assert_eq!(round.end, Some(Offset::new(5)));
    let stats = round.stats;
    assert_eq!((stats.records_read, stats.records_written, stats.invalid_records), (5, 2, 0));
    assert_eq!((stats.bytes_read, stats.bytes_written), (size, fixture.bytes()[0].len() as u64));
    assert!(stats.time >= stats.map_time && stats.records_dropped() == 3);
}

#[test]
fn a_round_ends_after_a_gap_at_the_end_of_a_segment() {
    let fixture = Fixture::new(&[]);
    fixture.keys(0..10);
    fixture.log.roll(Some(Offset::new(11))).unwrap();
    fixture.log.update_high_watermark(fixture.log.log_end_offset());
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(11)));
}

#[test]
fn a_round_passes_gaps_at_the_ends_of_several_segments() {
    let fixture = Fixture::new(&[]);
    fixture.keys(0..10);
    fixture.log.roll(Some(Offset::new(15))).unwrap();
    for n in 15..25 {
        fixture.follow(at(n, &[kv(&n.to_string(), "v")]));
    }
    fixture.log.roll(Some(Offset::new(30))).unwrap();
    fixture.log.update_high_watermark(fixture.log.log_end_offset());
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(30)));
}

#[test]
fn keyless_batches_advance_the_end_of_a_round() {
    let mut fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.options = options(2);
    for n in 0..3 {
        fixture.put(&[(None, Some("keyless"))]);
        fixture.put(&[kv(&format!("k{n}"), "v")]);
    }
    fixture.roll();
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!((round.end, round.stats.invalid_records), (Some(Offset::new(3)), 2));
    assert_eq!(fixture.all_offsets(), [1, 3, 4, 5]);
    let round = fixture.round(3, NOW).unwrap();
    assert_eq!((round.end, round.stats.invalid_records), (Some(Offset::new(5)), 1));
    assert_eq!(fixture.all_offsets(), [1, 3, 5]);
}

#[test]
fn control_batches_advance_the_end_of_a_round() {
    let mut fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.options = options(2);
    fixture.keys([1]);
    fixture.put(&[(None, Some("keyless"))]);
    fixture.commit(9);
    fixture.put(&[kv("b", "v"), (None, Some("keyless"))]);
    fixture.roll();
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(3)));
}

#[test]
fn a_segment_with_more_keys_than_the_map_takes_several_rounds() {
    let mut fixture = Fixture::new(&[]);
    fixture.options.map_bytes = 240;
    fixture.options.load_factor = 0.9;
    fixture.keys(0..20);
    fixture.roll();
    let mut first = 0;
    for end in [9, 18, 20] {
        first = fixture.round(first, NOW).unwrap().end.unwrap().get();
        assert_eq!((first, fixture.offsets().len()), (end, 20));
    }
}

#[test]
fn invalid_options_are_rejected() {
    let with = |set: &dyn Fn(&mut CleanerOptions)| {
        let mut options = CleanerOptions::default();
        set(&mut options);
        Cleaner::new(options).map(|_| ()).map_err(|e| e.kafka_name())
    };
    assert_eq!(with(&|_| {}), Ok(()));
    assert_eq!(with(&|o| o.map_bytes = 24), Err("ConfigException"));
    for factor in [0.0, 1.0, 1.6, 5.0, f64::NAN] {
        assert_eq!(with(&|o| o.load_factor = factor), Err("ConfigException"), "{factor}");
    }
    assert_eq!(with(&|o| o.io_buffer_bytes = 0), Err("ConfigException"));
}

#[test]
fn usable_slots_are_rounded_down() {
    let mut fixture = Fixture::new(&[]);
    fixture.options.map_bytes = 2400;
    fixture.options.load_factor = 0.29;
    fixture.keys(0..60);
    fixture.roll();
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(28)));
}

#[test]
fn empty_ranges_do_nothing_and_reversed_ones_are_rejected() {
    let fixture = Fixture::new(&[]);
    for _ in 0..2 {
        fixture.keys([1, 1]);
        fixture.roll();
    }
    let round = |first, end| {
        let dirty = Dirty {
            first: Offset::new(first),
            first_uncleanable: Offset::new(end),
            now: Timestamp::new(NOW),
        };
        fixture.round_of(dirty).map(|round| (round.end, round.stats.bytes_read)).map_err(|e| e.kafka_name())
    };
    assert_eq!(round(4, 4), Ok((None, 0)));
    assert_eq!(round(2, 3), Ok((None, 0)));
    assert_eq!(round(3, 3), Err("IllegalArgumentException"));
    assert_eq!(round(5, 9), Err("IllegalArgumentException"));
    assert_eq!(fixture.offsets(), [0, 1, 2, 3]);
}

#[test]
fn rebuilt_indexes_have_one_entry_per_interval() {
    let fixture = Fixture::new(&[("internal.segment.bytes", "40000"), ("index.interval.bytes", "4096")]);
    let value = "v".repeat(500);
    for n in 0..60 {
        fixture.append_at(kseg_format::BatchOptions::default(), &[NOW], &[kv(&n.to_string(), &value)]);
    }
    fixture.roll();
    fixture.round(0, NOW).unwrap();
    let state = fixture.log.state(true).unwrap();
    let segment = &state.segments[0];
    let size = fixture.bytes()[0].len() as u64;
    assert_eq!(segment.offset_entries.len() as u64, size / (4096 + 569));
    assert_eq!(segment.time_entries.len(), 1);
    for entry in &segment.offset_entries {
        let batch =
            kseg_format::Batch::parse(&fixture.bytes()[0][entry.position as usize..]).unwrap().last_offset();
        assert_eq!(batch, entry.offset);
    }
}

#[test]
fn output_continues_in_a_new_segment_when_an_index_is_full() {
    let fixture = Fixture::new(&[("segment.index.bytes", "24"), ("index.interval.bytes", "200")]);
    for n in 0..12 {
        fixture.append_at(kseg_format::BatchOptions::default(), &[NOW], &[kv(&format!("{n}"), "v")]);
        fixture.append_at(kseg_format::BatchOptions::default(), &[NOW], &[kv(&format!("x{n}"), "v")]);
        fixture.roll();
    }
    let before = fixture.offsets();
    for _ in 0..4 {
        fixture.round(0, NOW).unwrap();
        assert_eq!(fixture.offsets(), before);
        assert!(fixture.files().iter().all(|(name, _)| !name.ends_with(".cleaned")));
    }
    assert!(fixture.segments().len() < 12, "{:?}", fixture.segments());
    let fixture = fixture.reopened(true, false);
    assert_eq!(fixture.offsets(), before);
}

/// Writes one segment directly, so that its offsets can overflow the relative range.
fn overflowing(offsets: &[i64]) -> Fixture {
    let backend = std::sync::Arc::new(kseg_io_backends::MemoryBackend::new());
    let mut bytes = BytesMut::new();
    for &offset in offsets {
        bytes.extend_from_slice(&at(
            offset,
            &[kv(&(offset % 2).to_string(), "v"), kv(&offset.to_string(), "v")],
        ));
    }
    let names = backend.names();
    names.create_dir_all(std::path::Path::new(DIR)).unwrap();
    names.write(&std::path::Path::new(DIR).join("00000000000000000000.log"), &bytes, false).unwrap();
    let next = offsets.last().unwrap() + 2;
    let active = format!("{DIR}/{next:020}.log");
    names.write(std::path::Path::new(&active), b"", false).unwrap();
    Fixture::on(backend, &[])
}

#[test]
fn offset_overflow_starts_a_new_output_segment() {
    let far = 1_i64 << 31;
    let fixture = overflowing(&[5, 7, far + 2, far + 5, far + 7]);
    fixture.log.update_high_watermark(fixture.log.log_end_offset());
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!(round.end, Some(fixture.log.log_end_offset()));
    assert_eq!(fixture.offsets(), [6, 8, far + 2, far + 3, far + 6, far + 7, far + 8]);
    for (base, bytes) in fixture.segments().into_iter().zip(fixture.bytes()) {
        for batch in kseg_format::Batches::partial(&bytes) {
            assert!(batch.unwrap().last_offset().get() - base <= MAX);
        }
    }
    fixture.round(0, NOW).unwrap();
    let fixture = fixture.reopened(true, false);
    assert_eq!(fixture.offsets().len(), 7);
}

#[test]
fn aborted_batches_are_dropped_whole() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[0]);
    fixture.txn(2, &[1, 2]);
    fixture.txn(1, &[3, 4, 5]);
    fixture.txn(2, &[6]);
    fixture.abort(2);
    fixture.commit(1);
    fixture.by(2, false, &[7]);
    fixture.clean();
    assert_eq!(fixture.last_offsets(), [0, 5, 7, 8, 9]);
}

#[test]
fn a_delete_horizon_can_grow_a_batch_beyond_the_size_limit() {
    // Deltas from the horizon take more bytes than those from the first record.
    let fixture = Fixture::new(&[]);
    let keys: Vec<String> = (0..30).map(|n| format!("k{n}")).collect();
    let entries: Vec<Entry<'_>> = keys.iter().map(|key| tombstone(key)).collect();
    fixture.put(&entries);
    let before = fixture.bytes()[0].len();
    let config =
        kseg_log::LogConfig::from_pairs([("cleanup.policy", "compact"), ("max.message.bytes", "10")]);
    fixture.log.update_config(config.unwrap()).unwrap();
    fixture.clean();
    assert!(fixture.bytes()[0].len() > before);
}

#[test]
fn a_map_larger_than_available_memory_is_rejected() {
    for bytes in [usize::MAX, isize::MAX as usize, 1 << 60] {
        let mut options = CleanerOptions::default();
        options.map_bytes = bytes;
        let refused = Cleaner::new(options).expect_err("refused");
        assert!(refused.to_string().contains("map_bytes: expected no more than"), "{refused}");
    }
}
