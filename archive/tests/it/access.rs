//! The modes of local archives and restores, and the directory that a failed restore leaves.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use kseg_archive::Archive;
use kseg_store::{Record, Store};

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn archive_in(path: &Path) -> Archive {
    Archive::open(&format!("file://{}", path.display())).unwrap()
}

/// Writes one record to a store that only its owner can read.
fn write_private(data: &Path, archive: Option<Archive>) {
    fs::create_dir(data).unwrap();
    set_mode(data, 0o700);

    let store = archive.into_iter().fold(Store::builder(), |options, archive| options.archive(archive));
    let store = store.open(data).unwrap();
    store.topic("events").unwrap().append(Record::new("secret")).unwrap().wait().unwrap();
    store.close().unwrap();
}

#[test]
fn the_archive_and_the_restore_of_a_private_store_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    set_mode(dir.path(), 0o755);

    write_private(&path("data"), Some(archive_in(&path("attached"))));
    archive_in(&path("pushed")).push(path("data")).unwrap();
    archive_in(&path("pushed")).restore(path("restored")).unwrap();

    assert_eq!(["attached", "pushed", "restored"].map(|name| mode(&path(name))), [0o700; 3]);
}

#[test]
fn an_archive_in_a_shared_folder_restricts_only_its_own_folders() {
    let dir = tempfile::tempdir().unwrap();
    let [data, shared] = ["data", "shared"].map(|name| dir.path().join(name));
    fs::create_dir_all(shared.join("photos")).unwrap();
    set_mode(&shared, 0o755);
    write_private(&data, None);

    archive_in(&shared).push(&data).unwrap();

    assert_eq!([mode(&shared), mode(&shared.join("topics"))], [0o755, 0o700]);
}

#[test]
fn a_failed_restore_does_not_open_as_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    let [data, stored, moved, restored] =
        ["data", "archive", "moved", "restored"].map(|name| dir.path().join(name));
    write_private(&data, None);
    let archive = archive_in(&stored);
    archive.push(&data).unwrap();

    fs::rename(stored.join("topics"), &moved).unwrap();
    archive.restore(&restored).unwrap_err();
    Store::open(&restored).unwrap_err();

    fs::rename(&moved, stored.join("topics")).unwrap();
    archive.restore(&restored).unwrap();
    assert_eq!(Store::open(&restored).unwrap().topics(), ["events"]);
}
