//! A store with every kind of topic, its backup and its archive, as files in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use kseg_store::{Codec, Partition, Record, Store, TopicConfig};

use crate::fixture::{Fixture, files, partition};

/// The contents of files by relative path.
pub(super) type Tree = BTreeMap<PathBuf, Vec<u8>>;
/// The offsets of the records in the first partition of each topic.
pub(super) type Records = BTreeMap<String, BTreeSet<u64>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Closed,
    Killed,
}

pub(super) struct Template {
    /// The folders `data`, `backup` and `bucket`.
    pub(super) tree: Tree,
    /// Earlier states of the store: from the run before, from this run, and from before the last commit.
    pub(super) older: [Tree; 3],
    pub(super) acknowledged: Records,
    /// The records that the backup and the archive have.
    pub(super) copied: Records,
}

pub(super) fn open(path: &Path) -> kseg_store::Result<Store> {
    Store::builder().maintenance_interval(Duration::from_secs(36_000)).open(path)
}

pub(super) fn value(offset: u64) -> String {
    format!("record-{offset:040}")
}

/// Returns a record whose timestamp starts a new segment at every tenth offset up to 40. Odd offsets share a key.
fn record(offset: u64) -> Record<'static> {
    let time = UNIX_EPOCH + Duration::from_secs(1_700_000_000 + offset.min(40) / 10 * 8 * 86_400);
    let key = if offset % 2 == 1 && offset < 30 { 1 } else { offset };
    Record::new(value(offset)).key(key.to_string()).timestamp(time)
}

/// Writes the `offsets` to the segments, in batches of five.
fn flush(partition: &Partition, offsets: Range<u64>) {
    for start in offsets.step_by(5) {
        drop(partition.append_all((start..start + 5).map(record)).unwrap());
        partition.flush_to_segments().unwrap();
    }
}

fn records(store: &Store) -> Records {
    let offsets = |name: &str| match name {
        // Reading would open the topic.
        "dormant" => (0..20).collect(),
        _ => partition(store, name).read_all().unwrap().map(|record| record.unwrap().offset()).collect(),
    };
    store.topics().into_iter().map(|name| (name.clone(), offsets(&name))).collect()
}

/// Returns the files as a kill would leave them, by reading them until they do not change.
fn capture(root: &Path) -> Tree {
    let read = || -> Tree {
        let contents =
            |path: PathBuf| Some((path.strip_prefix(root).unwrap().to_owned(), fs::read(&path).ok()?));
        files(root).into_iter().filter_map(contents).collect()
    };
    loop {
        let tree = read();
        if tree == read() {
            return as_original(tree);
        }
    }
}

impl Template {
    /// Builds the store. With more than 64 `idle_partitions`, the topic `dormant` is opened only on first use.
    pub(super) fn new(ending: Ending, idle_partitions: u32) -> Template {
        let fixture = Fixture::new();
        let (root, data) = (fixture.temp.path(), fixture.path("data"));
        let active = ["plain", "queue", "compacted", "compressed"];

        let store = open(&data).unwrap();
        store.topic_with("compacted", TopicConfig::new().compacted(true)).unwrap();
        store.topic_with("compressed", TopicConfig::new().codec(Codec::Zstd)).unwrap();
        store.topic_with("dormant", TopicConfig::new().partitions(idle_partitions)).unwrap();
        for name in active.into_iter().chain(["dormant", "deleted"]) {
            flush(&partition(&store, name), 0..15);
        }
        partition(&store, "queue").delete_before(3).unwrap();
        partition(&store, "queue").save_position("consumer", 3).unwrap();
        let first_run = capture(root);
        flush(&partition(&store, "dormant"), 15..20);
        store.close().unwrap();

        let store = open(&data).unwrap();
        store.delete_topic("deleted").unwrap();
        for name in active {
            flush(&partition(&store, name), 15..35);
        }
        partition(&store, "queue").delete_before(12).unwrap();
        partition(&store, "queue").save_position("consumer", 12).unwrap();
        store.run_maintenance().unwrap();
        let mut copied = records(&store);
        assert_eq!(copied["compacted"].len(), 21);
        Store::open_read_only(&data).unwrap().backup(fixture.path("backup"), |_, _| {}).unwrap();
        fixture.archive.push(&data).unwrap();

        // No checkpoint covers the rest.
        partition(&store, "queue").save_position("consumer", 13).unwrap();
        let second_run = capture(root);
        flush(&partition(&store, "late"), 0..5);
        for name in active {
            flush(&partition(&store, name), 35..45);
        }
        let mut before_last_commit = Tree::new();
        for offset in 45..50 {
            for name in active {
                if (offset, name) == (49, "compressed") {
                    before_last_commit = capture(root);
                }
                if (offset, name) == (47, "queue") {
                    // After a kill, only the journal has this deletion.
                    partition(&store, name).delete_before(13).unwrap();
                }
                partition(&store, name).append(record(offset)).unwrap().wait().unwrap();
            }
        }

        let acknowledged = records(&store);
        // An update of a copy applies the last deletion.
        copied.get_mut("queue").unwrap().remove(&12);
        if ending == Ending::Closed {
            store.close().unwrap();
        }
        Template {
            tree: capture(root),
            older: [first_run, second_run, before_last_commit],
            acknowledged,
            copied,
        }
    }

    /// Returns the store's files. Of those that differ only by a number in their path, it returns the first.
    pub(super) fn store_files(&self) -> Vec<&PathBuf> {
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        for (path, contents) in self.tree.iter().filter(|(path, _)| path.starts_with("data")) {
            let kind = path.to_str().unwrap().replace(|letter: char| letter.is_ascii_digit(), "");
            if seen.insert((kind, contents)) {
                found.push(path);
            }
        }
        found
    }

    pub(super) fn write(&self) -> Fixture {
        let fixture = Fixture::new();
        for (path, contents) in &self.tree {
            let path = fixture.temp.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, contents).unwrap();
        }
        fixture
    }
}

/// Removes the identity of the directory, so that each trial's store counts as the original and not as a copy.
fn as_original(mut tree: Tree) -> Tree {
    for (_, contents) in tree.iter_mut().filter(|(path, _)| path.ends_with("kseg-topics.changes")) {
        let lines = str::from_utf8(contents).unwrap().split_inclusive('\n');
        *contents = lines.filter(|line| !line.contains("kseg-directory")).collect::<String>().into();
    }
    tree
}
