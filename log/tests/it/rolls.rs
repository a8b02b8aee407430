//! Roll conditions and the files that a roll writes.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use bytes::BytesMut;
use kseg_format::{BatchOptions, LeaderEpoch, Offset, Origin, testing};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Moment, PowerLoss, Watched};
use kseg_log::{Log, OpenOptions};

use crate::support::*;

/// Room for any timestamp.
const ANY_TIME: (&str, &str) = ("message.timestamp.after.max.ms", "9223372036854775807");

fn count(bench: &Bench, ending: &str) -> usize {
    bench.files().iter().filter(|(name, _)| name.ends_with(ending)).count()
}

fn at(log: &Log, time: i64) -> usize {
    lead(log, 1, time, 100);
    bases(log).len()
}

#[test]
fn roll_below_the_active_base_is_rejected() {
    let log = Bench::new(&[]).open();
    lead(&log, 1, 1, 100);
    log.roll(Some(Offset::new(3))).expect("a roll");
    assert_eq!((bases(&log), log.log_end_offset().get()), (vec![0, 3], 1));
    assert_eq!(kafka_name(log.roll(None)), "KafkaException");
    assert_eq!(bases(&log), [0, 3]);
}

#[test]
fn roll_replaces_and_reports_a_stray_file() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    overwrite(&bench, &name(1, "log"), b"junk");
    assert_eq!(log.roll(None).expect("a roll"), Offset::new(1));
    assert_eq!((bench.size_of(&name(1, "log")), bases(&log)), (Some(0), vec![0, 1]));
    let failure = log.last_background_error().expect("it is reported");
    assert!(failure.to_string().contains(&name(1, "log")), "{failure}");
}

/// Appends a record with a key, and returns the number of segments.
fn keyed_at(log: &Log, time: i64) -> usize {
    let batch = testing::records(BatchOptions::default(), [(time, Some("key"), Some("value"))]);
    log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).expect("an append");
    bases(log).len()
}

#[test]
fn without_replicas_the_compaction_lag_counts_from_the_arrival() {
    let settings = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1000")];
    let backfill = |log: &Log| [0, 2000, 4000, 6000].map(|time| keyed_at(log, time));
    assert_eq!(backfill(&Bench::new(&settings).open()), [1, 2, 3, 4]);

    let bench = Bench::new(&settings);
    let log = Log::open_unreplicated(&bench.dir, bench.options()).expect("a log");
    // Only the first segment has no time of creation.
    assert_eq!(backfill(&log), [1, 2, 2, 2]);

    bench.scheduler.advance(1000);
    assert_eq!(keyed_at(&log, 0), 2);
    bench.scheduler.advance(1);
    assert_eq!(backfill(&log), [3; 4]);
}

#[test]
fn without_replicas_segment_ms_applies_after_the_clock_is_set_back() {
    let bench = Bench::new(&[("segment.ms", "1000")]);
    let log = Log::open_unreplicated(&bench.dir, bench.options()).expect("a log");

    let segments = [10_000_000, 5000, 6000, 6001].map(|now_ms| {
        bench.clock.set(now_ms);
        at(&log, now_ms)
    });
    assert_eq!(segments, [1, 1, 1, 2]);
}

#[test]
fn time_roll_uses_the_clock_without_timestamps() {
    let bench = Bench::new(&[("segment.ms", "3600000")]);
    let log = bench.open();
    bench.clock.set(10_000_000 + 3_600_001);
    assert_eq!((at(&log, -1), at(&log, -1)), (1, 2));
}

#[test]
fn time_roll_uses_the_clock_if_the_first_batch_has_no_time() {
    let bench = Bench::new(&[("segment.ms", "3600000"), ANY_TIME]);
    let log = bench.open();
    assert_eq!((at(&log, -1), at(&log, 10_000_000 + 3_600_000)), (1, 1));
}

#[test]
fn time_roll_ignores_the_clock_with_timestamps() {
    let bench = Bench::new(&[("segment.ms", "3600000"), ANY_TIME]);
    let log = bench.open();
    let first = 10_000_000;
    assert_eq!(at(&log, first), 1);
    bench.clock.set(first + 10 * 3_600_000);
    assert_eq!((at(&log, first), at(&log, first + 3_600_001)), (1, 2));
}

