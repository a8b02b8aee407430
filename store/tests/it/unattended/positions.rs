//! A consumer keeps its place through damage, repairs and changes of its topic.

use std::collections::BTreeMap;

use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::{LogDir, LogDirOptions};
use kseg_repair::Repair;
use kseg_store::{ErrorKind, Health};

use super::*;

pub(super) fn save_all(store: &Store, saves: &[(&str, u64)]) {
    saves.iter().for_each(|&(name, offset)| first(store, "jobs").save_position(name, offset).unwrap());
}

#[track_caller]
pub(super) fn assert_positions(store: &Store, expected: &[(&str, u64)]) {
    let expected = BTreeMap::from_iter(expected.iter().map(|&(name, offset)| (name.to_owned(), offset)));
    assert_eq!(first(store, "jobs").positions().unwrap(), expected);
}

pub(super) fn reported(store: &Store) -> Vec<(&str, u64)> {
    store.recovery().position_losses.iter().map(|loss| (loss.consumer.as_str(), loss.position)).collect()
}

fn spoil(disk: &PowerLoss, batch: usize) {
    edit(disk, POSITIONS_SEGMENT, batch, |bytes| bytes[VALUE] ^= 0x55);
}

fn repair(disk: &Arc<PowerLoss>) {
    Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();
}

pub(super) fn remove(disk: &PowerLoss, path: &str) {
    assert!(disk.names().remove(path.as_ref()).unwrap());
}

pub(super) fn open_without_journal(disk: &Arc<PowerLoss>) -> Store {
    builder(disk.clone()).journal_size(0).open(ROOT).unwrap()
}

/// Makes five saves, which leave [`KEPT`].
fn rewind_and_delete(store: &Store) {
    save_all(store, &[("rewound", 30), ("gone", 5), ("only", 20), ("rewound", 10)]);
    first(store, "jobs").delete_position("gone").unwrap();
}

const KEPT: &[(&str, u64)] = &[("only", 20), ("rewound", 10)];

#[test]
fn one_damaged_batch_costs_no_position() {
    let base = closed_store(TopicConfig::new(), rewind_and_delete);
    let after_repair = |disk: &Arc<PowerLoss>| {
        repair(disk);
        let outside = builder(disk.clone()).open_read_only(ROOT).unwrap();
        assert_eq!(outside.positions("jobs", "rewound").unwrap()[&0], 10);
        open(disk)
    };

    for batch in 0..5 {
        for reopen in [open, open_repairing, after_repair] {
            let disk = killed(&base);
            spoil(&disk, batch);

            let store = reopen(&disk);
            assert_positions(&store, KEPT);
            assert_eq!(reported(&store), []);
            store.run_maintenance().unwrap();
            assert_eq!(store.stats().state, Health::Healthy);
            store.close().unwrap();

            remove(&disk, POSITIONS_COPY);
            assert_positions(&open(&disk), KEPT);
        }
    }
}

#[test]
fn a_running_store_restores_its_positions_from_memory() {
    let disk = closed_store(TopicConfig::new(), rewind_and_delete);
    let store = open_without_journal(&disk);
    let filler = "c".repeat(255);
    save_all(&store, &[(&*filler, 0); 3100]);
    first(&store, "jobs").delete_position(&filler).unwrap();

    // The compaction meets the damage.
    (2..5).for_each(|batch| spoil(&disk, batch));
    remove(&disk, POSITIONS_COPY);
    store.run_maintenance().unwrap();
    assert_eq!((store.stats().state, lost_offsets(&store)), (Health::Healthy, vec![2, 3, 4]));

    let disk = killed(&disk);
    remove(&disk, POSITIONS_COPY);
    assert_positions(&open(&disk), KEPT);
}

#[test]
fn the_only_save_after_a_compaction_has_a_second_copy() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let store = open_without_journal(&disk);
    let mailer = |store: &Store| store.consumer("mailer", "jobs").start_at_end().open().unwrap();
    drop(mailer(&store));
    save_all(&store, &[(&*"c".repeat(255), 0); 3100]);
    store.run_maintenance().unwrap();
    append(&first(&store, "jobs"), 7);

    let disk = killed(&disk);
    assert!(files(&*disk, "/data/__kseg_positions-0", ".log")[0].1 < 1000);
    spoil(&disk, 0);
    assert_eq!(mailer(&open_repairing(&disk)).lag(), 7);
}

