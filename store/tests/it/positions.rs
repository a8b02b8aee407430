//! Named consumer positions.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{Durability, Error, Partition, Store, TopicConfig};

use crate::topics::{append, builder, first, memory, open, settle, simulated, with_fixed_schedule};
use crate::{real_files, real_store};

#[test]
fn a_position_and_the_records_before_it_survive_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let config = TopicConfig::new().partitions(2).durability(Durability::Buffered);
    let partition = first(&open(disk.clone()), "t", config);
    for next in [1, 2] {
        append(&partition, 0);
        match next {
            1 => block_on(partition.save_position_async("a:b", next)).unwrap(),
            _ => partition.save_position("a:b", next).unwrap(),
        }
        let store = open(Arc::new(disk.after(Loss::Everything)));
        assert_eq!(store.topics(), ["t"]);
        let [zero, one] = store.topic("t").unwrap().partitions().try_into().unwrap();
        assert_eq!((zero.position("a:b").unwrap(), zero.end_offset()), (Some(next), next));
        assert_eq!((zero.position("a").unwrap(), one.position("a:b").unwrap()), (None, None));
    }
    assert!(matches!(partition.save_position("a", 3), Err(Error::OffsetOutOfRange { resume_from: 2, .. })));
    assert!(matches!(partition.save_position("", 0), Err(Error::InvalidInput { .. })));
}

#[test]
fn deleting_a_topic_forgets_its_positions() {
    let store = open(memory());
    let [old, other] = ["t", "t2"].map(|name| first(&store, name, TopicConfig::new()));
    append(&old, 0);
    old.save_position("c", 1).unwrap();
    other.save_position("c", 0).unwrap();
    store.delete_topic("t").unwrap();
    let new = first(&store, "t", TopicConfig::new());
    assert!(matches!(old.save_position("c", 1), Err(Error::Closed { .. })));
    assert_eq!((new.position("c").unwrap(), new.end_offset()), (None, 0));
    assert_eq!(other.position("c").unwrap(), Some(0));
    store.close().unwrap();
}

#[test]
fn truncation_is_reported_and_lowers_positions_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let reopen = || first(&real_store::open(&dir).unwrap(), "t", TopicConfig::new());
    (0..2).for_each(|_| append(&reopen(), 0));
    reopen().save_position("c", 2).unwrap();
    let file = fs::File::options().write(true).open(dir.path().join("t-0/00000000000000000000.log")).unwrap();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();

    let mut repair = kseg_repair::Repair::new(real_files::backend());
    repair.truncate = true;
    repair.plan(dir.path()).unwrap().apply().unwrap();

    let report = real_store::open(&dir).unwrap().recovery().to_string();
    assert!(report.contains("t-0: lowered position \"c\" from 2"), "{report}");
    append(&reopen(), 0);
    assert_eq!(reopen().position("c").unwrap(), Some(1));
}

#[test]
fn old_positions_are_compacted() {
    let backend = memory();
    let store = open(backend.clone());
    let (partition, name) = (first(&store, &"t".repeat(200), TopicConfig::new()), "c".repeat(255));
    append(&partition, 0);
    partition.save_position("early", 1).unwrap();
    (0..2400).for_each(|n| partition.save_position(&name, n % 2).unwrap());
    store.run_maintenance().unwrap();
    let segment = Path::new("/data/__kseg_positions-0/00000000000000000000.log");
    assert!(backend.names().read(segment, 2 << 20).unwrap().unwrap().len() < 1000);
    assert_eq!(["early", &name].map(|name| partition.position(name).unwrap()), [Some(1); 2]);
}

#[test]
fn a_topic_whose_deletion_failed_is_recreated_without_its_positions() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Faulty::new(memory()));
        let (store, config) = (open(disk.clone()), || TopicConfig::new().partitions(2));
        for partition in store.topic_with("t", config()).unwrap().partitions() {
            append(&partition, 0);
            partition.save_position("c", 1).unwrap();
        }
        disk.inject(Fault::on(Call::Rename).under("/data/t-1").error(Fault::EACCES).always());
        store.delete_topic("t").unwrap_err();
        disk.clear();
        for partition in store.topic_with("t", config()).unwrap().partitions() {
            assert_eq!((partition.position("c").unwrap(), partition.end_offset()), (None, 0));
        }
    });
}

