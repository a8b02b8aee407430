//! Commands report their changes, and a plan lists what its run does.

use std::fs;
use std::os::unix::fs::FileExt;

use serde_json::{Value, json};

use crate::fixture::{Fixture, Printed, assert_has};
use crate::run::{all, command};
use crate::sample::some;

/// Checks that plan and run print the same rounds, changes and messages. Returns the run's JSON lines.
#[track_caller]
fn plan_and_run(f: &Fixture, options: &str) -> Vec<Value> {
    let before = all(&f.path("d"));
    let plan = f.ok(&format!("clean plan d --json {options}"));
    assert!(all(&f.path("d")) == before);
    let run = f.ok(&format!("clean run d --write --json {options}"));
    let steps = |printed: &Printed| {
        let mut steps: Vec<_> = printed.err.lines().map(|line| line.replace("(dry run) ", "")).collect();
        for mut line in printed.json().into_iter().filter(|line| line.get("next").is_none()) {
            let own = ["type", "last_round", "invalid_records", "dry_run"];
            line.as_object_mut().expect("an object").retain(|key, _| !own.contains(&key.as_str()));
            steps.push(line.to_string());
        }
        steps.sort();
        steps
    };
    assert_eq!(steps(&plan), steps(&run), "{options}");
    run.json()
}

fn topic(policy: &str, keys: usize) -> Fixture {
    let f = Fixture::new();
    f.ok(&format!("topics create d t --partitions 2 --config cleanup.policy={policy}"));
    f.fill("t-0", keys);
    f.fill("t-1", keys);
    f
}

fn corrupt_first_batch(f: &Fixture) {
    let file = fs::File::options().write(true).open(f.path("d/t-0/00000000000000000000.log"));
    file.expect("open").write_all_at(b"X", 80).expect("write");
    f.remove_manifest();
    crate::run::forget_close(&f.path("d"));
    f.write("d/recovery-point-offset-checkpoint", "0\n1\nt 0 0\n");
}

#[test]
fn a_plan_lists_retention() {
    for options in some(1, ["", "--set min.cleanable.dirty.ratio=1"]) {
        let f = topic("compact,delete", 30);
        f.ok("topics alter d t --config retention.ms=604800000");
        assert_has(&f.ok(&format!("clean plan d {options}")).out, "d/t-0: retention deleted offsets 0..29");
        let last = plan_and_run(&f, options).pop().expect("a line");
        assert_eq!(json!([last["kind"], last["from"], last["to"]]), json!(["retention", 0, 30]));
        assert_eq!(f.count("t-0"), 0);
    }
}

#[test]
fn size_retention_applies_to_the_compacted_log() {
    let options = "--roll --set retention.ms=-1 --set retention.bytes=150 --set internal.segment.bytes=250";
    for (keys, left) in some(1, [(1, 1), (30, 10)]) {
        let f = topic("compact,delete", keys);
        let deletions = plan_and_run(&f, options).iter().filter(|line| line["kind"] == "retention").count();
        assert_eq!(deletions, if keys == 1 { 0 } else { 2 });
        assert_eq!((f.count("t-0"), f.count("t-1")), (left, left));
    }
}

#[test]
fn a_plan_lists_every_round() {
    let f = topic("compact", 15);
    assert_eq!(plan_and_run(&f, "").len(), 2);
    assert!(plan_and_run(&f, "--roll --all --map-bytes 120").len() > 4);
    assert_eq!(f.count("t-1"), 15);
}

#[test]
fn a_plan_needs_temporary_files_only_for_later_steps_and_removes_them() {
    let f = topic("compact", 15);
    let plan = |map_bytes| {
        let args = ["clean", "plan", "d", "--map-bytes", map_bytes];
        command().args(args).current_dir(f.path("")).env("TMPDIR", f.path("tmp")).output().expect("kseg")
    };
    assert!(plan("100000").status.success());
    assert_has(&String::from_utf8_lossy(&plan("120").stderr), "TMPDIR");
    fs::create_dir(f.path("tmp")).expect("mkdir");
    assert!(plan("120").status.success());
    assert_eq!(fs::read_dir(f.path("tmp")).expect("list").count(), 0);
}

