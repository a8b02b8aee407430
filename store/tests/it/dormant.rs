//! Topics and partitions that are opened when they are first used.

use std::sync::{Arc, LazyLock};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_repair::Verifier;
use kseg_store::{ErrorKind, Health, Partition, Record, Store, TopicConfig};

use crate::sample::some;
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

/// Appends garbage to the segment of `t3`, and removes the folder of `t4`.
fn damage(disk: &PowerLoss) {
    let segment = "/data/t3-0/00000000000000000000.log".as_ref();
    let bytes = disk.names().read(segment, 1 << 20).unwrap().unwrap();
    disk.names().write(segment, &[&bytes[..], b"garbage"].concat(), true).unwrap();
    disk.names().remove_dir_all("/data/t4-0".as_ref()).unwrap();
}

#[test]
fn a_changed_or_missing_folder_is_reported_by_open_after_a_crash() {
    let disk = closed();
    let _running = open(disk.clone());
    let crashed = Arc::new(disk.after(Loss::Nothing));
    damage(&crashed);

    let report = open(crashed).recovery().to_string();
    assert!(report.contains("t3-0: ") && report.contains("t4-0: the folder is missing"), "{report}");
}

#[test]
fn damage_after_a_clean_shutdown_is_reported_at_the_first_use() {
    let disk = closed();
    damage(&disk);
    let store = open(disk);
    assert!(store.recovery().to_string().contains("t4-0: the folder is missing"));

    assert_eq!(offsets(&partition(&store, "t3")), [0, 1]);
    let errors = format!("{:?}", store.take_background_errors());
    assert!(errors.contains("t3-0"), "{errors}");
}

#[test]
fn a_loss_in_an_unused_topic_stays_visible_to_verify_and_to_its_first_use() {
    let segment = "/data/t3-0/00000000000000000000.log".as_ref();
    for is_removed in some(1, [true, false]) {
        let disk = closed();
        if is_removed {
            disk.names().remove(segment).unwrap();
        } else {
            disk.names().write(segment, b"", true).unwrap();
        }

        for _ in 0..2 {
            let store = open(disk.clone());
            append(&partition(&store, "t1"), 0);
            store.close().unwrap();
            assert!(!Verifier::new(&*disk).directory("/data".as_ref()).unwrap().is_healthy());
        }

        for _ in 0..2 {
            let store = open(disk.clone());
            assert_eq!(store.topic("t3").unwrap_err().kind(), ErrorKind::Corrupt);
            assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::Corrupt);
        }
    }
}

#[test]
fn an_unused_topic_costs_no_call_in_its_folder() {
    let disk = Arc::new(Faulty::new(closed()));
    disk.inject(Fault::on_any().under("/data/t2-0").always().error(Fault::EIO));

    let store = open(disk.clone());
    append(&partition(&store, "t1"), 0);
    store.close().unwrap();

    assert_eq!(disk.fired(), 0);
    assert!(open(disk).topic("t2").is_err());
}

#[test]
fn a_lack_of_descriptors_leaves_no_partition_unavailable() {
    for (topic, index) in [("t0", 0), ("wide", 1)] {
        let disk = if topic == "wide" { closed_wide(9, TopicConfig::new(), 0) } else { closed() };
        let faulty = Arc::new(Faulty::new(disk));
        let store = open(faulty.clone());
        faulty.inject(Fault::on(Call::Open).under(format!("/data/{topic}-{index}")).error(Fault::EMFILE));

        let read = store.topic(topic).and_then(|topic| topic.partition(index)?.get(0));

        assert_eq!(read.unwrap_err().kind(), ErrorKind::ProcessLimit);
        assert_eq!(store.stats().state, Health::Healthy);
    }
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

/// Returns a closed store whose topic `wide` has two records in each of its partitions.
fn closed_wide(partitions: u32, config: TopicConfig, age_days: u32) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).open("/data").unwrap();
    for partition in store.topic_with("wide", config.partitions(partitions)).unwrap().partitions() {
        (0..2).for_each(|_| append(&partition, age_days));
    }
    store.close().unwrap();
    disk
}

fn wide(store: &Store, index: u32) -> Partition {
    store.topic("wide").unwrap().partition(index).unwrap()
}

#[test]
fn a_partition_is_opened_by_its_first_use_and_recovered_alone() {
    for count in [12, 70] {
        let disk = closed_wide(count, TopicConfig::new(), 0);
        let metered = Arc::new(Metered::new(disk.clone()));
        let store = open(metered.clone());
        let stats = format!("{:?}", store.stats().partitions);

        let partition = wide(&store, 5);
        assert_eq!(format!("{:?}", store.stats().partitions), stats);
        append(&partition, 0);
        // The rotation continues after the records of the unopened partitions.
        assert_eq!(store.topic("wide").unwrap().append(Record::new("x")).unwrap().wait().unwrap(), 2);
        assert!(metered.calls(Call::Open, "log").calls < 10);

        for loss in [Loss::Nothing, Loss::Everything, Loss::Random(1)] {
            let (store, opened) = open_counting(Arc::new(disk.after(loss)));
            assert!(opened < 12, "{opened}");
            let ends = Vec::from_iter(
                store.topic("wide").unwrap().partitions().iter().map(|one| offsets(one).len()),
            );
            assert_eq!(
                ends,
                Vec::from_iter((0..count).map(|index| if index == 0 || index == 5 { 3 } else { 2 }))
            );
            store.close().unwrap();
        }
    }
}

