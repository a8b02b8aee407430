//! The tools on a store whose older segments are only in its archive.

use std::fs;
use std::sync::Arc;

use kseg_archive::Archive;
use kseg_io_backends::StdBackend;
use kseg_log::Log;
use kseg_log::read::{ReadEvent, ReadWarning};
use kseg_store::Store;
use serde_json::json;

use crate::fixture::{Fixture, assert_has};
use crate::run::all;

const MARKER: &str = "d/events-0/kseg-offloaded.json";
const FIRST_LOCAL: &str = "d/events-0/00000000000000000020";

fn url(fixture: &Fixture) -> String {
    format!("file://{}", fixture.path("bucket").display())
}

fn attach(fixture: &Fixture) -> Store {
    Store::builder().archive(Archive::open(&url(fixture)).unwrap()).open(fixture.path("d")).unwrap()
}

fn offload(fixture: &Fixture) {
    let store = attach(fixture);
    store.flush_archive().unwrap();
    store.close().unwrap();
}

/// Returns a store with the offsets 0 to 29 in three local segments.
fn local() -> Fixture {
    let fixture = Fixture::new();
    fixture.ok("topics create d events --config retention.ms=-1 --config local.retention.bytes=1");
    fixture.fill("events-0", 3);
    fixture
}

/// Returns a store with the offsets 0 to 19 in its archive, and 20 to 39 in two local segments.
fn offloaded() -> Fixture {
    let fixture = local();
    offload(&fixture);
    let lines: String = (30..40).map(|n| format!("1600000000030\tk\tv{n}\n")).collect();
    fixture.run("append d/events-0 --format key-value --timestamps field --set segment.ms=1", &lines, 0);
    fixture
}

fn warning(fixture: &Fixture) -> String {
    format!("offsets 0 to 19 are only in the archive \"{}\"", url(fixture))
}

/// Returns the code, level, and first and last offset of each finding.
fn findings(fixture: &Fixture, code: i32) -> serde_json::Value {
    let lines = fixture.run("verify d --json", "", code).json();
    let findings = lines.iter().filter(|line| line["type"] == "finding");
    findings
        .map(|line| json!([line["code"], line["level"], line["first_offset"], line["last_offset"]]))
        .collect()
}

#[test]
fn verify_and_doctor_name_the_unchecked_offsets() {
    let fixture = offloaded();
    assert_eq!(findings(&fixture, 0), json!([["K092", "warning", 0, 19]]));
    assert_has(&fixture.ok("verify d").out, &url(&fixture));
    for options in ["", "--max-read 1"] {
        let out = fixture.ok(&format!("doctor d --disk-threshold 100 {options}")).out;
        assert_has(&out, "No problems found");
        assert_has(&out, &warning(&fixture));
    }
    let before = all(&fixture.path("d/events-0"));
    assert_eq!(fixture.ok("repair d --json").json().len(), 1);
    fixture.ok("repair d --write");
    assert!(all(&fixture.path("d/events-0")) == before);
}

#[test]
fn a_damaged_marker_is_reported_and_kept() {
    let fixture = offloaded();
    fixture.write(MARKER, "{\"version\": 1");
    assert_eq!(findings(&fixture, 1), json!([["K002", "error", null, null]]));
    for args in ["doctor d", "doctor d --max-read 1", "repair d --write"] {
        assert_has(&fixture.run(args, "", 1).out, "kseg-offloaded.json");
    }
    assert_eq!(fixture.read(MARKER), "{\"version\": 1");
    assert_has(&fixture.ok("cat d/events-0").err, "kseg-offloaded.json");
    assert_has(&fixture.ok("ls d").err, "kseg-offloaded.json");
    assert_has(&fixture.run("cat d/events-0 --offset 5", "", 1).err, "kseg-offloaded.json");
}

#[test]
fn a_lost_first_local_segment_is_not_mistaken_for_offloaded() {
    let fixture = offloaded();
    fixture.remove(&format!("{FIRST_LOCAL}.log"));
    assert_eq!(findings(&fixture, 1), json!([["K005", "error", 20, 29], ["K092", "warning", 0, 19]]));
    ["index", "timeindex"].iter().for_each(|extension| fixture.remove(&format!("{FIRST_LOCAL}.{extension}")));
    assert_eq!(findings(&fixture, 1), json!([["K005", "error", 20, 29], ["K092", "warning", 0, 19]]));
}

#[test]
fn a_repair_keeps_the_marker_and_deletes_nothing_from_the_archive() {
    let fixture = offloaded();
    let marker = fixture.read(MARKER);
    fixture.remove(&format!("{FIRST_LOCAL}.log"));
    fixture.write("d/log-start-offset-checkpoint", "damaged");
    fixture.ok("repair d --write");
    assert_eq!(fixture.read(MARKER), marker);
    assert!(!fixture.path("d/events-0/kseg-log-start").exists());
    let store = attach(&fixture);
    store.flush_archive().unwrap();
    let records = store.topic("events").unwrap().partition(0).unwrap().read_all().unwrap();
    assert!(records.map(|record| record.unwrap().offset()).eq(0..40));
}

