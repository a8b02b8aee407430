//! Logs that have the only copy of their records.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::{Error, Isolation, Log, LogDir, LogDirOptions, Result, TopicPartition};
use kseg_repair::{Repair, StepKind};
use kseg_segment::{RollingLog, SegmentConfig};

use crate::support::*;

fn on(disk: Arc<PowerLoss>) -> Bench {
    Bench::on(disk, &[("segment.index.bytes", "4096"), ("file.delete.delay.ms", "0")])
}

fn open(bench: &Bench) -> Result<Log> {
    Log::open_unreplicated(&bench.dir, bench.options())
}

fn committed(log: &Log) -> Vec<i64> {
    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    records.map(|record| record.unwrap().offset.get()).collect()
}

#[test]
fn a_log_of_any_name_is_repaired_through_its_folder_or_its_parent() {
    for (folder, path) in [("kv", "/data"), ("kv", "/data/kv"), ("kv-0", "/data"), ("kv-0", "/data/kv-0")] {
        let disk = kseg_io_backends::open("memory").unwrap();
        let dir = Path::new("/data").join(folder);
        let open = || Log::open_unreplicated(&dir, kseg_log::OpenOptions::new(disk.clone())).unwrap();
        let log = open();
        for _ in 0..3 {
            log.append_record(None, Some(b"value")).unwrap();
            log.roll(None).unwrap();
        }
        log.close().unwrap();

        let segment = dir.join("00000000000000000001.log");
        let mut bytes = disk.names().read(&segment, 4096).unwrap().unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        disk.names().replace(&segment, &bytes).unwrap();

        let is_healthy = || kseg_repair::Verifier::new(&*disk).directory(path.as_ref()).unwrap().is_healthy();
        assert!(!is_healthy(), "{folder} in {path}");
        Repair::new(disk.clone()).plan(path.as_ref()).unwrap().apply().unwrap();
        assert!(is_healthy(), "{folder} in {path}");
        assert_eq!(committed(&open()), [0, 2], "{folder} in {path}");
    }
}

/// Returns a log whose segments at 0, 3 and 6 have three durable batches each.
fn filled(is_closed: bool) -> Bench {
    let bench = on(Arc::new(PowerLoss::new()));
    let log = open(&bench).unwrap();
    for offset in 0..9 {
        if offset == 3 || offset == 6 {
            log.roll(None).unwrap();
        }
        lead(&log, 1, 1000, 100);
        assert_eq!(log.high_watermark().get(), offset);
        log.durability().unwrap().wait().unwrap();
    }

    assert_eq!(committed(&log), Vec::from_iter(0..9));
    if is_closed {
        log.close().unwrap()
    } else {
        log.abandon()
    }
    bench
}

fn flip(bench: &Bench, base: i64) {
    let mut bytes = contents(bench, &name(base, "log"));
    bytes[90] ^= 1;
    overwrite(bench, &name(base, "log"), &bytes);
}

fn repair(bench: &Bench) {
    Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap().apply().unwrap();
}

#[test]
fn durable_records_are_committed_after_a_kill() {
    let log = open(&filled(false)).unwrap();

    assert_eq!(committed(&log), Vec::from_iter(0..9));
    assert_eq!(log.load_report().to_string(), "");
}

#[test]
fn the_report_of_a_replica_names_its_hidden_records() {
    let bench = on(Arc::new(PowerLoss::new()));
    let log = bench.open();
    (0..6).for_each(|_| _ = lead(&log, 1, 1000, 100));
    log.advance_high_watermark(log.log_end_offset());
    log.roll(None).unwrap();
    (6..9).for_each(|_| _ = lead(&log, 1, 1000, 100));
    log.sync().unwrap();
    log.abandon();

    let log = bench.open();

    assert_eq!(committed(&log), Vec::from_iter(0..6));
    let expected = "offsets 6 to 8 are hidden from committed reads until the high watermark advances\n";
    assert_eq!(log.load_report().to_string(), expected);
}

