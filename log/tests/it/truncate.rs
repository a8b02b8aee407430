use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_log::OpenOptions;

use crate::backends;
use crate::real_files;
use crate::support::*;

#[test]
fn truncation_restores_the_index_capacity() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for n in 0..12 {
        lead(&log, 1, n, 1000);
    }
    log.roll(None).expect("a roll");
    lead(&log, 1, 12, 1000);
    assert_eq!(bench.size_of("00000000000000000000.index"), Some(16));
    assert!(log.truncate_to(Offset::ZERO).expect("truncated"));
    assert_eq!(bench.size_of("00000000000000000000.index"), Some(10_485_760));
    lead(&log, 1, 1, 1000);
    assert_eq!((bases(&log), log.log_end_offset().get()), (vec![0], 1));
}

#[test]
fn truncation_deletes_segments_above_the_target() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for n in 0..12 {
        if n > 0 && n % 3 == 0 {
            log.roll(None).expect("a roll");
        }
        lead(&log, 1, n, 100);
    }
    log.roll(None).expect("a roll");
    assert!(log.truncate_to(Offset::new(7)).expect("truncated"));
    assert_eq!((bases(&log), log.log_end_offset().get()), (vec![0, 3, 6], 7));
    assert_eq!(log.recovery_point().get(), 7);
    assert_eq!(lead(&log, 1, 1, 100).first_offset, Some(Offset::new(7)));
}

#[test]
fn truncation_updates_the_offsets_and_size() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for n in 0..10 {
        lead(&log, 1, n, 100);
    }
    for (target, end, size) in [(10, 10, 1000), (11, 10, 1000), (5, 5, 500), (0, 0, 0)] {
        log.truncate_to(Offset::new(target)).expect("truncated");
        assert_eq!((log.log_end_offset().get(), log.size()), (end, size));
    }
    for n in 0..10 {
        lead(&log, 1, n, 100);
    }
    log.truncate_fully_and_start_at(Offset::new(1), None).expect("truncated");
    assert_eq!((offsets(&log), log.size()), ((1, 1, 1), 0));
    for n in 0..10 {
        lead(&log, 1, n, 100);
    }
    log.truncate_to(Offset::ZERO).expect("below the log start: the log restarts there");
    assert_eq!((offsets(&log), log.size()), ((0, 0, 0), 0));
    assert!(log.truncate_to(Offset::new(-1)).is_err());
}

#[test]
fn truncation_clamps_the_high_watermark() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 6, 1, 200);
    assert_eq!(log.update_high_watermark(Offset::new(9)).get(), 6);
    log.truncate_to(Offset::new(3)).expect("truncated");
    assert_eq!(log.high_watermark().get(), 3);
    log.truncate_fully_and_start_at(Offset::new(4), None).expect("truncated");
    assert_eq!(offsets(&log), (4, 4, 4));
    log.truncate_fully_and_start_at(Offset::new(400), Some(Offset::new(450))).expect("truncated");
    assert_eq!(offsets(&log), (450, 450, 400));
}

#[test]
fn truncation_removes_leader_epochs() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    let epochs = || log.state(false).expect("state").epochs.len();
    for epoch in [0, 0, 1, 1, 2] {
        log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(epoch), Origin::Client).expect("an append");
    }
    log.assign_epoch(LeaderEpoch::new(9), Offset::new(5)).expect("assigned");
    assert_eq!(epochs(), 4);
    assert!(!log.truncate_to(Offset::new(5)).expect("nothing to drop"));
    assert_eq!(epochs(), 3);
    for (target, left) in [(4, 2), (3, 2), (2, 1), (0, 0)] {
        log.truncate_to(Offset::new(target)).expect("truncated");
        assert_eq!(epochs(), left, "{target}");
    }
}

#[test]
fn writing_epochs_to_a_deleted_directory_is_not_an_error() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("t-0");
    let bench = Bench::on(real_files::backend(), &[]);
    let moved = |log: &kseg_log::Log, to: i64| {
        log.update_high_watermark(Offset::new(3));
        log.increment_log_start_offset(Offset::new(to)).expect("moved");
    };
    let log =
        kseg_log::Log::open_replica(&dir, OpenOptions { caller_stores_offsets: true, ..bench.options() })
            .expect("a log");
    lead(&log, 3, 1, 100);
    // An obstructed path is reported as an error.
    let file = dir.join("leader-epoch-checkpoint");
    std::fs::remove_file(&file).expect("gone");
    std::fs::create_dir_all(file.join("in the way")).expect("made");
    moved(&log, 1);
    bench.scheduler.advance(1);
    let failure = log.last_background_error().expect("a background error");
    assert_eq!(failure.task, "leader-epoch-cache-flush");
    std::fs::remove_dir_all(&dir).expect("gone");
    moved(&log, 2);
    bench.scheduler.advance(1);
    assert_eq!(log.last_background_error().expect("the same"), failure);
    log.abandon();
}

