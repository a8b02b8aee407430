//! Topics that are opened when they are first used.

use std::sync::{Arc, LazyLock};

use kseg_io_backends::{Backend, Call, Loss, Metered, PowerLoss};
use kseg_store::{ErrorKind, Partition, Store, TopicConfig};

use crate::topics::{DAY, append, builder, first, offsets, open};

const TOPICS: usize = 70;

/// A closed store whose topics have two records and a position. Those of `expiring` are too old.
static CLOSED: LazyLock<PowerLoss> = LazyLock::new(|| {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    for index in 0..TOPICS {
        let partition = partition(&store, &format!("t{index}"));
        (0..2).for_each(|_| append(&partition, 0));
        partition.save_position("reader", 1).unwrap();
    }
    append(&first(&store, "expiring", TopicConfig::new().retention(DAY).partitions(3)), 5);
    store.close().unwrap();
    disk.after(Loss::Nothing)
});

fn closed() -> Arc<PowerLoss> {
    Arc::new(CLOSED.after(Loss::Nothing))
}

fn partition(store: &Store, name: &str) -> Partition {
    first(store, name, TopicConfig::new())
}

/// Opens a store, and returns the number of `.log` files that this opens.
fn open_counting(disk: Arc<PowerLoss>) -> (Store, u64) {
    let disk = Arc::new(Metered::new(disk));
    (open(disk.clone()), disk.calls(Call::Open, "log").calls)
}

#[test]
fn unopened_topics_have_the_same_names_statistics_and_positions() {
    let (store, opened) = open_counting(closed());
    assert!(opened < 5, "{opened}");
    let (names, stats) = (store.topics(), format!("{:?}", store.stats().partitions));
    assert_eq!(names.len(), TOPICS + 1);
    for name in names.iter().filter(|name| *name != "expiring") {
        let partition = partition(&store, name);
        assert_eq!((offsets(&partition), partition.position("reader").unwrap()), (vec![0, 1], Some(1)));
    }
    assert_eq!(store.topic("expiring").unwrap().partitions().len(), 3);
    assert_eq!((store.topics(), format!("{:?}", store.stats().partitions)), (names, stats));
    store.close().unwrap();
}

#[test]
fn a_crash_recovers_only_the_topics_that_were_written() {
    let disk = closed();
    let store = open(disk.clone());
    append(&partition(&store, "t1"), 0);
    for loss in [Loss::Nothing, Loss::Everything, Loss::Random(1)] {
        let disk = Arc::new(disk.after(loss));
        let (store, opened) = open_counting(disk.clone());
        assert!(opened < 10 && !store.recovery().clean_shutdown, "{opened}");
        assert_eq!(["t1", "t2"].map(|name| offsets(&partition(&store, name))), [vec![0, 1, 2], vec![0, 1]]);
        store.close().unwrap();
        let (store, opened) = open_counting(disk);
        assert!(opened < 5 && store.recovery().clean_shutdown, "{opened}");
        assert_eq!(
            store.stats().partitions.iter().map(|one| one.end_offset).sum::<u64>(),
            2 * TOPICS as u64 + 2
        );
    }
}

#[test]
fn a_foreign_file_is_a_warning_and_never_fails_a_close() {
    let disk = closed();
    for run in 0..4 {
        let store = open(disk.clone());
        assert_eq!(store.recovery().to_string().contains("t1-0/notes.txt"), run > 0);

        disk.names().write("/data/t1-0/notes.txt".as_ref(), b"a note", true).unwrap();
        append(&partition(&store, "t1"), 0);
        store.close().unwrap();
    }
}

#[test]
fn backups_retention_and_deletion_reach_unopened_topics() {
    let disk = closed();
    let store = open(disk.clone());
    store.delete_topic("t5").unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(store.stats().partitions.iter().find(|one| one.topic == "expiring").unwrap().start_offset, 1);
    store.backup("/backup").unwrap();
    store.close().unwrap();
    for path in ["/data", "/backup"] {
        let store = builder(disk.clone()).open(path).unwrap();
        assert_eq!((store.topics().len(), offsets(&partition(&store, "t69"))), (TOPICS, vec![0, 1]));
        let recreated = partition(&store, "t5");
        assert_eq!((recreated.end_offset(), recreated.position("reader").unwrap()), (0, None));
    }
}

#[test]
fn a_changed_or_missing_folder_is_reported_by_open() {
    let disk = closed();
    let segment = "/data/t3-0/00000000000000000000.log".as_ref();
    let bytes = disk.names().read(segment, 1 << 20).unwrap().unwrap();
    disk.names().write(segment, &[&bytes[..], b"garbage"].concat(), true).unwrap();
    disk.names().remove_dir_all("/data/t4-0".as_ref()).unwrap();
    let report = open(disk).recovery().to_string();
    assert!(report.contains("t3-0: ") && report.contains("t4-0: the folder is missing"), "{report}");
}

#[test]
fn a_folder_that_disappears_before_its_first_use_is_an_error() {
    let disk = closed();
    let store = open(disk.clone());
    disk.names().remove_dir_all("/data/t4-0".as_ref()).unwrap();
    assert_eq!(store.topic("t4").unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::Corrupt);
    store.delete_topic("t4").unwrap();
    assert_eq!(partition(&store, "t4").end_offset(), 0);
}

#[test]
fn statistics_show_a_deletion_that_preceded_a_crash() {
    let disk = closed();
    let store = open(disk.clone());
    partition(&store, "t0").delete_before(1).and_then(|()| store.close()).unwrap();
    let store = open(disk.clone());
    partition(&store, "t0").delete_before(2).unwrap();
    let stats = open(Arc::new(disk.after(Loss::Everything))).stats();
    assert_eq!(stats.partitions.iter().find(|one| one.topic == "t0").unwrap().start_offset, 2);
}