#[test]
fn cat_reports_the_offloaded_records_that_it_would_print() {
    let fixture = offloaded();
    for args in [
        "d/events-0",
        "d",
        "d --offset 5",
        "d --offset 5 --isolation read_committed",
        "d/events-0 --isolation read_committed",
        "d/events-0 -o -30",
        "d/events-0 --time 1600000000010",
    ] {
        let printed = fixture.ok(&format!("cat {args}"));
        assert_has(&printed.err, &warning(&fixture));
        assert_eq!(printed.out.lines().count(), 20, "{args}");
    }
    let refused = fixture.run("cat d/events-0 --offset 5", "", 1);
    assert_eq!(refused.out, "");
    assert_has(&refused.err, &format!("{}/events-0", url(&fixture)));
    for args in
        ["d --offset 20", "d/events-0 --offset 20", "d/events-0 -o -20", "d/events-0 --time 1600000000011"]
    {
        let printed = fixture.ok(&format!("cat {args}"));
        assert_eq!((printed.out.lines().count(), &*printed.err), (20, ""), "{args}");
    }
}

#[test]
fn ls_and_find_show_the_real_start() {
    let fixture = offloaded();
    let listed = fixture.ok("ls d --topic events --json");
    assert_eq!(listed.json()[0]["start"], 0);
    assert_has(&listed.err, &warning(&fixture));
    for query in ["--offset 5", "--key k1", "--time 1600000000000"] {
        assert_has(&fixture.run(&format!("find d/events-0 {query}"), "", 1).err, &warning(&fixture));
    }
    assert_eq!(fixture.ok("find d/events-0 --offset 20").err, "");
    assert_has(&fixture.run("find d/events-0 --offset 99", "", 1).err, "starts at offset 0");
}

#[test]
fn a_reader_that_offloading_overtakes_reports_no_deletion() {
    let fixture = local();
    let mut reader = Log::open_read_only(&fixture.path("d/events-0"), Arc::new(StdBackend::new())).unwrap();
    offload(&fixture);
    let Some(ReadEvent::Warning(found @ ReadWarning::Offloaded { .. })) = reader.next_event().unwrap() else {
        panic!("expected a warning about the archive");
    };
    assert_eq!((found.to_string(), reader.position().get()), (warning(&fixture), 20));
}

#[test]
fn a_marker_that_cannot_be_checked_counts_as_present() {
    let fixture = offloaded();
    let marker = fixture.path(MARKER);
    fs::remove_file(&marker).unwrap();
    std::os::unix::fs::symlink(&marker, &marker).unwrap();
    let (backend, folder) = (kseg_io_backends::StdBackend::new(), fixture.path("d/events-0"));
    assert!(kseg_log::internal::inspect::Offloaded::is_marked(&backend, &folder));
    fs::remove_file(&marker).unwrap();
    assert!(!kseg_log::internal::inspect::Offloaded::is_marked(&backend, &folder));
}

#[test]
fn trim_clean_and_topics_keep_the_local_segments() {
    let fixture = offloaded();
    assert_has(&fixture.run("trim d/events-0 --max-size 1 --write", "", 1).out, "in an archive");
    assert_has(&fixture.ok("trim d --max-size 1 --write").out, "in an archive");
    for action in ["plan", "run --write"] {
        let printed = fixture.ok(&format!(
            "clean {action} d events-0 --set cleanup.policy=compact,delete --set retention.ms=1"
        ));
        assert_has(&(printed.out + &printed.err), "only in an archive");
    }
    assert_has(&fixture.run("topics alter d events --config cleanup.policy=compact", "", 1).err, "archive");
    assert_eq!(fixture.ok("cat d/events-0 --offset 20").out.lines().count(), 20);

    assert_has(&fixture.ok("trim d/events-0 --max-size 1 --write --force").out, "will count as offloaded");
    assert!(fs::exists(fixture.path(MARKER)).unwrap() && !fixture.path("d/events-0/kseg-log-start").exists());
    assert_has(&fixture.ok("topics delete d events").err, "archive keeps");
}

#[test]
fn a_backup_names_the_partitions_with_offloaded_records() {
    assert_has(&offloaded().ok("backup d copy").err, "events-0: the backup lacks the older records");
    assert_eq!(local().ok("backup d copy").err, "");
}

#[test]
fn no_reading_command_skips_a_lost_folder_of_a_store() {
    let fixture = offloaded();
    fixture.fill("other-0", 1);
    std::fs::remove_dir_all(fixture.path("d/events-0")).unwrap();

    for command in ["cat", "ls", "stats", "verify", "doctor"] {
        let output = crate::run::kseg_in(&fixture.path(""), &[command, "d"], b"");
        assert!(!output.status.success(), "{command}");
        assert_has(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()), "events-0");
    }
}
