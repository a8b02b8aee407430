//! What a round keeps, drops and rebuilds.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use kseg_cleaner::{Cleaner, Dirty, Error, NullKey, Pace, Result};
use kseg_format::legacy::{LegacyOptions, LegacyRecord, encode};
use kseg_format::{
    Batch, BatchOptions, Codec, LeaderEpoch, Magic, Offset, ProducerEpoch, ProducerId, RecordBatchBuilder,
    Timestamp, TimestampType,
};
use kseg_io_backends::{Call, MemoryBackend, Moment, OpenHow, Watched, write_all};

use crate::fixture::*;

fn strings(data: &[(i64, String, Option<String>)]) -> Vec<String> {
    data.iter()
        .map(|(offset, key, value)| format!("{offset} {key}={}", value.as_deref().unwrap_or("-")))
        .collect()
}

#[test]
fn superseded_records_are_removed() {
    let fixture = Fixture::new(&[]);
    for _ in 0..3 {
        fixture.keys(0..5);
        fixture.roll();
    }
    fixture.keys([1, 3]);
    fixture.roll();
    let sizes: u64 = fixture.log.sealed_segments().unwrap().0.iter().map(|s| s.size()).sum();
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![0, 2, 4, 1, 3], vec![10, 12, 14, 15, 16]));
    assert_eq!(round.stats.bytes_read, sizes);
    assert_eq!(round.stats.bytes_written, fixture.log.sealed_segments().unwrap().0[0].size());
    assert_eq!((round.stats.records_read, round.stats.records_written), (17, 5));
    assert_eq!((round.stats.segments_read, round.stats.segments_written), (4, 1));
}

#[test]
fn the_last_batch_header_is_kept_if_no_record_survives() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    for _ in 0..3 {
        fixture.put(&[(None, Some("a"))]);
        fixture.put(&[(None, Some("b")), (None, Some("c"))]);
        fixture.roll();
    }
    fixture.round(0, NOW).unwrap();
    assert_eq!((fixture.segments(), fixture.batches()), (vec![0, 9], vec![(7, 8)]));
    assert_eq!(fixture.batch(8).unwrap().len(), 61);
}

#[test]
fn a_fully_superseded_group_becomes_an_empty_segment() {
    let fixture = Fixture::new(&[("internal.segment.bytes", "100")]);
    fixture.keys([1]);
    fixture.roll();
    let time = UNIX_EPOCH + Duration::from_millis(77);
    fixture.backend.names().set_modified(&fixture.path("00000000000000000000.log"), time).unwrap();
    fixture.keys([1]);
    fixture.clean();
    assert_eq!(fixture.segments(), [0, 1, 2]);
    for ending in ["log", "index", "timeindex"] {
        let stat = fixture
            .backend
            .names()
            .stat(&fixture.path(&format!("00000000000000000000.{ending}")))
            .unwrap()
            .unwrap();
        assert_eq!((stat.len, stat.modified), (0, time), "{ending}");
    }
}

#[test]
fn an_aborted_round_leaves_the_log_unchanged() {
    struct After(Cell<u32>);
    impl Pace for After {
        fn check(&self) -> Result<()> {
            self.0.set(self.0.get().saturating_sub(1));
            if self.0.get() > 0 {
                return Ok(());
            }
            Err(Error::Aborted { partition: kseg_log::TopicPartition::new("t", 0) })
        }
        fn moved(&self, _: u64) {}
    }
    let fixture = Fixture::new(&[]);
    fixture.keys([1, 2, 1, 2]);
    fixture.roll();
    fixture.keys([1]);
    fixture.roll();
    let before = fixture.bytes();
    let dirty = Dirty { first: Offset::ZERO, first_uncleanable: Offset::new(5), now: Timestamp::new(NOW) };
    let mut stopped = 0;
    for checks in 1.. {
        let done = Cleaner::new(fixture.options.clone()).unwrap().clean(
            &fixture.log,
            dirty,
            &After(Cell::new(checks)),
        );
        match done {
            Ok(_) => break,
            Err(error) => assert_eq!(error.kafka_name(), "LogCleaningAbortedException"),
        }
        stopped += 1;
        assert_eq!(fixture.bytes(), before);
        assert!(fixture.files().iter().all(|(name, _)| !name.ends_with(".cleaned")));
    }
    assert!(stopped > 5);
    assert_eq!(fixture.offsets(), [3, 4]);
}

