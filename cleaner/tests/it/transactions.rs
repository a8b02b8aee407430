//! Producers and transactions: what is kept of their batches and markers, and for how long.

use kseg_format::Offset;
use kseg_log::broker::TransactionVersion;
use kseg_log::{Log, OpenOptions};

use crate::fixture::*;

#[test]
fn duplicates_are_detected_after_compaction_and_a_crash() {
    let fixture = Fixture::new(&[]);
    fixture.by(1, false, &[1, 2, 3]);
    fixture.by(2, false, &[3, 1, 4]);
    fixture.by(3, false, &[1, 4]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.data_keys()), (vec![2, 5, 7], vec![2, 3, 1, 4]));
    assert_eq!(fixture.offsets(), [1, 3, 6, 7]);
    let sequences = |fixture: &Fixture| [1, 2, 3].map(|id| fixture.last_sequence(id));
    assert_eq!(sequences(&fixture), [Some(2), Some(2), Some(1)]);
    let fixture = fixture.reopened(true, false);
    assert_eq!(sequences(&fixture), [Some(2), Some(2), Some(1)]);
    // Each retry is detected as a duplicate and is not appended.
    let again = |fixture: &Fixture, id, count| {
        let entries = vec![kv("k", "v"); count];
        fixture.append(producer(id, 0, 0, false), &entries)
    };
    assert_eq!([again(&fixture, 1, 3), again(&fixture, 3, 2), again(&fixture, 2, 3)], [2, 7, 5]);
    assert_eq!(fixture.log.log_end_offset().get(), 8);
    fixture.by(4, false, &[2]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.data_keys()), (vec![2, 5, 7, 8], vec![3, 1, 4, 2]));
    assert_eq!(fixture.offsets(), [3, 6, 7, 8]);
    assert_eq!(fixture.batch(2).unwrap().len(), 61);
    let fixture = fixture.reopened(true, false);
    assert_eq!(again(&fixture, 1, 3), 2);
}

#[test]
fn the_last_batch_of_each_producer_keeps_its_header() {
    let fixture = Fixture::new(&[]);
    fixture.put(&[kv("0", "v")]);
    for id in [1, 2, 3] {
        fixture.by(id, false, &[0]);
    }
    fixture.by(2, false, &[1]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.offsets()), (vec![1, 3, 4], vec![3, 4]));
    assert_eq!([1, 2, 3].map(|id| fixture.last_sequence(id)), [Some(0), Some(1), Some(0)]);
}

#[test]
fn the_last_sequence_survives_an_aborted_transaction() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.txn(1, &[2, 3]);
    fixture.abort(1);
    fixture.clean();
    assert_eq!(
        (fixture.last_offsets(), fixture.data_keys(), fixture.offsets()),
        (vec![2, 3], vec![], vec![3])
    );
    assert_eq!(fixture.last_sequence(1), Some(2));
    fixture.by(1, false, &[1, 5]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.data_keys()), (vec![3, 5], vec![1, 5]));
    assert_eq!((fixture.offsets(), fixture.last_sequence(1)), (vec![3, 4, 5], Some(4)));
}

#[test]
fn aborted_data_is_removed_and_its_index_entry_is_kept() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1, 2]);
    fixture.txn(2, &[2, 3]);
    fixture.txn(1, &[3, 4]);
    fixture.abort(1);
    fixture.commit(2);
    fixture.txn(1, &[2]);
    fixture.commit(1);
    let before = fixture.aborted();
    fixture.clean();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![3, 2], vec![3, 6, 7, 8, 9]));
    assert_eq!((fixture.aborted(), before.len()), (before, 1));
}

#[test]
fn an_abort_marker_in_a_later_segment_applies() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1, 2]);
    fixture.txn(3, &[2, 3]);
    fixture.txn(2, &[3, 4]);
    fixture.roll();
    fixture.txn(2, &[5, 6]);
    fixture.txn(3, &[6, 7]);
    fixture.txn(1, &[7, 8]);
    fixture.abort(2);
    fixture.txn(3, &[8, 9]);
    fixture.commit(3);
    fixture.txn(1, &[9, 10]);
    fixture.abort(1);
    let round = fixture.round(0, NOW).unwrap();
    assert_eq!(fixture.data_keys(), [2, 3, 5, 6, 6, 7, 7, 8, 8, 9, 9, 10]);
    fixture.roll();
    fixture.txn(2, &[11]);
    fixture.txn(1, &[12]);
    fixture.round(round.end.unwrap().get(), NOW).unwrap();
    assert_eq!(fixture.data_keys(), [2, 3, 6, 7, 8, 9, 11, 12]);
}

