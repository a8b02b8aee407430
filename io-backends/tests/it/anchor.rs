//! `DirAnchor`: calls after the path of a locked directory has changed.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Backend, Held, MemoryBackend, OpenHow, StdBackend, Verdict};

fn lock(backend: Arc<dyn Backend>, dir: &Path) -> (Arc<dyn Backend>, Box<dyn Held>) {
    let (anchor, held) =
        DirAnchor::lock(&backend, dir, |anchored| anchored.names().lock(&dir.join(".lock"))).unwrap();
    (anchor.wrap(backend), held)
}

fn replace(dir: &Path) {
    fs::rename(dir, dir.with_file_name("moved")).unwrap();
    fs::create_dir(dir).unwrap();
}

fn assert_refused(backend: &dyn Backend, dir: &Path) {
    let error = backend.open(&dir.join("new"), OpenHow::Create).unwrap_err();
    assert_eq!((error.verdict(), error.path()), (Verdict::Damaged, &*dir.join("new")));
    assert!(error.to_string().contains("was moved, deleted or replaced"), "{error}");
    assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
}

#[test]
#[cfg(not(portable))]
fn calls_follow_the_directory_and_report_the_callers_paths() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let (backend, _held) = lock(Arc::new(StdBackend::new()), &dir);
    replace(&dir);
    let (names, file) = (backend.names(), dir.join("sub/file"));
    assert_eq!(names.sync_file(&file).unwrap_err().path(), file);
    names.create_dir_durably(&dir.join("sub")).unwrap();
    names.replace(&file, b"own").unwrap();
    assert_eq!(backend.open(&file, OpenHow::Read).unwrap().path(), file);
    assert_eq!(fs::read(root.path().join("moved/sub/file")).unwrap(), b"own");
    names.remove_dir_all(&dir.join("sub")).unwrap();
    assert_eq!(names.list(&dir).unwrap().len(), 1);
    // Other backends on this thread see the new directory, which is still empty.
    assert_eq!(StdBackend::new().names().list(&dir).unwrap(), []);
}

#[test]
fn an_unlocked_anchor_works_until_the_directory_is_replaced() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let (backend, _) = lock(Arc::new(StdBackend::new()), &dir);
    backend.names().write(&dir.join("file"), b"own", false).unwrap();
    replace(&dir);
    assert_refused(&*backend, &dir);
}

#[test]
fn a_backend_that_cannot_be_redirected_is_stopped() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    // A backend with its own anchor hides the engine, as one that makes its own system calls does.
    let (opaque, _outer) = lock(Arc::new(StdBackend::new()), root.path());
    let (backend, _held) = lock(opaque, &dir);
    backend.names().write(&dir.join("file"), b"own", false).unwrap();
    replace(&dir);
    assert_refused(&*backend, &dir);
}

#[test]
fn a_memory_backend_ignores_a_real_directory_with_the_same_path() {
    let root = tempfile::tempdir().unwrap();
    let (backend, _held) = lock(Arc::new(MemoryBackend::new()), root.path());
    let file = root.path().join("file");
    root.close().unwrap();
    backend.names().write(&file, b"own", false).unwrap();
    assert_eq!(backend.names().read(&file, 3).unwrap().unwrap(), b"own");
}

#[test]
fn the_target_of_a_dangling_link_is_not_created() {
    let dir = tempfile::tempdir().unwrap();
    let (link, target) = (dir.path().join("link"), dir.path().join("target"));
    std::os::unix::fs::symlink(&target, &link).unwrap();

    let error = StdBackend::new().open(&link, OpenHow::Create).unwrap_err();
    assert_eq!(error.verdict(), Verdict::Absent);
    assert!(!target.exists());
}