/// Returns a partition with 3 records and a saved position, on a disk that has no space for another.
fn without_space(store: &Store, faulty: &Faulty) -> Partition {
    let partition = first(store, "t", TopicConfig::new());
    (0..3).for_each(|_| append(&partition, 0));
    partition.save_position("c", 0).unwrap();
    store.flush_to_segments().unwrap();
    for path in ["/data/__kseg_positions-0", "/data/kseg-journal.0", "/data/kseg-journal.1"] {
        faulty.inject(Fault::on(Call::Write).under(path).always().error(Fault::ENOSPC));
    }
    partition
}

#[test]
fn a_failed_save_never_replaces_an_acknowledged_position() {
    with_fixed_schedule(|| {
        let later_saves: [fn(&Store, &Partition) -> u64; 4] = [
            |_, _| 0,
            |_, partition| partition.save_position("c", 3).map(|()| 3).unwrap(),
            |_, partition| block_on(partition.save_position_async("c", 3)).map(|()| 3).unwrap(),
            |store, partition| {
                let mut transaction = store.transaction();
                transaction.save_position(partition, "c", 3).unwrap();
                transaction.commit().unwrap().wait().map(|_| 3).unwrap()
            },
        ];
        for save in later_saves {
            let disk = Arc::new(PowerLoss::new());
            let faulty = Arc::new(Faulty::new(disk.clone()));
            let store = open(faulty.clone());
            let partition = without_space(&store, &faulty);
            settle();
            faulty.inject(Fault::on(Call::SyncDir).under("/data").error(Fault::EMFILE));
            partition.save_position("c", 1).unwrap_err();
            faulty.clear();
            let expected = save(&store, &partition);
            let killed = (expected > 0).then(|| Arc::new(disk.after(Loss::Nothing)));
            store.close().unwrap();
            for found in killed.into_iter().chain([disk]) {
                assert_eq!(
                    first(&open(found), "t", TopicConfig::new()).position("c").unwrap(),
                    Some(expected)
                );
            }
        }
    });
}

#[test]
fn background_maintenance_moves_the_position_of_a_busy_consumer() {
    simulated(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let store =
            builder(faulty.clone()).maintenance_interval(Duration::from_millis(5)).open("/data").unwrap();
        let partition = without_space(&store, &faulty);
        let has_file = || {
            let files = ["/data/kseg-positions.0", "/data/kseg-positions.1"];
            files
                .iter()
                .any(|file| faulty.names().stat(Path::new(file)).unwrap().is_some_and(|stat| stat.len > 0))
        };
        partition.save_position("c", 1).unwrap();
        assert!(has_file());
        faulty.clear();
        let (mut last, began) = (1, env::Instant::now());
        while has_file() {
            assert!(began.elapsed() < Duration::from_secs(30), "the position was not moved");
            last = (last + 1) % 4;
            partition.save_position("c", last).unwrap();
        }
        store.close().unwrap();
        assert_eq!(first(&open(faulty), "t", TopicConfig::new()).position("c").unwrap(), Some(last));
    });
}

#[test]
fn positions_are_listed_and_deleted_for_their_own_partition() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let all = store.topic_with("t", TopicConfig::new().partitions(11)).unwrap().partitions();
    for (index, name) in [(1, "a"), (1, "b:c"), (10, "a")] {
        all[index].save_position(name, 0).unwrap();
    }
    let names = |partition: &Partition| Vec::from_iter(partition.positions().unwrap().into_keys());
    assert_eq!(names(&all[1]), ["a", "b:c"]);

    assert_eq!([0; 2].map(|_| all[1].delete_position("a").unwrap()), [true, false]);

    let store = open(Arc::new(disk.after(Loss::Everything)));
    let all = store.topic("t").unwrap().partitions();
    assert_eq!([0, 1, 10].map(|index| names(&all[index])), [&[][..], &["b:c"], &["a"]]);
}

#[test]
fn a_second_copy_replaces_positions_that_were_saved_on_a_full_disk() {
    with_fixed_schedule(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let store = open(faulty.clone());
        let partition = without_space(&store, &faulty);
        partition.save_position("c", 3).unwrap();
        let path = Path::new("/data/kseg-positions.1");
        let first_copy = faulty.names().read(path, u64::MAX).unwrap().unwrap();
        faulty.clear();
        store.close().unwrap();

        let store = open(faulty.clone());
        first(&store, "t", TopicConfig::new()).save_position("c", 1).unwrap();
        store.close().unwrap();
        let second_copy = faulty.names().read(path, u64::MAX).unwrap();
        faulty.names().write(path, &second_copy.unwrap_or(first_copy), true).unwrap();

        assert_eq!(first(&open(faulty), "t", TopicConfig::new()).position("c").unwrap(), Some(1));
    });
}