#[test]
fn preallocated_output_is_trimmed_to_its_contents() {
    let fixture = Fixture::new(&[("preallocate", "true"), ("internal.segment.bytes", "1024")]);
    fixture.keys([0, 1, 0, 1, 0]);
    fixture.roll();
    fixture.round(2, NOW).unwrap();
    let size = fixture.files().into_iter().find(|(name, _)| name.ends_with("0000.log")).unwrap().1;
    assert_eq!(size, fixture.bytes()[0].len() as u64);
    assert!(size < 1024);
}

#[test]
fn uncleanable_segments_are_unchanged() {
    let fixture = Fixture::new(&[]);
    for _ in 0..5 {
        fixture.keys([1, 2, 1, 2]);
        fixture.roll();
    }
    let before = fixture.bytes();
    let dirty = Dirty { first: Offset::ZERO, first_uncleanable: Offset::new(9), now: Timestamp::new(NOW) };
    assert_eq!(fixture.round_of(dirty).unwrap().end, Some(Offset::new(8)));
    let after = fixture.bytes();
    assert_eq!((after.len(), &after[1..]), (5, &before[2..]));
    assert!(after[0].len() < before[0].len());
    // The newest record of key 1 is beyond the mapped range, so it does not affect the older ones.
    assert_eq!(fixture.offsets()[..2], [6, 7]);
}

#[test]
fn output_keeps_the_modification_time_of_its_last_source() {
    let fixture = Fixture::new(&[]);
    for keys in [[1, 2], [1, 3], [1, 4]] {
        fixture.keys(keys);
        fixture.roll();
    }
    let time = UNIX_EPOCH + Duration::from_millis(1_234_567);
    let names = fixture.backend.names();
    names.set_modified(&fixture.path("00000000000000000004.log"), time).unwrap();
    fixture.round(0, NOW).unwrap();
    for ending in ["log", "index", "timeindex"] {
        let stat = names.stat(&fixture.path(&format!("00000000000000000000.{ending}"))).unwrap().unwrap();
        assert_eq!(stat.modified, time, "{ending}");
    }
    assert_eq!(fixture.segments(), [0, 6]);
    let deleted = |n: i64, kind: &str| {
        fixture.files().iter().any(|(name, _)| *name == format!("{n:020}.{kind}.deleted"))
    };
    for base in [2, 4] {
        assert!(deleted(base, "log") && deleted(base, "snapshot"), "{base}");
    }
    assert!(fixture.files().iter().any(|(name, _)| name == "00000000000000000006.snapshot"));
}

#[test]
fn a_tombstone_removes_earlier_values_of_its_key() {
    let fixture = Fixture::new(&[("delete.retention.ms", "0")]);
    fixture.keys(0..10);
    for key in [0, 2, 4, 6, 8] {
        fixture.put(&[tombstone(&key.to_string())]);
    }
    fixture.keys([100]);
    fixture.clean();
    assert_eq!(fixture.data_keys(), [1, 3, 5, 7, 9, 100]);
}

#[test]
fn keyless_records_are_dropped_and_counted_as_invalid() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    for _ in 0..5 {
        fixture.put(&[(None, Some("keyless"))]);
    }
    fixture.keys(0..5);
    fixture.roll();
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!((round.stats.invalid_records, fixture.data_keys()), (5, vec![0, 1, 2, 3, 4]));
    assert_eq!(round.stats.bytes_written, fixture.bytes()[0].len() as u64);
}

#[test]
fn null_key_keep_retains_keyless_records() {
    let mut fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.options.null_key = NullKey::Keep;
    fixture.put(&[(None, Some("a")), kv("k", "1"), (None, None)]);
    fixture.put(&[kv("k", "2")]);
    fixture.clean();
    let kept = strings(&fixture.data());
    assert_eq!(kept, ["0 -=a", "2 -=-", "3 k=2"]);
    fixture.clean_twice(NOW);
    assert_eq!(strings(&fixture.data()), kept);
}

