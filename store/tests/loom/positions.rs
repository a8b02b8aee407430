//! Models of the second copy of the positions, and of a consumer's partition count.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Kind};
use kseg_log::model::{self, spawn};
use kseg_store::{Partition, Record, Store, StoreBuilder, TopicConfig};

fn builder(backend: &Arc<dyn Backend>) -> StoreBuilder {
    Store::builder().custom_backend(backend.clone()).journal_size(0)
}

/// Runs `body` on a topic whose last partition has two records. These models are long, so they have one preemption.
///
/// The call that must be interrupted belongs in the first thread.
fn check(partitions: u32, body: fn(Store, Partition, Arc<dyn Backend>)) {
    let mut limits = model::builder();
    limits.preemption_bound = Some(1);
    model::check_with(&limits, move || {
        let backend = kseg_io_backends::open("memory").unwrap();
        let store = builder(&backend).open("/d").unwrap();
        let config = TopicConfig::new().partitions(partitions).set("segment.index.bytes", 48);
        let partition = store.topic_with("t", config).unwrap().partition(partitions - 1).unwrap();
        partition.append_all([Record::new("a"), Record::new("b")]).unwrap().wait().unwrap();
        body(store, partition, backend);
    });
}

fn copy_without_saves(backend: &dyn Backend, from: &Path, to: &Path) {
    let names = backend.names();
    names.create_dir_all(to).unwrap();
    for entry in names.list(from).unwrap() {
        let source = from.join(&entry.name);
        if entry.kind == Kind::Dir {
            copy_without_saves(backend, &source, &to.join(&entry.name));
        } else if !source.ends_with("__kseg_positions-0/00000000000000000000.log") {
            let bytes = names.read(&source, u64::MAX).unwrap().unwrap();
            names.write(&to.join(&entry.name), &bytes, false).unwrap();
        }
    }
}

/// Returns the positions after a kill and the loss of all saves, in the order of their names.
fn positions_after_loss(backend: &Arc<dyn Backend>) -> Vec<u64> {
    copy_without_saves(&**backend, "/d".as_ref(), "/lost".as_ref());
    let store = builder(backend).self_repair(true).open("/lost").unwrap();
    store.topic("t").unwrap().partition(0).unwrap().positions().unwrap().into_values().collect()
}

#[test]
fn a_check_keeps_the_notice_of_a_concurrent_save() {
    check(1, |store, partition, backend| {
        partition.save_position("c", 2).unwrap();
        let other = spawn({
            let store = store.clone();
            move || store.run_maintenance().unwrap()
        });
        partition.save_position("c", 1).unwrap();
        other.join().unwrap();

        assert_eq!(positions_after_loss(&backend), [1]);
    });
}

#[test]
fn the_next_check_copies_a_save_that_ran_during_a_check() {
    check(1, |store, partition, backend| {
        partition.save_position("c", 1).unwrap();
        let other = spawn(move || partition.save_position("c", 2).unwrap());
        store.run_maintenance().unwrap();
        other.join().unwrap();
        store.run_maintenance().unwrap();

        assert_eq!(positions_after_loss(&backend), [2]);
    });
}

#[test]
fn concurrent_first_saves_both_have_a_notice() {
    check(1, |_store, partition, backend| {
        partition.save_position("a", 0).unwrap();
        let other = spawn({
            let partition = partition.clone();
            move || partition.save_position("b", 0).unwrap()
        });
        partition.save_position("c", 0).unwrap();
        other.join().unwrap();

        assert_eq!(positions_after_loss(&backend), [0; 3]);
    });
}

#[test]
fn a_deletion_keeps_the_count_of_a_starting_consumer() {
    check(2, |store, partition, backend| {
        // This is the count that an earlier consumer has left.
        partition.save_position("c", 0).unwrap();
        let key = format!("t:{}:partitions:c", store.topic("t").unwrap().id());
        let internal = store.find_topic("__kseg_positions").unwrap().unwrap();
        internal.append(Record::new("2").key(key.as_str())).unwrap().wait().unwrap();
        store.close().unwrap();

        let store = builder(&backend).open("/d").unwrap();
        let partition = store.topic("t").unwrap().partition(1).unwrap();
        let consumer = store.consumer("c", "t").partitions([0]);
        let other = spawn(move || drop(consumer.open().unwrap()));
        assert!(partition.delete_position("c").unwrap());
        other.join().unwrap();
        store.close().unwrap();

        let copy = backend.names().read("/d/kseg-positions.copy".as_ref(), u64::MAX).unwrap().unwrap();
        assert!(String::from_utf8(copy).unwrap().contains(&key));
    });
}
