//! Plain copies of a store, and paths that hold no store.

use std::fs;
use std::path::Path;

use kseg_store::{ErrorKind, Partition, Record, Store, TopicConfig};

use crate::topics::first;

/// Copies a directory over another one, without removing anything.
///
/// Like `cp` and `rsync`, it continues if a running store has renamed or removed a listed file.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else if let Err(error) = fs::copy(entry.path(), target) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{}", entry.path().display());
        }
    }
}

fn open(path: &Path) -> Store {
    Store::builder().maintenance_interval(std::time::Duration::MAX).journal_size(0).open(path).unwrap()
}

fn append(partition: &Partition, count: usize) {
    for _ in 0..count {
        partition.append(Record::new(vec![7; 100]).key("key")).unwrap().wait().unwrap();
    }
}

#[test]
fn a_copy_of_a_running_store_opens_and_names_its_missing_offsets() {
    let dir = tempfile::tempdir().unwrap();
    let [data, early, live, closed] = ["data", "early", "live", "closed"].map(|name| dir.path().join(name));
    let store = open(&data);
    let events = first(&store, "events", TopicConfig::new());

    // Each copy gets the folder from before the last appends, and the other files from after them.
    append(&events, 3);
    copy(&data.join("events-0"), &early);
    append(&events, 2);
    copy(&data, &live);
    store.close().unwrap();
    copy(&data, &closed);
    for target in [&live, &closed, &data] {
        copy(&early, &target.join("events-0"));
    }

    let opened = open(&live);
    let report = opened.recovery().to_string();
    let events = first(&opened, "events", TopicConfig::new());
    assert!(report.contains("copy") && report.contains("offsets 3 to 4"), "{report}");
    assert_eq!(events.read_all().unwrap().map(Result::unwrap).count(), 3);
    assert_eq!(events.append(Record::new("next")).unwrap().wait().unwrap(), 5);

    for strict in [&closed, &data] {
        assert_eq!(open(strict).topic("events").unwrap_err().kind(), ErrorKind::Corrupt);
    }
}

#[test]
fn a_copy_whose_journal_is_from_after_a_checkpoint_names_its_loss() {
    let dir = tempfile::tempdir().unwrap();
    let [data, early, live] = ["data", "early", "live"].map(|name| dir.path().join(name));
    let open = |path| Store::builder().maintenance_interval(std::time::Duration::MAX).open(path).unwrap();
    let store = open(&data);
    let events = first(&store, "events", TopicConfig::new());
    append(&events, 3);
    store.flush_to_segments().unwrap();
    copy(&data.join("events-0"), &early.join("events-0"));

    let mut transaction = store.transaction();
    (0..2).for_each(|_| transaction.append(&events, Record::new("journalled")).unwrap());
    transaction.commit().unwrap().wait().unwrap();
    fs::copy(data.join("kseg-manifest"), early.join("kseg-manifest")).unwrap();
    store.flush_to_segments().unwrap();
    copy(&data, &live);
    copy(&early, &live);

    let opened = open(&live);
    let report = opened.recovery().to_string();
    let events = first(&opened, "events", TopicConfig::new());
    assert!(report.contains("offsets 3 to 4"), "{report}");
    assert_eq!(events.append(Record::new("next")).unwrap().wait().unwrap(), 5);
}

#[test]
fn a_copy_whose_journal_is_from_before_a_compaction_reports_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    let [data, early, live] = ["data", "early", "live"].map(|name| dir.path().join(name));
    let open = |path| Store::builder().maintenance_interval(std::time::Duration::MAX).open(path).unwrap();
    let store = open(&data);
    let config = TopicConfig::new().compacted(true).set("min.cleanable.dirty.ratio", 0).set("segment.ms", 1);
    let state = first(&store, "state", config);
    for _ in 0..5 {
        let mut transaction = store.transaction();
        transaction.append(&state, Record::new("value").key("key")).unwrap();
        transaction.commit().unwrap().wait().unwrap();
    }
    copy(&data, &early);

    crate::topics::wait_for_clock(std::time::Duration::from_millis(5));
    store.flush_to_segments().unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(crate::topics::offsets(&state), [4]);
    copy(&data, &live);
    for name in ["kseg-journal.0", "kseg-journal.1"] {
        fs::copy(early.join(name), live.join(name)).unwrap();
    }
    fs::remove_file(live.join("cleaner-offset-checkpoint")).unwrap();

    let opened = open(&live);
    assert_eq!(crate::topics::offsets(&first(&opened, "state", TopicConfig::new())), [4]);
    assert_eq!(opened.losses(), []);
}

