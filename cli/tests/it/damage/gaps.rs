//! `cat`, `verify`, `doctor` and `repair` give the same verdict on missing offsets.

use std::fs;

use crate::fixture::{Fixture, Printed, assert_has};
use crate::run::kseg_in;
use crate::sample::some;
use kseg_format::testing;

#[derive(Clone, Copy, Debug, PartialEq)]
enum GapStatus {
    Healthy,
    Unexplained,
    Lost,
}
use GapStatus::{Healthy, Lost, Unexplained};

/// A change to a directory whose partition `t-0` has segments at offsets 0, 10 and 20.
type Change = fn(&Fixture);

const LOG: &[&str] = &["log"];
const ALL: &[&str] = &["log", "index", "timeindex"];
const CLEANER: &str = "d/cleaner-offset-checkpoint";
const STARTS: &str = "d/log-start-offset-checkpoint";
const EPOCHS: &str = "d/t-0/leader-epoch-checkpoint";

fn remove(f: &Fixture, base: u32, kinds: &[&str]) {
    kinds.iter().for_each(|kind| f.remove(&format!("d/t-0/{base:020}.{kind}")));
}

fn retire(f: &Fixture, base: u32) {
    for kind in ALL {
        let name = format!("d/t-0/{base:020}.{kind}");
        fs::rename(f.path(&name), f.path(&format!("{name}.deleted"))).expect("rename");
    }
}

/// Replaces the log with what a follower stores: one record per batch, at the given offsets of each segment.
fn replicate(f: &Fixture, segments: &[&[i64]]) {
    fs::remove_dir_all(f.path("d/t-0")).expect("remove");
    fs::create_dir(f.path("d/t-0")).expect("folder");
    for offsets in segments {
        let mut log = Vec::new();
        for offset in *offsets {
            log.extend(testing::batch(testing::stored(*offset, -1), -1, Some(b"k"), ["v"]));
        }
        let path = |kind| f.path(&format!("d/t-0/{:020}.{kind}", offsets[0]));
        ALL.iter().for_each(|kind| {
            fs::write(path(kind), if *kind == "log" { &log[..] } else { &[] }).expect("write")
        });
    }
    f.ok("repair d --write");
}

fn run(f: &Fixture, args: &str) -> (bool, Printed) {
    let output = kseg_in(&f.path(""), &args.split_whitespace().collect::<Vec<_>>(), b"");
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert!(matches!(output.status.code(), Some(0 | 1)), "{args}: {err}");
    (output.status.success(), Printed { out, err })
}

#[track_caller]
fn check(f: &Fixture, case: &str, partition: &str, expected: GapStatus) {
    for command in ["cat", "verify", "doctor", "repair"] {
        let options = match command {
            "cat" => "--isolation read_uncommitted",
            "doctor" => "--json",
            _ => "",
        };
        let (success, Printed { out, err }) = run(f, &format!("{command} d/{partition} {options}"));
        let (lost, unexplained) = match command {
            "cat" => (err.contains("are missing"), err.contains("no segment holds")),
            "verify" => (!success && (out.contains("K019") || out.contains("K005")), out.contains("K019")),
            "doctor" => (out.contains("\"corrupt-log\""), out.contains("\"offset-gap\"")),
            _ => (out.contains("The plan loses 10 offsets"), out.contains("are lost unless")),
        };
        let found = if lost {
            Lost
        } else if unexplained {
            Unexplained
        } else {
            Healthy
        };
        // The plan for an unexplained first gap also corrects the leader epochs.
        let fails = expected == Lost || expected == Unexplained && out.contains("rebuild the leader epochs");
        assert_eq!((found, success), (expected, !fails), "{case}: {command}\n{out}{err}");
    }
}

