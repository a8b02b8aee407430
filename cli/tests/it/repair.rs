//! `kseg repair`.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use kseg_io_backends::{Backend, StdBackend};

use crate::fixture::{Fixture, assert_has};
use crate::run::all;

#[test]
fn plans_then_repairs_under_the_lock_and_keeps_the_original() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    fixture.mark_as_broker();
    let path = fixture.path("d/t-0/00000000000000000010.log");
    let mut bytes = fs::read(&path).unwrap();
    bytes[70] ^= 1;
    fs::write(&path, &bytes).unwrap();
    // The segment has no other batch, so the next one takes its name.
    let next = fixture.path("d/t-0/00000000000000000020.log");
    for file in [&path, &next] {
        fs::set_permissions(file, fs::Permissions::from_mode(0o640)).unwrap();
        if file.metadata().unwrap().uid() == 0 {
            chown(file, Some(1234), Some(1234)).unwrap();
        } else {
            crate::skip::skip("root", "only root can give a file to another user");
        }
    }
    let attributes = |path: &std::path::Path| {
        path.metadata().map(|file| (file.uid(), file.gid(), file.mode(), file.modified().unwrap())).unwrap()
    };
    let before = all(&fixture.path("d"));
    let originals = [attributes(&next), attributes(&path)];

    let plan = fixture.run("repair d", "", 1).out;
    ["offsets 10 to 19", "re-replicating", "--write"].iter().for_each(|text| assert_has(&plan, text));
    assert!(all(&fixture.path("d")) == before);
    let lock = StdBackend::new().names().lock(&fixture.path("d/.lock")).unwrap();
    assert_has(&fixture.run("repair d/t-0 --write", "", 1).err, ".lock");
    assert_has(&fixture.run("trim d/t-0 --max-size 0 --force --write", "", 1).err, ".lock");
    std::os::unix::fs::symlink("d/t-0", fixture.path("t-0")).unwrap();
    assert_has(&fixture.run("repair t-0/ --write", "", 1).err, ".lock");
    drop(lock);

    let summary = fixture.ok("repair d --write --json").json().pop().unwrap();
    assert_eq!(
        summary,
        serde_json::json!({"type": "summary", "v": 1, "written": true, "healthy": true, "lost_offsets": 10, "aborted_transactions": 0})
    );
    assert_eq!(fixture.count("t-0"), 20);
    assert_eq!(fs::read(path.with_extension("log.cut")).unwrap(), bytes);
    assert_eq!([attributes(&path), attributes(&path.with_extension("log.cut"))], originals);
    assert_eq!(fixture.ok("repair d").out, "Nothing to repair.\n");
}

#[test]
fn a_healthy_broker_directory_needs_no_repair() {
    let fixture = Fixture::from_kafka();
    for args in ["repair d --deep", "repair meta"] {
        assert_eq!(fixture.ok(args).out, "Nothing to repair.\n");
    }
}

#[test]
fn a_gap_is_a_loss_if_the_log_cannot_have_been_compacted() {
    let fixture = Fixture::new();
    fixture.fill("keyed-0", 30);
    for time in 1..4 {
        let lines = format!("16000000000{time}0\tx\n").repeat(10);
        fixture.run("append d/keyless-0 -q --timestamps field --set segment.ms=1", &lines, 0);
    }
    fixture.mark_as_broker();
    for topic in ["keyed", "keyless"] {
        for kind in ["log", "index", "timeindex"] {
            fixture.remove(&format!("d/{topic}-0/00000000000000000010.{kind}"));
        }
    }
    assert_has(&fixture.run("verify d/keyless-0", "", 1).out, "K019");
    assert_has(&fixture.ok("repair d/keyless-0 --write").out, "10 offsets lost");
    let plan = fixture.ok("repair d/keyed-0").out;
    ["offsets 10 to 19", "look up its cleanup.policy", "1 unexplained offset gap"]
        .iter()
        .for_each(|text| assert_has(&plan, text));
    fixture.write("server.properties", "node.id=1\nprocess.roles=broker\nlog.dirs=d\n");
    let diagnosis = fixture.ok("doctor d/keyed-0 --json --server-properties server.properties").out;
    ["offset-gap", "also pass --metadata-dir"].iter().for_each(|text| assert_has(&diagnosis, text));
}

#[test]
fn every_command_has_a_description() {
    let help = Fixture::new().ok("--help").out;
    let commands = help.split_once("Commands:\n").unwrap().1.split_once("\n\n").unwrap().0;
    assert!(commands.lines().all(|line| line.starts_with("   ") || line.trim().contains(' ')), "{commands}");
}

#[test]
fn a_partition_that_is_lost_whole_is_reported() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    fixture.remove_manifest();
    fs::remove_dir_all(fixture.path("d/t-0")).unwrap();
    for command in ["verify d", "doctor d"] {
        assert_has(&fixture.run(command, "", 1).out, "has a recovery point but no folder");
    }
    fs::create_dir(fixture.path("d/t-0")).unwrap();
    assert_has(&fixture.run("verify d", "", 1).out, "has a recovery point but no segments");
    assert_has(&fixture.ok("repair d --write").out, "30 offsets lost");
}

#[test]
fn a_clean_shutdown_gives_the_exact_loss() {
    for (clean, loss) in [(true, "30 offsets lost"), (false, "30 offsets or more lost")] {
        let fixture = Fixture::new();
        fixture.run("append d/t-0 -q", &"x\n".repeat(30), 0);
        fixture.remove("d/t-0/00000000000000000000.log");
        if !clean {
            crate::run::forget_close(&fixture.path("d"));
        }
        let out = fixture.ok("repair d --write").out;
        assert_has(&out, loss);
        assert_eq!(out.contains("log end is unknown"), !clean, "{out}");
    }
}
