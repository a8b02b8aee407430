//! Consumers on a full disk.

use futures::FutureExt;

use super::*;

/// Creates a closed store with 40 large records in each partition.
fn prepare(disk: &Disk, partitions: u32) {
    let store = disk.open(real_backend());
    let topic = store.topic_with("in", TopicConfig::new().partitions(partitions)).unwrap();
    for partition in topic.partitions() {
        (0..40).for_each(|_| drop(partition.append(Record::new(vec![7; 30_000])).unwrap()));
    }
    store.close().unwrap();
}

#[test]
fn a_cancelled_commit_fails_no_later_call() {
    for disk in Disk::each_of(&["tmpfs"]) {
        for (partitions, restarts) in [(1, false), (4, false), (4, true)] {
            prepare(&disk, partitions);
            drop(disk.open(real_backend()).consumer("c", "in").open().unwrap());
            disk.fill();

            let store = disk.open(real_backend());
            let open_at_end = || {
                let mut consumer = store.consumer("c", "in").open().unwrap();
                (0..partitions).for_each(|index| consumer.seek(index, 40).unwrap());
                consumer
            };
            let mut consumer = open_at_end();
            drop(consumer.commit_async().now_or_never());
            if restarts {
                drop(consumer);
                consumer = open_at_end();
            }

            consumer.commit().unwrap();
            assert!(store.topic("in").unwrap().positions("c").unwrap().values().all(|&at| at == 40));
            store.close().unwrap();
            disk.clear();
            fs::remove_dir_all(disk.path("store")).unwrap();
        }
    }
}

#[test]
fn new_consumers_leave_enough_of_the_reserve_for_a_deletion() {
    for disk in Disk::each_of(&["tmpfs"]) {
        prepare(&disk, 4);
        disk.fill();

        let store = disk.open(real_backend());
        let open = |number: usize| store.consumer(&format!("{number:200}"), "in").open();
        let opened = (0..500).take_while(|&number| open(number).is_ok()).count();
        assert!(opened >= 60, "{opened}");
        assert_eq!(open(opened).unwrap_err().kind(), ErrorKind::DiskFull);
        open(0).unwrap().next_batch(100).unwrap().commit().unwrap();
        store.close().unwrap();
        crate::shutdown::forget_close(&*real_backend(), disk.path("store"));
        disk.fill();

        let store = disk.open(real_backend());
        let partitions = store.topic("in").unwrap().partitions();
        partitions.iter().for_each(|partition| partition.delete_before(40).unwrap());
        store.run_maintenance().unwrap();
        partitions.iter().for_each(|partition| append(partition, 0));
        store.close().unwrap();
    }
}

#[test]
fn existing_consumers_commit_more_than_the_smallest_reserve_holds() {
    for disk in Disk::each_of(&["tmpfs"]) {
        prepare(&disk, 4);
        let open = |store: &Store, number: usize| store.consumer(&format!("{number:255}"), "in").open();
        let store = disk.open(real_backend());
        (0..200).for_each(|number| drop(open(&store, number).unwrap()));
        store.close().unwrap();
        disk.fill();

        let store = disk.open(real_backend());
        disk.fill();
        for number in 0..200 {
            let mut consumer = open(&store, number).unwrap();
            (0..4).for_each(|index| consumer.seek(index, 40).unwrap());
            consumer.commit().unwrap();
        }
        assert_eq!(open(&store, 200).unwrap_err().kind(), ErrorKind::DiskFull);
        store.close().unwrap();
        disk.fill();

        let store = disk.open(real_backend());
        for partition in store.topic("in").unwrap().partitions() {
            assert_eq!(Vec::from_iter(partition.positions().unwrap().into_values()), [40; 200]);
            partition.delete_before(40).unwrap();
            append(&partition, 0);
        }
    }
}