#[test]
fn a_compacted_log_rejects_new_keyless_records_and_drops_old_ones() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.put(&[(None, Some("a"))]);
    fixture.put(&[(None, Some("b"))]);
    fixture.roll();
    let config = kseg_log::LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap();
    fixture.log.update_config(config).unwrap();
    for codec in [Codec::None, Codec::Gzip] {
        let bytes = batch(
            BatchOptions { codec, ..BatchOptions::default() },
            &[NOW, NOW],
            &[kv("k", "v"), (None, Some("c"))],
        );
        fixture.log.append_as_leader(bytes, LeaderEpoch::new(0), kseg_format::Origin::Client).unwrap_err();
    }
    assert_eq!(fixture.log.log_end_offset().get(), 2);
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!((round.stats.invalid_records, fixture.last_offsets()), (2, vec![1]));
}

#[test]
fn record_timestamps_do_not_expire_tombstones() {
    let fixture = Fixture::new(&[("message.timestamp.after.max.ms", "9223372036854775807")]);
    fixture.append_at(BatchOptions::default(), &[NOW + 100 * DAY], &[kv("0", "v")]);
    fixture.clean();
    fixture.append_at(BatchOptions::default(), &[1], &[tombstone("0")]);
    fixture.clean();
    assert_eq!(strings(&fixture.data()), ["1 0=-"]);
    fixture.keys([1]);
    fixture.clean();
    assert_eq!(fixture.batches()[0], (1, 1));
}

#[test]
fn a_tombstone_is_removed_at_its_delete_horizon() {
    let fixture = Fixture::new(&[("delete.retention.ms", "100")]);
    fixture.put(&[kv("k", "v")]);
    fixture.put(&[tombstone("k")]);
    fixture.keys([7]);
    fixture.clean();
    for (now, left) in [(NOW, 2), (NOW + 99, 2), (NOW + 100, 1)] {
        fixture.round(0, now).unwrap();
        assert_eq!(fixture.all_offsets().len(), left, "{}", now - NOW);
        if left == 2 {
            assert_eq!(fixture.horizons()[0], Some(NOW + 100));
        }
    }
}

#[test]
fn a_delete_horizon_preserves_record_timestamps() {
    let fixture = Fixture::new(&[]);
    fixture.keys([1, 2, 3, 4, 5]);
    fixture.append_at(BatchOptions::default(), &[1000, 1010], &[tombstone("k"), kv("m", "v")]);
    fixture.roll();
    fixture.round(0, 1_000_000).unwrap();
    let rebuilt = fixture.batch(6).unwrap();
    let header = Batch::parse(&rebuilt).unwrap().verify().unwrap();
    assert_eq!(header.delete_horizon(), Some(Timestamp::new(87_400_000)));
    let mut scratch = Vec::new();
    let times: Vec<_> = header
        .records(&mut scratch, 1 << 20)
        .unwrap()
        .map(|r| r.unwrap().timestamp().unwrap().get())
        .collect();
    assert_eq!(times, [1000, 1010]);
    fixture.round(0, 87_399_999).unwrap();
    assert_eq!(fixture.batch(6).unwrap(), rebuilt);
    fixture.round(0, 87_400_000).unwrap();
    assert_eq!(fixture.all_offsets(), [0, 1, 2, 3, 4, 6]);
    // The batch keeps its expired horizon although it has no tombstone left.
    assert_eq!(fixture.horizons()[5], Some(87_400_000));
}

#[test]
fn a_partly_mapped_batch_gets_a_delete_horizon() {
    // A tombstone beyond the mapped range is not examined, but its batch still gets a delete horizon.
    let mut fixture = Fixture::new(&[]);
    fixture.options = options(2);
    fixture.put(&[kv("a", "1")]);
    fixture.put(&[kv("b", "1"), tombstone("c")]);
    fixture.roll();
    assert_eq!(fixture.round(0, NOW).unwrap().end, Some(Offset::new(1)));
    assert_eq!(fixture.horizons(), [None, Some(NOW + 86_400_000)]);
}

