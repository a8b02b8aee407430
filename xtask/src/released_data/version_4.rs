//! Tests the stores, the backup and the archive of format version 4. `compatibility/generate_version_4.rs` defines them.

use std::fs;
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_repair::{Repair, StepKind};
use kseg_store::Store;
use tempfile::TempDir;

use super::store::assert_records;
use super::version_2::{builder, open_archive, unpack_release};

/// Each topic with its start offset.
const TOPICS: [(&str, u64); 2] = [("compressed", 30), ("events", 95)];

#[test]
fn closed_and_killed_stores_and_a_backup_keep_their_deletions() {
    for (name, was_closed) in [("closed", true), ("backup", true), ("killed", false)] {
        for root in unpack(name) {
            let path = root.path().join(name);

            let read_only = Store::open_read_only(&path).unwrap();
            for (topic, start) in TOPICS {
                let partition = read_only.topic(topic).unwrap().partition(0).unwrap();
                assert_records(partition.read_all().unwrap(), topic, 0, start..100);
            }

            for clean in [was_closed, true] {
                let store = builder().open(&path).unwrap();
                assert_eq!(store.recovery().clean_shutdown, clean, "{name}");
                check(&store);
                store.close().unwrap();
            }
        }
    }
}

#[test]
fn repair_applies_the_deletions_that_only_the_journal_has() {
    for root in unpack("killed") {
        let path = root.path().join("killed");
        for (topic, _) in TOPICS {
            assert!(!path.join(format!("{topic}-0/kseg-log-start")).exists());
        }

        let mut plan = Repair::new(Arc::new(StdBackend::new())).plan(&path).unwrap();
        plan.apply().unwrap();
        assert!(plan.steps().iter().all(|step| step.kind != StepKind::Lost));
        drop(plan);

        check(&builder().open(&path).unwrap());
    }
}

#[test]
fn the_manifest_reveals_a_lost_file() {
    for (name, file) in [("closed", "events-0/00000000000000000000.log"), ("killed", "kseg-journal.0")] {
        for root in unpack(name) {
            let path = root.path().join(name);
            assert!(path.join("kseg-manifest").exists());
            fs::remove_file(path.join(file)).unwrap();

            let report =
                builder().open(&path).and_then(|store| store.topic("events")).unwrap_err().to_string();
            assert!(report.contains(file), "{report}");
        }
    }
}

#[test]
fn a_backup_is_continued() {
    for root in unpack("backup closed") {
        let backup = root.path().join("backup");

        Store::open_read_only(root.path().join("closed")).unwrap().backup(&backup, |_, _| {}).unwrap();

        let store = builder().open(&backup).unwrap();
        assert_eq!(store.topics(), ["compressed", "events", "wide"]);
        check(&store);
    }
}

#[test]
fn an_archive_is_continued() {
    for root in unpack("archive archived") {
        let archive = open_archive(root.path());
        let problems = archive.verify(|_| {}).unwrap().problems;
        assert!(problems.is_empty(), "{problems:?}");

        let store = builder().archive(archive.clone()).open(root.path().join("archived")).unwrap();
        store.topic("new").unwrap();
        store.close().unwrap();

        archive.restore(root.path().join("restored")).unwrap();
        let restored = builder().open(root.path().join("restored")).unwrap();
        assert_eq!(restored.topics(), ["compressed", "events", "new"]);
        check(&restored);
    }
}

/// Unpacks the data of each release with this version. The later ones also record the directory's identity.
fn unpack(names: &str) -> [TempDir; 5] {
    ["5ada60c", "2129409", "57a32dc", "f6e94fd", "ba0932a"].map(|release| unpack_release(release, names))
}

#[track_caller]
fn check(store: &Store) {
    assert_eq!(store.recovery().to_string(), "");
    for (topic, start) in TOPICS {
        let partition = store.topic(topic).unwrap().partition(0).unwrap();
        assert_eq!(partition.start_offset()..partition.end_offset(), start..100);
        assert_eq!(partition.position("billing").unwrap(), Some(99));
        assert_records(partition.read_all().unwrap(), topic, 0, start..100);
    }
}
