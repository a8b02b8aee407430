//! Tests the stores, the backup and the archive of format version 2. `compatibility/generate_version_2.rs` defines them.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use kseg_archive::Archive;
use kseg_store::{Durability, ErrorKind, Record, Store, StoreBuilder};
use tempfile::TempDir;

use super::store::assert_records;
use crate::{shell, workspace};

#[derive(Clone)]
struct Expected {
    topic: &'static str,
    index: u32,
    start: u64,
    records: Range<u64>,
    /// The positions of [`CONSUMERS`].
    positions: [Option<u64>; 2],
}

const CONSUMERS: [&str; 2] = ["billing", "cache"];

const PARTITIONS: [Expected; 5] = [
    Expected { topic: "buffered", index: 0, start: 0, records: 0..100, positions: [None, None] },
    Expected { topic: "compacted", index: 0, start: 0, records: 50..100, positions: [None, Some(90)] },
    // A transaction saved this position.
    Expected { topic: "events", index: 0, start: 0, records: 0..100, positions: [Some(42), None] },
    // Only the newer overflow file has this position.
    Expected { topic: "events", index: 1, start: 0, records: 0..100, positions: [Some(100), None] },
    Expected { topic: "trimmed", index: 0, start: 45, records: 45..100, positions: [None, None] },
];

/// The additional partition of the archive and its store.
const OFFLOADED: Expected =
    Expected { topic: "offloaded", index: 0, start: 5, records: 5..100, positions: [None, None] };

#[test]
fn a_closed_store_opens_with_its_overflow_positions() {
    let root = unpack("closed");
    let path = root.path().join("closed");
    assert!(path.join("kseg-positions.0").exists() && path.join("kseg-positions.1").exists());
    check_read_only(&path);
    check_directory(&path, true);
}

#[test]
fn a_killed_store_opens_with_its_journal_and_log_start() {
    let root = unpack("killed");
    let path = root.path().join("killed");
    assert!(path.join("kseg-journal.0").exists());
    // Only `kseg-log-start` has the second deletion.
    assert_eq!(fs::read_to_string(path.join("log-start-offset-checkpoint")).unwrap(), "0\n1\ntrimmed 0 25\n");
    check_read_only(&path);
    check_directory(&path, false);
}

#[test]
fn records_and_transactions_are_replayed_after_a_power_loss() {
    let root = unpack("power-loss");
    let path = root.path().join("power-loss");
    // The segment of offsets 80 to 99 is missing or empty.
    let sizes = ["events-0", "events-1", "trimmed-0", "compacted-0"].map(|name| {
        fs::metadata(path.join(name).join("00000000000000000080.log")).ok().map(|file| file.len())
    });
    assert_eq!(sizes, [None, None, Some(0), Some(0)]);
    // A backup reads the journal without replaying it.
    let copy = root.path().join("copy");
    Store::open_read_only(&path).unwrap().backup(&copy, |_, _| {}).unwrap();
    check_directory(&copy, true);
    check_directory(&path, false);
}

#[test]
fn logged_topic_changes_are_applied() {
    let root = unpack("many-topics");
    let path = root.path().join("many-topics");
    assert!(path.join("kseg-topics.changes").exists());
    assert!(!fs::read_to_string(path.join("kseg-topics.json")).unwrap().contains("\"t67\""));
    let names: Vec<_> = (0..68).filter(|&n| n != 1).map(|n| format!("t{n:02}")).collect();
    assert_eq!(Store::open_read_only(&path).unwrap().topics().unwrap(), names);
    let store = builder().open(&path).unwrap();
    assert_eq!((store.topics(), store.recovery().to_string()), (names, String::new()));
    assert_eq!(store.topic("t00").unwrap().kafka_config()["retention.bytes"], "1073741824");
    for (topic, index, records) in [("t02", 0, 0..0), ("t02", 1, 0..3), ("t67", 0, 0..3)] {
        let partition = store.topic(topic).unwrap().partition(index).unwrap();
        assert_records(partition.read_all().unwrap(), topic, index, records);
    }
}

#[test]
fn a_backup_opens_as_a_store() {
    let root = unpack("backup");
    check_read_only(&root.path().join("backup"));
    check_directory(&root.path().join("backup"), true);
}

#[test]
fn a_backup_is_continued_with_only_the_new_records() {
    let root = unpack("backup closed");
    let (backup, source) = (root.path().join("backup"), root.path().join("closed"));
    let unchanged = Store::open_read_only(&source).unwrap().backup(&backup, |_, _| {}).unwrap();
    assert_eq!((unchanged.topics, unchanged.partitions, unchanged.copied_bytes), (4, 5, 0));

    let store = builder().open(&source).unwrap();
    let expected = append_one(&store, PARTITIONS.to_vec());
    let report = store.backup(&backup).unwrap();
    assert_eq!(report.copied_bytes, report.total_bytes - unchanged.total_bytes);
    check(&builder().open(&backup).unwrap(), &expected);
}

#[test]
fn an_archive_is_listed_verified_and_restored() {
    let root = unpack("archive");
    let archive = open_archive(root.path());
    let topics = archive.contents().unwrap().topics;
    let mut listed = BTreeMap::new();
    for (topic, partition) in topics.iter().flat_map(|t| t.partitions.iter().map(move |p| (&*t.name, p))) {
        let positions = CONSUMERS.map(|name| partition.positions.get(name).copied());
        listed.insert((topic, partition.index), (partition.start_offset, partition.end_offset, positions));
    }
    let expected = archived();
    let entry = |p: &Expected| ((p.topic, p.index), (p.start, p.records.end, p.positions));
    assert_eq!(listed, expected.iter().map(entry).collect());

    let report = archive.verify(|_| {}).unwrap();
    assert!(report.problems.is_empty(), "{:?}", report.problems);
    assert_eq!((report.objects, report.bytes), (69, 2_450_190));

    archive.restore(root.path().join("restored")).unwrap();
    check(&builder().open(root.path().join("restored")).unwrap(), &expected);
}