#[test]
fn a_flipped_bit_after_a_kill_costs_no_later_record() {
    let bench = filled(false);
    flip(&bench, 6);

    assert!(matches!(open(&bench), Err(Error::RecoveryRefused { position: 0, .. })));
    repair(&bench);
    assert_eq!(committed(&open(&bench).unwrap()), [0, 1, 2, 3, 4, 5, 7, 8]);
}

#[test]
fn a_lost_segment_fails_each_open_until_a_repair() {
    for base in [0, 3, 6] {
        for endings in [&["log"][..], &["log", "index", "timeindex"]] {
            let bench = filled(true);
            endings.iter().for_each(|ending| remove(&bench, &name(base, ending)));

            for _ in 0..2 {
                let error = open(&bench).err().unwrap().to_string();
                assert!(error.contains(&format!("offsets {base} to {} are lost", base + 2)), "{error}");
            }

            repair(&bench);
            assert_eq!(committed(&open(&bench).unwrap()), Vec::from_iter((0..base).chain(base + 3..9)));
        }
    }
}

#[test]
fn the_loss_of_any_file_after_a_kill_is_harmless_or_reported() {
    for (file, _) in filled(false).files() {
        let bench = filled(false);
        remove(&bench, &file);

        match open(&bench) {
            Ok(log) if log.load_report().is_quiet() => assert_eq!(committed(&log).len(), 9, "{file}"),
            _ => assert!(file.ends_with(".log"), "{file}"),
        }
    }
}

#[test]
fn the_end_of_an_emptied_last_segment_is_known_after_a_kill() {
    let bench = filled(true);
    let log = open(&bench).unwrap();
    lead(&log, 1, 1000, 100);
    log.sync().unwrap();
    log.abandon();
    overwrite(&bench, &name(6, "log"), b"");

    let error = open(&bench).unwrap_err().to_string();

    assert!(error.contains("offsets 6 to 9 are lost;"), "{error}");
}

#[test]
fn a_repair_reports_a_lost_last_segment_that_may_have_been_longer() {
    let bench = filled(false);
    remove(&bench, &name(6, "log"));

    let plan = Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap();

    let lost = plan.steps().iter().filter(|step| step.kind == StepKind::Lost);
    assert_eq!(
        Vec::from_iter(lost.map(|step| step.offsets.clone())),
        [Some(Offset::new(6)..Offset::new(9)), None]
    );
}

#[test]
fn a_power_loss_alone_never_fails_the_open() {
    for point in 0.. {
        let disk = Arc::new(PowerLoss::new());
        disk.cut_at(point);
        let _ = open(&on(disk.clone())).and_then(|log| {
            for base in [0, 2, 4, 6] {
                follow(&log, base, base + 1)?;
                log.roll(None)?;
            }
            log.truncate_to(Offset::new(4))?;
            log.update_config(config(&[("retention.bytes", "1"), ("segment.index.bytes", "4096")]))?;
            log.delete_old_segments()?;
            log.truncate_fully_and_start_at(Offset::new(20), None)?;
            log.close()
        });

        for loss in [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(point)] {
            let log = open(&on(Arc::new(disk.after(loss))));
            let log = log.unwrap_or_else(|error| panic!("{loss:?} at {point}: {error}"));
            assert_eq!(log.load_report().lost_offsets, [], "{loss:?} at {point}");
        }
        if !disk.is_off() {
            break;
        }
    }
}

#[test]
fn a_repair_leaves_a_rolling_log_readable() {
    for folder in ["/data/events", "/data/events-0"] {
        let bench = Bench { dir: folder.into(), ..Bench::new(&[]) };
        let open = || RollingLog::open(bench.backend.clone(), &bench.dir, SegmentConfig::default(), 1 << 20);
        let mut log = open().unwrap();
        for _ in 0..3 {
            log.append(batch(1, 1000, 100)).unwrap();
        }
        let last = log.read(Offset::new(2)).unwrap();
        log.close().unwrap();

        flip(&bench, 0);
        repair(&bench);

        let log = open().unwrap();
        assert!(log.read(Offset::ZERO).is_ok());
        assert_eq!(log.read(Offset::new(2)).unwrap(), last);
    }
}

