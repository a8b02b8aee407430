//! Following the tool's advice fixes the finding, and loses nothing that can be restored.

use std::fs;
use std::process::Command;

use kseg_format::testing;
use kseg_segment::{RollingLog, SegmentConfig};

use crate::fixture::{Fixture, assert_has};
use crate::run::all;
use crate::sample::some;

const SEGMENTS: [&str; 3] = ["00000000000000000000", "00000000000000000010", "00000000000000000020"];

fn filled() -> Fixture {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    fixture.mark_as_broker();
    fixture
}

/// Runs a script in the partition folder, where `$S` is the name of a segment without its extension.
fn shell(fixture: &Fixture, segment: &str, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).env("S", segment).current_dir(fixture.path("d/t-0"));
    assert!(shell.status().unwrap().success(), "{script}");
}

/// Runs the first repair that `check` suggests, and requires that `check` then passes.
fn follow_advice(fixture: &Fixture, check: &str) {
    let report = fixture.run(check, "", 1).out;
    let suggested = report.lines().find_map(|line| Some(&line[line.find("repair d")?..]));
    let arguments = suggested.unwrap_or_else(|| panic!("{check} suggests no repair:\n{report}"));

    assert_has(&fixture.run(arguments, "", 1).out, "--write");
    fixture.ok(&format!("{arguments} --write"));
    fixture.ok(check);
}

#[test]
fn the_suggested_repair_fixes_each_finding() {
    let damages = [
        "rm $S.log",
        ": > $S.log",
        "truncate -s -9 $S.log",
        "echo garbage >> $S.log",
        "echo x >> $S.index",
        "echo x >> $S.timeindex",
        "echo x > $S.txnindex",
        "echo x > $S.snapshot",
        "echo x > leader-epoch-checkpoint",
        "echo x > ../recovery-point-offset-checkpoint",
        ": > kseg-repair-unfinished",
    ];
    for damage in some(4, damages) {
        for check in ["verify d", "doctor d --disk-threshold 100"] {
            println!("{damage}; kseg {check}");
            let fixture = filled();
            shell(&fixture, SEGMENTS[1], damage);
            follow_advice(&fixture, check);
        }
    }
}

#[test]
fn the_suggested_repair_removes_undecodable_records() {
    let fixture = filled();
    let path = fixture.path(&format!("d/t-0/{}.log", SEGMENTS[1]));
    let mut bytes = fs::read(&path).unwrap();
    // This is the length of the first key.
    bytes[65] = 100;
    let checksum = crc32c::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    fs::write(&path, bytes).unwrap();

    assert_has(&fixture.run("stats d", "", 1).err, "kseg verify --deep");
    follow_advice(&fixture, "verify --deep d");

    assert_eq!(fixture.count("t-0"), 20);
}

#[test]
fn a_rotated_segment_is_named_and_can_be_restored() {
    let rotations = [
        (".log.1", "mv $S.log $S.log.1", "mv $S.log.1 $S.log"),
        (".log.gz", "gzip $S.log", "gunzip $S.log.gz"),
        (".log-20270101", "cp $S.log $S.log-20270101; : > $S.log", "mv $S.log-20270101 $S.log"),
        (".1.log", "mv $S.log $S.1.log", "mv $S.1.log $S.log"),
        (".log.1", "mkdir -p old; mv $S.log old/$S.log.1", "mv old/$S.log.1 $S.log"),
    ];
    for (suffix, rotate, restore) in some(2, rotations) {
        let fixture = filled();
        for segment in SEGMENTS {
            println!("{segment}: {rotate}");
            shell(&fixture, segment, rotate);
            let before = all(&fixture.path("d/t-0"));

            for command in ["verify d", "doctor d", "repair d --write", "repair d --write --truncate"] {
                let report = fixture.run(command, "", 1).out;
                assert_has(&report, &format!("{segment}{suffix}"));
                assert_has(&report, &format!("to {segment}.log"));
            }
            assert!(all(&fixture.path("d/t-0")) == before);

            shell(&fixture, segment, restore);
            assert_eq!(fixture.ok("repair d").out, "Nothing to repair.\n");
        }
        assert_eq!(fixture.count("t-0"), 30);
    }
}

#[test]
fn doctor_names_a_rotated_segment_above_its_read_limit() {
    let fixture = filled();
    shell(&fixture, SEGMENTS[1], "gzip $S.log");

    assert_has(&fixture.run("doctor d --max-read 1", "", 1).out, "10.log.gz");
}

#[test]
fn only_a_copy_with_the_lost_records_prevents_a_repair() {
    let fixture = filled();
    shell(&fixture, SEGMENTS[1], "cp $S.log $S.log.good; truncate -s -9 $S.log; cp $S.log $S.log.bad");

    let refusal = fixture.run("repair d --write", "", 1).out;
    assert_has(&refusal, ".log.good");
    assert_has(&refusal, "Save them all first");
    assert!(!refusal.contains(".log.bad"), "{refusal}");

    shell(&fixture, SEGMENTS[1], "mv $S.log.good ../..");
    assert_has(&fixture.ok("repair d --write").out, "10 offsets lost");
}