#[test]
fn full_truncation_leaves_one_empty_segment() {
    let bench = Bench::new(&[("file.delete.delay.ms", "1000")]);
    let log = bench.open();
    for n in 0..13 {
        if n > 0 && n % 3 == 0 {
            log.roll(None).expect("a roll");
        }
        lead(&log, 1, n, 100);
    }
    assert_eq!(bases(&log).len(), 5);
    log.truncate_fully_and_start_at(Offset::new(10), None).expect("truncated");
    let deleted = bench.files().into_iter().filter(|(name, _)| name.ends_with(".log.deleted")).count();
    assert_eq!((deleted, bases(&log), log.log_end_offset().get()), (5, vec![10], 10));
    // The rolls flushed beyond the new end, so the recovery point is lowered to it.
    assert_eq!(log.recovery_point().get(), 10);
}

#[test]
fn full_truncation_deletes_the_old_active_segment() {
    let bench = Bench::new(&[("file.delete.delay.ms", "1000")]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.truncate_fully_and_start_at(Offset::new(1), None).expect("truncated");
    assert_eq!((bases(&log), log.log_end_offset().get(), log.recovery_point().get()), (vec![1], 1, 0));
    assert!(bench.size_of(&format!("{}.deleted", name(0, "log"))).is_some());
    assert_eq!(read(&log, 1), (1, 0));
}

#[test]
fn truncation_rebuilds_producers_without_a_snapshot() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for sequence in 0..2 {
        Draft::new(1).of(1, 0, sequence).lead(&log).expect("an append");
    }
    log.take_producer_snapshot().expect("taken");
    for at in snapshots(&bench) {
        remove(&bench, &name(at, "snapshot"));
    }
    log.truncate_to(Offset::new(1)).expect("truncated");
    assert_eq!(producers(&log), [(1, 0, None)]);
}

#[test]
fn full_truncation_removes_the_snapshots() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    for sequence in 0..4 {
        if sequence == 1 || sequence == 3 {
            log.roll(None).expect("a roll");
        }
        Draft::new(1).of(1, 0, sequence).lead(&log).expect("an append");
    }
    assert_eq!(snapshots(&bench), [1, 3]);
    log.truncate_fully_and_start_at(Offset::new(29), None).expect("truncated");
    assert_eq!((bases(&log), snapshots(&bench), producers(&log)), (vec![29], vec![], vec![]));
    log.roll(Some(Offset::new(30))).expect("the map ends at 29, so the next roll takes one");
    assert_eq!(snapshots(&bench), [30]);
}

#[test]
fn delayed_deletion_spares_new_files_of_the_same_name() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    let fill = |to| {
        while log.log_end_offset().get() < to {
            Draft::new(50).base(log.log_end_offset().get()).follow(&log).expect("an append");
            if log.log_end_offset().get() % 100 == 0 {
                log.roll(None).expect("a roll");
            }
        }
    };
    fill(200);
    assert_eq!((bases(&log), snapshots(&bench)), (vec![0, 100, 200], vec![100, 200]));
    log.truncate_to(Offset::new(50)).expect("truncated");
    assert!(!snapshots(&bench).contains(&100) && bases(&log) == [0]);
    fill(100);
    bench.scheduler.advance(60_000);
    assert_eq!(bases(&log), [0, 100]);
    for ending in ["log", "snapshot"] {
        assert!(bench.size_of(&name(100, ending)).is_some(), "{ending}");
    }
    assert!(!bench.files().iter().any(|(name, _)| name.ends_with(".deleted")), "{:?}", bench.files());
    assert_eq!(spans(&log, 0), [(0, 49), (50, 99)]);
}

#[test]
fn truncated_segment_file_includes_its_buffered_bytes() {
    backends::with_each(|spec, backend, dir| {
        let bench = Bench::below(dir, backend, &[]);
        let log = bench.open();
        let size = |n: i64| (n as usize + 1) * 777;
        lead(&log, 2, 1, size(0));
        log.roll(None).expect(spec);
        for n in 1..5 {
            lead(&log, 1, 1, size(n));
        }
        let appended = bytes_of(&log, 2).expect(spec);
        log.truncate_to(Offset::new(1)).expect(spec);
        let gone = contents(&bench, &format!("{}.deleted", name(2, "log")));
        assert!(gone == appended, "{spec}: {} bytes of {}", gone.len(), appended.len());
        lead(&log, 1, 1, size(5));
        let appended = bytes_of(&log, 0).expect(spec);
        log.truncate_fully_and_start_at(Offset::new(40), None).expect(spec);
        let gone = contents(&bench, &format!("{}.deleted", name(0, "log")));
        assert!(gone == appended, "{spec}: {} bytes of {}", gone.len(), appended.len());
    });
}
