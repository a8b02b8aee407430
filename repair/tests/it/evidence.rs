//! A log without replicas knows what it holds: a loss fails each open until a repair accepts it, and nothing else does.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::internal::store::open_for_tool;
use kseg_log::{BatchWriter, Error, Isolation, Log, LogDir, LogManager, OpenOptions, Result};
use kseg_repair::{Repair, StepKind};

use crate::support::*;

/// The size of each batch. Its record is mostly zeros, so that any damage can look like a torn write.
const BATCH: usize = 1100;

type Damage = fn(&Bench);

fn open(bench: &Bench) -> Result<Log> {
    Log::open_unreplicated(&bench.dir, bench.options())
}

fn committed(log: &Log) -> Vec<i64> {
    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    records.map(|record| record.unwrap().offset.get()).collect()
}

/// Appends and syncs nine records, in segments at 0, 3 and 6.
fn fill(log: &Log) {
    for offset in 0..9 {
        if offset == 3 || offset == 6 {
            log.roll(None).unwrap();
        }
        log.append_record(Some(b"k"), Some(&[0; BATCH - 71])).unwrap();
        log.sync().unwrap();
    }
}

fn killed(folder: &str, pairs: &[(&str, &str)]) -> Bench {
    let bench = Bench { dir: Path::new("/data").join(folder), ..Bench::new(pairs) };
    let log = open(&bench).unwrap();
    fill(&log);
    log.abandon();

    assert_eq!(bench.size_of(&name(6, "log")), Some(3 * BATCH as u64));
    bench
}

fn edit(bench: &Bench, base: i64, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = contents(bench, &name(base, "log"));
    change(&mut bytes);
    overwrite(bench, &name(base, "log"), &bytes);
}

fn lose_segment(bench: &Bench, base: i64) {
    for (file, _) in bench.files().iter().filter(|(file, _)| file.starts_with(&name(base, ""))) {
        remove(bench, file);
    }
}

fn segments(bench: &Bench) -> Vec<(String, Vec<u8>)> {
    let files = bench.files().into_iter().filter(|(file, _)| file.contains(".log"));
    files.map(|(file, _)| (file.clone(), contents(bench, &file))).collect()
}

/// Checks that each open fails without changing a segment, and that a repair names the loss.
fn assert_refused_until_repair(bench: &Bench, case: &str) {
    let before = segments(bench);
    for _ in 0..2 {
        let error = open(bench).expect_err(case);
        assert!(matches!(error, Error::Lost { .. } | Error::RecoveryRefused { .. }), "{case}: {error}");
        assert!(error.to_string().contains("kseg repair"), "{case}: {error}");
    }
    assert!(segments(bench) == before, "{case}: a failed open has changed a segment");

    let mut plan = Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap();
    assert!(plan.steps().iter().any(|step| step.kind == StepKind::Lost), "{case}: {:?}", plan.steps());
    plan.apply().unwrap();
}

#[test]
fn after_a_kill_any_loss_of_synced_records_needs_a_repair() {
    let cases: [(&str, Damage, &[i64]); 9] = [
        ("a flipped bit", |bench| edit(bench, 6, |bytes| bytes[100] ^= 1), &[6]),
        ("a zeroed sector", |bench| edit(bench, 6, |bytes| bytes[1024..1536].fill(0)), &[7]),
        ("a zeroed end", |bench| edit(bench, 6, |bytes| bytes[2 * BATCH..].fill(0)), &[8]),
        ("a lost half of a batch", |bench| edit(bench, 6, |bytes| bytes.truncate(3 * BATCH - 500)), &[8]),
        ("two lost batches", |bench| edit(bench, 6, |bytes| bytes.truncate(BATCH)), &[7, 8]),
        ("a shortened sealed segment", |bench| edit(bench, 3, |bytes| bytes.truncate(2 * BATCH)), &[5]),
        ("the first segment", |bench| lose_segment(bench, 0), &[0, 1, 2]),
        ("a middle segment", |bench| lose_segment(bench, 3), &[3, 4, 5]),
        ("the last segment", |bench| lose_segment(bench, 6), &[6, 7, 8]),
    ];

    for (folder, policy) in [("t-0", "delete"), ("t-0", "compact"), ("events", "delete")] {
        for (case, damage, lost) in cases {
            let case = &format!("{case} in {folder} with {policy}");
            let bench = killed(folder, &[("cleanup.policy", policy)]);
            damage(&bench);
            assert_refused_until_repair(&bench, case);

            let log = open(&bench).expect(case);
            assert_eq!(
                committed(&log),
                Vec::from_iter((0..9).filter(|offset| !lost.contains(offset))),
                "{case}"
            );
            assert_eq!(log.log_end_offset().get(), 9, "{case}: no offset is used again");
        }
    }
}