#[test]
fn a_rebuilt_batch_keeps_its_header() {
    let fixture = Fixture::new(&[]);
    fixture.keys(20..30);
    let epoch = LeaderEpoch::new(4);
    let options =
        BatchOptions { base_offset: Offset::new(10), leader_epoch: Some(epoch), ..producer(9, 2, 20, false) };
    let times = [100, 110, 120, 130, 140];
    let five = ["a", "b", "c", "d", "e"].map(|key| kv(key, "v"));
    fixture.log.append_as_follower(batch(options, &times, &five).freeze(), epoch).unwrap();
    for key in ["a", "c", "e"] {
        fixture.put(&[kv(key, "w")]);
    }
    fixture.clean();
    let bytes = fixture.batch(14).unwrap();
    let rebuilt = Batch::parse(&bytes).unwrap().verify().unwrap();
    assert_eq!(rebuilt.base_offset(), Some(Offset::new(10)));
    assert_eq!((rebuilt.last_offset_delta(), rebuilt.records_count()), (4, Some(2)));
    let sequences = (rebuilt.base_sequence().unwrap().get(), rebuilt.last_sequence().unwrap().get());
    assert_eq!(sequences, (20, 24));
    assert_eq!(rebuilt.producer_id(), Some(ProducerId::new(9)));
    assert_eq!(rebuilt.producer_epoch(), Some(ProducerEpoch::new(2)));
    assert_eq!(rebuilt.leader_epoch(), Some(epoch));
    let times = (rebuilt.base_timestamp().unwrap().get(), rebuilt.max_timestamp().unwrap().get());
    assert_eq!(times, (110, 130));
    let mut scratch = Vec::new();
    let records: Vec<_> = rebuilt
        .records(&mut scratch, 1 << 20)
        .unwrap()
        .map(|r| r.map(|r| (r.offset().get(), r.sequence().unwrap().get())).unwrap())
        .collect();
    assert_eq!(records, [(11, 21), (13, 23)]);
}

#[test]
fn the_last_sequence_survives_compaction_and_a_crash() {
    let fixture = Fixture::new(&[]);
    fixture.append(producer(7, 0, 0, false), &[kv("a", "1")]);
    fixture.append(producer(7, 0, 1, false), &[kv("a", "2")]);
    fixture.append(producer(8, 0, 0, false), &[kv("a", "3")]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.batch(1).unwrap().len()), (vec![1, 2], 61));
    let fixture = fixture.reopened(true, false);
    fixture.append(producer(7, 0, 2, false), &[kv("a", "4")]);
    assert_eq!(fixture.append(producer(7, 0, 1, false), &[kv("a", "2")]), 1);
}

#[test]
fn the_last_batch_of_a_producer_is_identified_by_offset() {
    let fixture = Fixture::new(&[]);
    for offset in 0..3 {
        let options = BatchOptions {
            base_offset: Offset::new(offset),
            leader_epoch: Some(LeaderEpoch::new(0)),
            ..producer(5, 0, 0, false)
        };
        fixture.follow(batch(options, &[NOW], &[kv("x", "v")]).freeze());
    }
    fixture.clean();
    assert_eq!(fixture.last_offsets(), [2]);
}

#[test]
fn an_empty_control_batch_does_not_block_cleaning() {
    let fixture = Fixture::new(&[]);
    fixture.keys(0..7);
    let mut bytes = BytesMut::new();
    let id =
        kseg_format::Producer { id: ProducerId::new(1), epoch: ProducerEpoch::new(0), base_sequence: None };
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        base_offset: Offset::new(7),
        leader_epoch: Some(LeaderEpoch::new(0)),
        producer: Some(id),
        transactional: true,
        control: true,
        ..BatchOptions::default()
    });
    builder.finish_empty(&mut bytes, Offset::new(7), Some(Timestamp::new(NOW))).unwrap();
    fixture.follow(bytes.freeze());
    fixture.keys(0..7);
    let fixture = fixture.reopened(true, false);
    fixture.clean();
    assert_eq!(fixture.data_keys(), [0, 1, 2, 3, 4, 5, 6]);
    assert!(
        !fixture.log.read(Offset::ZERO, 1 << 20, kseg_log::Isolation::Committed, true).unwrap().is_empty()
    );
}

#[test]
fn batches_larger_than_the_io_buffer_are_cleaned() {
    let mut fixture = Fixture::new(&[("max.message.bytes", "2097152")]);
    fixture.options.io_buffer_bytes = 1024;
    let large = "x".repeat(1 << 20);
    for key in ["a", "b", "a"] {
        fixture.put(&[kv(key, &large)]);
        fixture.put(&[kv("small", "v")]);
    }
    fixture.roll();
    let config =
        kseg_log::LogConfig::from_pairs([("cleanup.policy", "compact"), ("max.message.bytes", "524288")]);
    fixture.log.update_config(config.unwrap()).unwrap();
    fixture.round(0, NOW).unwrap();
    assert_eq!(fixture.offsets(), [2, 4, 5]);
}

