//! The commands on logs that a program has written with `Log`, `RollingLog` or `LogDir`.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kseg_format::{BatchOptions, RecordBatchBuilder, Timestamp, TopicPartition};
use kseg_io_backends::StdBackend;
use kseg_log::{Log, LogDir};
use kseg_segment::bytes::BytesMut;
use kseg_segment::{RollingLog, SegmentConfig};

use crate::fixture::{Fixture, assert_has};

/// The size of a batch with one record of `fill` or `rolling_log`.
const BATCH: usize = 69;

/// Appends 30 durable records in the segments 0, 10 and 20.
fn fill(log: &Log) {
    for offset in 0..30 {
        if offset == 10 || offset == 20 {
            log.roll(None).unwrap();
        }
        log.append_record(None, Some(b"v")).unwrap();
    }
    log.sync().unwrap();
}

fn lone_log(folder: &str) -> Fixture {
    let fixture = Fixture::new();
    let log = Log::open(fixture.path(folder)).unwrap();
    fill(&log);
    log.close().unwrap();
    fixture
}

fn rolling_log(folder: &str) -> Fixture {
    let fixture = Fixture::new();
    let backend = Arc::new(StdBackend::new());
    let mut log =
        RollingLog::open(backend, &fixture.path(folder), SegmentConfig::default(), 10 * BATCH as u64)
            .unwrap();
    for _ in 0..30 {
        let (mut builder, mut batch) = (RecordBatchBuilder::new(BatchOptions::default()), BytesMut::new());
        builder.append(Some(Timestamp::new(1)), None, Some(b"v"), &[]).unwrap();
        builder.finish(&mut batch).unwrap();
        log.append(batch).unwrap();
    }
    log.close().unwrap();
    fixture
}

fn log_dir(folder: &str) -> Fixture {
    assert_eq!(folder, "d/t-0");
    let fixture = Fixture::new();
    let dir = LogDir::open(fixture.path("d")).unwrap();
    fill(&dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap());
    dir.shutdown().unwrap();
    fixture
}

fn segment(fixture: &Fixture, folder: &str, base: u32) -> PathBuf {
    fixture.path(&format!("{folder}/{base:020}.log"))
}

/// Removes the files in `folder` whose names contain `part`.
fn remove_files(fixture: &Fixture, folder: &str, part: &str) {
    for entry in fs::read_dir(fixture.path(folder)).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().contains(part) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
}

#[test]
fn a_raised_base_offset_of_the_last_batch_renumbers_no_record() {
    for create in [lone_log, rolling_log, log_dir] {
        let fixture = create("d/t-0");
        let path = segment(&fixture, "d/t-0", 20);
        let mut bytes = fs::read(&path).unwrap();
        bytes[9 * BATCH + 6] = 1;
        fs::write(path, bytes).unwrap();

        let printed = fixture.run("cat d/t-0", "", 1);
        assert_eq!(printed.out, "v\n".repeat(29));
        assert_has(&printed.err, "offsets from 29 on");
        fixture.run("ls d/t-0", "", 1);
        fixture.run("stats d/t-0", "", 1);
        assert!(!fixture.run("verify d/t-0", "", 1).out.contains("ends early"));
    }
}

#[test]
fn repair_accepts_the_loss_of_all_segments() {
    let fixture = lone_log("d/wal");
    remove_files(&fixture, "d/wal", "0000");
    fixture.run("cat d/wal", "", 1);

    assert_has(&fixture.ok("repair d/wal --write").out, "30 offsets lost");
    Log::open(fixture.path("d/wal")).unwrap();
}

