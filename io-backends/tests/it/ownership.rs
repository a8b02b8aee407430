//! New files and directories take the owner and mode of their surroundings.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use kseg_io_backends::{Backend, OpenHow, StdBackend};

fn access(path: &Path) -> (u32, u32, u32) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.uid(), metadata.gid(), metadata.mode() & 0o777)
}

/// Sets the mode and, when run as root, gives the entry to another user.
fn hand_over(path: &Path, mode: u32) -> (u32, u32, u32) {
    if rustix::process::geteuid().is_root() {
        chown(path, Some(65534), Some(65533)).unwrap();
    } else {
        crate::skip::skip("root", "only root can give a file to another user");
    }
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    access(path)
}

#[test]
fn every_kind_of_creation_inherits() {
    let dir = tempfile::tempdir().unwrap();
    let (uid, gid, _) = hand_over(dir.path(), 0o700);
    let (backend, at) = (StdBackend::new(), |name: &str| dir.path().join(name));
    let names = backend.names();
    names.create_dir_all(&at("a/b/.")).unwrap();
    backend.open(&at("a/b/new"), OpenHow::CreateNew).unwrap();
    backend.open(&at("created"), OpenHow::Create).unwrap();
    names.write(&at("written"), b"x", false).unwrap();
    names.replace(&at("replaced"), b"x").unwrap();
    names.lock(&at(".lock")).unwrap();
    names.lock_subdir(&at("a/b"), ".lock").unwrap();
    for name in ["a/b/new", "created", "written", "replaced", ".lock", "a/.lock"] {
        assert_eq!(access(&at(name)), (uid, gid, 0o600), "{name}");
    }
    assert_eq!([access(&at("a")), access(&at("a/b"))], [(uid, gid, 0o700); 2]);
}

#[test]
fn a_file_among_private_files_is_private() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("0.log"), dir.path().join("1.log"));
    hand_over(dir.path(), 0o755);
    fs::write(&old, b"").unwrap();
    let expected = hand_over(&old, 0o600);
    StdBackend::new().open(&new, OpenHow::CreateNew).unwrap();
    assert_eq!(access(&new), expected);
}

#[test]
fn files_that_are_created_together_follow_their_own_directory() {
    let dirs = [0o600, 0o640].map(|mode| {
        let dir = tempfile::tempdir().unwrap();
        hand_over(dir.path(), 0o755);
        fs::write(dir.path().join("old"), b"").unwrap();
        let expected = hand_over(&dir.path().join("old"), mode);
        (dir, expected)
    });

    for (index, name) in [(0, "a"), (0, "b"), (1, "a"), (1, "b"), (0, "c")] {
        let (dir, expected) = &dirs[index];
        StdBackend::new().open(&dir.path().join(name), OpenHow::CreateNew).unwrap();
        assert_eq!(access(&dir.path().join(name)), *expected, "{index}/{name}");
    }
}

#[test]
fn a_new_file_follows_a_change_of_its_peers() {
    let dir = tempfile::tempdir().unwrap();
    hand_over(dir.path(), 0o755);
    let create = |name| drop(StdBackend::new().open(&dir.path().join(name), OpenHow::CreateNew).unwrap());
    create("a");
    create("b");

    hand_over(&dir.path().join("a"), 0o600);
    let expected = hand_over(&dir.path().join("b"), 0o600);
    create("c");

    assert_eq!(access(&dir.path().join("c")), expected);
}

#[test]
fn a_replaced_file_keeps_its_owner_and_mode() {
    for mode in [0o600, 0o664] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoint");
        fs::write(&path, b"old").unwrap();
        fs::write(path.with_extension("tmp"), b"left by a crash").unwrap();
        let expected = hand_over(&path, mode);
        StdBackend::new().names().replace(&path, b"new").unwrap();
        assert_eq!(access(&path), expected);
    }
}

#[test]
fn a_world_writable_directory_does_not_widen_access() {
    for mode in [0o1777, 0o777] {
        let dir = tempfile::tempdir().unwrap();
        let (uid, gid, _) = hand_over(dir.path(), mode);
        let (ours, plain) = (dir.path().join("ours"), dir.path().join("plain"));
        StdBackend::new().open(&ours, OpenHow::CreateNew).unwrap();
        fs::write(&plain, b"").unwrap();
        let default = access(&plain);
        assert_eq!(access(&ours), if mode == 0o1777 { default } else { (uid, gid, default.2) });
    }
}