#[test]
fn a_batch_above_the_buffer_and_message_limits_is_kept() {
    let mut fixture = Fixture::new(&[("max.message.bytes", "60000")]);
    fixture.options.io_buffer_bytes = 1024;
    let large = "x".repeat(50_000);
    fixture.keys([1, 2]);
    fixture.put(&[kv("large", &large)]);
    fixture.keys([1]);
    let config =
        kseg_log::LogConfig::from_pairs([("cleanup.policy", "compact"), ("max.message.bytes", "1000")]);
    fixture.log.update_config(config.unwrap()).unwrap();
    fixture.clean();
    assert_eq!(fixture.offsets(), [1, 2, 3]);
}

#[test]
fn a_corrupt_batch_fails_the_round_and_changes_nothing() {
    for (what, at, byte) in [("magic", 16, 0xff_u8), ("length", 8, 0x7f), ("value", 69, b'!')] {
        let fixture = Fixture::new(&[]);
        fixture.put(&[kv("k", "v")]);
        fixture.put(&[kv("k", "w")]);
        fixture.roll();
        overwrite(&fixture, at, vec![byte]);
        let before = fixture.bytes();
        let error = fixture.round(0, NOW).unwrap_err();
        assert_eq!(error.kafka_name(), "CorruptRecordException", "{what}");
        assert!(matches!(&error, Error::Corrupt { position: 0, .. }), "{what}: {error}");
        assert!(error.to_string().contains("00000000000000000000.log"), "{error}");
        assert_eq!(fixture.bytes(), before, "{what}");
        assert!(fixture.files().iter().all(|(name, _)| !name.ends_with(".cleaned")), "{what}");
    }
}

#[test]
fn corruption_in_the_clean_section_fails_the_round() {
    // The mapping pass does not read the clean section.
    let fixture = Fixture::new(&[]);
    fixture.put(&[kv("k", "v")]);
    fixture.roll();
    fixture.put(&[kv("l", "w")]);
    fixture.roll();
    overwrite(&fixture, 69, "!");
    assert_eq!(fixture.round(1, NOW).unwrap_err().kafka_name(), "CorruptRecordException");
}

#[test]
fn the_io_buffer_size_does_not_affect_the_output() {
    let run = |buffer: usize, slots: usize| {
        let mut fixture = Fixture::new(&[("index.interval.bytes", "200")]);
        fixture.options = options(slots);
        fixture.options.io_buffer_bytes = buffer;
        for n in 0..60_i64 {
            let keys: Vec<String> = (0..=n % 5).map(|k| ((n * 7 + k) % 23).to_string()).collect();
            let entries: Vec<_> = keys.iter().map(|k| kv(k, "some value")).collect();
            fixture.put(&entries);
        }
        fixture.roll();
        let stats = fixture.round(0, NOW).unwrap().stats;
        let counts = (stats.bytes_read, stats.bytes_written, stats.records_read, stats.map_records_read);
        let state = fixture.log.state(true).unwrap();
        let segments: Vec<_> =
            state.segments.iter().map(|s| (s.offset_entries.clone(), s.time_entries.clone())).collect();
        (fixture.bytes(), segments, counts)
    };
    for slots in [12, 1000] {
        let whole = run(1 << 20, slots);
        for buffer in [512, 600, 1000] {
            assert!(run(buffer, slots) == whole, "{buffer} {slots}");
        }
    }
}

#[test]
fn the_batch_at_the_high_watermark_keeps_its_header() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.put(&[(None, Some("a")), (None, Some("b"))]);
    fixture.put(&[kv("k1", "a"), (None, Some("b")), kv("k1", "c")]);
    fixture.put(&[(None, Some("d"))]);
    let round = fixture.clean();
    assert_eq!((fixture.batches(), fixture.offsets()), (vec![(2, 4), (5, 5)], vec![4]));
    let last = fixture.batch(5).unwrap();
    let header = Batch::parse(&last).unwrap();
    assert_eq!(
        (last.len(), header.base_timestamp(), header.max_timestamp()),
        (61, None, Some(Timestamp::new(NOW)))
    );
    let stats = round.stats;
    assert_eq!((stats.invalid_records, stats.records_read, stats.records_written), (4, 6, 1));
}

