//! Logs in a store's directory that a backup does not copy.

use std::path::Path;

use kseg_io_backends::Backend;
use kseg_log::{Log, OpenOptions};
use kseg_store::{ErrorKind, TopicConfig};

use crate::topics::{append, builder, first, memory, open};

const SEGMENT: &str = "00000000000000000000.log";

fn write_file(backend: &dyn Backend, path: &str) {
    let path = Path::new(path);
    backend.names().create_dir_all(path.parent().unwrap()).unwrap();
    backend.names().write(path, b"contents", true).unwrap();
}

#[test]
fn a_backup_fails_for_a_log_that_it_would_leave_out() {
    for name in ["wal", "shard-01", ".hidden", "events-0.bak", "logs/audit/wal"] {
        let disk = memory();
        let store = open(disk.clone());
        append(&first(&store, "events", TopicConfig::new()), 0);

        let log = Log::open_unreplicated("/elsewhere/log", OpenOptions::new(disk.clone())).unwrap();
        log.append_record(None, Some(b"entry")).unwrap();
        log.close().unwrap();
        let folder = Path::new("/data").join(name);
        disk.names().create_dir_all(folder.parent().unwrap()).unwrap();
        disk.names().rename("/elsewhere/log".as_ref(), &folder).unwrap();

        let outside = builder(disk.clone()).open_read_only("/data").unwrap();
        for error in [store.backup("/copy").unwrap_err(), outside.backup("/copy", |_, _| {}).unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
            assert!(error.to_string().contains(folder.to_str().unwrap()), "{error}");
        }
        assert_eq!(disk.names().stat("/copy".as_ref()).unwrap(), None);

        disk.names().remove_dir_all(&folder).unwrap();
        store.backup("/copy").unwrap();
    }
}

#[test]
fn a_checkpoint_a_segment_or_a_journal_shows_a_log() {
    let files = [
        ("rolling", "kseg-rolling-checkpoint"),
        ("rolling-0", "kseg-rolling-checkpoint"),
        ("wal-0", "kseg-state"),
        ("journaled", "kseg-journal.0"),
        ("old", SEGMENT),
        ("events-7", SEGMENT),
    ];

    for (folder, file) in files {
        let disk = memory();
        let store = open(disk.clone());
        append(&first(&store, "events", TopicConfig::new()), 0);
        write_file(&*disk, &format!("/data/{folder}/{file}"));

        let error = store.backup("/copy").unwrap_err();

        assert!(error.to_string().contains(&format!("/data/{folder};")), "{error}");
    }
}

#[test]
fn other_files_and_a_file_system_snapshot_do_not_stop_a_backup() {
    let disk = memory();
    let store = open(disk.clone());
    append(&first(&store, "events", TopicConfig::new()), 0);
    write_file(&*disk, "/data/logs/server.log");
    write_file(&*disk, &format!("/data/.snapshot/hourly/events-0/{SEGMENT}"));

    assert_eq!(store.backup("/copy").unwrap().partitions, 1);
}
