//! A standalone log needs only its own folder, and shares it and its parent with the files of others.

use std::fs;
use std::path::Path;

use kseg_log::{Error, Isolation, Log, LogDir, Offset, OpenOptions, TopicPartition};

use crate::own_process::passed_in_own_process;

fn fill(log: &Log, count: usize) {
    for _ in 0..count {
        log.append_record(None, Some(b"value")).unwrap();
    }
    log.sync().unwrap();
}

fn create(path: &Path) {
    let log = Log::open(path).unwrap();
    fill(&log, 10);
    log.close().unwrap();
}

fn count(log: &Log) -> usize {
    log.records(log.log_start_offset(), Isolation::LogEnd).unwrap().map(Result::unwrap).count()
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn a_log_writes_nothing_to_a_parent_that_is_no_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["shard-1", "wal"] {
        create(&dir.path().join(name));
    }

    assert_eq!(names(dir.path()), ["shard-1", "wal"]);
}

#[test]
fn a_log_opens_in_the_current_directory() {
    if passed_in_own_process() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    create(&dir.path().join("wal"));

    std::env::set_current_dir(dir.path().join("wal")).unwrap();
    let log = Log::open(".").unwrap();
    assert_eq!(count(&log), 10);
    assert!(matches!(Log::open("../wal"), Err(Error::AlreadyOpen { .. })));
}

#[test]
fn a_log_opens_next_to_the_journal_of_its_program() {
    let dir = tempfile::tempdir().unwrap();
    let journal = kseg_journal::Journal::create(crate::real_files::backend(), dir.path(), 1 << 20).unwrap();
    journal.commit(b"entry").unwrap();

    for name in ["audit", "audit-1"] {
        create(&dir.path().join(name));
    }
    journal.commit(b"entry").unwrap();
}

#[test]
fn a_new_data_directory_is_refused_around_a_standalone_log() {
    for name in ["shard-01", "shard-1"] {
        let dir = tempfile::tempdir().unwrap();
        create(&dir.path().join(name));

        let error = LogDir::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("standalone log"), "{error}");
        assert_eq!(count(&Log::open(dir.path().join(name)).unwrap()), 10);
    }
}

#[test]
fn a_data_directory_neither_renames_nor_adopts_a_standalone_log() {
    let dir = tempfile::tempdir().unwrap();
    LogDir::open(dir.path()).unwrap().shutdown().unwrap();
    let paths = ["audit-2024-01", "shard-0"].map(|name| dir.path().join(name));
    paths.iter().for_each(|path| create(path));
    let before = paths.each_ref().map(|path| names(path));

    let data = LogDir::open(dir.path()).unwrap();
    assert!(data.topics().unwrap().is_empty());
    assert!(data.create_topic("shard", 1, []).is_err());
    assert!(data.get_or_create(&TopicPartition::new("shard", 0), None).is_err());
    data.shutdown().unwrap();

    assert_eq!(paths.each_ref().map(|path| names(path)), before);
    assert_eq!(paths.map(|path| count(&Log::open(path).unwrap())), [10, 10]);
}

#[test]
fn a_removed_lock_file_admits_no_second_writer() {
    let dir = tempfile::tempdir().unwrap();
    let data = LogDir::open(dir.path()).unwrap();
    data.create_topic("orders", 1, []).unwrap();
    fs::remove_file(dir.path().join(".lock")).unwrap();

    assert!(matches!(LogDir::open(dir.path()), Err(Error::Locked { .. })));
    assert!(matches!(Log::open(dir.path().join("orders-0")), Err(Error::Locked { .. })));
}

#[test]
fn a_log_keeps_the_files_of_its_program() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path()).unwrap();
    let files = [(5, "snapshot"), (10, "snapshot"), (20, "snapshot"), (7, "index"), (20, "timeindex")];
    let contents = |(offset, ending)| format!("the program's {ending} at offset {offset}").into_bytes();

    fill(&log, 10);
    for (offset, ending) in files {
        fs::write(dir.path().join(format!("{offset:020}.{ending}")), contents((offset, ending))).unwrap();
    }
    fs::write(dir.path().join("notes.swap"), "notes").unwrap();
    log.roll(None).unwrap();
    fill(&log, 10);
    log.roll(None).unwrap();
    log.delete_records_before_durable(Offset::new(20)).unwrap();
    log.delete_old_segments().unwrap();
    log.close().unwrap();
    Log::open(dir.path()).unwrap().close().unwrap();

    let found = Vec::from_iter(names(dir.path()).iter().map(|name| fs::read(dir.path().join(name)).unwrap()));
    for file in files {
        assert!(found.contains(&contents(file)), "{file:?} is not among {:?}", names(dir.path()));
    }
    assert!(dir.path().join(format!("{:020}.snapshot", 5)).exists());
    assert!(dir.path().join("notes.swap").exists());
}

#[test]
fn each_open_obeys_the_log_start_of_a_stopped_broker() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Log::open_replica(dir.path().join("orders-0"), OpenOptions::default()).unwrap();
    let log = open();
    fill(&log, 100);
    log.advance_high_watermark(log.log_end_offset());
    log.close().unwrap();

    for (name, offset) in [("log-start", 60), ("recovery-point", 100), ("replication", 100)] {
        let path = dir.path().join(format!("{name}-offset-checkpoint"));
        fs::write(path, format!("0\n1\norders 0 {offset}\n")).unwrap();
    }
    fs::write(dir.path().join(".kafka_cleanshutdown"), r#"{"version":0,"brokerEpoch":7}"#).unwrap();

    for _ in 0..2 {
        assert_eq!(count(&open()), 40);
    }
}
