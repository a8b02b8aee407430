//! A lock excludes other processes, whatever this one tries meanwhile.

use std::io::ErrorKind::WouldBlock;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kseg_io_backends::{Backend, MemoryBackend, Overlay, StdBackend};
use rustix::fs::{FlockOperation, fcntl_lock};

/// Names the file that the other process tries to lock.
const FILE: &str = "KSEG_TEST_LOCK";

/// The body of the child process. It does nothing unless `FILE` is set.
#[test]
fn another_process_tries_the_lock() {
    if let Some(path) = std::env::var_os(FILE) {
        let result = StdBackend::new().names().lock(Path::new(&path));
        println!("lock taken: {}", result.is_ok());
    }
}

/// Whether another process can take the lock now.
fn free(path: &Path) -> bool {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "locks::another_process_tries_the_lock", "--nocapture"])
        .env(FILE, path)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && text.contains("lock taken: "), "{text}");
    text.contains("lock taken: true")
}

#[test]
fn a_lock_excludes_other_processes_until_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(".lock");
    let backend = StdBackend::new();
    assert!(free(&path));
    let held = backend.names().lock(&path).unwrap();
    assert!(!free(&path));
    // Closing another descriptor of the file does not release the lock.
    std::fs::read(&path).unwrap();
    assert!(backend.names().lock(&path).is_err());
    assert!(!free(&path));
    drop(held);
    assert!(free(&path));
    let again = backend.names().lock(&path).unwrap();
    assert!(!free(&path));
    drop(again);
}

#[test]
fn locks_conflict_with_the_classic_fcntl_lock_of_a_broker() {
    let dir = tempfile::tempdir().unwrap();
    let (path, sub, backend) = (dir.path().join(".lock"), dir.path().join("t-0"), StdBackend::new());
    std::fs::create_dir(&sub).unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let link = elsewhere.path().join("t-0");
    std::os::unix::fs::symlink(&sub, &link).unwrap();
    for subdir in [None, Some(&sub), Some(&link)] {
        let take = || match subdir {
            Some(subdir) => backend.names().lock_subdir(subdir, ".lock"),
            None => backend.names().lock(&path),
        };
        let held = take().unwrap();
        let broker = std::fs::File::create(&path).unwrap();
        assert!(fcntl_lock(&broker, FlockOperation::NonBlockingLockExclusive).is_err());
        assert!(!free(&path));
        drop(held);
        fcntl_lock(&broker, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert_eq!(take().unwrap_err().kind(), WouldBlock);
    }
}

#[test]
fn a_subdirectory_lock_admits_siblings_and_excludes_the_parent() {
    let backends: &[Arc<dyn Backend>] = &[
        Arc::new(StdBackend::new()),
        Arc::new(MemoryBackend::new()),
        Arc::new(Overlay::new(Arc::new(StdBackend::new()))),
        #[cfg(feature = "testing")]
        Arc::new(kseg_io_backends::Faulty::new(Arc::new(kseg_io_backends::PowerLoss::new()))),
    ];
    for backend in backends {
        let (dir, names) = (tempfile::tempdir().unwrap(), backend.names());
        let [parent, a, b] =
            [".lock", "t-0", "t-1"].map(|name| dir.path().canonicalize().unwrap().join(name));
        let [first, second] = [&a, &b].map(|sub| {
            names.create_dir_all(sub).unwrap();
            names.lock_subdir(sub, ".lock").unwrap()
        });
        let error = names.lock_subdir(&a, ".lock").unwrap_err();
        assert_eq!((error.kind(), error.path()), (WouldBlock, &*a));
        assert!(Overlay::new(backend.clone()).names().lock_subdir(&a, ".lock").is_ok());
        drop(first);
        assert_eq!(names.lock(&parent).unwrap_err().kind(), WouldBlock);
        let root = parent.parent().unwrap();
        assert_eq!(names.lock_dir(root).unwrap_err().kind(), WouldBlock);
        drop(second);

        let owner = names.lock_dir(root).unwrap();
        let error = names.lock_subdir(&a, ".lock").unwrap_err();
        assert_eq!((error.kind(), error.path()), (WouldBlock, root));
        drop(owner);

        let _owner = names.lock(&parent).unwrap();
        let error = names.lock_subdir(&a, ".lock").unwrap_err();
        assert_eq!((error.kind(), error.path()), (WouldBlock, &*parent));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn wrappers_report_the_locks_of_their_backend() {
    use kseg_io_backends::{Faulty, Metered, Watched};
    let (dir, inner) = (tempfile::tempdir().unwrap(), Arc::new(StdBackend::new()));
    let path = dir.path().join(".lock");
    let wrappers: [&dyn Backend; 4] = [
        &Faulty::new(inner.clone()),
        &Metered::new(inner.clone()),
        &Watched::new(inner.clone(), |_, _, _| {}),
        &Overlay::new(inner.clone()),
    ];
    let held = inner.names().lock(&path).unwrap();
    assert_eq!(wrappers.map(|wrapper| wrapper.names().is_locked(&path)), [true; 4]);
    drop(held);
    assert_eq!(wrappers.map(|wrapper| wrapper.names().is_locked(&path)), [false; 4]);
}

#[test]
fn the_memory_backend_reports_only_an_exclusive_lock() {
    let backend = kseg_io_backends::open("memory").unwrap();
    let (names, lock) = (backend.names(), "/data/.lock".as_ref());
    names.create_dir_all("/data/t-0".as_ref()).unwrap();
    assert!(!names.is_locked(lock));

    let exclusive = names.lock(lock).unwrap();
    assert!(names.is_locked(lock));
    drop(exclusive);

    let _shared = names.lock_subdir("/data/t-0".as_ref(), ".lock").unwrap();
    assert!(!names.is_locked(lock));
}
