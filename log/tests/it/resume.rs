//! Resume points in a directory whose logs have producers and transactions.

use std::sync::Arc;

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::{Log, LogDir, LogDirOptions};

use crate::support::*;

fn open(bench: &Bench, recovery_bytes: u64) -> (LogDir, Arc<Log>) {
    let dir = LogDir::open_replica(&paths(1)[0], LogDirOptions { recovery_bytes, ..options(bench) })
        .expect("a directory");
    if dir.topic("t").expect("the topics").is_none() {
        dir.create_topic("t", 1, []).expect("a topic");
    }
    let log = dir.get_or_create(&p(0), None).expect("a log");
    (dir, log)
}

fn abort(log: &Log, producer: i64) {
    let marker = marker_bytes(0, (producer, 0), false, 0);
    log.append_as_leader(marker, LeaderEpoch::new(0), Origin::Coordinator).expect("a marker");
}

/// Returns a disk that lost power after an abort on each side of a checkpoint. Producer 3's transaction stays open.
fn crashed(size: u64) -> Arc<Metered> {
    let disk = Arc::new(PowerLoss::new());
    let (dir, log) = open(&Bench::on(disk.clone(), &[]), size);
    for round in 0..2 {
        (0..50).for_each(|_| _ = lead(&log, 1, 1, 4000));
        Draft::new(1).of(7, 0, round).lead(&log).expect("an append");
        dir.save_resume_points().expect("the points");
    }
    for producer in 1..=3 {
        Draft::new(1).of(producer, 0, 0).transactional().lead(&log).expect("an append");
    }
    abort(&log, 1);
    lead(&log, 1, 1, 4000);
    dir.save_resume_points().expect("the points");
    abort(&log, 2);
    log.flush(false).expect("a flush");
    Arc::new(Metered::new(Arc::new(disk.after(Loss::Everything))))
}

#[test]
fn producers_and_transactions_are_those_of_a_full_scan() {
    let [(scanned, full), (resumed, short)] = [0, 4 << 20].map(|size| {
        let disk = crashed(size);
        let (_dir, log) = open(&Bench::on(disk.clone(), &[]), 0);
        let read = disk.calls(Call::Read, "log").bytes;
        log.update_high_watermark(log.log_end_offset());
        let repeated = Draft::new(1).of(7, 0, 1).lead(&log).expect("a duplicate").first_offset;
        ((producers(&log), aborted(&log), log.last_stable_offset(), repeated), read)
    });
    assert_eq!((scanned.1.len(), scanned.2, scanned.3), (2, Offset::new(104), Some(Offset::new(101))));
    assert_eq!(resumed, scanned);
    assert!(full > 400_000 && short < 30_000, "{full} and {short} bytes");
}

#[test]
fn a_failed_checkpoint_is_repeated_without_another_append() {
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let bench = Bench::on(disk.clone(), &[]);
    let (dir, log) = open(&bench, 4 << 20);
    (0..50).for_each(|_| _ = lead(&log, 1, 1, 4000));
    disk.inject(Fault::on(Call::Replace).always().error(Fault::EMFILE));
    dir.save_resume_points().expect_err("no descriptor");
    disk.clear();
    let has_points =
        || bench.backend.names().stat(&dir.path().join("kseg-manifest")).expect("a stat").is_some();
    assert!(!has_points());
    bench.scheduler.advance(30_000);
    assert!(has_points());
}
