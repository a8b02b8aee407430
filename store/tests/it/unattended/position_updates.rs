//! The second copy of the positions keeps its guarantees at a cost that follows the changes.

use futures::future::try_join_all;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Call, Fault, Faulty, Metered};

use super::positions::{assert_positions, open_without_journal, remove, reported, save_all};
use super::*;
use crate::topics::with_fixed_schedule;

fn add_positions(store: &Store, count: u64) {
    let jobs = first(store, "jobs");
    for start in (0..count).step_by(100) {
        let mut transaction = store.transaction();
        (start..start + 100).for_each(|n| transaction.save_position(&jobs, &format!("c{n}"), 0).unwrap());
        transaction.commit().unwrap().wait().unwrap();
    }
}

fn read_copy(disk: &dyn Backend) -> Vec<u8> {
    disk.names().read(POSITIONS_COPY.as_ref(), u64::MAX).unwrap().unwrap()
}

fn check(store: &Store) {
    store.run_maintenance().unwrap();
}

/// Returns the allocations, and the bytes of the copy, that each kind of call and a check after it take.
fn cost_of_calls(store: &Store, disk: &Metered) -> [u64; 2] {
    let jobs = first(store, "jobs");
    let calls: [&dyn Fn(); 5] = [
        &|| _ = jobs.position("c0").unwrap(),
        &|| jobs.save_position("c0", 1).unwrap(),
        &|| jobs.save_position("c0", 0).unwrap(),
        &|| store.consumer("new", "jobs").open().unwrap().next_batch(1).unwrap().commit().unwrap(),
        &|| assert!(jobs.delete_position("new").unwrap()),
    ];

    check(store);
    disk.reset();
    let allocations = allocation_counter::measure(|| {
        for call in calls {
            call();
            check(store);
        }
    });

    assert_eq!(disk.calls(Call::Replace, "copy").calls + disk.calls(Call::ReadFile, "copy").calls, 0);
    [allocations.count_total, disk.calls(Call::Write, "copy").bytes]
}

#[test]
fn a_call_and_a_check_cost_the_same_next_to_many_positions() {
    with_fixed_schedule(|| {
        let [few, many] = [100, 5000].map(|count| {
            let disk = Arc::new(Metered::new(crate::topics::memory()));
            let store = builder(disk.clone()).open(ROOT).unwrap();
            append(&first(&store, "jobs"), 2);
            add_positions(&store, count);
            let warm = cost_of_calls(&store, &disk);
            store.close().unwrap();

            let restarted = cost_of_calls(&builder(disk.clone()).open(ROOT).unwrap(), &disk);
            [warm, restarted].concat()
        });
        assert!(few.iter().zip(&many).all(|(few, many)| 2 * many < 3 * few), "{few:?} {many:?}");
    });
}

#[test]
fn updates_do_not_grow_the_copy_without_limit() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let store = open(&disk);
    for offset in 0..40 {
        save_all(&store, &[(&"c".repeat(255), offset)]);
        check(&store);
        assert!(read_copy(&*disk).len() < 5000);
    }
}

#[test]
fn new_consumers_share_their_syncs() {
    with_fixed_schedule(|| {
        let slow = Faulty::new(closed_store(TopicConfig::new(), |store| save_all(store, &[("first", 0)])));
        slow.inject(Fault::on(Call::Flush).under(POSITIONS_COPY).always().late(Duration::from_millis(20)));
        let disk = Arc::new(Metered::new(Arc::new(slow)));
        let store = builder(disk.clone()).open(ROOT).unwrap();
        let jobs = first(&store, "jobs");

        let names = Vec::from_iter((0..1000).map(|n| format!("c{n}")));
        block_on(try_join_all(names.iter().map(|name| jobs.save_position_async(name, 1)))).unwrap();

        let syncs = disk.calls(Call::Flush, "copy").calls;
        assert!((1..100).contains(&syncs), "{syncs}");
        assert_eq!(String::from_utf8(read_copy(&*disk)).unwrap().matches(":0:c").count(), 1000);
    });
}

#[test]
fn a_consumers_partition_count_is_deleted_with_its_last_position() {
    let disk = closed_store(TopicConfig::new().partitions(3), |store| {
        let topic = store.topic("jobs").unwrap();
        for (name, deleted) in [("retired", 2), ("active", 1)] {
            topic.consumer(name).partitions([0, 1]).open().unwrap();
            (0..deleted)
                .for_each(|index| assert!(topic.partition(index).unwrap().delete_position(name).unwrap()));
        }
    });
    let counts = || {
        let copy = String::from_utf8(read_copy(&*disk)).unwrap();
        Vec::from_iter(copy.lines().filter_map(|line| Some(line.split_once(":partitions:")?.1.to_owned())))
    };
    assert_eq!(counts(), ["active"]);

    // Release 0.1.2 leaves such a record, and so does a crash between the two deletions.
    let store = open(&disk);
    let key = format!("jobs:{}:partitions:old", store.topic("jobs").unwrap().id());
    let internal = store.find_topic("__kseg_positions").unwrap().unwrap();
    internal.append(Record::new("3").key(key.as_str())).unwrap().wait().unwrap();
    store.close().unwrap();

    open(&disk).close().unwrap();
    assert_eq!(counts(), ["active"]);
}

