//! Conformance cases for [`Namespace`].

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use super::{Case, Fixture, pattern, read, write};
use crate::backend::{Backend, Kind, Namespace, OpenHow};
use crate::engine::std_file::StdBackend;
use crate::error::Verdict;
use crate::spec::BackendSpec;

pub(super) const CASES: &[Case] = &[
    ("a backend has a name", a_backend_has_a_name),
    ("directories are created with their parents", directories_are_created_with_their_parents),
    ("a list is sorted and complete", a_list_is_sorted_and_complete),
    ("missing paths are reported as absent", missing_paths_are_reported_as_absent),
    ("a rename keeps open handles and replaces", a_rename_keeps_open_handles_and_replaces),
    ("renaming a directory moves its contents", renaming_a_directory_moves_its_contents),
    ("invalid renames are refused", invalid_renames_are_refused),
    ("a removed file stays readable", a_removed_file_stays_readable),
    ("removing a directory is recursive", removing_a_directory_is_recursive),
    ("whole files are read within a limit", whole_files_are_read_within_a_limit),
    ("whole files are written in place", whole_files_are_written_in_place),
    ("replace is atomic", replace_is_atomic),
    ("a lock excludes until it is dropped", a_lock_excludes_until_it_is_dropped),
    ("a claim excludes until it is dropped", a_claim_excludes_until_it_is_dropped),
    ("modification times advance and can be set", modification_times_advance_and_can_be_set),
    ("directories and files are synced", directories_and_files_are_synced),
    ("a backend on real files reports the free space", a_backend_on_real_files_reports_the_free_space),
];

fn a_backend_on_real_files_reports_the_free_space(fixture: &Fixture) {
    let has_real_files = fixture.file("0.log", b"").as_fd().is_some();
    let is_known = |backend: &dyn Backend| backend.names().available_space(&fixture.dir).is_some();

    assert!(
        !has_real_files || !is_known(&StdBackend::new()) || is_known(&*fixture.backend),
        "Namespace::available_space is neither implemented nor forwarded"
    );
}

fn a_backend_has_a_name(fixture: &Fixture) {
    let name = fixture.backend.name();
    assert!(!name.is_empty());
    assert!(
        !fixture.backend.is_built_in() || name.parse::<BackendSpec>().is_ok(),
        "a wrapper must not forward Backend::is_built_in"
    );
}

fn directories_are_created_with_their_parents(fixture: &Fixture) {
    let names = fixture.backend.names();
    let deep = fixture.path("a/b/c");
    names.create_dir_all(&deep).unwrap();
    names.create_dir_all(&deep).unwrap();
    for dir in ["a", "a/b", "a/b/c"] {
        assert_eq!(names.stat(&fixture.path(dir)).unwrap().unwrap().kind, Kind::Dir);
    }
    fixture.file("file", b"");
    let error = names.create_dir_all(&fixture.path("file/sub")).unwrap_err();
    assert_eq!(error.verdict(), Verdict::Misuse, "{error}");
    assert_eq!(error.path(), fixture.path("file/sub"));
}

fn a_list_is_sorted_and_complete(fixture: &Fixture) {
    let names = fixture.backend.names();
    assert_eq!(names.list(&fixture.dir).unwrap(), []);
    for name in ["b.log", "a.log", "c.log", "a"] {
        fixture.file(name, &pattern(0, name.len()));
    }
    names.create_dir_all(&fixture.path("a-dir/below")).unwrap();
    let seen: Vec<_> = names
        .list(&fixture.dir)
        .unwrap()
        .into_iter()
        .map(|entry| {
            (
                entry.name.into_string().unwrap(),
                entry.kind,
                if entry.kind == Kind::File { entry.len } else { 0 },
            )
        })
        .collect();
    let expected = [
        ("a", Kind::File, 1),
        ("a-dir", Kind::Dir, 0),
        ("a.log", Kind::File, 5),
        ("b.log", Kind::File, 5),
        ("c.log", Kind::File, 5),
    ];
    assert_eq!(seen, expected.map(|(name, kind, len)| (name.to_owned(), kind, len)));

    let listed = names.list_names(&fixture.dir).unwrap().into_iter().map(|entry| (entry.name, entry.kind));
    let expected = expected.map(|(name, kind, _)| (name.into(), kind));
    assert_eq!(listed.collect::<Vec<_>>(), expected, "Namespace::list_names differs from Namespace::list");
}

