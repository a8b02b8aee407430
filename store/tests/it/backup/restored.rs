//! Restoring one topic from a backup into an existing store.

use std::sync::Arc;

use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_store::{Error, Result};

use super::{CONSUMER, Contents, back_up, builder, contents, fill, open_clean, partition, small};
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::wait_for_clock;

/// Returns a disk whose store has deleted `users` and `table` since its backup, and the contents before the deletion.
fn after_a_mistake() -> (Arc<PowerLoss>, Contents) {
    let disk = Arc::new(simulated_disk());
    let store = builder(disk.clone()).open("/store").unwrap();
    for users in store.topic_with("users", small().partitions(2)).unwrap().partitions() {
        fill(&users, 6, 80);
        users.delete_before(2).unwrap();
        users.save_position(CONSUMER, 3 + u64::from(users.index())).unwrap();
    }
    fill(&partition(&store, "table", small().compacted(true).set("max.compaction.lag.ms", 1)), 12, 80);
    wait_for_clock(std::time::Duration::from_millis(5));
    store.run_maintenance().unwrap();
    let orders = partition(&store, "orders", small());
    orders.save_position(CONSUMER, 0).unwrap();
    store.backup("/backup").unwrap();

    fill(&orders, 2, 80);
    orders.save_position(CONSUMER, 2).unwrap();
    let expected = contents(&store);
    store.delete_topic("users").unwrap();
    store.delete_topic("table").unwrap();
    store.close().unwrap();
    (disk, expected)
}

fn restore(backend: Arc<dyn Backend>, topic: &str) -> Result<()> {
    builder(backend).open_read_only("/backup")?.restore_topic(topic, "/store").map(drop)
}

#[test]
fn topic_returns_with_its_settings_offsets_and_positions() {
    let (disk, expected) = after_a_mistake();
    let backend: Arc<dyn Backend> = disk;
    restore(backend.clone(), "users").unwrap();
    restore(backend.clone(), "table").unwrap();

    assert_eq!(contents(&open_clean(&backend, "/store")), expected);
    assert_eq!(expected["table"].1[0].3.len(), 5);
    back_up(&backend, &builder(backend.clone()).open("/store").unwrap());
}

#[test]
fn restore_refuses_an_existing_topic_and_an_open_store() {
    let (disk, expected) = after_a_mistake();
    for (topic, reason) in [("orders", "never overwrites"), ("other", "does not exist")] {
        let error = restore(disk.clone(), topic).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }

    let store = builder(disk.clone()).open("/store").unwrap();
    assert!(matches!(restore(disk, "users"), Err(Error::Locked { .. })));
    assert_eq!(contents(&store), Contents::from([("orders".to_owned(), expected["orders"].clone())]));
}

#[test]
fn crash_at_any_call_of_a_restore_leaves_the_whole_topic_or_none() {
    let (snapshot, mut expected) = after_a_mistake();
    expected.remove("table");
    sweep_copies(&snapshot, 10, |disk, call| {
        disk.cut_at(disk.calls() + call);
        let is_done = restore(disk.clone(), "users").is_ok();

        for loss in [Loss::Nothing, Loss::Random(call)] {
            let crashed: Arc<dyn Backend> = Arc::new(disk.after(loss));
            let open = || contents(&builder(crashed.clone()).open("/store").unwrap());
            if !open().contains_key("users") {
                assert!(!is_done, "{loss:?} at call {call}");
                restore(crashed.clone(), "users").unwrap();
            }
            assert_eq!(open(), expected, "{loss:?} at call {call}");
            assert!(crashed.names().stat("/store/kseg-restore.tmp".as_ref()).unwrap().is_none());
        }
        disk.is_off()
    });
}
