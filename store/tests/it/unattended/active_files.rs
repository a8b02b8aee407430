//! Another program removes, renames or replaces a file that the store is writing.

use std::fs;

use kseg_store::{ErrorKind, Result};

use super::*;
use crate::own_process::{passed_in_own_process, with_descriptors};
use crate::scratch::scratch;

const SEGMENT: &str = "jobs-0/00000000000000000000.log";

const CHANGES: [fn(&Path); 3] = [
    |path| fs::remove_file(path).unwrap(),
    |path| fs::rename(path, path.with_extension("moved")).unwrap(),
    |path| {
        fs::copy(path, path.with_extension("copy")).unwrap();
        fs::rename(path.with_extension("copy"), path).unwrap();
    },
];

fn options() -> StoreBuilder {
    Store::builder().maintenance_interval(Duration::MAX)
}

fn put(store: &Store, size: usize) -> Result<u64> {
    store.topic("jobs")?.partition(0)?.append(Record::new(vec![1; size]))?.wait()
}

/// Calls `check` with a store whose open active segment has had each change.
fn after_each_change(check: impl Fn(&Store, &Path)) {
    if passed_in_own_process() {
        return;
    }

    for change in CHANGES {
        let dir = scratch();
        let store = options().open(dir.path()).unwrap();
        put(&store, 300_000).unwrap();

        change(&dir.path().join(SEGMENT));

        check(&store, dir.path());
    }
}

#[test]
fn no_large_commit_to_a_lost_segment_is_acknowledged() {
    after_each_change(|store, _| {
        let error = put(store, 300_000).unwrap_err();

        assert_eq!(error.kind(), ErrorKind::ReopenRequired);
        assert!(error.to_string().contains("another program"), "{error}");
        assert_eq!(append(&first(store, "other"), 1), 0);
    });
}

#[test]
fn maintenance_stops_the_appends_to_a_lost_segment() {
    after_each_change(|store, _| {
        store.run_maintenance().unwrap_err();
        put(store, 10).unwrap_err();
    });
}

#[test]
fn the_journal_keeps_the_records_of_a_lost_segment_through_a_close() {
    after_each_change(|store, dir| {
        assert_eq!(put(store, 10).unwrap(), 1);
        store.close().unwrap_err();

        let store = options().self_repair(true).open(dir).unwrap();
        assert_eq!(first(&store, "jobs").get(1).unwrap().unwrap().value(), Some(&[1; 10][..]));
    });
}

#[test]
fn a_lost_segment_that_was_closed_stops_the_appends_too() {
    with_descriptors(64, |dir| {
        let store = options().open(dir).unwrap();
        put(&store, 300_000).unwrap();
        // These take the descriptor of the segment.
        for number in 0..64 {
            let other = first(&store, &format!("other-{number}"));
            other.append(Record::new(vec![1; 300_000])).unwrap().wait().unwrap();
        }

        fs::remove_file(dir.join(SEGMENT)).unwrap();
        assert_eq!(put(&store, 10).unwrap(), 1);

        store.run_maintenance().unwrap_err();
        put(&store, 10).unwrap_err();
        store.close().unwrap_err();

        let store = options().self_repair(true).open(dir).unwrap();
        assert_eq!(first(&store, "jobs").get(1).unwrap().unwrap().value(), Some(&[1; 10][..]));
    });
}

#[test]
fn a_lost_journal_stops_the_store_and_costs_no_record() {
    for change in CHANGES {
        for name in ["kseg-journal.0", "kseg-journal.1"] {
            let dir = scratch();
            let store = options().open(dir.path()).unwrap();
            put(&store, 10).unwrap();

            change(&dir.path().join(name));

            assert_eq!(put(&store, 10).unwrap_err().kind(), ErrorKind::ReopenRequired);
            let error = store.close().unwrap_err();
            assert!(error.to_string().contains("another program"), "{error}");
            let store = options().open(dir.path()).unwrap();
            assert_eq!(offsets(&first(&store, "jobs")), [0]);
        }
    }
}

#[test]
fn a_lost_manifest_is_written_again() {
    let dir = scratch();
    let store = options().open(dir.path()).unwrap();
    put(&store, 300_000).unwrap();

    fs::remove_file(dir.path().join("kseg-manifest")).unwrap();
    store.run_maintenance().unwrap();

    assert!(dir.path().join("kseg-manifest").exists());
}
