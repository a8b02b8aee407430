//! Tests the files that 0.1.2 adds to format version 4: the second copy of the positions, and the markers of
//! `compatibility/generate_markers.rs`.

use std::fs;
use std::path::Path;

use super::version_2::{builder, unpack_release};

const RELEASE: &str = "57a32dc";

fn has_file(dir: &Path, prefix: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with(prefix))
}

#[test]
fn the_second_copy_restores_lost_positions() {
    let root = unpack_release(RELEASE, "closed");
    let path = root.path().join("closed");
    assert!(has_file(&path, "kseg-positions.copy"));
    fs::remove_dir_all(path.join("__kseg_positions-0")).unwrap();

    let store = builder().self_repair(true).open(&path).unwrap();

    assert_eq!(store.topic("events").unwrap().partition(0).unwrap().position("billing").unwrap(), Some(99));
}

#[test]
fn an_interrupted_deletion_is_finished() {
    let root = unpack_release(RELEASE, "deleting");
    let path = root.path().join("deleting");
    assert!(has_file(&path, "kseg-deleting-"));

    let store = builder().open(&path).unwrap();

    assert_eq!(store.topics(), ["events"]);
    let record = store.topic("events").unwrap().partition(0).unwrap().get(0).unwrap().unwrap();
    assert_eq!(record.value(), Some(&b"events"[..]));
}

#[test]
fn a_store_with_known_damage_keeps_its_other_records() {
    let root = unpack_release(RELEASE, "damaged");
    let path = root.path().join("damaged");
    assert!(has_file(&path.join("events-0"), "kseg-damaged."));

    let store = builder().open(&path).unwrap();

    let partition = store.topic("events").unwrap().partition(0).unwrap();
    let unreadable = (0..100).filter(|&offset| !matches!(partition.get(offset), Ok(Some(_))));
    assert_eq!(Vec::from_iter(unreadable), [10]);
}