#[test]
fn saves_lost_after_a_crash_move_positions_back_and_are_reported() {
    let base = closed_store(TopicConfig::new(), |store| {
        save_all(store, &[("busy", 5), ("idle", 40), ("rewound", 30)])
    });
    let store = open_without_journal(&base);
    save_all(&store, &[("busy", 6), ("new", 8), ("new", 9), ("rewound", 10), ("busy", 7)]);
    first(&store, "jobs").delete_before(1).unwrap();

    // A plain copy of a running store lacks the last batches in the same way.
    for (intact, busy, new) in [(0, 5, 1), (4, 6, 1), (6, 6, 9), (7, 6, 9)] {
        let disk = killed(&base);
        (intact..8).for_each(|batch| spoil(&disk, batch));
        repair(&disk);

        let store = open(&disk);
        let expected = [("busy", busy), ("idle", 40), ("new", new), ("rewound", 10)];
        assert_positions(&store, &expected);
        assert_eq!(reported(&store), expected);
        assert_eq!(store.consumer("new", "jobs").start_at_end().open().unwrap().lag(), 40 - new);
        save_all(&store, &[("busy", 20)]);
        store.close().unwrap();
        assert_eq!(reported(&open(&disk)), [("idle", 40), ("rewound", 10)]);
    }
}

#[test]
fn a_consumer_that_has_moved_back_passes_deleted_records() {
    let disk = closed_store(TopicConfig::new(), |store| save_all(store, &[("c", 5)]));
    let store = open_without_journal(&disk);
    save_all(&store, &[("c", 20)]);
    first(&store, "jobs").delete_before(20).unwrap();
    let disk = killed(&disk);
    spoil(&disk, 1);

    // An earlier run stops at any point, without a start of the consumer.
    crate::sweep::sweep_copies(&disk, 8, |disk, point| {
        let faulty = Arc::new(Faulty::new(disk.clone()));
        faulty.inject(Fault::on_any().nth(point).always());
        let closed = builder(faulty).self_repair(true).open(ROOT).and_then(|store| store.close());

        let store = open_repairing(&killed(&disk));
        assert_eq!(reported(&store), [("c", 5)], "point {point}");
        let mut consumer = store.consumer("c", "jobs").open().unwrap();
        assert_eq!(consumer.recv().unwrap().1.offset(), 20);
        assert_eq!(consumer.take_skipped(), [(0, 5..20)]);
        closed.is_err()
    });
}

#[test]
fn a_lost_segment_needs_no_repair_if_the_copy_is_current() {
    let base = closed_store(TopicConfig::new(), rewind_and_delete);
    let bytes = base.names().read(POSITIONS_SEGMENT.as_ref(), u64::MAX).unwrap().unwrap();
    let zeros = vec![0; bytes.len()];

    for contents in [None, Some(&zeros[..]), Some(&bytes[..200])] {
        let disk = killed(&base);
        match contents {
            Some(contents) => disk.names().write(POSITIONS_SEGMENT.as_ref(), contents, true).unwrap(),
            None => remove(&disk, POSITIONS_SEGMENT),
        }

        let store = open(&disk);
        assert_positions(&store, KEPT);
        assert_eq!((reported(&store), store.stats().state), (vec![], Health::Healthy));
    }

    let store = open_without_journal(&base);
    save_all(&store, &[("only", 21)]);
    let disk = killed(&base);
    remove(&disk, POSITIONS_SEGMENT);
    assert_eq!(first(&open(&disk), "jobs").position("only").unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn an_idle_store_rebuilds_a_removed_copy() {
    let disk = closed_store(TopicConfig::new(), rewind_and_delete);
    let store = open(&disk);
    remove(&disk, POSITIONS_COPY);
    store.run_maintenance().unwrap();

    let disk = killed(&disk);
    remove(&disk, POSITIONS_SEGMENT);
    assert_positions(&open(&disk), KEPT);
}

#[test]
fn an_unreadable_copy_fails_the_open_only_if_it_is_needed() {
    let disk = closed_store(TopicConfig::new(), rewind_and_delete);
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::ReadFile).under(POSITIONS_COPY).always());
    assert_positions(&builder(faulty.clone()).open(ROOT).unwrap(), KEPT);

    spoil(&disk, 2);
    builder(faulty).self_repair(true).open(ROOT).unwrap_err();
    assert_positions(&open(&disk), KEPT);
}

#[test]
fn after_the_loss_of_both_copies_no_consumer_counts_as_new() {
    let disk = closed_store(TopicConfig::new(), rewind_and_delete);
    spoil(&disk, 2);
    remove(&disk, POSITIONS_COPY);
    assert_eq!(open_repairing(&disk).consumer("only", "jobs").start_at_end().open().unwrap().lag(), 40);
}

#[test]
fn a_backup_has_the_second_copy() {
    let disk = closed_store(TopicConfig::new(), rewind_and_delete);
    open(&disk).backup("/backup").unwrap();
    remove(&disk, &POSITIONS_SEGMENT.replace(ROOT, "/backup"));
    assert_positions(&builder(disk).self_repair(true).open("/backup").unwrap(), KEPT);
}