#[test]
fn all_commands_agree_on_missing_offsets() {
    // The verdicts are for a known `cleanup.policy=delete`, and for a broker's unknown configuration.
    let cases: [(&str, Change, [GapStatus; 2]); 16] = [
        ("healthy", |_| {}, [Healthy; 2]),
        ("retention", |f| _ = f.ok("clean run d t-0 --write --set retention.ms=1"), [Healthy; 2]),
        ("trimmed", |f| _ = f.ok("trim d/t-0 --before-offset 10 --force --write"), [Healthy; 2]),
        (
            "deleted records",
            |f| {
                remove(f, 0, ALL);
                f.write(STARTS, "0\n1\nt 0 15\n")
            },
            [Healthy; 2],
        ),
        ("retention before the epoch file is written", |f| retire(f, 0), [Healthy; 2]),
        (
            "compacted",
            |f| _ = f.ok("clean run d t-0 --write --roll --set cleanup.policy=compact"),
            [Healthy; 2],
        ),
        (
            "follower that restarted at a later offset",
            |f| {
                remove(f, 0, ALL);
                f.write(EPOCHS, "0\n1\n0 10\n")
            },
            [Healthy; 2],
        ),
        (
            "follower of a compacted leader",
            |f| replicate(f, &[&[0, 3, 6], &[12, 15, 18, 19], &[20, 29, 31]]),
            [Healthy; 2],
        ),
        ("gap after the compacted part", |f| replicate(f, &[&[0, 3, 6], &[28, 29]]), [Unexplained; 2]),
        ("first segment, indexes left", |f| remove(f, 0, LOG), [Lost; 2]),
        ("first segment", |f| remove(f, 0, ALL), [Unexplained; 2]),
        (
            "tiered, if it is a broker's",
            |f| {
                remove(f, 0, ALL);
                f.write(STARTS, "0\n1\nt 0 0\n")
            },
            [Unexplained, Healthy],
        ),
        ("middle segment, indexes left", |f| remove(f, 10, LOG), [Lost; 2]),
        ("middle segment", |f| remove(f, 10, ALL), [Lost, Unexplained]),
        (
            "middle segment below the cleaner offset",
            |f| {
                remove(f, 10, ALL);
                f.write(CLEANER, "0\n1\nt 0 20\n")
            },
            [Healthy; 2],
        ),
        (
            "middle segment above the cleaner offset",
            |f| {
                remove(f, 10, ALL);
                f.write(CLEANER, "0\n1\nt 0 10\n")
            },
            [Unexplained; 2],
        ),
    ];
    for (case, change, verdicts) in some(2, cases) {
        let f = Fixture::new();
        f.fill("t-0", 1);
        f.remove_manifest();
        change(&f);
        f.remove_manifest();
        check(&f, case, "t-0", verdicts[0]);
        f.mark_as_broker();
        check(&f, &format!("{case} (broker)"), "t-0", verdicts[1]);
    }
}

#[test]
fn a_record_without_a_key_proves_the_loss_to_all_commands() {
    let f = Fixture::new();
    for time in 1..4 {
        let lines = format!("16000000000{time}0\tx\n").repeat(10);
        f.run("append d/t-0 -q --timestamps field --set segment.ms=1", &lines, 0);
    }
    f.mark_as_broker();
    remove(&f, 10, ALL);
    check(&f, "keyless", "t-0", Lost);
}

#[test]
fn no_command_reports_a_gap_after_its_repair() {
    for (base, kinds) in some(1, [(0, LOG), (0, ALL), (10, LOG), (10, ALL)]) {
        let f = Fixture::new();
        f.fill("t-0", 1);
        remove(&f, base, kinds);
        f.ok("repair d --write");
        check(&f, &format!("{base} {kinds:?}"), "t-0", Healthy);
        assert_eq!(f.count("t-0"), 20);
    }
}

#[test]
fn no_command_reports_a_gap_in_a_real_broker_directory() {
    let f = Fixture::from_kafka();
    for partition in ["compacted-0", "txn-0"] {
        check(&f, partition, partition, Healthy);
    }
}

#[test]
fn repair_decides_a_gap_from_the_configuration_of_a_broker() {
    let f = Fixture::from_kafka();
    f.write("server.properties", "node.id=1\n");
    for (partition, code, verdict) in
        [("txn-0", 1, "The plan loses"), ("compacted-0", 0, "lost unless compaction")]
    {
        ALL.iter().for_each(|kind| f.write(&format!("d/{partition}/{:020}.{kind}", 9999), ""));
        check(&f, partition, partition, Unexplained);
        let args = format!("repair d/{partition} --metadata-dir meta --server-properties server.properties");
        assert_has(&f.run(&args, "", code).out, verdict);
    }
}