#[test]
fn after_a_kill_a_raised_last_offset_is_refused() {
    for policy in ["delete", "compact"] {
        let bench = killed("t-0", &[("cleanup.policy", policy)]);
        edit(&bench, 6, |bytes| bytes[2 * BATCH + 5] ^= 1);

        assert!(matches!(open(&bench), Err(Error::RecoveryRefused { .. })), "{policy}");
        Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap().apply().unwrap();
        assert_eq!(committed(&open(&bench).unwrap()), Vec::from_iter(0..9), "{policy}");
    }
}

#[test]
fn the_tool_keeps_and_applies_the_evidence_of_a_standalone_log() {
    let bench = killed("t-0", &[]);
    let dir = open_for_tool("/data".as_ref(), options(&bench)).unwrap();
    let log = dir.get_or_create(&p(0), None).unwrap();
    lead(&log, 1, 1000, 100);
    log.sync().unwrap();
    drop((log, dir));

    edit(&bench, 6, |bytes| bytes.truncate(3 * BATCH));
    let dir = open_for_tool("/data".as_ref(), options(&bench)).unwrap();
    assert!(matches!(dir.get(&p(0)), Err(Error::Lost { .. })));
    drop(dir);
    assert!(matches!(open(&bench), Err(Error::Lost { .. })));
}

#[test]
fn a_sync_records_its_end_without_a_second_sync() {
    let disk = Arc::new(PowerLoss::new());
    let metered = Arc::new(Metered::new(disk.clone()));
    let bench = Bench::on(metered.clone(), &[]);
    let log = open(&bench).unwrap();
    fill(&log);

    metered.reset();
    for _ in 0..10 {
        log.append_record(None, Some(b"value")).unwrap();
        log.sync().unwrap();
    }
    let syncs = metered.tallies().into_iter().filter(|((call, _), _)| *call == Call::Flush);
    assert_eq!(syncs.map(|(_, tally)| tally.calls).sum::<u64>(), 10);

    // A second later, a power loss cannot take the record of the end back.
    bench.scheduler.advance(1000);
    let restarted = Bench::on(Arc::new(disk.after(Loss::Everything)), &[]);
    edit(&restarted, 6, |bytes| bytes.truncate(3 * BATCH));
    assert!(matches!(open(&restarted), Err(Error::Lost { .. })));
}

/// Opens the log as Kafka does, which neither reads nor writes `kseg-state`.
fn visit(bench: &Bench) -> Log {
    Log::open_replica(
        &bench.dir,
        OpenOptions { caller_stores_offsets: true, clean: false, ..bench.options() },
    )
    .unwrap()
}

#[test]
fn the_retention_of_a_visiting_broker_is_no_loss() {
    for is_closed in [false, true] {
        let bench = killed("t-0", &[]);
        if is_closed {
            open(&bench).unwrap().close().unwrap();
        }

        let broker = visit(&bench);
        broker.advance_high_watermark(broker.log_end_offset());
        broker.delete_records_before(Some(Offset::new(6))).unwrap();
        broker.delete_old_segments().unwrap();
        bench.scheduler.advance(100_000);
        broker.close().unwrap();

        assert_eq!(committed(&open(&bench).unwrap()), [6, 7, 8]);
    }
}

