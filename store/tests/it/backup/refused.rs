//! Targets that a backup must leave unchanged.

use std::sync::Arc;

use kseg_io_backends::Backend;
use kseg_store::{Error, Store};

use super::{CONSUMER, back_up, builder, files, fill, memory_store, partition, small};
use crate::real_store;

fn assert_refused(backend: &Arc<dyn Backend>, store: &Store, reason: &str) {
    let before = files(&**backend, "/backup");
    let error = store.backup("/backup").unwrap_err();
    assert!(matches!(error, Error::InvalidInput { .. }) && error.to_string().contains(reason), "{error}");
    assert!(files(&**backend, "/backup") == before, "{reason}");
}

#[test]
fn unrelated_directory_and_other_stores_are_refused() {
    let (backend, store) = memory_store();
    fill(&partition(&store, "events", small()), 2, 80);
    backend.names().create_dir_all("/backup".as_ref()).unwrap();
    backend.names().write("/backup/notes".as_ref(), b"text", true).unwrap();
    assert_refused(&backend, &store, "is not a backup");
    assert_eq!(backend.names().list("/backup".as_ref()).unwrap().len(), 1);
    builder(backend.clone()).open("/backup").unwrap().close().unwrap();
    assert_refused(&backend, &store, "is not a backup");

    // A store that was lost and created again must not replace its backup.
    backend.names().remove_dir_all("/backup".as_ref()).unwrap();
    back_up(&backend, &store);
    store.close().unwrap();
    assert!(matches!(store.backup("/backup"), Err(Error::Closed { .. })));
    backend.names().remove_dir_all("/store".as_ref()).unwrap();
    let store = builder(backend.clone()).open("/store").unwrap();
    fill(&partition(&store, "events", small()), 3, 80);
    assert_refused(&backend, &store, "another store");
}

#[test]
fn a_store_that_lost_its_id_updates_its_own_backup() {
    let (backend, store) = memory_store();
    let lose_id = || backend.names().remove("/store/kseg-store-id".as_ref()).unwrap();
    store.backup("/backup").unwrap();

    lose_id();
    fill(&partition(&store, "events", small()), 2, 80);
    assert_eq!(store.backup("/backup").unwrap().topics, 1);

    lose_id();
    store.delete_topic("events").unwrap();
    assert_eq!(store.backup("/backup").unwrap().removed_topics, ["events"]);
}

#[test]
fn a_copy_that_deleted_its_topics_does_not_replace_the_backup() {
    let (backend, store) = memory_store();
    fill(&partition(&store, "events", small()), 2, 80);
    store.backup("/copy").unwrap();
    back_up(&backend, &store);

    let copy = builder(backend.clone()).open("/copy").unwrap();
    copy.delete_topic("events").unwrap();
    assert_refused(&backend, &copy, "another store");
}

#[test]
fn two_stores_with_blank_ids_do_not_share_a_backup() {
    for blank in [&[][..], &[0; 33], &[0xff; 33]] {
        let (backend, store) = memory_store();
        let other = builder(backend.clone()).open("/other").unwrap();
        for each in [&store, &other] {
            fill(&partition(each, "events", small()), 2, 80);
            backend.names().write(&each.path().join("kseg-store-id"), blank, true).unwrap();
        }

        back_up(&backend, &store);
        assert_refused(&backend, &other, "another store");
    }
}

#[test]
fn older_copy_of_the_store_does_not_replace_a_newer_backup() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", small());
    store.backup("/older").unwrap();
    fill(&events, 2, 80);
    back_up(&backend, &store);
    assert_refused(&backend, &builder(backend.clone()).open("/older").unwrap(), "ends at offset 2");
}

#[test]
fn store_that_reused_its_offsets_does_not_replace_the_backup() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", small());
    store.backup("/older").unwrap();
    fill(&events, 2, 80);
    back_up(&backend, &store);
    let diverged = builder(backend.clone()).open("/older").unwrap();
    fill(&partition(&diverged, "events", small()), 3, 90);
    assert_refused(&backend, &diverged, "events-0 has other records");
    store.delete_topic("events").unwrap();
    assert_eq!(store.backup("/backup").unwrap().removed_topics, ["events"]);
}

#[test]
fn target_that_overlaps_the_store_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = real_store::open(dir.path().join("store")).unwrap();
    std::os::unix::fs::symlink(store.path(), dir.path().join("link")).unwrap();
    for path in ["store", "store/a/b", "link/a", "missing/../store/a", "."] {
        let error = store.backup(dir.path().join(path)).unwrap_err();
        assert!(error.to_string().contains("overlaps"), "{path}: {error}");
    }
    assert!(!store.path().join("a").exists() && !dir.path().join("missing").exists());
}

#[test]
fn backup_that_was_only_read_is_updated_once_it_is_closed() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", small());
    fill(&events, 20, 800);
    events.save_position(CONSUMER, 1).unwrap();
    back_up(&backend, &store);
    let opened = builder(backend.clone()).open("/backup").unwrap();
    opened.run_maintenance().unwrap();
    assert!(matches!(store.backup("/backup"), Err(Error::Locked { .. })));
    opened.close().unwrap();
    fill(&events, 1, 80);
    assert!(back_up(&backend, &store).copied_bytes < 200);
}

#[test]
fn backup_that_was_written_to_is_refused() {
    let writes: [fn(&Store); 5] = [
        |store| fill(&partition(store, "events", small()), 1, 80),
        |store| partition(store, "events", small()).save_position(CONSUMER, 2).unwrap(),
        |store| drop(partition(store, "events", small().compacted(true))),
        |store| drop(partition(store, "other", small())),
        |store| store.delete_topic("events").unwrap(),
    ];
    for write in writes {
        let (backend, store) = memory_store();
        let events = partition(&store, "events", small());
        fill(&events, 2, 80);
        back_up(&backend, &store);
        write(&builder(backend.clone()).open("/backup").unwrap());
        fill(&events, 5, 80);
        assert_refused(&backend, &store, "was written to");
    }
}

#[test]
fn files_that_a_backup_has_lost_are_copied_again() {
    let (backend, store) = memory_store();
    ["a", "b", "c"].into_iter().for_each(|name| fill(&partition(&store, name, small()), 3, 800));
    back_up(&backend, &store);
    backend.names().remove_dir_all("/backup/a-0".as_ref()).unwrap();
    backend.names().write("/backup/b-0/00000000000000000000.log".as_ref(), &[], true).unwrap();
    let report = back_up(&backend, &store);
    assert_eq!(report.copied_bytes, report.total_bytes / 3 * 2);
}