#[test]
fn no_writer_continues_without_a_rotated_last_segment() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    shell(&fixture, SEGMENTS[2], "gzip $S.log; rm $S.*index *.snapshot ../*-checkpoint");

    for command in
        ["append d/t-0", "clean run d t-0 --write --set cleanup.policy=compact", "repair d --write"]
    {
        let printed = fixture.run(command, "x\n", 1);
        assert_has(&(printed.out + &printed.err), "20.log.gz");
    }

    shell(&fixture, SEGMENTS[2], "gunzip $S.log.gz");
    assert_eq!(fixture.count("t-0"), 30);
}

#[test]
fn a_segment_that_takes_a_lost_name_is_saved() {
    let fixture = filled();
    shell(&fixture, SEGMENTS[1], "rm $S.log");
    shell(&fixture, SEGMENTS[2], "cp $S.log $S.log.bak");

    assert_has(&fixture.ok("repair d --write").out, "never overwrite it");

    let read = |suffix| fs::read(fixture.path(&format!("d/t-0/{}.log.{suffix}", SEGMENTS[2]))).unwrap();
    assert!(read("cut") == read("bak"));
    assert_has(&fixture.ok("verify d").out, "Its offsets are now in 00000000000000000010.log");
}

#[test]
fn the_advice_works_for_a_rolling_log_without_segments() {
    for endings in [&["log"][..], &["log", "index", "timeindex"]] {
        for check in ["verify d/events", "doctor d/events"] {
            let fixture = Fixture::new();
            let dir = fixture.path("d/events");
            let backend = kseg_io_backends::open("std").unwrap();
            let open = || RollingLog::open(backend.clone(), &dir, SegmentConfig::default(), 1 << 20).unwrap();

            let mut log = open();
            let batch = testing::batch(testing::stored(0, 0), 0, None, ["a", "b"]);
            log.append(batch[..].into()).unwrap();
            log.close().unwrap();
            for ending in endings {
                fs::remove_file(dir.join(SEGMENTS[0]).with_extension(ending)).unwrap();
            }

            follow_advice(&fixture, check);

            assert_eq!(open().offsets().end.get(), 2, "{check} without {endings:?}");
        }
    }
}

/// Returns a fixture whose `RollingLog` has lost every file but its checkpoint.
fn with_only_a_checkpoint() -> Fixture {
    let fixture = Fixture::new();
    let dir = fixture.path("d/events");
    let backend = kseg_io_backends::open("std").unwrap();

    let mut log = RollingLog::open(backend, &dir, SegmentConfig::default(), 1 << 20).unwrap();
    log.append(testing::batch(testing::stored(0, 0), 0, None, ["a", "b"])[..].into()).unwrap();
    log.close().unwrap();

    for ending in ["log", "index", "timeindex"] {
        fs::remove_file(dir.join(SEGMENTS[0]).with_extension(ending)).unwrap();
    }
    fixture
}

#[test]
fn no_command_takes_a_rolling_log_without_segments_for_an_empty_one() {
    for is_checkpoint_empty in [false, true] {
        let fixture = with_only_a_checkpoint();
        let dir = fixture.path("d/events");
        if is_checkpoint_empty {
            fs::write(dir.join("kseg-rolling-checkpoint"), "").unwrap();
        }
        let backend = kseg_io_backends::open("std").unwrap();
        let open = || RollingLog::open(backend.clone(), &dir, SegmentConfig::default(), 1 << 20);

        assert!(open().is_err());
        for command in ["ls", "stats", "cat", "verify", "doctor"] {
            fixture.run(&format!("{command} d/events"), "", 1);
        }

        follow_advice(&fixture, "verify d/events");
        open().unwrap();
    }
}

#[test]
fn a_repair_leaves_the_numbered_files_of_another_program_alone() {
    for ending in ["log", "index", "snapshot"] {
        let name = &format!("wal/00000000000000000042.{ending}");
        let fixture = Fixture::new();
        fs::create_dir(fixture.path("wal")).unwrap();
        fs::write(fixture.path(name), "foreign data").unwrap();

        fixture.run("repair wal --write", "", 1);

        assert_eq!(fs::read_dir(fixture.path("wal")).unwrap().count(), 1, "{name}");
        assert_eq!(fs::read(fixture.path(name)).unwrap(), b"foreign data");
    }
}

#[test]
fn cat_fails_if_a_rolling_log_has_lost_its_end() {
    let fixture = with_only_a_checkpoint();
    fixture.write(&format!("d/events/{}.log", SEGMENTS[0]), "");

    assert_has(&fixture.run("cat d/events", "", 1).err, "offsets 0 to 1 are missing from the end");
}
