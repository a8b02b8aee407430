//! A store whose path is taken by another store while it is open.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use kseg_io_backends::{BackendSpec, Call, Engine, Moment, Watched};
use kseg_store::{Backend, Result, Store, TopicConfig};

use crate::sample::{some, some_available};
use crate::topics::{append, builder, first, offsets};
use crate::{real_files, real_store};

type Files = BTreeMap<PathBuf, (SystemTime, Vec<u8>)>;

fn files(dir: &Path) -> Files {
    let mut found =
        Files::from([(dir.to_owned(), (dir.metadata().unwrap().modified().unwrap(), Vec::new()))]);
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(
                path.clone(),
                (path.metadata().unwrap().modified().unwrap(), fs::read(path).unwrap()),
            );
        }
    }
    found
}

/// Opens a store with three topics, each with a segment for each of two old records.
fn populate(backend: Arc<dyn Backend>, path: &Path) -> Store {
    let store = builder(backend).open(path).unwrap();
    let config = || TopicConfig::new().set("segment.ms", 3_600_000).set("segment.index.bytes", 1024);
    let config = || config().set("file.delete.delay.ms", 0);
    for (name, config) in
        [("expiring", config()), ("compacted", config().compacted(true)), ("gone", config())]
    {
        let partition = first(&store, name, config);
        append(&partition, 9);
        append(&partition, 8);
    }
    store
}

/// Writes another store with the same file names at `path`, and returns its files.
fn occupy(path: &Path) -> Files {
    populate(real_files::backend(), path).close().unwrap();
    files(path)
}

/// Rolls, deletes and compacts segments, saves a position, and creates and deletes topics.
fn work(store: &Store) -> Result<()> {
    let expiring = store.topic_with("expiring", TopicConfig::new().set("retention.ms", 86_400_000))?;
    for topic in [expiring, store.topic("compacted")?, store.topic("new")?] {
        append(&topic.partition(0)?, 0);
    }
    store.topic("new")?.partition(0)?.save_position("c", 1)?;
    store.delete_topic("gone")?;
    store.run_maintenance()
}

fn assert_worked(store: &Store) {
    let partition = |name| first(store, name, TopicConfig::new());
    assert_eq!(store.topics(), ["compacted", "expiring", "new"]);
    assert_eq!(offsets(&partition("expiring")), [2]);
    assert_eq!(offsets(&partition("compacted")), [1, 2]);
    assert_eq!(partition("new").position("c").unwrap(), Some(1));
}

/// Moves the store at `root/link/data` with `displace`, which returns its new path, and then uses both stores.
fn check(root: &Path, backend: Arc<dyn Backend>, displace: fn(&Path) -> PathBuf) {
    fs::create_dir(root.join("real")).unwrap();
    symlink("real", root.join("link")).unwrap();
    let path = root.join("link/data");
    let store = populate(backend, &path);
    let moved = displace(root);
    let others = occupy(&path);
    work(&store).unwrap();
    assert_worked(&store);
    drop(store);
    assert!(files(&path) == others, "the other store was changed");
    let store = real_store::open(moved).unwrap();
    assert!(store.recovery().clean_shutdown && store.recovery().warnings.is_empty());
    assert_worked(&store);
}

fn rename(root: &Path) -> PathBuf {
    fs::rename(root.join("real/data"), root.join("moved")).unwrap();
    root.join("moved")
}

#[test]
fn every_backend_stays_in_a_renamed_directory() {
    let specs = BackendSpec::all().filter(|spec| spec.engine != Engine::Memory);
    let open = |spec: BackendSpec| {
        let root = tempfile::tempdir().unwrap();
        Some((real_store::available_backend(&spec.to_string(), root.path())?, root))
    };

    for (backend, root) in some_available(1, specs, open) {
        check(root.path(), backend, rename);
    }
}

#[test]
fn a_renamed_ancestor_or_a_retargeted_link_does_not_move_the_store() {
    check(tempfile::tempdir().unwrap().path(), real_files::backend(), |root| {
        fs::rename(root.join("real"), root.join("moved")).unwrap();
        fs::create_dir(root.join("real")).unwrap();
        root.join("moved/data")
    });
    check(tempfile::tempdir().unwrap().path(), real_files::backend(), |root| {
        fs::remove_file(root.join("link")).unwrap();
        fs::create_dir(root.join("other")).unwrap();
        symlink("other", root.join("link")).unwrap();
        root.join("real/data")
    });
}

#[test]
fn a_deleted_store_fails_and_leaves_its_successor_alone() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let store = populate(real_files::backend(), &path);
    // A checkpoint in the background would create files during the removal.
    store.flush_to_segments().unwrap();
    fs::remove_dir_all(&path).unwrap();
    let others = occupy(&path);
    assert!(work(&store).is_err() && store.delete_topic("gone").is_err() && store.close().is_err());
    drop(store);
    assert!(files(&path) == others, "the other store was changed");
}

#[test]
fn a_replacement_in_the_middle_of_a_wrapped_call_is_not_touched() {
    for at in
        some(1, [Call::Open, Call::CreateDir, Call::Rename, Call::Remove, Call::Replace, Call::ReadFile])
    {
        let root = tempfile::tempdir().unwrap();
        let (path, moved) = (root.path().join("data"), root.path().join("moved"));
        let (armed, others) = (Arc::new(AtomicBool::new(false)), Arc::new(OnceLock::new()));
        let shared = (path.clone(), moved.clone(), armed.clone(), others.clone());
        let backend = Watched::new(real_files::backend(), move |moment, call, file| {
            let (path, moved, armed, others) = &shared;
            // The second store would wait for the lock that this thread holds for that file.
            let is_locked = file.to_string_lossy().contains("cleaner-offset-checkpoint");
            if (moment, call) == (Moment::Before, at) && !is_locked && armed.swap(false, Ordering::Relaxed) {
                fs::rename(path, moved).unwrap();
                others.set(occupy(path)).unwrap();
            }
        });
        let store = populate(Arc::new(backend), &path);
        armed.store(true, Ordering::Relaxed);
        work(&store).unwrap();
        store.close().unwrap();
        drop(store);
        assert!(others.get() == Some(&files(&path)), "{at:?}");
        assert_worked(&real_store::open(moved).unwrap());
    }
}