#[test]
fn an_empty_batch_below_the_high_watermark_is_removed() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.keys([1]);
    fixture.put(&[(None, Some("a"))]);
    fixture.roll();
    fixture.keys([2]);

    fixture.round(0, NOW).unwrap();
    assert_eq!((fixture.segments(), fixture.last_offsets()), (vec![0, 2], vec![0, 2]));
}

#[test]
fn an_empty_last_batch_is_removed_by_the_next_round() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.keys([1]);
    fixture.put(&[(None, Some("a"))]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.batch(1).unwrap().len()), (vec![0, 1], 61));
    fixture.roll();
    fixture.keys([2]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.log.log_end_offset().get()), (vec![0, 2], 3));
}

#[test]
fn batches_keep_their_codec() {
    let fixture = Fixture::new(&[]);
    let gzip = BatchOptions { level: Some(9), ..codec(Codec::Gzip) };
    fixture.append(gzip, &[kv("a", "1"), kv("b", "1")]);
    fixture.append(codec(Codec::Zstd), &[kv("c", "1"), kv("d", "1")]);
    fixture.append(codec(Codec::Lz4), &[kv("e", "1"), kv("f", "1")]);
    fixture.append(codec(Codec::Snappy), &[kv("g", "1"), tombstone("h")]);
    fixture.put(&[kv("a", "2")]);
    let untouched = [fixture.batch(3), fixture.batch(5)];
    fixture.clean();
    assert_eq!([fixture.batch(3), fixture.batch(5)], untouched);
    for (last, expected) in [(1, Codec::Gzip), (7, Codec::Snappy)] {
        assert_eq!(Batch::parse(&fixture.batch(last).unwrap()).unwrap().codec().unwrap(), expected);
    }
    assert_eq!(fixture.horizons(), [None, None, None, Some(NOW + 86_400_000), None]);
    assert_eq!(fixture.all_offsets(), [1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn non_transactional_control_batches_are_kept() {
    let fixture = Fixture::new(&[]);
    fixture.keys([1]);
    let mut bytes = BytesMut::new();
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        base_offset: Offset::new(1),
        leader_epoch: Some(LeaderEpoch::new(0)),
        control: true,
        ..BatchOptions::default()
    });
    builder.append(Some(Timestamp::new(NOW)), Some(&[0, 0, 0, 2]), Some(b"leader"), &[]).unwrap();
    builder.finish(&mut bytes).unwrap();
    fixture.follow(bytes.freeze());
    fixture.keys([1]);
    let before = fixture.batch(1);
    for now in [NOW, NOW + DAY, NOW + 2 * DAY] {
        fixture.clean_at(0, now);
        assert_eq!(fixture.batch(1), before);
    }
}

#[test]
fn max_timestamp_is_recomputed_from_the_remaining_records() {
    let fixture = Fixture::new(&[]);
    let old = NOW - 1_000_000_000;
    fixture.append_at(producer(1, 0, 0, false), &[old, NOW], &[kv("a", "1"), kv("b", "1")]);
    fixture.put(&[kv("b", "2")]);
    fixture.clean();
    let bytes = fixture.batch(1).unwrap();
    let rebuilt = Batch::parse(&bytes).unwrap();
    assert_eq!(
        (rebuilt.max_timestamp(), rebuilt.last_sequence().unwrap().get()),
        (Some(Timestamp::new(old)), 1)
    );
    let fixture = fixture.reopened(true, false);
    assert_eq!(fixture.last_sequence(1), None);
}

fn legacy(magic: Magic, codec: Codec, base: i64, entries: &[Entry<'_>]) -> Bytes {
    let mut out = BytesMut::new();
    let records: Vec<_> = (0_i64..)
        .zip(entries)
        .map(|(n, (key, value))| LegacyRecord {
            offset: Offset::new(base + n),
            timestamp: (magic == Magic::V1).then(|| Timestamp::new(1000 + n)),
            key: key.map(str::as_bytes),
            value: value.map(str::as_bytes),
        })
        .collect();
    let options = LegacyOptions { magic, codec, base_offset: Offset::new(base), ..LegacyOptions::default() };
    encode(&options, &records, &mut out).unwrap();
    out.freeze()
}

#[test]
fn legacy_batches_are_rewritten_as_magic_2() {
    let fixture = Fixture::new(&[("delete.retention.ms", "1000")]);
    fixture.follow(legacy(Magic::V0, Codec::None, 0, &[kv("a", "0"), kv("b", "1")]));
    fixture.follow(legacy(Magic::V1, Codec::None, 2, &[kv("c", "2"), tombstone("d")]));
    fixture.follow(legacy(Magic::V1, Codec::Gzip, 4, &[kv("e", "4"), kv("b", "5"), kv("f", "6")]));
    fixture.follow(legacy(Magic::V0, Codec::Gzip, 7, &[kv("g", "7"), tombstone("h")]));
    fixture.follow(at(9, &[kv("b", "9")]));
    let verbatim = fixture.batch(9);
    fixture.clean();
    assert_eq!(fixture.batches(), [(0, 0), (2, 2), (3, 3), (4, 6), (7, 8), (9, 9)]);
    assert_eq!(fixture.all_offsets(), [0, 2, 3, 4, 6, 7, 8, 9]);
    let horizon = Some(NOW + 1000);
    assert_eq!(fixture.horizons(), [None, None, horizon, None, horizon, None]);
    assert_eq!(fixture.batch(9), verbatim);
    for last in fixture.last_offsets() {
        let bytes = fixture.batch(last).unwrap();
        let batch = Batch::parse(&bytes).unwrap().verify().unwrap();
        assert_eq!(batch.magic(), Magic::V2);
        assert_eq!(batch.leader_epoch().is_some(), last == 9);
    }
    fixture.round(0, NOW + 1000).unwrap();
    assert_eq!(fixture.all_offsets(), [0, 2, 4, 6, 7, 9]);
    assert_eq!((fixture.batches()[3], fixture.horizons()[3]), ((7, 8), horizon));
}

#[test]
fn legacy_tombstones_expire_by_segment_age() {
    for (age, left) in [(999, vec![0, 1, 2]), (1000, vec![2])] {
        let fixture = Fixture::new(&[("delete.retention.ms", "1000")]);
        fixture.follow(legacy(Magic::V1, Codec::None, 0, &[tombstone("a")]));
        fixture.follow(legacy(Magic::V1, Codec::None, 1, &[tombstone("b")]));
        fixture.roll();
        let name = fixture.path("00000000000000000000.log");
        fixture.keys([2]);
        fixture.roll();
        let names = fixture.backend.names();
        let clean = UNIX_EPOCH + Duration::from_millis(10_000);
        names.set_modified(&name, clean - Duration::from_millis(age)).unwrap();
        names.set_modified(&fixture.path("00000000000000000002.log"), clean).unwrap();
        fixture.keys([3]);
        fixture.roll();
        fixture.round(3, NOW).unwrap();
        assert_eq!(fixture.all_offsets()[..left.len()], left, "{age}");
    }
}

#[test]
fn an_emptied_legacy_batch_is_removed() {
    let fixture = Fixture::new(&[("cleanup.policy", "delete")]);
    fixture.keys([1]);
    fixture.follow(legacy(Magic::V1, Codec::None, 1, &[(None, Some("keyless"))]));
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.log.log_end_offset().get()), (vec![0], 2));
}