#[test]
fn a_plan_lists_what_recovery_truncates() {
    let f = topic("delete", 30);
    crate::run::forget_syncs(&f.path("d"));
    let active = fs::File::options().append(true).open(f.path("d/t-0/00000000000000000020.log"));
    std::io::Write::write_all(&mut active.expect("open"), &[0, 0, 0, 0, 0, 0, 0, 30, 0])
        .expect("a torn write");

    let kinds: Vec<_> = plan_and_run(&f, "").iter().map(|line| line["kind"].clone()).collect();
    assert_eq!(kinds, ["truncated"]);
}

#[test]
fn every_command_reports_repairs_and_missing_data() {
    fn check(damage: impl Fn(&Fixture), code: i32, expected: &str) {
        for writer in some(1, ["append d/t-0 -q", "clean run d --write", "clean run d --write --json"]) {
            let f = topic("delete", 30);
            damage(&f);
            for command in ["clean status d --json", "clean plan d", writer] {
                let printed = f.run(command, "", code);
                assert_has(&(printed.out + &printed.err), expected);
            }
        }
    }
    check(corrupt_first_batch, 1, "at position 0 (offset 0)");
    check(|f| f.remove("d/t-0/00000000000000000010.log"), 1, "offsets 10 to 19 are missing");
    check(|f| f.write("d/t-0/00000000000000000020.log", ""), 1, "offsets 20 to 29 are lost");
    check(|f| f.remove("d/t-0/00000000000000000010.index"), 0, "10.log: rebuilt missing index files");
    check(|f| f.write("d/t-0/00000000000000000010.log.cleaned", "x"), 0, "10.log.cleaned: removed");
    check(|f| f.remove("d/t-0/partition.metadata"), 0, "restored the missing topic id");
    check(|f| fs::remove_dir_all(f.path("d/t-0")).expect("remove"), 1, "d/t-0: the folder is missing");
    check(|f| f.write("d/t-0/\x1b[2J", ""), 0, "d/t-0/\\x1b[2J: unrecognized file, ignored");
}

#[test]
fn renamed_and_removed_folders_are_reported() {
    let f = topic("delete", 30);
    let deleted = "d/old-0.0123456789abcdef0123456789abcdef-delete";
    fs::create_dir(f.path(deleted)).expect("mkdir");
    fs::rename(f.path("d/t-1"), f.path("d/t-01")).expect("rename");
    let created = f.ok("topics create d u");
    assert_has(&created.err, "d/t-01: renamed to t-1");
    assert_has(&created.err, &format!("{deleted}: removed"));
    assert_has(&f.ok("topics delete d t").err, "d/t-1: removed");
}

#[test]
fn clean_commits_only_the_logs_that_it_compacts() {
    let f = topic("compact", 1);
    f.fill("u-0", 1);
    f.remove_manifest();
    f.write("d/replication-offset-checkpoint", "0\n3\nt 0 0\nt 1 30\nu 0 10\n");
    assert_eq!(f.ok("clean run d --write").err, "kseg: d/t-0: raised the high watermark from 0 to 30\n");
    assert_eq!(f.read("d/replication-offset-checkpoint"), "0\n3\nt 0 30\nt 1 30\nu 0 10\n");
}

#[test]
fn a_setting_that_contradicts_the_topic_is_refused() {
    let f = topic("compact", 1);
    f.ok("topics alter d t --config min.compaction.lag.ms=1000");
    for command in ["append d/t-0", "clean plan d", "clean run d --write"] {
        assert_has(
            &f.run(&format!("{command} --set max.compaction.lag.ms=5"), "", 2).err,
            "compaction.lag.ms",
        );
    }
}

#[test]
fn a_lost_segment_is_reported_before_compaction_hides_it() {
    let f = topic("compact", 30);
    for extension in ["log", "index", "timeindex"] {
        f.remove(&format!("d/t-0/00000000000000000010.{extension}"));
    }

    for command in ["clean plan d --json", "clean run d --write --json"] {
        let lines = f.run(command, "", 1).json();
        let missing = lines.iter().filter(|line| line["kind"] == "missing");
        assert_eq!(Vec::from_iter(missing.map(|line| json!([line["from"], line["to"]]))), [json!([10, 20])]);
    }
}