#[test]
fn transactions_are_cleaned_over_many_rounds_with_a_small_map() {
    let mut fixture = Fixture::new(&[("delete.retention.ms", "50000")]);
    fixture.options = options(4);
    fixture.txn(1, &[1, 2]);
    fixture.txn(2, &[2, 3]);
    fixture.txn(1, &[3, 4]);
    fixture.commit(1);
    fixture.commit(2);
    fixture.txn(1, &[2, 3]);
    fixture.abort(1);
    fixture.txn(2, &[4, 5]);
    fixture.txn(1, &[5, 6]);
    fixture.commit(1);
    fixture.abort(2);
    fixture.txn(2, &[6, 7]);
    fixture.commit(2);
    fixture.roll();
    let bases = |fixture: &Fixture| fixture.batches().iter().map(|b| b.0).collect::<Vec<_>>();
    let rest = |from: &[i64]| [from, &[15, 16, 17, 18, 19]].concat();
    assert_eq!(fixture.round(0, NOW).unwrap().end.unwrap().get(), 4);
    // Aborted data is also removed beyond the mapped range, and the index is complete.
    let all = [0, 2, 4, 6, 7, 10, 13, 15, 16, 17, 19];
    assert_eq!(
        (bases(&fixture), fixture.offsets()),
        (all.to_vec(), rest(&[0, 2, 3, 4, 5, 6, 7, 10, 13, 14]))
    );
    assert_eq!(fixture.aborted(), [(1, 8, 10), (2, 11, 16)]);
    assert_eq!(fixture.round(4, NOW).unwrap().end.unwrap().get(), 14);
    assert_eq!((bases(&fixture), fixture.offsets()), (all.to_vec(), rest(&[0, 2, 4, 5, 6, 7, 10, 13, 14])));
    assert_eq!(fixture.aborted(), []);
    assert_eq!(fixture.round(14, NOW + 50_000).unwrap().end.unwrap().get(), 20);
    assert_eq!(bases(&fixture), [0, 2, 4, 6, 7, 13, 15, 17, 19]);
    assert_eq!(fixture.offsets(), [0, 2, 4, 5, 6, 7, 13, 15, 17, 18, 19]);
    assert_eq!(fixture.log.state(false).unwrap().first_unstable, None);
}

#[test]
fn a_commit_marker_outlives_its_data_by_the_delete_retention() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.txn(1, &[2, 3]);
    fixture.commit(1);
    fixture.txn(1, &[2]);
    fixture.commit(1);
    fixture.clean();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![1, 3, 2], vec![0, 2, 3, 4, 5]));
    fixture.txn(1, &[1, 3]);
    fixture.commit(1);
    fixture.clean();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![2, 1, 3], vec![3, 4, 5, 6, 7, 8]));
    fixture.round(0, NOW).unwrap();
    assert_eq!(fixture.offsets(), [3, 4, 5, 6, 7, 8]);
    fixture.round(0, NOW + DAY).unwrap();
    assert_eq!(fixture.offsets(), [4, 5, 6, 7, 8]);
}

#[test]
fn a_round_with_a_small_buffer_passes_dropped_batches() {
    let mut fixture = Fixture::new(&[]);
    fixture.options.io_buffer_bytes = 512;
    fixture.txn(1, &[1]);
    fixture.abort(1);
    fixture.keys([2]);
    fixture.txn(1, &[2]);
    fixture.commit(1);
    fixture.clean();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![2], vec![1, 3, 4]));
    fixture.clean_twice(NOW);
    assert_eq!(fixture.offsets(), [3, 4]);
}

#[test]
fn a_commit_marker_is_kept_while_its_batch_header_remains() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[2, 3]);
    fixture.txn(2, &[2, 3]);
    fixture.commit(2);
    fixture.keys([2, 3]);
    fixture.commit(1);
    for _ in 0..2 {
        fixture.clean();
        assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![4, 5, 6, 7], vec![1, 3, 4, 5, 6, 7]));
    }
    fixture.txn(2, &[1]);
    fixture.commit(2);
    fixture.clean();
    assert_eq!(fixture.last_offsets(), [1, 4, 5, 6, 7, 8, 9]);
    assert_eq!(fixture.horizons()[1], None);
    fixture.clean_twice(NOW);
    assert_eq!(fixture.last_offsets(), [1, 5, 6, 7, 8, 9]);
}