#[test]
fn empty_append_does_not_roll() {
    let bench = Bench::new(&[("segment.ms", "3600000")]);
    let log = bench.open();
    lead(&log, 1, -1, 100);
    bench.clock.set(10_000_000 + 10 * 3_600_000);
    let info = log.append_as_leader(BytesMut::new(), LeaderEpoch::new(0), Origin::Client).expect("nothing");
    assert_eq!((info.last_offset, bases(&log)), (None, vec![0]));
}

#[test]
fn roll_jitter_stays_below_its_limit() {
    let config = [("segment.ms", "100000"), ("segment.jitter.ms", "20000"), ANY_TIME];
    for _ in 0..20 {
        let log = Bench::new(&config).open();
        assert_eq!((at(&log, 0), at(&log, 80_000)), (1, 1), "at least segment.ms less the jitter");
        assert_eq!(at(&log, 100_001), 2, "at most segment.ms");
    }
}

#[test]
fn segment_rolls_before_exceeding_its_size() {
    let log = Bench::new(&[("internal.segment.bytes", "990")]).open();
    for _ in 0..11 {
        lead(&log, 1, 1, 100);
    }
    assert_eq!(bases(&log), [0, 9]);
}

#[test]
fn empty_segment_with_a_full_index_is_replaced() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.roll(None).expect("a roll");
    // The new segment's index is not open yet. An empty file has no capacity and counts as full.
    overwrite(&bench, &name(1, "index"), b"");
    assert_eq!(lead(&log, 1, 1, 100).first_offset, Some(Offset::new(1)));
    assert_eq!((bases(&log), bench.size_of(&name(1, "index"))), (vec![0, 1], Some(10_485_760)));
}

#[test]
fn only_a_forced_flush_touches_an_empty_active_segment() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.roll(None).expect("a roll");
    log.flush(false).expect("flushed");
    assert_eq!(count(&bench, ".index"), 1);
    log.flush(true).expect("flushed");
    assert_eq!(count(&bench, ".index"), 2);
}

#[test]
fn roll_trims_indexes_and_truncation_regrows_them() {
    let bench = Bench::new(&[("index.interval.bytes", "99")]);
    let log = bench.open();
    for n in 0..10 {
        lead(&log, 1, 1000 + n, 100);
    }
    log.roll(None).expect("a roll");
    lead(&log, 1, 2000, 100);
    let lens = || (bench.size_of(&name(0, "index")), bench.size_of(&name(0, "timeindex")));
    assert_eq!(lens(), (Some(9 * 8), Some(9 * 12)));
    log.truncate_to(Offset::ZERO).expect("truncated");
    assert_eq!(lens(), (Some(10_485_760 / 8 * 8), Some(10_485_760 / 12 * 12)));
    assert_eq!(bases(&log), [0]);
}

#[test]
fn roll_takes_a_snapshot_and_flush_keeps_it() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for _ in 0..3 {
        lead(&log, 1, 1, 100);
        log.roll(None).expect("a roll");
    }
    assert_eq!(snapshots(&bench), [1, 2, 3]);
    log.flush(false).expect("flushed");
    assert_eq!(snapshots(&bench), [1, 2, 3]);
}

#[test]
fn the_recovery_point_never_passes_a_snapshot_whose_sync_failed() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.flush(false).expect("flushed");
    lead(&log, 1, 1, 100);
    faulty.inject(Fault::on(Call::SyncFile).role("snapshot"));
    log.roll(None).expect("a roll");
    assert_eq!((faulty.fired(), log.recovery_point().get()), (1, 1));
    assert!(log.last_background_error().is_some_and(|t| t.task == "flush-log"));
    // A second sync would succeed without writing anything.
    assert!(matches!(log.flush(false), Err(kseg_log::Error::Fenced { .. })));
    assert_eq!(log.recovery_point().get(), 1);
}

