//! The modes of backups, and the directory that a failed first backup leaves.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty};
use kseg_log::{LogDir, LogDirOptions};
use kseg_store::{ErrorKind, Store, TopicConfig};

use crate::real_store;
use crate::topics::{append, builder, first, memory, offsets, open};

const SEGMENT: &str = "data/events-0/00000000000000000000.log";

pub(super) fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

pub(super) fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn a_backup_is_no_more_readable_than_its_store() {
    let cases = [
        ("data", 0o700, 0o700),
        ("data", 0o750, 0o750),
        (".", 0o700, 0o700),
        ("data/events-0", 0o700, 0o700),
        (SEGMENT, 0o600, 0o700),
    ];

    for (restricted, source_mode, expected) in cases {
        let [source, copies] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let data = source.path().join("data");
        let store = real_store::builder().journal_size(0).open(&data).unwrap();
        append(&first(&store, "events", TopicConfig::new()), 0);

        let [new, existing, outside] = ["new", "existing", "outside"].map(|name| copies.path().join(name));
        fs::create_dir(&existing).unwrap();
        for folder in [source.path(), &data, &data.join("events-0"), copies.path(), &existing] {
            set_mode(folder, 0o755);
        }
        set_mode(&source.path().join(restricted), source_mode);

        store.backup(&new).unwrap();
        store.backup(&existing).unwrap();
        Store::open_read_only(&data).unwrap().backup(&outside, |_, _| {}).unwrap();

        for copy in [&new, &existing, &outside] {
            assert_eq!(mode(copy) & !expected, 0, "{restricted} in {}", copy.display());
        }
    }
}

#[test]
fn a_topic_from_a_private_backup_stays_private() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, public] = ["data", "backup", "public"].map(|name| dir.path().join(name));
    set_mode(dir.path(), 0o755);
    let store = real_store::open(&data).unwrap();
    append(&first(&store, "events", TopicConfig::new()), 0);
    set_mode(&data, 0o700);
    store.backup(&backup).unwrap();
    real_store::open(&public).unwrap().topic("other").unwrap();

    Store::open_read_only(&backup).unwrap().restore_topic("events", &public).unwrap();

    assert_eq!(mode(&public.join("events-0")), 0o700);
}

#[test]
fn a_first_backup_that_fails_before_its_notice_does_not_open() {
    for exists in [false, true] {
        let disk = Arc::new(Faulty::new(memory()));
        let store = open(disk.clone());
        append(&first(&store, "events", TopicConfig::new()), 0);
        if exists {
            disk.names().create_dir_all("/copy".as_ref()).unwrap();
        }

        disk.inject(Fault::on(Call::Replace).under("/copy").always().error(Fault::ENOSPC));
        assert_eq!(store.backup("/copy").unwrap_err().kind(), ErrorKind::DiskFull);
        disk.clear();

        assert_eq!(builder(disk.clone()).open("/copy").unwrap_err().kind(), ErrorKind::InvalidInput);
        assert!(builder(disk.clone()).open_read_only("/copy").and_then(|copy| copy.topics()).is_err());
        assert!(LogDir::open_replica("/copy", LogDirOptions::new(disk.clone())).is_err());

        store.backup("/copy").unwrap();
        let copy = builder(disk).open("/copy").unwrap();
        assert_eq!(offsets(&first(&copy, "events", TopicConfig::new())), [0]);
    }
}