#[test]
fn a_partition_that_cannot_be_opened_fails_its_calls_and_spares_others() {
    let disk = closed_wide(70, TopicConfig::new(), 0);
    let segment = "/data/wide-3/00000000000000000000.log".as_ref();
    disk.names().rename(segment, "/segment".as_ref()).unwrap();
    let store = open(disk.clone());
    let topic = store.topic("wide").unwrap();
    assert_eq!(topic.partition(3).unwrap_err().kind(), ErrorKind::Corrupt);

    let partitions = topic.partitions();
    let lost = &partitions[3];
    assert_eq!((partitions.len(), lost.topic(), lost.index(), lost.end_offset()), (70, "wide", 3, 2));
    let errors = [
        lost.append(Record::new("x")).err(),
        lost.flush().err(),
        lost.delete_before(1).err(),
        lost.get(0).err(),
        lost.read_all().err(),
        lost.read_since(std::time::UNIX_EPOCH).err(),
        lost.read_backward(1).err(),
        lost.tail_from(0).err(),
        lost.position("reader").err(),
        lost.save_position("reader", 0).err(),
        store.transaction().append(lost, Record::new("x")).err(),
        store.consumer("reader", "wide").open().err(),
        store.backup("/backup").err(),
    ];
    assert_eq!(errors.map(|error| error.unwrap().kind()), [ErrorKind::Corrupt; 13]);
    let stats = store.stats().partitions;
    assert_eq!([stats[3].state, stats[4].state], [Health::Unavailable, Health::Healthy]);
    assert_eq!(offsets(&partitions[4]), [0, 1]);
    let awaited = futures::executor::block_on(store.topic_async("wide")).unwrap();
    assert_eq!(offsets(&awaited.partition(4).unwrap()), [0, 1]);

    disk.names().rename("/segment".as_ref(), segment).unwrap();
    assert_eq!(offsets(&topic.partition(3).unwrap()), [0, 1]);
}

#[test]
fn an_unopened_partition_is_closed_with_its_topic_and_its_store() {
    let store = open(closed_wide(70, TopicConfig::new(), 0));
    let deleted = store.topic("wide").unwrap();
    store.delete_topic("wide").unwrap();
    store.topic_with("wide", TopicConfig::new().partitions(70)).unwrap();
    assert_eq!(deleted.partition(1).unwrap_err().kind(), ErrorKind::Closed);

    let store = open(closed_wide(70, TopicConfig::new(), 0));
    let topic = store.topic("wide").unwrap();
    store.close().unwrap();
    assert_eq!(topic.partitions()[1].get(0).unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn new_limits_and_a_backup_reach_unopened_partitions() {
    let disk = closed_wide(70, TopicConfig::new(), 5);
    let store = open(disk.clone());
    wide(&store, 1);
    store.backup("/backup").unwrap();
    let copy = builder(disk.clone()).open("/backup").unwrap();
    assert_eq!(offsets(&wide(&copy, 69)), [0, 1]);
    store.close().unwrap();

    let store = open(disk);
    store.run_maintenance().unwrap();
    store.topic_with("wide", TopicConfig::new().retention(DAY)).unwrap();
    store.run_maintenance().unwrap();
    assert!(store.stats().partitions.iter().all(|one| one.start_offset == 2));
}

#[test]
fn a_short_program_applies_retention_to_a_used_topic_or_a_small_store() {
    for (count, is_used) in [(12, false), (70, true)] {
        let disk = closed_wide(count, TopicConfig::new().retention(DAY), 5);
        let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
        if is_used {
            wide(&store, 1);
        }
        store.close().unwrap();

        assert!(open(disk).stats().partitions.iter().all(|one| one.start_offset == 2));
    }
}

#[test]
fn the_first_use_of_a_partition_does_not_wait_for_a_new_topic() {
    let (entered, has_entered) = std::sync::mpsc::channel();
    let gate = Arc::new(parking_lot::Mutex::new(()));
    let in_creation = Arc::clone(&gate);
    let disk = Faulty::with_rule(closed_wide(70, TopicConfig::new(), 0), move |_, path, _| {
        if path.starts_with("/data/new-0") {
            entered.send(()).unwrap();
            drop(in_creation.lock());
        }
        None
    });
    let store = open(Arc::new(disk));
    let topic = store.topic("wide").unwrap();

    let held = gate.lock();
    std::thread::scope(|scope| {
        scope.spawn(|| store.topic("new").unwrap());
        has_entered.recv().unwrap();
        assert_eq!(offsets(&topic.partition(3).unwrap()), [0, 1]);
        drop(held);
    });
    store.close().unwrap();
}