fn three_consumers() -> Arc<PowerLoss> {
    closed_store(TopicConfig::new(), |store| save_all(store, &[("busy", 5), ("gone", 5), ("rewound", 30)]))
}

/// Changes the [`three_consumers`] to [`UPDATED`], with two checks.
fn update_twice(store: &Store) {
    save_all(store, &[("busy", 6), ("new", 8)]);
    check(store);
    save_all(store, &[("rewound", 10), ("new", 9)]);
    first(store, "jobs").delete_position("gone").unwrap();
    check(store);
}

const UPDATED: &[(&str, u64)] = &[("busy", 6), ("new", 9), ("rewound", 10)];

#[test]
fn saves_lost_after_a_check_change_no_position() {
    let disk = three_consumers();
    let store = open_without_journal(&disk);
    update_twice(&store);

    let disk = Arc::new(disk.after(Loss::Everything));
    remove(&disk, POSITIONS_SEGMENT);
    let store = open(&disk);
    assert_positions(&store, UPDATED);
    assert_eq!(reported(&store), []);
}

#[test]
fn a_shortened_copy_does_not_pass_as_an_older_one() {
    let base = three_consumers();
    let store = open_without_journal(&base);
    update_twice(&store);
    let copy = read_copy(&*base);

    for len in (1..copy.len()).filter(|&len| copy[len - 1] == b'\n') {
        let disk = killed(&base);
        disk.names().write(POSITIONS_COPY.as_ref(), &copy[..len], true).unwrap();
        remove(&disk, POSITIONS_SEGMENT);

        let store = open_repairing(&disk);
        let lags =
            ["new", "rewound"].map(|name| store.consumer(name, "jobs").start_at_end().open().unwrap().lag());
        assert_eq!(lags, [40, 40], "{len} bytes");
    }
}

#[test]
fn a_failed_update_loses_neither_changes_nor_later_notices() {
    with_fixed_schedule(|| {
        let torn = Fault::on(Call::Write).error_after(4, Fault::ENOSPC);
        let faults = [torn, Fault::on(Call::Write), Fault::on(Call::Flush)];
        for fault in faults.iter().flat_map(|fault| [1, 2].map(|nth| fault.clone().nth(nth))) {
            let disk = three_consumers();
            let faulty = Arc::new(Faulty::new(disk.clone()));
            let store = builder(faulty.clone()).journal_size(0).open(ROOT).unwrap();
            let after_loss = |name| {
                let disk = killed(&disk);
                remove(&disk, POSITIONS_SEGMENT);
                first(&open_repairing(&disk), "jobs").position(name).unwrap()
            };

            save_all(&store, &[("busy", 6)]);
            faulty.inject(fault.under(POSITIONS_COPY));
            check(&store);
            assert!(faulty.fired() > 0);
            assert_eq!(after_loss("rewound"), Some(30));

            save_all(&store, &[("rewound", 10)]);
            assert_eq!(after_loss("rewound"), Some(10));
            check(&store);
            assert_eq!(after_loss("busy"), Some(6));
        }
    });
}

#[test]
fn an_update_ends_the_reports_of_changed_and_started_consumers() {
    let disk = three_consumers();
    let store = open_without_journal(&disk);
    save_all(&store, &[("busy", 6)]);
    let disk = killed(&disk);
    remove(&disk, POSITIONS_SEGMENT);

    let store = open_repairing(&disk);
    assert_eq!(reported(&store).len(), 3);
    save_all(&store, &[("busy", 7), ("gone", 5)]);
    store.consumer("rewound", "jobs").open().unwrap();
    check(&store);
    assert_eq!(reported(&open(&killed(&disk))), [("gone", 5)]);
}

#[test]
fn a_copy_without_a_seal_replaces_lost_saves() {
    let disk = three_consumers();
    let id = open(&disk).topic("jobs").unwrap().id();
    let key = format!("jobs:{id}:0:busy");
    let body = format!("3\n5 {} {key}\n", key.len());
    let copy =
        format!("{:08x} {}\n{body}", kseg_log::internal::own_files::murmur2(body.as_bytes()), body.len());

    disk.names().write(POSITIONS_COPY.as_ref(), copy.as_bytes(), true).unwrap();
    remove(&disk, POSITIONS_SEGMENT);
    assert_positions(&open(&disk), &[("busy", 5)]);
}