#[test]
fn the_compaction_of_a_visiting_broker_is_no_loss() {
    let bench = killed("t-0", &[("cleanup.policy", "compact")]);
    edit(&bench, 0, |bytes| *bytes = bytes[BATCH..2 * BATCH].to_vec());
    remove(&bench, &name(0, "index"));
    remove(&bench, &name(0, "timeindex"));

    assert_eq!(committed(&open(&bench).unwrap()), [1, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn a_lost_snapshot_of_deleted_producers_needs_a_repair() {
    for (has_dir, is_closed) in [(false, false), (false, true), (true, false), (true, true)] {
        let bench = Bench::new(&[]);
        let open = || match has_dir {
            true => LogDir::open_unreplicated("/data", options(&bench))
                .and_then(|dir| Ok((dir.get_or_create(&p(0), None)?, Some(dir)))),
            false => open(&bench).map(|log| (Arc::new(log), None)),
        };
        let send = |log: &Log| Draft::new(1).of(7, 0, 0).times(&[10_000_000]).lead(log).unwrap().first_offset;

        let (log, dir) = open().unwrap();
        send(&log);
        log.roll(None).unwrap();
        log.sync().unwrap();
        log.delete_records_before(Some(Offset::new(1))).unwrap();
        log.delete_old_segments().unwrap();
        match &dir {
            _ if !is_closed => log.abandon(),
            Some(dir) => drop(dir.shutdown().unwrap()),
            None => log.close().unwrap(),
        }
        drop((log, dir));

        let snapshot = contents(&bench, &name(1, "snapshot"));
        remove(&bench, &name(1, "snapshot"));
        assert!(matches!(open(), Err(Error::Lost { .. })), "{has_dir} {is_closed}");

        bench.backend.names().write(&bench.dir.join(name(1, "snapshot")), &snapshot, true).unwrap();
        let (log, dir) = open().unwrap();
        assert_eq!(send(&log), Some(Offset::ZERO), "the retry is recognized");
        drop((log, dir));

        remove(&bench, &name(1, "snapshot"));
        let path = if has_dir { Path::new("/data") } else { &bench.dir };
        let mut plan = Repair::new(bench.backend.clone()).plan(path).unwrap();
        assert!(plan.steps().iter().any(|step| step.kind == StepKind::Lost), "{:?}", plan.steps());
        plan.apply().unwrap();
        drop(plan);
        assert_eq!(open().unwrap().0.log_end_offset().get(), 1);
    }
}

#[test]
fn the_offset_of_the_kept_markers_survives_a_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let log = Bench::on(disk.clone(), &[]).open();
    let after = |loss| Bench::on(Arc::new(disk.after(loss)), &[]).open().markers_kept_from().map(Offset::get);

    log.keep_markers_from(Some(Offset::new(5))).unwrap();
    assert_eq!(after(Loss::Everything), Some(5));

    log.keep_markers_from(Some(Offset::new(9))).unwrap();
    assert_eq!([after(Loss::Nothing), after(Loss::Everything)], [Some(9), Some(5)]);

    log.keep_markers_from(Some(Offset::new(2))).unwrap();
    assert_eq!(after(Loss::Everything), Some(2));

    log.keep_markers_from(None).unwrap();
    assert_eq!(after(Loss::Nothing), None);
}

#[test]
fn each_sync_fails_once_a_dropped_writer_has_lost_records() {
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let bench = Bench::on(disk.clone(), &[]);
    let dir = LogDir::open_unreplicated("/data", options(&bench)).unwrap();
    let log = dir.get_or_create(&p(0), None).unwrap();
    fill(&log);

    let mut writer = BatchWriter::new(log.clone(), Default::default());
    writer.append(None, None, Some(b"lost"), &[]).unwrap();
    disk.inject(Fault::on(Call::Write).always().error(Fault::ENOSPC));
    drop(writer);
    disk.clear();

    let results = [
        log.sync(),
        log.durability().map(drop),
        dir.commit(&[&log]).remove(0),
        BatchWriter::new(log.clone(), Default::default()).sync(),
    ];
    assert!(results.iter().all(|result| matches!(result, Err(Error::Unflushed { .. }))), "{results:?}");
}

#[test]
fn a_manager_without_replicas_notices_a_lost_folder_and_a_lost_directory() {
    for lost in ["/disk1/t-0", "/disk1"] {
        let bench = Bench::new(&[]);
        let open = || LogManager::open_unreplicated(&paths(2), &options(&bench));
        let logs = open().unwrap();
        logs.create_topic("t", 1, []).unwrap();
        fill(&logs.get(&p(0)).unwrap().unwrap());
        assert_eq!(logs.move_step(&p(0), Path::new("/disk1"), usize::MAX).unwrap(), 0);
        drop(logs);

        let logs = open().unwrap();
        assert_eq!(committed(&logs.get(&p(0)).unwrap().unwrap()), Vec::from_iter(0..9));
        drop(logs);

        bench.backend.names().remove_dir_all(Path::new(lost)).unwrap();
        assert!(matches!(open(), Err(Error::Lost { .. })), "{lost}");
    }
}
