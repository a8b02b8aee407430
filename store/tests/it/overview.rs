//! The short runs of a store whose open leaves the rows of its manifest unparsed.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::Backend;
use kseg_repair::Verifier;
use kseg_store::{Record, Store, TopicConfig};

use crate::topics::{DAY, append, first, memory, offsets, open};

const TOPICS: usize = 12;
const LOG_STARTS: &str = "/data/log-start-offset-checkpoint";
const RECOVERY_POINTS: &str = "/data/recovery-point-offset-checkpoint";

/// Returns a disk with a closed store. Each topic has two records, and `t1` has deleted the first one.
fn closed() -> Arc<dyn Backend> {
    let disk = memory();
    let store = open(disk.clone());
    for index in 0..TOPICS {
        let partition = first(&store, &format!("t{index}"), TopicConfig::new());
        (0..2).for_each(|_| append(&partition, 5));
    }
    first(&store, "t1", TopicConfig::new()).delete_before(1).unwrap();
    store.close().unwrap();
    disk
}

fn run(disk: &Arc<dyn Backend>, work: impl FnOnce(&Store)) {
    let store = open(disk.clone());
    work(&store);
    store.close().unwrap();
}

fn text(disk: &Arc<dyn Backend>, path: &str) -> String {
    String::from_utf8(disk.names().read(Path::new(path), 1 << 20).unwrap().unwrap()).unwrap()
}

fn spares(disk: &Arc<dyn Backend>) -> usize {
    let entries = disk.names().list(Path::new("/data")).unwrap();
    entries.iter().filter(|entry| entry.name.to_string_lossy().starts_with(".kseg-reserve-")).count()
}

#[test]
fn a_change_of_one_topic_keeps_the_rows_of_the_others() {
    let changes: [fn(&Store); 3] = [
        |store| drop(store.topic("new").unwrap()),
        |store| drop(store.topic_with("t0", TopicConfig::new().retention(9 * DAY)).unwrap()),
        |store| store.delete_topic("t0").unwrap(),
    ];
    for change in changes {
        let disk = closed();

        run(&disk, change);

        assert_eq!(text(&disk, LOG_STARTS), "0\n1\nt1 0 1\n");
        assert!(Verifier::new(&*disk).directory("/data".as_ref()).unwrap().is_healthy());
        for index in 1..TOPICS {
            assert!(text(&disk, RECOVERY_POINTS).contains(&format!("\nt{index} 0 2\n")));
            assert!(text(&disk, "/data/kseg-topics.json").contains(&format!("\"t{index}\"")));
        }
    }
}

#[test]
fn the_open_reports_a_folder_that_was_added_or_renamed() {
    let disk = closed();
    disk.names().create_dir_all("/data/t2-1".as_ref()).unwrap();
    run(&disk, |store| assert!(store.recovery().to_string().contains("t2-1: the topic has fewer")));

    let disk = closed();
    disk.names().rename("/data/t2-0".as_ref(), "/data/t2.old".as_ref()).unwrap();
    for _ in 0..2 {
        run(&disk, |store| assert!(store.recovery().to_string().contains("t2-0: the folder is missing")));
    }
}

#[test]
fn the_reserve_follows_a_topic_that_grows_in_short_runs() {
    let disk = closed();
    let before = spares(&disk);

    for _ in 0..40 {
        run(&disk, |store| {
            store.topic("t0").unwrap().append(Record::new([7; 1900])).unwrap().wait().unwrap();
        });
    }
    run(&disk, |_| {});

    assert_eq!(spares(&disk), before + 2);
}

#[test]
fn a_short_run_applies_the_first_limit_that_an_earlier_one_has_set() {
    let disk = closed();
    run(&disk, |store| drop(store.topic_with("t2", TopicConfig::new().retention(DAY)).unwrap()));

    Store::builder().custom_backend(disk.clone()).open("/data").unwrap().close().unwrap();

    run(&disk, |store| {
        assert_eq!(["t2", "t3"].map(|name| offsets(&first(store, name, TopicConfig::new())).len()), [0, 2]);
    });
}