#[test]
fn commands_that_write_leave_the_parent_and_its_other_logs_alone() {
    for folder in ["d/clicks", "d/clicks-0"] {
        let fixture = lone_log(folder);
        let _sibling = Log::open(fixture.path("d/other")).unwrap();

        fixture.run(&format!("append {folder} --durable"), "hi\n", 0);
        assert_has(
            &fixture.run(&format!("append {folder} --set retention.ms=1"), "", 2).err,
            "its own settings",
        );
        assert_has(&fixture.run(&format!("clean run {folder} --write"), "", 1).err, "standalone log");
        fixture.ok(&format!("trim {folder} --before-offset 10 --write"));
        fixture.ok(&format!("repair {folder} --write"));
        assert_eq!(fixture.ok(&format!("cat {folder}")).out, "v\n".repeat(20) + "hi\n");
        assert_eq!(fs::read_dir(fixture.path("d")).unwrap().count(), 2, "only the two logs");

        let log = Log::open(fixture.path(folder)).unwrap();
        assert_eq!(log.high_watermark().get(), 31);
        fixture.run(&format!("append {folder}"), "hi\n", 1);
        fixture.run(&format!("repair {folder} --write"), "", 1);
    }
}

#[test]
fn a_zeroed_last_segment_of_a_closed_log_is_a_loss() {
    let fixture = lone_log("d/wal");
    fs::write(segment(&fixture, "d/wal", 20), [0; 10 * BATCH]).unwrap();

    for command in ["cat d/wal", "stats d/wal", "ls d/wal"] {
        assert_has(&fixture.run(command, "", 1).err, "durable up to 30");
    }
}

#[test]
fn a_lost_segment_fails_the_commands_on_the_log_and_on_its_parent() {
    for (create, base) in [lone_log, rolling_log].into_iter().flat_map(|create| [(create, 0), (create, 10)]) {
        let fixture = create("d/clicks");
        fixture.ok("verify d");
        assert!(!fixture.ok("doctor d").out.contains("stray-folder"));
        assert_has(&fixture.ok("stats d").err, "skipped this standalone log");
        remove_files(&fixture, "d/clicks", &format!("{base:020}."));

        for command in ["cat", "stats", "ls", "verify", "doctor", "repair"] {
            fixture.run(&format!("{command} d/clicks"), "", 1);
            fixture.run(&format!("{command} d"), "", 1);
        }
        assert_has(&fixture.ok("repair d --write").out, "10 offsets lost");
        assert_eq!(fixture.ok("cat d/clicks").out, "v\n".repeat(20));
    }
}

#[test]
fn a_kill_during_the_deletion_of_a_rolling_segment_is_no_damage() {
    let fixture = rolling_log("d/events");
    for extension in ["index", "timeindex"] {
        fs::remove_file(segment(&fixture, "d/events", 0).with_extension(extension)).unwrap();
    }
    assert_has(&fixture.ok("verify d/events").out, "warning K004");
}

#[test]
fn a_pending_file_that_continues_the_log_is_no_error() {
    let fixture = log_dir("d/t-0");
    let batch = fs::read(segment(&fixture, "d/t-0", 20)).unwrap()[..BATCH].to_vec();
    let write_pending = |base: i64| {
        // A chunk has a topic id, a partition, its offsets, its size and its batches.
        let (start, end, size) = (base.to_be_bytes(), (base + 1).to_be_bytes(), (BATCH as u32).to_be_bytes());
        let chunk = [&[0; 20][..], &start, &end, &size, &start, &batch[8..]].concat();
        fs::write(fixture.path("d/t-0/kseg-journal-pending"), chunk).unwrap();
    };

    write_pending(31);
    for command in ["cat d/t-0", "verify d", "doctor d"] {
        fixture.run(command, "", 1);
    }

    write_pending(30);
    assert_eq!(fixture.ok("cat d/t-0").out, "v\n".repeat(31));
    assert_has(&fixture.ok("verify d").out, "warning K090");
    fixture.ok("doctor d");
    fixture.ok("stats d");
    assert_has(&fixture.ok("ls d").out, "31");
}

#[test]
fn no_command_makes_a_data_directory_adopt_a_standalone_log() {
    let fixture = lone_log("shard-0");
    fixture.ok("topics create d orders");
    fs::rename(fixture.path("shard-0"), fixture.path("d/shard-0")).unwrap();

    fixture.run("append d/shard-0", "hi\n", 0);
    fixture.run("append d/orders-0", "hi\n", 0);
    fixture.ok("clean run d --write");

    assert_eq!(kseg_store::Store::open(fixture.path("d")).unwrap().topics(), ["orders"]);
    assert_eq!(Log::open(fixture.path("d/shard-0")).unwrap().log_end_offset().get(), 31);
}