#[test]
fn an_emptied_control_batch_survives_later_rounds() {
    let fixture = Fixture::new(&[]);
    fixture.commit(1);
    fixture.keys([2, 3]);
    fixture.clean_twice(NOW);
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![1, 2], vec![0, 1, 2]));
    assert_eq!(fixture.batch(0).unwrap().len(), 61);
    fixture.round(0, i64::MAX - DAY).unwrap();
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![1, 2], vec![0, 1, 2]));
}

#[test]
fn a_committed_transaction_across_segments_is_kept() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.roll();
    fixture.commit(1);
    fixture.clean_twice(NOW);
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![0, 1], vec![0, 1]));
}

#[test]
fn an_aborted_transaction_across_segments_keeps_its_marker() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.roll();
    fixture.abort(1);
    for now in [NOW, i64::MAX - DAY] {
        fixture.clean_at(0, now);
        assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![1], vec![0, 1]));
    }
}

#[test]
fn an_abort_marker_is_removed_after_its_data() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.txn(1, &[2, 3]);
    fixture.abort(1);
    fixture.txn(1, &[3]);
    fixture.commit(1);
    fixture.clean();
    assert_eq!((fixture.data_keys(), fixture.offsets()), (vec![3], vec![3, 4, 5]));
    fixture.clean_twice(NOW);
    assert_eq!(fixture.offsets(), [4, 5]);
}

#[test]
fn markers_are_removed_if_a_producer_restarts_its_sequence() {
    // Each transaction starts at sequence 0, so only the offset identifies the last batch.
    let fixture = Fixture::new(&[]);
    let append_at_sequence_zero = |fixture: &Fixture, key: &str| {
        let base = fixture.log.log_end_offset();
        let options = kseg_format::BatchOptions {
            base_offset: base,
            leader_epoch: Some(kseg_format::LeaderEpoch::new(0)),
            ..producer(1, 0, 0, true)
        };
        fixture.follow(batch(options, &[NOW], &[kv(key, "v")]).freeze());
    };
    append_at_sequence_zero(&fixture, "1");
    fixture.commit(1);
    append_at_sequence_zero(&fixture, "2");
    fixture.commit(1);
    fixture.keys([1, 2]);
    fixture.clean();
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![1, 3, 4, 5], vec![1, 2, 3, 4, 5]));
    fixture.clean_twice(NOW);
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![3, 4, 5], vec![2, 3, 4, 5]));
}

#[test]
fn an_abort_marker_is_kept_while_its_batch_header_remains() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[2, 3]);
    fixture.abort(1);
    fixture.clean();
    fixture.clean_twice(NOW);
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![2], vec![1, 2]));
    assert_eq!(fixture.aborted(), [(1, 0, 2)]);
    fixture.by(1, false, &[1]);
    fixture.clean();
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![2, 3], vec![2, 3]));
    assert_eq!(fixture.aborted(), [(1, 0, 2)]);
    fixture.clean_twice(NOW);
    assert_eq!((fixture.offsets(), fixture.aborted()), (vec![3], vec![]));
}

#[test]
fn a_data_key_does_not_collide_with_a_commit_marker() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.commit(1);
    let commit_key = "\0\0\0\u{1}";
    fixture.append(producer(2, 0, 0, true), &[kv(commit_key, "v")]);
    fixture.commit(2);
    fixture.clean();
    assert_eq!((fixture.offsets(), fixture.last_offsets()), (vec![0, 1, 2, 3], vec![0, 1, 2, 3]));
}

#[test]
fn a_data_key_does_not_collide_with_an_abort_marker() {
    let fixture = Fixture::new(&[]);
    let abort_key = "\0\0\0\0";
    fixture.append(producer(1, 0, 0, true), &[kv("x", "v")]);
    fixture.abort(1);
    fixture.put(&[kv(abort_key, "old")]);
    fixture.put(&[kv(abort_key, "new")]);
    fixture.clean();
    assert_eq!(fixture.offsets(), [1, 3]);
}