fn missing_paths_are_reported_as_absent(fixture: &Fixture) {
    let names = fixture.backend.names();
    let absent = fixture.path("absent");
    assert_eq!(names.stat(&absent).unwrap(), None);
    assert_eq!(names.read(&absent, 10).unwrap(), None);
    assert!(!names.remove(&absent).unwrap());
    names.remove_dir_all(&absent).unwrap();
    let below = fixture.path("absent/file");
    assert_eq!(names.read(&below, 10).unwrap(), None);
    assert_eq!(names.stat(&below).unwrap(), None);
    for error in [
        names.list(&absent).unwrap_err(),
        names.rename(&absent, &fixture.path("other")).unwrap_err(),
        names.sync_dir(&absent).unwrap_err(),
        names.sync_file(&absent).unwrap_err(),
        names.write(&below, b"x", false).unwrap_err(),
        names.replace(&below, b"x").unwrap_err(),
        names.lock(&below).unwrap_err(),
        names.set_modified(&absent, SystemTime::UNIX_EPOCH).unwrap_err(),
        fixture.backend.open(&absent, OpenHow::Read).unwrap_err(),
        fixture.backend.open(&absent, OpenHow::Write).unwrap_err(),
        fixture.backend.open(&below, OpenHow::Create).unwrap_err(),
    ] {
        assert_eq!(error.verdict(), Verdict::Absent, "{error}");
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    }
    assert_eq!(names.list(&fixture.dir).unwrap(), [], "a failed call left something behind");

    fixture.file("file", b"");
    assert_eq!(names.list(&fixture.path("file")).unwrap_err().verdict(), Verdict::Misuse);
    assert_ne!(names.remove(&fixture.dir).unwrap_err().verdict(), Verdict::Absent);
}

fn a_rename_keeps_open_handles_and_replaces(fixture: &Fixture) {
    let names = fixture.backend.names();
    let old = fixture.file("old", b"old contents");
    let victim = fixture.file("new", b"victim");
    names.rename(&fixture.path("old"), &fixture.path("new")).unwrap();
    assert_eq!(names.stat(&fixture.path("old")).unwrap(), None);
    assert_eq!(fixture.contents(&fixture.path("new")).unwrap(), b"old contents");
    // Each handle still refers to its original file.
    assert_eq!(read(&victim, 0, 100), b"victim");
    write(&old, 12, b" and more");
    assert_eq!(fixture.contents(&fixture.path("new")).unwrap(), b"old contents and more");
    assert_eq!(old.path(), fixture.path("old"));
    names.rename(&fixture.path("new"), &fixture.path("new")).unwrap();
    assert_eq!(fixture.contents(&fixture.path("new")).unwrap(), b"old contents and more");
}

fn renaming_a_directory_moves_its_contents(fixture: &Fixture) {
    let names = fixture.backend.names();
    names.create_dir_all(&fixture.path("t-0/deep")).unwrap();
    // A sibling with the same name prefix must not move.
    names.create_dir_all(&fixture.path("t-0.x")).unwrap();
    let file = fixture.file("t-0/0.log", b"batch");
    fixture.file("t-0/deep/1.log", b"deeper");
    names.rename(&fixture.path("t-0"), &fixture.path("t-0-delete")).unwrap();
    assert_eq!(names.stat(&fixture.path("t-0")).unwrap(), None);
    assert_eq!(fixture.contents(&fixture.path("t-0-delete/0.log")).unwrap(), b"batch");
    assert_eq!(fixture.contents(&fixture.path("t-0-delete/deep/1.log")).unwrap(), b"deeper");
    assert!(names.stat(&fixture.path("t-0.x")).unwrap().is_some());
    write(&file, 5, b"!");
    assert_eq!(fixture.contents(&fixture.path("t-0-delete/0.log")).unwrap(), b"batch!");
    // Rename onto an empty directory.
    names.create_dir_all(&fixture.path("empty")).unwrap();
    names.rename(&fixture.path("t-0-delete"), &fixture.path("empty")).unwrap();
    assert_eq!(fixture.contents(&fixture.path("empty/0.log")).unwrap(), b"batch!");
}

fn invalid_renames_are_refused(fixture: &Fixture) {
    let names = fixture.backend.names();
    names.create_dir_all(&fixture.path("dir/sub")).unwrap();
    names.create_dir_all(&fixture.path("other")).unwrap();
    fixture.file("file", b"x");
    for (from, to) in [("file", "dir"), ("dir", "file"), ("other", "dir"), ("dir", "dir/sub/in-itself")] {
        let error = names.rename(&fixture.path(from), &fixture.path(to)).unwrap_err();
        assert_eq!(error.verdict(), Verdict::Misuse, "{from} to {to}: {error}");
    }
    let error = names.rename(&fixture.path("file"), &fixture.path("absent/file")).unwrap_err();
    assert_eq!(error.verdict(), Verdict::Absent, "{error}");
    assert_eq!(fixture.contents(&fixture.path("file")).unwrap(), b"x");
    assert!(names.stat(&fixture.path("dir/sub")).unwrap().is_some());
}

