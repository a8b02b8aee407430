//! The drop of a handle that keeps its files locked.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use kseg_io_backends::Backend;
use kseg_log::{BatchWriter, Isolation, Log, LogDir, Offset, model};
use kseg_store::{Partition, Store};

type Handle = Box<dyn Any + Send>;

/// Asserts that a reopen can come before and after the drop of a handle, if its thread reports that it is done just before.
fn assert_drop_is_a_step<T: Send + 'static>(
    open: fn(Arc<dyn Backend>) -> Option<T>,
    handle: fn(&T) -> Handle,
) {
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let shared = Arc::clone(&seen);
    model::check(move || {
        let disk = kseg_io_backends::open("memory").unwrap();
        let owner = open(disk.clone()).unwrap();
        let (handle, (done, finished)) = (handle(&owner), loom::sync::mpsc::channel());

        let reopen = model::spawn(move || {
            finished.recv().unwrap();
            drop(owner);
            open(disk).is_some()
        });
        done.send(()).unwrap();
        drop(handle);

        let has_opened = reopen.join().unwrap();
        shared.lock().unwrap().insert(has_opened);
    });
    assert_eq!(*seen.lock().unwrap(), [false, true].into());
}

fn partition(store: &Store) -> Partition {
    store.topic("t").unwrap().partition(0).unwrap()
}

#[test]
fn a_reopen_races_with_the_drop_of_each_handle_of_a_store() {
    let handles: [fn(&Store) -> Handle; 7] = [
        |store| Box::new(store.clone()),
        |store| Box::new(store.topic("t").unwrap()),
        |store| Box::new(partition(store)),
        |store| Box::new(partition(store).read_all().unwrap()),
        |store| Box::new(partition(store).tail_from(0).unwrap()),
        |store| Box::new(store.transaction()),
        |store| Box::new(store.consumer("c", "t")),
    ];
    for handle in handles {
        assert_drop_is_a_step(|disk| Store::builder().custom_backend(disk).open("/d").ok(), handle);
    }
}

#[test]
fn a_reopen_races_with_the_drop_of_each_handle_of_a_log() {
    let handles: [fn(&Arc<Log>) -> Handle; 4] = [
        |log| Box::new(BatchWriter::new(log.clone(), Default::default())),
        |log| Box::new(log.records(Offset::ZERO, Isolation::LogEnd).unwrap()),
        |log| Box::new(log.readable(Offset::ZERO, Isolation::LogEnd)),
        |log| Box::new(log.durability().unwrap()),
    ];
    for handle in handles {
        assert_drop_is_a_step(
            |disk| Log::open_replica("/t-0", model::open_options(disk)).map(Arc::new).ok(),
            handle,
        );
    }
}

#[test]
fn a_reopen_races_with_the_drop_of_a_directory() {
    let open =
        |disk| LogDir::open_replica("/d", model::dir_options(disk)).map(|dir| Mutex::new(Some(dir))).ok();
    assert_drop_is_a_step(open, |dir| Box::new(dir.lock().unwrap().take()));
}