#[test]
fn a_second_copy_over_the_first_has_the_contents_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let [data, target] = ["data", "copy"].map(|name| dir.path().join(name));
    let store = open(&data);
    let small =
        TopicConfig::new().compacted(true).set("segment.index.bytes", 36).set("index.interval.bytes", 0);
    let state = first(&store, "state", small);
    append(&state, 20);
    append(&first(&store, "old", TopicConfig::new()), 1);
    copy(&data, &target);

    store.topic_with("state", TopicConfig::new().set("segment.index.bytes", 1 << 20)).unwrap();
    store.run_maintenance().unwrap();
    store.delete_topic("old").unwrap();
    let expected: Vec<_> = state.read_all().unwrap().map(Result::unwrap).collect();
    assert!(expected.len() < 10);
    store.close().unwrap();
    copy(&data, &target);

    let files = Store::open_read_only(&target).unwrap();
    let partition = files.topic("state").unwrap().partition(0).unwrap();
    assert_eq!(files.topics().unwrap(), ["state"]);
    assert_eq!(Vec::from_iter(partition.read_all().unwrap().map(Result::unwrap)), expected);

    let opened = open(&target);
    let partition = first(&opened, "state", TopicConfig::new());
    assert_eq!(opened.topics(), ["state"]);
    assert_eq!(Vec::from_iter(partition.read_all().unwrap().map(Result::unwrap)), expected);
}

#[test]
fn a_deletion_in_the_first_copy_does_not_apply_to_a_recreated_topic() {
    copy_over_an_earlier_topic(|store, from, to| {
        copy(from, to);
        store
    });
}

#[test]
fn a_deletion_in_a_closed_first_copy_does_not_apply_to_a_later_topic() {
    copy_over_an_earlier_topic(|store, from, to| {
        // Such a store otherwise opens without visiting its folders.
        store.topic_with("idle", TopicConfig::new().partitions(64)).unwrap();
        store.close().unwrap();
        copy(from, to);
        open(from)
    });
}

fn copy_over_an_earlier_topic(first_copy: fn(Store, &Path, &Path) -> Store) {
    let dir = tempfile::tempdir().unwrap();
    let [data, target] = ["data", "copy"].map(|name| dir.path().join(name));
    let store = open(&data);
    let earlier = first(&store, "events", TopicConfig::new());
    append(&earlier, 3);
    earlier.delete_before(2).unwrap();
    let store = first_copy(store, &data, &target);
    assert!(target.join("events-0/kseg-log-start").exists());

    store.delete_topic("events").unwrap();
    append(&first(&store, "events", TopicConfig::new()), 4);
    store.close().unwrap();
    copy(&data, &target);

    let backup = dir.path().join("backup");
    let files = Store::open_read_only(&target).unwrap();
    let events = files.topic("events").unwrap().partition(0).unwrap();
    assert_eq!(events.start_offset().unwrap(), 0);
    assert_eq!(events.read_all().unwrap().map(Result::unwrap).count(), 4);
    files.backup(&backup, |_, _| {}).unwrap();

    for path in [&target, &backup] {
        let opened = open(path);
        let events = first(&opened, "events", TopicConfig::new());
        assert_eq!(events.read_all().unwrap().map(Result::unwrap).count(), 4);
    }
}

#[test]
fn a_directory_with_another_programs_logs_is_refused_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("app-2024");
    fs::create_dir(&folder).unwrap();
    let names = ["20240101.log", "7.index"];
    names.iter().for_each(|name| fs::write(folder.join(name), "text").unwrap());

    for entries in [1, 2] {
        assert_eq!(Store::open(dir.path()).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(names.map(|name| fs::read_to_string(folder.join(name)).unwrap()), ["text"; 2]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), entries);
        fs::write(dir.path().join(".lock"), "").unwrap();
    }
}

#[test]
fn without_create_only_an_existing_store_opens() {
    let dir = tempfile::tempdir().unwrap();
    let existing = || Store::builder().create(false);
    for path in [dir.path(), &dir.path().join("missing")] {
        assert_eq!(existing().open(path).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    open(dir.path()).close().unwrap();
    existing().open(dir.path()).unwrap().close().unwrap();
}