#[test]
fn recovery_saves_a_snapshot_that_is_only_in_the_page_cache() {
    // The snapshot is at the recovery point, or is a later one that a compacted log keeps.
    for (policy, unflushed) in [("delete", 0), ("compact", 1)] {
        let disk = Arc::new(PowerLoss::new());
        let failing = disk.clone();
        let dying = Faulty::with_rule(disk.clone(), move |call, path, _| {
            let is_snapshot = path.extension().is_some_and(|extension| extension == "snapshot");
            if is_snapshot && call == Call::SyncFile {
                failing.fail_sync(1);
            }
            // The process ends before it can remove the file.
            (is_snapshot && call == Call::Remove).then(|| Fault::on_any().error(Fault::EIO))
        });
        let config = [("cleanup.policy", policy)];
        let log = Bench::on(Arc::new(dying), &config).open();
        let append = |log: &Log, sequence: i32| {
            let batch = Draft::new(1).base(sequence.into()).of(7, 0, sequence).bytes();
            log.append_as_follower(batch.freeze(), LeaderEpoch::new(0)).expect("an append");
        };
        append(&log, 0);
        log.flush(false).expect("flushed");
        (0..unflushed).for_each(|n| append(&log, 1 + n));
        let snapshot = name(log.log_end_offset().get(), "snapshot");
        log.roll(None).expect("a roll");
        log.abandon();

        let bench = Bench::on(disk.clone(), &config);
        let cached = contents(&bench, &snapshot);
        let options =
            kseg_log::OpenOptions { clean: false, recovery_point: Offset::new(1), ..bench.options() };
        let log = Log::open_replica(&bench.dir, OpenOptions { caller_stores_offsets: true, ..options })
            .expect("a log");
        append(&log, 1 + unflushed);
        log.flush(false).expect("flushed");

        let restarted = Bench::on(Arc::new(disk.after(Loss::Everything)), &config);
        assert_eq!(contents(&restarted, &snapshot), cached, "{policy}");
    }
}

#[test]
fn recovery_needs_no_permission_to_write_a_snapshot_that_it_keeps() {
    const EACCES: i32 = 13;
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.roll(None).expect("a roll");
    log.abandon();

    faulty.inject(Fault::on(Call::Open).role("snapshot").error(EACCES).always());
    let options = kseg_log::OpenOptions { clean: false, recovery_point: Offset::new(1), ..bench.options() };
    let log =
        Log::open_replica(&bench.dir, OpenOptions { caller_stores_offsets: true, ..options }).expect("a log");

    assert_eq!((faulty.fired(), log.log_end_offset().get()), (1, 1));
}

#[test]
fn append_after_the_indexes_fill_up_rolls() {
    let log = Bench::new(&[("index.interval.bytes", "0"), ("segment.index.bytes", "24")]).open();
    let mut four = BytesMut::new();
    for n in 0..4 {
        four.extend_from_slice(&batch_at(n, 1, 10 + n, 69));
    }
    log.append_as_follower(four.freeze(), LeaderEpoch::new(0)).expect("an append");
    assert_eq!((log.log_end_offset().get(), spans(&log, 0)), (4, (0..4).map(|n| (n, n)).collect()));
    let state = log.state(true).expect("state");
    assert_eq!((state.segments[0].offset_entries.len(), state.segments[0].time_entries.len()), (3, 1));
    lead(&log, 1, 20, 69);
    assert_eq!((bases(&log), spans(&log, 0).len()), (vec![0, 4], 5));
}

#[test]
fn overflowed_segment_loads_after_clean_shutdown_and_rolls() {
    const M: i64 = i32::MAX as i64;
    let bench = Bench::new(&[]);
    bench.open_as_broker().close().expect("closed");
    let bytes = [batch_at(0, 1, 1, 100), batch_at(M + 1, 1, 1, 100)].concat();
    overwrite(&bench, &name(0, "log"), &bytes);
    let log = bench.open_as_broker();
    assert_eq!((bases(&log), log.log_end_offset().get()), (vec![0], M + 2));
    lead(&log, 1, 1, 100);
    assert_eq!((bases(&log), spans(&log, 0)), (vec![0, M + 2], vec![(0, 0), (M + 1, M + 1), (M + 2, M + 2)]));
}

#[test]
fn rolling_an_empty_segment_replaces_it() {
    let bench = Bench::new(&[("file.delete.delay.ms", "1000")]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.roll(None).expect("a roll");
    assert_eq!((bench.size_of(&name(1, "index")), bases(&log)), (None, vec![0, 1]));
    log.roll(None).expect("a roll that replaces it");
    let deleted = |ending: &str| bench.size_of(&format!("{}.deleted", name(1, ending)));
    assert_eq!(
        (deleted("log"), deleted("index"), deleted("timeindex")),
        (Some(0), Some(10_485_760), Some(10_485_756))
    );
    assert_eq!(bases(&log), [0, 1]);
}

#[test]
fn flush_updates_the_recovery_point() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    assert_eq!(log.recovery_point().get(), 0);
    log.flush(false).expect("flushed");
    assert_eq!(log.recovery_point().get(), 1);
}