#[test]
fn a_store_reads_its_offloaded_records_and_continues_its_archive() {
    let root = unpack("archive archived");
    let (archive, path) = (open_archive(root.path()), root.path().join("archived"));
    assert!(!path.join("offloaded-0/00000000000000000020.log").exists());
    let detached = builder().open(&path).unwrap();
    let partition = detached.topic("offloaded").unwrap().partition(0).unwrap();
    assert_eq!(partition.start_offset(), OFFLOADED.start);
    let read = partition.read_all().and_then(|mut records| records.next().unwrap());
    assert_eq!(read.unwrap_err().kind(), ErrorKind::Archive);
    detached.close().unwrap();

    let store = builder().archive(archive.clone()).open(&path).unwrap();
    check(&store, &archived());
    // This offset is in the second block of its segment.
    let partition = store.topic("offloaded").unwrap().partition(0).unwrap();
    assert_records(partition.read_from(35).unwrap(), "offloaded", 0, 35..100);
    let expected = append_one(&store, archived());
    store.flush_archive().unwrap();
    store.close().unwrap();
    archive.restore(root.path().join("restored")).unwrap();
    check(&builder().open(root.path().join("restored")).unwrap(), &expected);

    // The archive deletes at once until its owner sets a grace period.
    let contents = archive.contents().unwrap();
    assert_eq!((contents.grace_period, contents.restore_points.len()), (Duration::ZERO, 0));
    let store =
        builder().archive(archive.clone().grace_period(Duration::from_secs(3600))).open(&path).unwrap();
    store.delete_topic("offloaded").unwrap();
    store.close().unwrap();
    archive.restorer().as_of(contents.updated).run(root.path().join("earlier"), |_| {}).unwrap();
    check(&builder().open(root.path().join("earlier")).unwrap(), &expected);
}

fn unpack(names: &str) -> TempDir {
    unpack_release("5750bfb", names)
}

/// Extracts the directories in `names`, which are separated by spaces.
pub(super) fn unpack_release(commit: &str, names: &str) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    let data = workspace::root().join(format!("xtask/compatibility/{commit}.tar.gz"));
    let mut tar = shell::command("tar");
    tar.arg("-xzf").arg(data).arg("-C").arg(root.path());
    shell::output(tar.args(names.split(' ').map(|name| format!("./{name}")))).unwrap();
    root
}

pub(super) fn builder() -> StoreBuilder {
    Store::builder().maintenance_interval(Duration::MAX)
}

pub(super) fn open_archive(root: &Path) -> Archive {
    Archive::open(&format!("file://{}/archive", root.display())).unwrap()
}

fn archived() -> Vec<Expected> {
    PARTITIONS.into_iter().chain([OFFLOADED]).collect()
}

/// Appends offset 100 to `events-0`, and returns the new contents of the store.
fn append_one(store: &Store, mut expected: Vec<Expected>) -> Vec<Expected> {
    let record = Record::new("events-0 value 100").key("key-10").header("n", "100");
    let record = record.timestamp(UNIX_EPOCH + Duration::from_secs(1_700_000_100));
    let ack = store.topic("events").unwrap().partition(0).unwrap().append(record).unwrap();
    assert_eq!(ack.wait().unwrap(), 100);
    expected.iter_mut().find(|p| (p.topic, p.index) == ("events", 0)).unwrap().records.end += 1;
    expected
}

fn check_read_only(path: &Path) {
    let store = Store::open_read_only(path).unwrap();
    for Expected { topic, index, start, records, .. } in PARTITIONS {
        let partition = store.topic(topic).unwrap().partition(index).unwrap();
        assert_eq!(partition.start_offset().unwrap(), start, "{topic}-{index}");
        assert_records(partition.read_all().unwrap(), topic, index, records);
    }
}

/// Opens the store, and opens it again after a clean shutdown.
fn check_directory(path: &Path, was_closed: bool) {
    for clean in [was_closed, true] {
        let store = builder().open(path).unwrap();
        assert_eq!(store.recovery().clean_shutdown, clean);
        check(&store, &PARTITIONS);
        store.close().unwrap();
    }
}

#[track_caller]
fn check(store: &Store, expected: &[Expected]) {
    assert_eq!(store.recovery().to_string(), "");
    let mut names: Vec<_> = expected.iter().filter(|p| p.index == 0).map(|p| p.topic).collect();
    names.sort_unstable();
    assert_eq!(store.topics(), names);
    for Expected { topic: name, index, start, records, positions } in expected.iter().cloned() {
        let topic = store.topic(name).unwrap();
        let (config, partition) = (topic.kafka_config(), topic.partition(index).unwrap());
        assert_eq!(topic.durability() == Durability::Buffered, name == "buffered");
        assert_eq!(config.get("cleanup.policy").is_some_and(|p| p == "compact"), name == "compacted");
        assert_eq!((&*config["retention.ms"], &*config["segment.ms"]), ("-1", "19500"));
        assert_eq!(
            (partition.start_offset(), partition.end_offset()),
            (start, records.end),
            "{name}-{index}"
        );
        assert_eq!(CONSUMERS.map(|name| partition.position(name).unwrap()), positions, "{name}-{index}");
        assert_records(partition.read_all().unwrap(), name, index, records);
    }
}
