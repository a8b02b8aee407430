//! The commands agree about what a store has, has deleted and has lost.

use std::fs;
use std::path::Path;

use kseg_store::{Record, Store, TopicConfig};

use crate::run::{all, bad, folder, good, kseg_in};

fn store_in(dir: &Path) -> Store {
    let store = Store::open(dir.join("store")).unwrap();
    store.topic("events").unwrap().append(Record::new("event")).unwrap().wait().unwrap();
    store
}

#[test]
fn ls_fails_for_a_lost_segment() {
    let dir = folder();
    store_in(dir.path()).close().unwrap();
    fs::remove_file(dir.path().join("store/events-0/00000000000000000000.log")).unwrap();

    let output = kseg_in(dir.path(), &["ls", "store"], b"");
    assert_eq!(output.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&output.stderr)
            .contains("the segment is missing, so offsets 0 to 0 are lost")
    );
}

#[test]
fn backup_and_archive_push_warn_about_a_lost_manifest() {
    let dir = folder();
    store_in(dir.path()).close().unwrap();
    fs::remove_file(dir.path().join("store/kseg-manifest")).unwrap();

    let url = format!("file://{}/archive", dir.path().display());
    for args in [&["backup", "store", "copy"][..], &["archive", "push", "store", &url]] {
        let stderr = String::from_utf8(kseg_in(dir.path(), args, b"").stderr).unwrap();
        assert!(stderr.contains("kseg-manifest: the file is missing"), "{args:?}: {stderr}");
    }
}

#[test]
fn verify_reports_no_loss_after_a_topic_is_deleted() {
    let dir = folder();
    store_in(dir.path()).topic_with("wide", TopicConfig::new().partitions(64)).unwrap();
    let store = Store::open(dir.path().join("store")).unwrap();
    store.delete_topic("events").unwrap();

    assert!(good(dir.path(), &["verify", "store"], b"").starts_with(b"healthy: 0 errors, 0 warnings"));
}

#[test]
fn clean_leaves_another_programs_logs_alone() {
    let dir = folder();
    fs::create_dir_all(dir.path().join("logs/app-2024")).unwrap();
    fs::write(dir.path().join("logs/app-2024/20240101.log"), "text").unwrap();
    let before = all(dir.path());

    bad(dir.path(), &["clean", "run", "logs", "--write"], 1);
    assert!(all(dir.path()) == before);
}