#[test]
fn rebuilt_batches_keep_their_timestamp_type() {
    let fixture = Fixture::new(&[("message.timestamp.type", "LogAppendTime")]);
    fixture.follow(legacy(Magic::V0, Codec::None, 0, &[kv("old", "0"), kv("b", "1")]));
    fixture.put(&[kv("b", "2"), kv("c", "3")]);
    fixture.put(&[kv("c", "4")]);
    fixture.clean();
    let types: Vec<_> = fixture
        .last_offsets()
        .into_iter()
        .map(|last| {
            let bytes = fixture.batch(last).unwrap();
            let batch = Batch::parse(&bytes).unwrap();
            (batch.timestamp_type().unwrap(), batch.max_timestamp().map(Timestamp::get))
        })
        .collect();
    assert_eq!(types[0], (TimestampType::CreateTime, None));
    for (kind, time) in &types[1..] {
        assert_eq!((*kind, *time), (TimestampType::LogAppendTime, Some(NOW)));
    }
}

#[test]
fn verify_keys_removes_superseded_compressed_records() {
    let mut fixture = Fixture::new(&[]);
    fixture.options.verify_keys = true;
    fixture.append(codec(Codec::Gzip), &[kv("a", "1"), kv("b", "1")]);
    fixture.roll();
    fixture.append(codec(Codec::Gzip), &[kv("b", "2"), kv("a", "2")]);
    let round = fixture.clean();
    assert_eq!(
        (strings(&fixture.data()), round.stats.hash_collisions),
        (vec!["2 b=2".into(), "3 a=2".into()], 0)
    );
}