#[test]
fn a_position_saved_on_a_full_disk_survives_the_loss_of_either_file() {
    let base = closed_store(TopicConfig::new(), |store| save_all(store, &[("c", 30)]));
    let faulty = Arc::new(Faulty::new(base.clone()));
    let store = builder(faulty.clone()).journal_size(0).open(ROOT).unwrap();
    faulty.inject(Fault::on(Call::Write).under("/data/__kseg_positions-0").always().error(Fault::ENOSPC));
    save_all(&store, &[("c", 35), ("c", 10)]);

    for slot in 0..2 {
        let disk = killed(&base);
        remove(&disk, &format!("/data/kseg-positions.{slot}"));
        assert_positions(&open(&disk), &[("c", 10)]);
    }
}

#[test]
fn a_foreign_record_is_reported_once_and_changes_no_position() {
    let disk = closed_store(TopicConfig::new(), |store| {
        rewind_and_delete(store);
        let own = format!("jobs:{}:0:only", store.topic("jobs").unwrap().id());
        let internal = store.find_topic("__kseg_positions").unwrap().unwrap();
        for key in ["c", &own] {
            internal.append(Record::new("earliest").key(key)).unwrap().wait().unwrap();
        }
    });

    for warnings in [2, 0] {
        let store = open(&disk);
        assert_positions(&store, KEPT);
        assert_eq!(store.recovery().warnings.len(), warnings);
    }
}

#[test]
fn a_lost_tail_leaves_no_lag() {
    for is_repaired in [false, true] {
        let saves = [("at the tail", 39), ("batches", 37), ("records", 37)];
        let disk = closed_store(TopicConfig::new(), |store| save_all(store, &saves));
        flip(&disk, 39, VALUE);
        if is_repaired {
            repair(&disk);
        }

        for (name, position) in saves {
            let store = open_repairing(&killed(&disk));
            let mut consumer = store.consumer(name, "jobs").open().unwrap();
            if name == "batches" {
                consumer.next_batch(2).unwrap().commit().unwrap();
                assert!(consumer.next_batch(2).unwrap().is_empty());
            } else {
                (position..39).for_each(|offset| assert_eq!(consumer.recv().unwrap().1.offset(), offset));
            }

            assert_eq!(consumer.lag(), 0, "{name}");
            consumer.commit().unwrap();
            assert_eq!(store.stats().partitions[0].lag[name], 0);
        }
    }
}

#[test]
fn a_limit_of_zero_is_refused() {
    let mut consumer = open(&closed_store(TopicConfig::new(), |_| {})).consumer("c", "jobs").open().unwrap();
    assert_eq!(consumer.next_batch(0).unwrap_err().kind(), ErrorKind::InvalidInput);
}

/// The recipe of the store guide.
fn delete_consumed(events: &kseg_store::Topic) -> kseg_store::Result<()> {
    let mut consumers = std::collections::BTreeSet::new();
    for partition in events.partitions() {
        consumers.extend(partition.positions()?.into_keys());
    }

    for partition in events.partitions() {
        // A consumer has no position in a partition that it has not opened yet, such as an added one.
        let positions = partition.positions()?;
        let names = consumers.iter().chain(positions.keys());
        if let Some(slowest) = names.map(|name| positions.get(name).copied().unwrap_or(0)).min() {
            partition.delete_before(slowest)?;
        }
    }
    Ok(())
}

#[test]
fn a_known_consumer_reads_an_added_partition_from_its_start() {
    let at_end = |store: &Store, name| store.consumer(name, "jobs").start_at_end();
    let disk = closed_store(TopicConfig::new().partitions(2), |store| {
        at_end(store, "whole").open().unwrap();
        at_end(store, "split").partitions([0]).open().unwrap();
        at_end(store, "slow").open().unwrap();
    });
    let dir = LogDir::open_replica(Path::new(ROOT), LogDirOptions::new(disk.clone())).unwrap();
    dir.add_partitions("jobs", 4).unwrap();
    dir.shutdown().unwrap();
    drop(dir);

    let store = open(&disk);
    store.topic("jobs").unwrap().partitions().iter().for_each(|partition| _ = append(partition, 3));
    let added = store.topic("jobs").unwrap().partition(3).unwrap();
    let lags =
        |name| [3, 2, 1, 0].map(|index| at_end(&store, name).partitions([index]).open().unwrap().lag());
    assert_eq!(["whole", "split", "new"].map(lags), [[3; 4], [3, 3, 0, 3], [0; 4]]);

    ["whole", "split"].iter().for_each(|name| added.save_position(name, 3).unwrap());
    delete_consumed(&store.topic("jobs").unwrap()).unwrap();
    assert_eq!((first(&store, "jobs").start_offset(), added.start_offset()), (40, 0));

    added.delete_before(2).unwrap();
    assert_eq!(at_end(&store, "slow").open().unwrap().take_skipped(), [(3, 0..2)]);
}