#[test]
fn a_v2_abort_marker_keeps_its_header_for_the_producer_epoch() {
    let fixture = Fixture::new(&[
        ("delete.retention.ms", "1000"),
        ("cleanup.policy", "compact,delete"),
        // Makes the mapping pass start exactly at the batch.
        ("index.interval.bytes", "0"),
    ]);
    fixture.txn(1, &[1, 2]);
    fixture.marker_in(1, false, 1, TransactionVersion::V2);
    fixture.roll();
    fixture.keys([9]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.horizons()[0]), (vec![2, 3], None));
    assert_eq!(fixture.aborted(), [(1, 0, 2)]);
    assert_eq!(fixture.last_sequence(1), None);
    fixture.keys([9]);
    fixture.clean();
    assert_eq!((fixture.horizons()[0], fixture.aborted()), (Some(NOW + 1000), vec![]));
    fixture.keys([9]);
    fixture.clean_at(0, NOW + 1000);
    let marker = fixture.batch(2).unwrap();
    let header = kseg_format::Batch::parse(&marker).unwrap();
    assert_eq!((marker.len(), header.attributes().get()), (61, 0x30));
    assert_eq!(header.producer_epoch().map(kseg_format::ProducerEpoch::get), Some(1));
    assert_eq!(header.base_sequence(), None);
}

#[test]
fn a_v2_commit_marker_is_kept_until_the_next_transaction() {
    let fixture = Fixture::new(&[
        ("delete.retention.ms", "1000"),
        ("cleanup.policy", "compact,delete"),
        // Makes the mapping pass start exactly at the batch.
        ("index.interval.bytes", "0"),
    ]);
    fixture.txn(1, &[1]);
    fixture.marker_in(1, true, 1, TransactionVersion::V2);
    fixture.keys([1]);
    fixture.clean();
    assert_eq!((fixture.last_offsets(), fixture.horizons()[0]), (vec![1, 2], None));
    fixture.round(0, NOW).unwrap();
    assert_eq!(fixture.horizons()[0], Some(NOW + 1000));
    fixture.round(0, NOW + 1000).unwrap();
    assert_eq!(fixture.batch(1).unwrap().len(), 61);
    fixture.set_producer(1, 1, 0);
    fixture.txn(1, &[7]);
    fixture.marker_in(1, true, 2, TransactionVersion::V2);
    fixture.clean_at(0, NOW + 1000);
    assert_eq!(fixture.batch(1), None);
}

#[test]
fn the_last_batch_of_an_expired_producer_is_removed() {
    let fixture = Fixture::new(&[]);
    fixture.by(1, false, &[1]);
    fixture.keys([1]);
    fixture.clean();
    assert_eq!(fixture.last_offsets(), [0, 1]);
    fixture.clock.set(NOW + 2 * DAY);
    fixture.log.expire_producers();
    fixture.round(0, NOW).unwrap();
    assert_eq!(fixture.last_offsets(), [1]);
}

#[test]
fn recovery_finds_no_sequence_in_an_emptied_v2_marker() {
    let fixture = Fixture::new(&[
        ("delete.retention.ms", "1000"),
        ("cleanup.policy", "compact,delete"),
        // Makes the mapping pass start exactly at the batch.
        ("index.interval.bytes", "0"),
    ]);
    fixture.txn(1, &[1]);
    fixture.marker_in(1, true, 1, TransactionVersion::V2);
    fixture.keys([1]);
    fixture.clean();
    fixture.round(0, NOW).unwrap();
    fixture.round(0, NOW + 1000).unwrap();
    let end = fixture.log.log_end_offset();
    let fixture = fixture.reopened(true, false);
    assert_eq!((fixture.last_sequence(1), fixture.log.log_end_offset()), (None, end));
}

#[test]
fn producer_sequences_survive_compaction_and_a_clean_shutdown() {
    let fixture = Fixture::new(&[]);
    fixture.by(1, false, &[1, 2]);
    fixture.roll();
    fixture.by(2, false, &[1, 2]);
    fixture.clean();
    let fixture = fixture.reopened(false, true);
    assert_eq!([1, 2].map(|id| fixture.last_sequence(id)), [Some(1), Some(1)]);
}