#[test]
fn a_lost_segment_that_has_the_log_start_is_reported() {
    for (start, base) in [(1, 0), (7, 6)] {
        let bench = filled(false);
        let log = open(&bench).unwrap();
        log.delete_records_before_durable(Offset::new(start)).unwrap();
        log.delete_old_segments().unwrap();
        log.abandon();
        drop(log);

        remove(&bench, &name(base, "log"));

        assert!(!open(&bench).is_ok_and(|log| log.load_report().is_quiet()), "{base}");
    }
}

#[test]
fn a_raised_last_offset_in_a_closed_log_fails_each_open_until_a_repair() {
    for (byte, bit) in [(207, 1), (207, 16), (206, 1), (204, 64)] {
        let bench = filled(true);
        let mut bytes = contents(&bench, &name(6, "log"));
        bytes[byte] ^= bit;
        overwrite(&bench, &name(6, "log"), &bytes);

        for _ in 0..2 {
            let refused = open(&bench).err();
            assert!(matches!(refused, Some(Error::RecoveryRefused { position: 200, .. })), "{refused:?}");
        }

        repair(&bench);
        assert_eq!(committed(&open(&bench).unwrap()), Vec::from_iter(0..9), "byte {byte}, bit {bit}");
    }
}

#[test]
fn no_append_or_truncation_leaves_a_gap() {
    let bench = on(Arc::new(PowerLoss::new()));
    let log = open(&bench).unwrap();
    follow(&log, 0, 2).unwrap();
    follow(&log, 3, 5).unwrap();
    assert!(matches!(follow(&log, 7, 8), Err(Error::InvalidArgument { .. })));

    log.truncate_to(Offset::new(4)).unwrap();
    assert_eq!(committed(&log), [0, 1, 2, 3]);
    log.close().unwrap();

    assert_eq!(committed(&open(&bench).unwrap()), [0, 1, 2, 3]);
}

#[test]
fn a_truncation_into_a_gap_of_a_compacted_log_is_no_loss() {
    let pairs = [("segment.index.bytes", "4096"), ("cleanup.policy", "compact")];
    let bench = Bench::on(Arc::new(PowerLoss::new()), &pairs);
    let replica = bench.open();
    follow(&replica, 0, 2).unwrap();
    follow(&replica, 7, 8).unwrap();
    replica.close().unwrap();

    let log = open(&bench).unwrap();
    log.truncate_to(Offset::new(5)).unwrap();
    log.close().unwrap();

    assert_eq!(open(&bench).unwrap().log_end_offset().get(), 5);
}

#[test]
fn a_repair_keeps_the_end_of_a_rolling_log() {
    let all_files = &["log", "index", "timeindex"][..];
    // With two batches, the lost segment is the only one.
    for (end, endings) in [(4, &["log"][..]), (4, all_files), (2, &["log"]), (2, all_files)] {
        let bench = Bench { dir: "/data/events".into(), ..Bench::new(&[]) };
        let open = || RollingLog::open(bench.backend.clone(), &bench.dir, SegmentConfig::default(), 250);
        let mut log = open().unwrap();
        for _ in 0..end {
            log.append(batch(1, 1000, 100)).unwrap();
        }
        log.close().unwrap();

        endings.iter().for_each(|ending| remove(&bench, &name(end - 2, ending)));
        repair(&bench);

        assert_eq!(open().unwrap().offsets().end.get(), end, "{endings:?}");
    }
}

