//! Backups of more partitions than the process may have descriptors.

use std::env;
use std::path::Path;
use std::process::Command;

use kseg_store::{Durability, Record, TopicConfig};

use crate::sample::size;
use crate::scratch::scratch;
use crate::{real_files, real_store};

/// The test's directory. Setting it makes a test run as the child process.
const CHILD: &str = "KSEG_BACKUP_DIR";

fn child(dir: &Path, count: u32) {
    let store = real_store::open(dir.join("store")).unwrap();
    let config = TopicConfig::new().partitions(count).durability(Durability::Buffered);
    let partitions = store.topic_with("events", config).unwrap().partitions();
    let append =
        || partitions.iter().for_each(|one| _ = one.append(Record::new("value")).unwrap().wait().unwrap());
    append();
    let first = store.backup(dir.join("backup")).unwrap();
    append();
    // Another process sees only the records that have reached the files.
    if real_files::queues_writes() {
        store.flush().unwrap();
    }
    let second =
        real_store::open_read_only(store.path()).unwrap().backup(dir.join("backup"), |_, _| {}).unwrap();
    assert_eq!((second.partitions, second.copied_bytes), (count as usize, first.total_bytes));
    store.close().unwrap();
    let backup = real_store::open(dir.join("backup")).unwrap();
    assert_eq!(backup.recovery().to_string(), "");
    assert!(
        backup.topic("events").unwrap().partitions().iter().all(|one| one
            .read_all()
            .unwrap()
            .flatten()
            .count()
            == 2)
    );
}

fn run_limited(test: &str, count: u32, limit: u32) {
    if let Some(dir) = env::var_os(CHILD) {
        return child(dir.as_ref(), count);
    }
    let dir = scratch();
    let output = Command::new("sh")
        .args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"])
        .arg(env::current_exe().unwrap())
        .args(["--exact", &format!("backup::descriptors::{test}")])
        .env(CHILD, dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert!(dir.path().join(format!("backup/events-{}", count - 1)).exists());
}

#[test]
fn partitions_can_outnumber_the_descriptors() {
    // `cargo xtask nightly` uses the usual limit.
    let (count, limit) =
        if env::var_os("KSEG_MANY_TOPICS").is_some() { (10_000, 1024) } else { size((100, 64), (300, 128)) };
    run_limited("partitions_can_outnumber_the_descriptors", count, limit);
}
