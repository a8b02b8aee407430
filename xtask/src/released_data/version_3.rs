//! Tests the stores, the backup and the archive of format version 3. `compatibility/generate_version_3.rs` defines them.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::StdBackend;
use kseg_repair::{Repair, StepKind};
use kseg_store::Store;
use tempfile::TempDir;

use super::store::assert_records;
use super::version_2::{builder, open_archive, unpack_release};

const TOPICS: [&str; 2] = ["compressed", "events"];

#[test]
fn closed_and_killed_stores_and_a_backup_open_whole() {
    for (name, was_closed) in [("closed", true), ("backup", true), ("killed", false)] {
        let root = unpack(name);
        let path = root.path().join(name);
        assert_eq!(path.join("kseg-resume").exists(), name != "backup");

        let read_only = Store::open_read_only(&path).unwrap();
        for topic in TOPICS {
            let partition = read_only.topic(topic).unwrap().partition(0).unwrap();
            assert_records(partition.read_all().unwrap(), topic, 0, 0..100);
        }

        for clean in [was_closed, true] {
            let store = builder().open(&path).unwrap();
            assert_eq!(store.recovery().clean_shutdown, clean, "{name}");
            check(&store);
            store.close().unwrap();
        }
    }
}

#[test]
fn repair_restores_the_tails_of_a_killed_store() {
    let root = unpack("killed");
    let path = root.path().join("killed");

    let mut plan = Repair::new(Arc::new(StdBackend::new())).plan(&path).unwrap();
    plan.apply().unwrap();
    let offsets = plan.steps().iter().filter_map(|step| step.offsets.as_ref());
    let restored = Vec::from_iter(offsets.map(|range| range.start.get()..range.end.get()));
    assert_eq!(restored, [160..200, 90..100, 90..100]);
    assert!(plan.steps().iter().all(|step| step.kind != StepKind::Lost));
    drop(plan);

    check(&builder().open(&path).unwrap());
}

#[test]
fn recovery_starts_at_the_resume_point() {
    let root = unpack("killed");
    let segment = root.path().join("killed/events-0/00000000000000000000.log");
    let mut bytes = fs::read(&segment).unwrap();
    // A scan of the whole segment would refuse this batch.
    bytes[100] ^= 1;
    fs::write(&segment, bytes).unwrap();

    let store = builder().open(root.path().join("killed")).unwrap();
    let partition = store.topic("events").unwrap().partition(0).unwrap();
    assert_records(partition.read_from(80).unwrap(), "events", 0, 80..100);
}

#[test]
fn a_backup_is_continued() {
    let root = unpack("backup closed");
    let backup = root.path().join("backup");

    Store::open_read_only(root.path().join("closed")).unwrap().backup(&backup, |_, _| {}).unwrap();

    let store = builder().open(&backup).unwrap();
    assert_eq!(store.topics(), ["compressed", "events", "wide"]);
    check(&store);
}

#[test]
fn an_archive_is_continued_and_keeps_its_history() {
    let root = unpack("archive archived");
    let manifest = fs::read(root.path().join("archive/manifests/00000000000000000005.json")).unwrap();
    assert!(manifest.starts_with(br#"{"version":2,"#));

    let archive = open_archive(root.path());
    let before_deletion = archive.contents().unwrap().updated - Duration::from_millis(500);
    let problems = archive.verify(|_| {}).unwrap().problems;
    assert!(problems.is_empty(), "{problems:?}");

    let store = builder().archive(archive.clone()).open(root.path().join("archived")).unwrap();
    store.topic("new").unwrap();
    store.close().unwrap();

    archive.restore(root.path().join("latest")).unwrap();
    let latest = builder().open(root.path().join("latest")).unwrap();
    assert_eq!(latest.topics(), ["compressed", "events", "new"]);
    check(&latest);

    archive.restorer().as_of(before_deletion).run(root.path().join("earlier"), |_| {}).unwrap();
    let earlier = builder().open(root.path().join("earlier")).unwrap();
    let deleted = earlier.topic("deleted").unwrap().partition(0).unwrap();
    assert_records(deleted.read_all().unwrap(), "deleted", 0, 0..1);
    check(&earlier);
}

fn unpack(names: &str) -> TempDir {
    unpack_release("f5199a0", names)
}

#[track_caller]
fn check(store: &Store) {
    assert_eq!(store.recovery().to_string(), "");
    for topic in TOPICS {
        let partition = store.topic(topic).unwrap().partition(0).unwrap();
        assert_eq!((partition.end_offset(), partition.position("billing").unwrap()), (100, Some(99)));
        assert_records(partition.read_all().unwrap(), topic, 0, 0..100);
    }
}