#[test]
fn roll_snapshot_excludes_the_batch_that_caused_the_roll() {
    let bench = Bench::new(&[("internal.segment.bytes", "1024")]);
    let log = bench.open();
    let data = |sequence| Draft::new(1).of(1, 0, sequence).value(512).lead(&log).expect("an append");
    data(0);
    data(1);
    assert_eq!((bases(&log), snapshots(&bench), producers(&log)), (vec![0, 1], vec![1], vec![(1, 1, None)]));
    let before = contents(&bench, &name(1, "snapshot"));
    assert!(log.truncate_to(Offset::new(1)).expect("truncated"));
    assert_eq!((bases(&log), contents(&bench, &name(1, "snapshot"))), (vec![0, 1], before));
    let state = log.state(false).expect("state");
    let known = &state.producers[0].batches;
    assert_eq!(
        known.iter().map(|b| (b.first_offset().get(), b.last_offset().get())).collect::<Vec<_>>(),
        [(0, 0)]
    );
}

#[test]
fn snapshot_without_producers_has_only_a_header() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.take_producer_snapshot().expect("taken");
    assert_eq!(bench.size_of(&name(1, "snapshot")), Some(10));
}

#[test]
fn rolled_segments_are_flushed_in_the_background() {
    let bench = Bench::new(&[("internal.segment.bytes", "100")]);
    let log = bench.open();
    for n in 0..100 {
        lead(&log, 1, n, 100);
    }
    assert_eq!(spans(&log, 0), (0..100).map(|n| (n, n)).collect::<Vec<_>>());
    let active = *bases(&log).last().expect("a segment");
    assert_eq!((bases(&log).len(), active), (100, 99));
    assert!(log.recovery_point().get() >= active);
}

#[test]
fn a_flush_fails_once_its_folder_is_removed() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    bench.backend.names().remove_dir_all(Path::new(DIR)).expect("removed");
    assert!(matches!(log.flush(false), Err(kseg_log::Error::Fenced { .. })));
}

#[test]
fn a_sync_fails_once_its_segment_is_removed() {
    for name in ["memory", "default", "mmap", "std+direct", "uring", "uring+direct"] {
        let Ok(backend) = kseg_io_backends::open(name) else { continue };
        let root = tempfile::tempdir().unwrap();
        let bench = Bench::below(root.path(), backend, &[]);
        let log = bench.open();
        lead(&log, 1, 1, 100);
        log.sync().unwrap();

        bench.backend.names().remove(&bench.dir.join("00000000000000000000.log")).unwrap();
        lead(&log, 1, 1, 100);

        assert!(matches!(log.sync(), Err(kseg_log::Error::Fenced { .. })), "{name}");
        assert_eq!(log.durable_offset().get(), 1, "{name}");
    }
}

#[test]
fn a_flush_during_a_roll_does_not_count_for_its_snapshot() {
    const SNAPSHOT: &str = "00000000000000000001.snapshot";
    let disk = Arc::new(PowerLoss::new());
    let rolling = Arc::new(OnceLock::<Weak<Log>>::new());
    let watched = Watched::new(disk.clone(), {
        let rolling = Arc::clone(&rolling);
        move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::WriteFile) && path.ends_with(SNAPSHOT) {
                let log = rolling.get().and_then(Weak::upgrade).expect("an open log");
                log.flush(true).expect("a flush");
            }
        }
    });
    let bench = Bench::on(Arc::new(watched), &[]);
    let log = Arc::new(bench.open());
    rolling.set(Arc::downgrade(&log)).expect("the first value");

    lead(&log, 1, 1, 100);
    log.roll(None).expect("a roll");
    assert_eq!(log.durable_offset().get(), 1, "no flush ran during the roll");
    lead(&log, 1, 1, 100);
    log.flush(false).expect("a flush");

    let read = |disk: &PowerLoss| disk.names().read(&bench.dir.join(SNAPSHOT), 1 << 20).expect("a read");
    let written = read(&disk).expect("a snapshot");
    assert_eq!(read(&disk.after(Loss::Everything)), Some(written));
}