#[test]
fn an_abort_below_the_log_start_is_removed_with_its_marker() {
    let fixture = Fixture::new(&[
        ("delete.retention.ms", "1000"),
        ("cleanup.policy", "compact,delete"),
        // Makes the mapping pass start exactly at the batch.
        ("index.interval.bytes", "0"),
    ]);
    fixture.txn(1, &[1]);
    fixture.abort(1);
    fixture.by(1, false, &[2]);
    fixture.keys([3]);
    fixture.roll();
    fixture.keys([4]);
    fixture.log.increment_log_start_offset(kseg_format::Offset::new(3)).unwrap();
    fixture.clean();
    assert_eq!((fixture.offsets(), fixture.aborted()), (vec![1, 2, 3, 4], vec![(1, 0, 1)]));
    fixture.round(0, NOW).unwrap();
    fixture.round(0, NOW + 1000).unwrap();
    assert_eq!((fixture.offsets(), fixture.aborted()), (vec![2, 3, 4], vec![]));
    let fixture = fixture.reopened(true, false);
    assert_eq!(fixture.log.last_stable_offset(), fixture.log.log_end_offset());
}

/// Returns a log in which a producer aborts one transaction, then commits a tombstone for an existing key.
fn tombstone_after_an_abort() -> Fixture {
    let fixture = Fixture::new(&[
        ("delete.retention.ms", "1000"),
        ("cleanup.policy", "compact,delete"),
        // Makes the mapping pass start exactly at the batch.
        ("index.interval.bytes", "0"),
    ]);
    let by_one = |sequence, entry| fixture.append(producer(1, 0, sequence, true), &[entry]);
    by_one(0, kv("x", "aborted")); // 0
    fixture.abort(1); // 1
    fixture.put(&[kv("k", "old")]); // 2
    by_one(1, tombstone("k")); // 3
    fixture.commit(1); // 4
    by_one(2, kv("y", "y")); // 5: so that 3 is not its producer's last
    fixture.commit(1); // 6
    fixture.roll();
    fixture
}

/// Returns the keys left by consecutive rounds after every delete horizon has passed.
fn final_keys(fixture: &Fixture) -> Vec<String> {
    for n in 1..4 {
        let dirty = fixture.active();
        fixture.put(&[kv("z", "z")]);
        fixture.roll();
        fixture.round(dirty, NOW + n * DAY).unwrap();
    }
    fixture.data().into_iter().map(|(_, key, _)| key).filter(|key| key != "z").collect()
}

#[test]
fn an_abort_below_the_log_start_spares_later_transactions() {
    let fixture = tombstone_after_an_abort();
    fixture.log.delete_records_before(Some(Offset::new(2))).unwrap();
    fixture.round(2, NOW).unwrap();
    assert_eq!(final_keys(&fixture), ["y"], "the deleted key stays deleted");
}

#[test]
fn an_abort_below_the_dirty_section_spares_later_transactions() {
    // A full map ended the previous round mid-segment, between the marker and the tombstone.
    for first in 2..=3 {
        let fixture = tombstone_after_an_abort();
        fixture.round(first, NOW).unwrap();
        assert_eq!(final_keys(&fixture), ["y"], "from {first}");
    }
}

#[test]
fn markers_and_tombstones_are_kept_from_the_set_offset() {
    let fixture = Fixture::new(&[]);
    for key in ["old", "new"] {
        fixture.txn(1, &[1]);
        fixture.abort(1);
        fixture.put(&[tombstone(key)]);
    }
    fixture.put(&[kv("last", "v")]);

    fixture.log.keep_markers_from(Some(Offset::new(4))).unwrap();
    fixture.clean_twice(NOW);
    fixture.clean_twice(NOW + 2 * DAY);
    assert_eq!(fixture.all_offsets(), [4, 5, 6]);

    fixture.log.keep_markers_from(None).unwrap();
    fixture.clean_twice(NOW + 4 * DAY);
    assert_eq!(fixture.all_offsets(), [4, 6], "the last batch of the producer keeps its marker");
}

