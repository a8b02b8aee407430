//! Tests the mark of an unsynced roll and the stored topic id, which 0.1.4 adds. See `compatibility/generate_replica.rs`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_log::directory::TopicPartition;
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset};
use tempfile::TempDir;

use super::version_2::unpack_release;

const BATCH_BYTES: u64 = 76;
const MARK: &str = "kseg-unsynced.00000000000000000000.760";
const TOPIC_ID: &str = "Csl4N7T5DZJtkC6FdhLNyA";

/// Returns the data, and the partition's folder.
fn unpack() -> (TempDir, PathBuf) {
    let root = unpack_release("ba0932a", "replica");
    let folder = root.path().join("replica/events-0");
    assert!(folder.join(MARK).exists());
    (root, folder)
}

fn open(root: &Path) -> (LogDir, Arc<Log>) {
    let options = LogDirOptions::new(kseg_io_backends::open("std").unwrap());
    let dir = LogDir::open_replica(root.join("replica"), options).unwrap();
    let log = dir.get(&TopicPartition::new("events", 0)).unwrap().unwrap();
    (dir, log)
}

fn assert_records(log: &Log, count: usize) {
    let records = log.records(Offset::ZERO, Isolation::LogEnd).unwrap();
    let values = Vec::from_iter(records.map(|record| record.unwrap().value.unwrap()));
    assert_eq!(values, Vec::from_iter((0..count).map(|n| format!("value {n:02}"))));
}

#[test]
fn a_replica_that_was_killed_after_a_roll_has_all_records() {
    let (root, folder) = unpack();

    let (dir, log) = open(root.path());

    assert_records(&log, 20);
    assert!(dir.shutdown().unwrap().clean);
    assert!(!folder.join(MARK).exists());
}

#[test]
fn the_mark_of_a_roll_reveals_the_lost_end_of_its_segment() {
    let (root, folder) = unpack();
    let segment = fs::File::options().write(true).open(folder.join("00000000000000000000.log")).unwrap();
    segment.set_len(7 * BATCH_BYTES).unwrap();

    let (_dir, log) = open(root.path());

    assert_records(&log, 7);
}

#[test]
fn a_replica_keeps_its_topic_id_and_its_configuration() {
    let (root, _) = unpack();

    for _ in 0..2 {
        let (dir, log) = open(root.path());
        assert_eq!(dir.topic_id(log.partition()).unwrap().unwrap().to_string(), TOPIC_ID);
        assert_eq!(log.config().segment_index_bytes, 1024);
        // Cleanup is off for a topic that the directory does not know.
        assert_eq!(log.config().cleanup_policy, LogConfig::default().cleanup_policy);
        dir.shutdown().unwrap();
    }
}