/// A swap costs directory syncs, so outputs share one until their total size reaches the segment size.
#[test]
fn small_output_segments_share_one_swap() {
    for (parallel, kept, swaps) in [(false, 1, 1), (true, 1, 1), (false, 6, 2), (true, 6, 2)] {
        let syncs = Arc::new(AtomicU64::new(0));
        let count = syncs.clone();
        let watched = Watched::new(Arc::new(MemoryBackend::new()), move |moment, call, _| {
            if (moment, call) == (Moment::Done, Call::SyncDir) {
                count.fetch_add(1, Ordering::SeqCst);
            }
        });
        let mut fixture = Fixture::on(Arc::new(watched), &[("internal.segment.bytes", "600")]);
        fixture.options.parallel = parallel;
        for n in 0..4 {
            fixture.keys((0..7).map(|key| if key < kept { 100 * n + key } else { 7 }));
            fixture.roll();
        }
        let before = syncs.load(Ordering::SeqCst);
        let round = fixture.round(0, NOW).unwrap();
        assert_eq!((round.stats.segments_read, round.stats.segments_written), (4, 4));
        assert_eq!(syncs.load(Ordering::SeqCst) - before, 3 * swaps, "{kept}");
        assert_eq!(fixture.data_keys().len() as i64, 4 * kept + 1);
    }
}

#[test]
fn a_round_does_not_affect_another_log() {
    let fixture = Fixture::new(&[]);
    fixture.keys([1, 1]);
    let other = Path::new("/data/u-0");
    let log =
        kseg_log::Log::open_replica(other, kseg_log::OpenOptions::new(Arc::clone(&fixture.backend))).unwrap();
    fixture.clean();
    assert_eq!((fixture.offsets(), log.log_end_offset()), (vec![1], Offset::ZERO));
}

/// Writes into the sealed segment at 0.
fn overwrite(fixture: &Fixture, at: u64, bytes: impl Into<Bytes>) {
    let file = fixture.backend.open(&fixture.path("00000000000000000000.log"), OpenHow::Write).unwrap();
    write_all(&*file, at, bytes.into().into()).unwrap();
}

#[test]
fn out_of_range_offsets_fail_the_round_and_change_nothing() {
    let size = |fixture: &Fixture| fixture.batch(0).unwrap().len() as u64;
    let delta = |fixture: &Fixture, delta: i32| {
        let mut batch = fixture.batch(1).unwrap();
        batch[23..27].copy_from_slice(&delta.to_be_bytes());
        let crc = crc32c::crc32c(&batch[21..]);
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
        batch
    };
    type Damage<'d> = (&'d dyn Fn(&Fixture) -> Vec<u8>, &'d str);
    let cases: [Damage<'_>; 4] = [
        (&|fixture| delta(fixture, -5), "last offset at byte 23 of the batch: expected 1 to 3, found -4"),
        (&|fixture| delta(fixture, 7), "last offset at byte 23 of the batch: expected 1 to 3, found 8"),
        (
            &|_| (1_i64 << 40).to_be_bytes().to_vec(),
            "base offset at byte 0 of the batch: expected 0 to 3, found 1099511627776",
        ),
        (
            &|_| (-3_i64).to_be_bytes().to_vec(),
            "base offset at byte 0 of the batch: expected 0 to 3, found -3",
        ),
    ];
    for (n, (damage, expected)) in cases.into_iter().enumerate() {
        for parallel in [false, true] {
            for first in [0, 3] {
                let mut fixture = Fixture::new(&[]);
                fixture.options.parallel = parallel;
                fixture.keys([1, 2, 1, 2]);
                fixture.roll();
                let at = size(&fixture);
                overwrite(&fixture, at, damage(&fixture));
                let before = fixture.files();
                let error = fixture.round(first, NOW).unwrap_err().to_string();
                assert!(
                    error.contains(&format!("00000000000000000000.log: corrupt batch at position {at}: ")),
                    "{n}: {error}"
                );
                assert!(error.contains(expected), "{n}: {error}");
                assert_eq!(fixture.files(), before);
            }
        }
    }
}