/// Returns a log with a snapshot at offset 2 that lists an open transaction. Compaction has removed its record and its marker.
fn with_compacted_marker() -> Fixture {
    let fixture = Fixture::new(&[]);
    fixture.put(&[kv("first", "v")]);
    fixture.txn(1, &[1]);
    fixture.roll();
    // With the old epoch, the producer's last batch would keep the marker.
    fixture.marker_in(1, false, 1, TransactionVersion::V0);
    fixture.put(&[kv("last", "v")]);
    let snapshot = fixture.path("00000000000000000002.snapshot");
    let bytes = fixture.backend.names().read(&snapshot, 1 << 20).unwrap().unwrap();

    // A small segment size keeps the two segments apart.
    let config = kseg_log::LogConfig { internal_segment_bytes: Some(150), ..(*fixture.log.config()).clone() };
    fixture.log.update_config(config).unwrap();
    fixture.clean_twice(NOW);
    fixture.clean_twice(NOW + 2 * DAY);
    assert_eq!((fixture.segments(), fixture.offsets()), (vec![0, 2, 4], vec![0, 3]));
    assert_eq!(fixture.backend.names().read(&snapshot, 1 << 20).unwrap(), Some(bytes));
    fixture
}

#[test]
fn recovery_of_compacted_segments_keeps_the_state_of_their_snapshot() {
    let fixture = with_compacted_marker();
    let before = fixture.log.producers();

    let fixture = fixture.reopened(true, true);

    assert_eq!(fixture.log.producers(), before);
}

#[test]
fn a_compacted_marker_leaves_no_open_transaction_after_a_lost_snapshot() {
    let fixture = with_compacted_marker();
    assert!(fixture.backend.names().remove(&fixture.path("00000000000000000004.snapshot")).unwrap());

    let fixture = fixture.reopened(true, true);

    assert_eq!(fixture.log.open_transactions(), []);
    assert_eq!(fixture.log.last_stable_offset().get(), 4);
}

#[test]
fn a_compacted_marker_does_not_hold_back_the_stable_offset() {
    let fixture = with_compacted_marker();
    fixture.set_producer(1, 1, 0);
    let start = fixture.txn(1, &[2]);
    let marker = fixture.commit(1);
    fixture.log.update_high_watermark(Offset::new(marker));
    fixture.log.close().unwrap();
    assert!(fixture.backend.names().remove(&fixture.path("00000000000000000004.snapshot")).unwrap());

    let config = (*fixture.log.config()).clone();
    let clock = fixture.clock.clone();
    let options = OpenOptions { config, clock, ..OpenOptions::new(fixture.backend.clone()) };
    let log = Log::open_replica(fixture.log.dir(), options).unwrap();

    assert_eq!((log.last_stable_offset().get(), log.high_watermark().get()), (start, marker));
}

#[test]
fn the_first_batch_of_an_epoch_keeps_its_header_from_the_set_offset() {
    let fixture = Fixture::new(&[]);
    for (base, epoch) in [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (5, 2)] {
        let batch =
            kseg_format::testing::batch(kseg_format::testing::stored(base, epoch), NOW, Some(b"k"), ["v"]);
        fixture.log.append_as_follower(batch.freeze(), kseg_format::LeaderEpoch::new(epoch)).unwrap();
    }

    fixture.log.keep_markers_from(Some(Offset::new(2))).unwrap();
    fixture.clean();

    assert_eq!((fixture.last_offsets(), fixture.offsets()), (vec![3, 5], vec![5]));
}

#[test]
fn an_empty_aborted_batch_needs_no_index_and_keeps_its_marker() {
    let fixture = Fixture::new(&[]);
    fixture.txn(1, &[1]);
    fixture.abort(1);
    fixture.put(&[kv("last", "v")]);
    fixture.clean();
    assert!(fixture.backend.names().remove(&fixture.path("00000000000000000000.txnindex")).unwrap());
    let fixture = fixture.reopened(false, true);

    fixture.clean_twice(NOW + DAY);

    assert_eq!((fixture.last_offsets(), fixture.offsets()), (vec![0, 1, 2], vec![1, 2]));
}

#[test]
fn a_tombstone_below_the_log_start_stays_with_its_older_value() {
    let fixture = Fixture::new(&[]);
    fixture.put(&[kv("deleted", "v")]);
    fixture.put(&[tombstone("deleted")]);
    fixture.put(&[kv("last", "v")]);
    fixture.log.increment_log_start_offset(Offset::new(2)).unwrap();

    fixture.clean_at(2, NOW);
    fixture.clean_at(2, NOW + 2 * DAY);

    let (sealed, _) = fixture.log.sealed_segments().unwrap();
    let bytes = sealed[0].segment().region_from(None).unwrap().to_bytes().unwrap();
    assert_eq!(kseg_format::Batches::new(&bytes).count(), 3);
}