fn a_removed_file_stays_readable(fixture: &Fixture) {
    let names = fixture.backend.names();
    let file = fixture.file("0.log", &pattern(0, 5000));
    let reader = fixture.open("0.log", OpenHow::Read);
    assert!(names.remove(&fixture.path("0.log")).unwrap());
    assert!(!names.remove(&fixture.path("0.log")).unwrap());
    assert_eq!(names.list(&fixture.dir).unwrap(), []);
    assert_eq!(read(&reader, 100, 10_000), pattern(100, 4900));
    write(&file, 5000, &pattern(5000, 10));
    assert_eq!(read(&reader, 5000, 10), pattern(5000, 10));
    // Reusing the name creates a different file.
    fixture.file("0.log", b"new");
    assert_eq!(reader.len().unwrap(), 5010);
    assert_eq!(fixture.contents(&fixture.path("0.log")).unwrap(), b"new");
}

fn removing_a_directory_is_recursive(fixture: &Fixture) {
    let names = fixture.backend.names();
    names.create_dir_all(&fixture.path("t-0/deep")).unwrap();
    names.create_dir_all(&fixture.path("t-0.x")).unwrap();
    let file = fixture.file("t-0/deep/0.log", b"kept open");
    names.remove_dir_all(&fixture.path("t-0")).unwrap();
    assert_eq!(names.stat(&fixture.path("t-0")).unwrap(), None);
    assert_eq!(names.stat(&fixture.path("t-0/deep/0.log")).unwrap(), None);
    assert!(names.stat(&fixture.path("t-0.x")).unwrap().is_some());
    assert_eq!(read(&file, 0, 100), b"kept open");
    fixture.file("file", b"");
    assert_eq!(names.remove_dir_all(&fixture.path("file")).unwrap_err().verdict(), Verdict::Misuse);
}

fn whole_files_are_read_within_a_limit(fixture: &Fixture) {
    let names = fixture.backend.names();
    fixture.file("empty", b"");
    assert_eq!(names.read(&fixture.path("empty"), 0).unwrap().unwrap(), b"");
    fixture.file("file", &pattern(0, 1000));
    assert_eq!(names.read(&fixture.path("file"), 1000).unwrap().unwrap(), pattern(0, 1000));
    assert_eq!(names.read(&fixture.path("file"), u64::MAX).unwrap().unwrap(), pattern(0, 1000));
    assert_eq!(names.read(&fixture.path("file"), 999).unwrap_err().kind(), ErrorKind::FileTooLarge);
    assert_eq!(names.read(&fixture.dir, 999).unwrap_err().verdict(), Verdict::Misuse);
}

fn whole_files_are_written_in_place(fixture: &Fixture) {
    let names = fixture.backend.names();
    let path = fixture.path("file");
    for (len, sync) in [(10, false), (100_000, true), (3, false), (0, true), (7, true)] {
        names.write(&path, &pattern(len as u64, len), sync).unwrap();
        assert_eq!(fixture.contents(&path).unwrap(), pattern(len as u64, len));
    }
    let open = fixture.open("file", OpenHow::Read);
    names.write(&path, b"seen through the handle", false).unwrap();
    assert_eq!(read(&open, 0, 100), b"seen through the handle");
}

fn replace_is_atomic(fixture: &Fixture) {
    let names = fixture.backend.names();
    let path = fixture.path("checkpoint");
    names.replace(&path, b"one").unwrap();
    let open = fixture.open("checkpoint", OpenHow::Read);
    // A temporary file left by an interrupted attempt is overwritten.
    fixture.file("checkpoint.tmp", b"a longer leftover than the contents");
    names.replace(&path, b"two").unwrap();
    assert_eq!(fixture.contents(&path).unwrap(), b"two");
    // An open handle still sees the old contents.
    assert_eq!(read(&open, 0, 100), b"one");
    assert_eq!(names.list(&fixture.dir).unwrap().len(), 1);
    assert_eq!(names.replace(&PathBuf::from("/"), b"x").unwrap_err().verdict(), Verdict::Misuse);

    // Concurrent readers always see one complete version.
    let versions = [vec![b'a'; 5000], vec![b'b'; 9000]];
    names.replace(&path, &versions[0]).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..20 {
                names.replace(&path, &versions[round % 2]).unwrap();
            }
        });
        loop {
            let last = writer.is_finished();
            assert!(versions.contains(&fixture.contents(&path).unwrap()));
            if last {
                break;
            }
        }
    });
}