#[test]
fn a_repair_accepts_each_loss_of_a_killed_rolling_log() {
    let dir = Path::new("/data/events");
    let open = |disk: &Arc<PowerLoss>| RollingLog::open(disk.clone(), dir, SegmentConfig::default(), 250);
    let running = Arc::new(PowerLoss::new());
    let mut log = open(&running).unwrap();
    for _ in 0..6 {
        log.append(batch(1, 1000, 100)).unwrap();
    }
    log.flush().unwrap();

    for (base, damage) in [0, 2, 4].into_iter().flat_map(|base| (0..5).map(move |damage| (base, damage))) {
        let disk = Arc::new(running.after(Loss::Nothing));
        let path = dir.join(name(base, "log"));
        let mut bytes = disk.names().read(&path, 1 << 20).unwrap().unwrap();
        let remove = |ending| _ = disk.names().remove(&path.with_extension(ending)).unwrap();
        match damage {
            0 => remove("log"),
            1 => ["log", "index", "timeindex"].into_iter().for_each(remove),
            2 => bytes.truncate(100),
            3 => bytes.truncate(150),
            _ if base == 4 => bytes[190] ^= 1,
            _ => continue,
        }
        if damage > 1 {
            disk.names().write(&path, &bytes, true).unwrap();
        }

        let case = format!("damage {damage} to segment {base}");
        assert!(matches!(open(&disk), Err(kseg_segment::Error::Lost { .. })), "{case}");
        Repair::new(disk.clone()).plan(dir).unwrap().apply().unwrap();

        let log = open(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
        let start = if base == 0 && damage < 2 { 2 } else { 0 };
        assert_eq!(log.offsets(), Offset::new(start)..Offset::new(6), "{case}");
        (start..6).for_each(|offset| assert!(log.read(Offset::new(offset)).is_ok(), "{case}: {offset}"));
    }
}

#[test]
fn a_repair_accepts_the_loss_of_an_empty_segment_of_a_rolling_log() {
    let bench = Bench { dir: "/data/events".into(), ..Bench::new(&[]) };
    let open = || RollingLog::open(bench.backend.clone(), &bench.dir, SegmentConfig::default(), 250);
    let mut log = open().unwrap();
    for _ in 0..3 {
        log.append(batch(1, 1000, 100)).unwrap();
    }
    drop(log);

    // The checkpoint has the last segment, but none of its records.
    for ending in ["log", "index", "timeindex"] {
        bench.backend.names().remove(&bench.dir.join(name(2, ending))).unwrap();
    }
    open().unwrap_err();
    repair(&bench);

    assert_eq!(open().unwrap().offsets().end.get(), 2);
}

#[test]
fn a_log_does_not_reuse_the_lost_offsets_of_a_rolling_log() {
    let changes: [fn(&Bench); 4] = [
        |_| {},
        |bench| ["log", "index", "timeindex"].iter().for_each(|ending| remove(bench, &name(2, ending))),
        |bench| {
            let first_batch = &contents(bench, &name(2, "log"))[..100];
            bench.backend.names().write(&bench.dir.join(name(2, "log")), first_batch, true).unwrap();
        },
        |bench| remove(bench, &name(2, "log")),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let bench = Bench::new(&[]);
        let mut log =
            RollingLog::open(bench.backend.clone(), &bench.dir, SegmentConfig::default(), 250).unwrap();
        for _ in 0..4 {
            log.append(batch(1, 1000, 100)).unwrap();
        }
        log.close().unwrap();

        change(&bench);

        if number > 0 {
            assert!(
                matches!(Log::open_replica(&bench.dir, bench.options()), Err(Error::Lost { .. })),
                "{number}"
            );
            assert!(matches!(open(&bench), Err(Error::Lost { .. })), "{number}");
            repair(&bench);
        }
        assert_eq!(open(&bench).unwrap().log_end_offset().get(), 4, "{number}");
    }
}

#[test]
fn a_registered_topic_does_not_adopt_a_rolling_log_without_segments() {
    let bench = Bench { dir: "/data/events-0".into(), ..Bench::new(&[]) };
    let open_dir =
        || LogDir::open_replica(Path::new("/data"), LogDirOptions::new(bench.backend.clone())).unwrap();
    let dir = open_dir();
    dir.create_topic("events", 1, [("retention.ms", "-1")]).unwrap();
    dir.shutdown().unwrap();

    let names = bench.backend.names();
    names.remove_dir_all(&bench.dir).unwrap();
    names.create_dir_all(&bench.dir).unwrap();
    names.write(&bench.dir.join("kseg-rolling-checkpoint"), b"damaged", true).unwrap();

    for _ in 0..2 {
        let opened = open_dir().get_or_create(&TopicPartition::new("events", 0), None);
        assert!(matches!(opened, Err(Error::Lost { .. })), "{opened:?}");
    }
}

#[test]
fn an_interrupted_repair_keeps_the_end_of_a_rolling_log() {
    let dir = Path::new("/data/events");
    let open = |disk: &Arc<PowerLoss>| RollingLog::open(disk.clone(), dir, SegmentConfig::default(), 250);
    let repair = |disk: &Arc<PowerLoss>| Repair::new(disk.clone()).plan(dir)?.apply();

    let damaged = Arc::new(PowerLoss::new());
    let mut log = open(&damaged).unwrap();
    for _ in 0..4 {
        log.append(batch(1, 1000, 100)).unwrap();
    }
    log.close().unwrap();
    for ending in ["log", "index", "timeindex"] {
        damaged.names().remove(&dir.join(name(2, ending))).unwrap();
    }

    for call in 0.. {
        let disk = Arc::new(damaged.after(Loss::Nothing));
        disk.cut_at(call);
        let _ = repair(&disk);

        let restarted = || Arc::new(disk.after(Loss::Nothing));
        assert!(open(&restarted()).ok().is_none_or(|log| log.offsets().end.get() == 4), "call {call}");
        let repaired = restarted();
        repair(&repaired).unwrap();
        assert_eq!(open(&repaired).unwrap().offsets().end.get(), 4, "call {call}");

        if !disk.is_off() {
            return;
        }
    }
}

#[test]
fn a_repair_keeps_an_end_that_one_segment_from_offset_0_cannot_reach() {
    const BASE: i64 = 1 << 32;
    let bench = Bench { dir: "/data/events".into(), ..Bench::new(&[]) };
    bench.backend.names().create_dir_all(&bench.dir).unwrap();
    overwrite(&bench, &name(BASE, "log"), &[]);
    let open = || RollingLog::open(bench.backend.clone(), &bench.dir, SegmentConfig::default(), 250);
    let mut log = open().unwrap();
    log.append(batch(1, 1000, 100)).unwrap();
    log.close().unwrap();

    for ending in ["log", "index", "timeindex"] {
        remove(&bench, &name(BASE, ending));
    }
    repair(&bench);

    assert_eq!(open().unwrap().append(batch(1, 1000, 100)).unwrap().get(), BASE + 1);
}

#[test]
fn a_roll_notices_a_removed_segment() {
    let root = tempfile::tempdir().unwrap();
    let bench = Bench::below(root.path(), kseg_io_backends::open("std").unwrap(), &[]);
    let log = open(&bench).unwrap();
    lead(&log, 1, 1000, 100);
    remove(&bench, &name(0, "log"));

    assert!(matches!(log.roll(None), Err(Error::Fenced { .. })));
    log.close().unwrap_err();

    let dir = root.path().join("events");
    let mut rolling = RollingLog::open(bench.backend.clone(), &dir, SegmentConfig::default(), 150).unwrap();
    rolling.append(batch(1, 1000, 100)).unwrap();
    std::fs::remove_file(dir.join(name(0, "log"))).unwrap();

    rolling.append(batch(1, 1000, 100)).unwrap_err();
}
