//! Every command that reads a store, on every kind of lost or deleted data.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kseg_io_backends::StdBackend;
use kseg_log::internal::files::read_topic_id;
use kseg_log::internal::own_files::deletion_marker;
use kseg_store::{ErrorKind, Record, Store, TopicConfig};
use tempfile::TempDir;

use crate::run::{folder, good, kseg_in};
use crate::sample::some;

const COMMANDS: [&str; 14] = [
    "topics list store",
    "clean status store",
    "du store",
    "ls store",
    "cat store",
    "stats store",
    "find store --key key",
    "diff store store",
    "groups store",
    "verify store",
    "doctor store",
    "repair store",
    "backup store copy",
    "archive push store URL",
];

/// Returns a closed store in which the topics `events` and `other` each have a record and a position.
fn closed_store() -> (TempDir, PathBuf) {
    let dir = folder();
    let root = dir.path().join("store");

    let store = Store::open(&root).unwrap();
    for name in ["events", "other"] {
        let partition = store.topic(name).unwrap().partition(0).unwrap();
        partition.append(Record::new("value").key("key")).unwrap().wait().unwrap();
        partition.save_position("reader", 1).unwrap();
    }
    store.close().unwrap();

    (dir, root)
}

/// Runs the commands, and describes each whose exit code and output `is_expected` rejects.
fn disagreements(dir: &Path, commands: &[&str], is_expected: impl Fn(i32, &str) -> bool) -> Vec<String> {
    let url = format!("file://{}/archive", dir.display());
    let run = |command: &&str| {
        let args = Vec::from_iter(command.split(' ').map(|word| if word == "URL" { &url } else { word }));
        let output = kseg_in(dir, &args, b"");

        let code = output.status.code().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (!is_expected(code, &text)).then(|| format!("`{command}` exited with {code}: {text}"))
    };
    commands.iter().filter_map(run).collect()
}

#[track_caller]
fn assert_reported(dir: &TempDir, commands: &[&str], partition: &str) {
    let wrong = disagreements(dir.path(), commands, |code, text| code == 1 && text.contains(partition));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[track_caller]
fn assert_nothing_is_missing(dir: &TempDir) {
    let wrong = disagreements(dir.path(), &COMMANDS, |code, text| code == 0 && !text.contains("missing"));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Removes the files in `folder` whose names contain `part`.
fn remove(folder: &Path, part: &str) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().contains(part) {
            fs::remove_file(entry.path()).unwrap();
        }
    }
}

#[test]
fn the_loss_of_the_only_segment_is_reported() {
    // The `.log` file, the files of the segment, and all files.
    for part in some(1, [".log", "0000", ""]) {
        let (dir, root) = closed_store();
        remove(&root.join("events-0"), part);

        assert_reported(&dir, &COMMANDS, "events-0");
    }
}

#[test]
fn an_emptied_segment_is_reported() {
    let (dir, root) = closed_store();
    fs::write(root.join("events-0/00000000000000000000.log"), "").unwrap();

    assert_reported(&dir, &COMMANDS, "events-0");
}

#[test]
fn a_lost_folder_is_reported_and_keeps_its_positions() {
    let (dir, root) = closed_store();
    fs::remove_dir_all(root.join("events-0")).unwrap();

    assert_reported(&dir, &COMMANDS, "events-0");

    let positions = Store::open_read_only(&root).unwrap().positions("events", "reader");
    assert_eq!(positions.unwrap(), BTreeMap::from([(0, 1)]));

    fs::write(root.join("kseg-topics.json"), "damaged").unwrap();
    assert_reported(&dir, &["groups store"], "kseg-topics.json");
}

#[test]
fn lost_positions_are_reported() {
    let (dir, root) = closed_store();
    fs::remove_dir_all(root.join("__kseg_positions-0")).unwrap();

    assert_reported(&dir, &COMMANDS, "__kseg_positions-0");
    let positions = Store::open_read_only(&root).unwrap().positions("events", "reader");
    assert_eq!(positions.unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn without_a_manifest_the_recovery_point_reveals_a_lost_segment() {
    let dir = folder();
    good(dir.path(), &["append", "store/events-0"], b"value\n");
    crate::run::remove_manifest(&dir.path().join("store"));
    remove(&dir.path().join("store/events-0"), "0000");

    let commands =
        ["ls store", "cat store", "stats store", "diff store store", "verify store", "doctor store"];
    assert_reported(&dir, &commands, "events-0");
}

#[test]
fn a_deleted_topic_is_not_missing() {
    let (dir, root) = closed_store();
    // A large store does not rewrite its checkpoints for a deletion.
    Store::open(&root).unwrap().topic_with("wide", TopicConfig::new().partitions(64)).unwrap();
    let store = Store::open(&root).unwrap();
    store.delete_topic("events").unwrap();

    assert_nothing_is_missing(&dir);
}

#[test]
fn a_topic_whose_deletion_was_interrupted_is_gone() {
    let (dir, root) = closed_store();
    let id = read_topic_id(&StdBackend::new(), &root.join("events-0")).unwrap().unwrap();
    fs::write(root.join(deletion_marker::name("events", id)), "").unwrap();

    // `clean status` lists the folders that exist.
    let is_gone = |text: &str| !text.contains("events-0") || text.contains("events-0  ratio");
    let wrong = disagreements(dir.path(), &COMMANDS, |code, text| code == 0 && is_gone(text));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_topic_that_was_only_created_is_empty() {
    let (dir, root) = closed_store();
    good(dir.path(), &["topics", "create", "store", "new"], b"");

    assert_nothing_is_missing(&dir);
    let partition = Store::open_read_only(&root).unwrap().topic("new").unwrap().partition(0).unwrap();
    assert_eq!((partition.end_offset().unwrap(), partition.read_all().unwrap().count()), (0, 0));

    let mut tail = partition.tail_from(0).unwrap();
    good(dir.path(), &["append", "store/new-0"], b"first\n");
    assert_eq!(tail.next().unwrap().unwrap().value(), Some(&b"first"[..]));
}