fn a_lock_excludes_until_it_is_dropped(fixture: &Fixture) {
    let names: &dyn Namespace = fixture.backend.names();
    let path = fixture.path(".lock");
    let held = names.lock(&path).unwrap();
    for _ in 0..2 {
        let error = names.lock(&path).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
        assert_eq!(error.verdict(), Verdict::Other);
    }
    let other = names.lock(&fixture.path("other.lock")).unwrap();
    drop(held);
    let again = names.lock(&path).unwrap();
    // The lock follows the file across a rename.
    names.rename(&path, &fixture.path("renamed")).unwrap();
    assert_eq!(names.lock(&fixture.path("renamed")).unwrap_err().kind(), ErrorKind::WouldBlock);
    let new = names.lock(&path).unwrap();
    drop((again, new, other));
    assert!(names.stat(&path).unwrap().is_some(), "unlocking must not delete the lock file");
    assert!(!names.is_locked(&path), "Namespace::is_locked reports a lock that nobody holds");

    let dir = fixture.path("locked");
    names.create_dir_all(&dir).unwrap();
    let held = names.lock_dir(&dir).unwrap();
    assert_eq!(names.lock_dir(&dir).unwrap_err().kind(), ErrorKind::WouldBlock);
    drop(held);
    drop(names.lock_dir(&dir).unwrap());
}

fn a_claim_excludes_until_it_is_dropped(fixture: &Fixture) {
    let names: &dyn Namespace = fixture.backend.names();
    let (dir, other) = (fixture.path("claimed/t-0"), fixture.path("claimed/t-1"));
    names.create_dir_all(&dir).unwrap();
    names.create_dir_all(&other).unwrap();
    let kind = |path: &str| names.claim(&fixture.path(path)).unwrap_err().kind();
    let held = names.claim(&dir).unwrap();
    for path in ["claimed/t-0", "claimed/t-0/", "claimed/t-1/../t-0"] {
        let error = names.claim(&fixture.path(path)).unwrap_err();
        assert_eq!((error.kind(), error.verdict()), (ErrorKind::WouldBlock, Verdict::Other), "{error}");
        assert_eq!(error.path(), fixture.path(path));
    }
    let sibling = names.claim(&other).unwrap();
    // The claim follows the directory across a rename, and does not apply to a new one with the old name.
    names.rename(&dir, &fixture.path("claimed/t-0.delete")).unwrap();
    assert_eq!(kind("claimed/t-0.delete"), ErrorKind::WouldBlock);
    names.create_dir_all(&dir).unwrap();
    let new = names.claim(&dir).unwrap();
    drop(held);
    let renamed = names.claim(&fixture.path("claimed/t-0.delete")).unwrap();
    assert_eq!(kind("claimed/t-0"), ErrorKind::WouldBlock);
    drop((sibling, renamed));
    assert_eq!(kind("claimed/t-0"), ErrorKind::WouldBlock, "another directory's claim was released");
    drop(new);
    drop(names.claim(&dir).unwrap());
    assert_eq!(kind("claimed/t-2"), ErrorKind::NotFound);
    fixture.file("file", b"");
    assert_eq!(kind("file"), ErrorKind::NotADirectory);
}

fn modification_times_advance_and_can_be_set(fixture: &Fixture) {
    let names = fixture.backend.names();
    let file = fixture.file("0.log", b"x");
    let path = fixture.path("0.log");
    let modified = || names.stat(&path).unwrap().unwrap().modified;
    let past = SystemTime::UNIX_EPOCH + Duration::from_millis(1_500_000_000_123);
    names.set_modified(&path, past).unwrap();
    assert_eq!(modified(), past);
    assert_eq!(names.stat(&path).unwrap().unwrap().len, 1);
    write(&file, 1, b"y");
    assert_ne!(modified(), past);
    names.set_modified(&path, past).unwrap();
    read(&file, 0, 2);
    assert_eq!(modified(), past, "a read must not change the modification time");
}

fn directories_and_files_are_synced(fixture: &Fixture) {
    let names = fixture.backend.names();
    fixture.file("0.log", b"x");
    names.sync_file(&fixture.path("0.log")).unwrap();
    names.sync_dir(&fixture.dir).unwrap();
    assert_eq!(names.sync_dir(&fixture.path("0.log")).unwrap_err().verdict(), Verdict::Misuse);
}
