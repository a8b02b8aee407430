//! Damage in a store that does not repair itself.

use std::time::UNIX_EPOCH;

use kseg_store::{Durability, ErrorKind, Health};

use super::*;

#[test]
fn a_read_error_names_the_offset_at_which_reading_continues() {
    for position in [0, 7, 8, 11, MAGIC, 26, VALUE] {
        let disk = closed_store(TopicConfig::new(), |_| {});
        flip(&disk, 5, position);
        let store = open(&disk);
        let jobs = first(&store, "jobs");

        let error = jobs.read_all().unwrap().find_map(Result::err).unwrap();
        assert_eq!(
            (error.kind(), error.resume_offset()),
            (ErrorKind::Corrupt, Some(6)),
            "{position}: {error}"
        );
        assert!(error.to_string().ends_with("resume from offset 6"), "{error}");
        assert!(matches!(&error, kseg_store::Error::Storage(source) if source.is::<kseg_log::Error>()));
        assert_eq!(jobs.read_from(6).unwrap().map(Result::unwrap).count(), 34);

        let stats = store.stats();
        assert_eq!(stats.state, Health::Degraded);
        assert_eq!(stats.partitions[0].damaged, [Range { start: 5, end: 6 }]);
        assert_eq!(store.losses(), []);

        jobs.delete_before(6).unwrap();
        assert_eq!(store.stats().state, Health::Healthy);
    }
}

#[test]
fn a_consumer_that_stops_at_damage_leaves_a_store_that_opens() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 5, MAGIC);

    let store = open(&disk);
    append(&first(&store, "other"), 2);
    let jobs = first(&store, "jobs");
    jobs.read_all().unwrap().try_for_each(|job| jobs.delete_before(job?.offset() + 1)).unwrap_err();
    store.close().unwrap();

    let store = open(&disk);
    assert_eq!(offsets(&first(&store, "other")), [0, 1]);
    assert_eq!(first(&store, "jobs").start_offset(), 5);
}

#[test]
fn damage_to_deleted_records_matters_to_no_call() {
    for (position, repairs) in [(8, false), (MAGIC, true), (VALUE, false), (VALUE, true)] {
        let disk = closed_store(TopicConfig::new(), |_| {});
        let store = open(&disk);
        store.backup("/old").unwrap();
        first(&store, "jobs").delete_before(3).unwrap();
        first(&store, "jobs").delete_before(7).unwrap();
        flip(&disk, 5, position);
        let crashed = killed(&disk);
        store.close().unwrap();

        for disk in [crashed, disk] {
            let outside = builder(disk.clone()).open_read_only(ROOT).unwrap().topic("jobs").unwrap();
            assert_eq!(outside.partition(0).unwrap().read_all().unwrap().map(Result::unwrap).count(), 33);

            let store = builder(disk).self_repair(repairs).open(ROOT).unwrap();
            let jobs = first(&store, "jobs");
            assert_eq!(jobs.read_since(UNIX_EPOCH).unwrap().next_offset(), 7);
            assert_eq!(offsets(&jobs), all_but(0..7));
            assert_eq!(jobs.read_backward(40).unwrap().map(Result::unwrap).count(), 33);

            store.backup("/new").unwrap();
            store.backup("/old").unwrap();
            store.run_maintenance().unwrap();
            assert_eq!((store.stats().state, store.losses()), (Health::Healthy, Vec::new()));
            store.close().unwrap();
        }
    }
}

#[test]
fn retention_passes_a_segment_that_was_removed_from_a_running_store() {
    for limit in [TopicConfig::new().retention_bytes(1), TopicConfig::new().retention(Duration::ZERO)] {
        let disk = closed_store(rolling(), |_| {});
        let store = open(&disk);
        let lost = remove_segment(&disk, 0);

        let jobs = first(&store, "jobs");
        assert_eq!(jobs.get(0).unwrap_err().resume_offset(), Some(lost.end));
        assert_eq!(append(&first(&store, "other"), 1), 0);

        store.topic_with("jobs", limit).unwrap();
        store.run_maintenance().unwrap();
        assert!(jobs.start_offset() > lost.end);
        assert_eq!(store.stats().state, Health::Healthy);

        store.close().unwrap();
        assert_eq!(append(&first(&open(&disk), "jobs"), 1), 40);
    }
}

#[test]
fn a_damaged_timestamp_does_not_hold_back_retention() {
    let disk = closed_store(rolling(), |_| {});
    (1..3).for_each(|batch| flip(&disk, batch, 35));
    disk.names().remove(&Path::new(FIRST_SEGMENT).with_extension("timeindex")).unwrap();

    let store = open(&disk);
    store.topic_with("jobs", TopicConfig::new().retention(Duration::ZERO)).unwrap();
    store.run_maintenance().unwrap();
    assert!(first(&store, "jobs").start_offset() > 3);
}

#[test]
fn records_after_a_destroyed_header_do_not_look_older_than_they_are() {
    let hour = Duration::from_secs(3600);
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    let jobs = store
        .topic_with("jobs", TopicConfig::new().set("segment.ms", i64::MAX))
        .unwrap()
        .partition(0)
        .unwrap();
    jobs.append(Record::new("old").timestamp(UNIX_EPOCH + hour)).unwrap().wait().unwrap();
    append(&jobs, 39);
    store.topic_with("jobs", TopicConfig::new().set("segment.ms", 1)).unwrap();
    append(&jobs, 1);
    store.close().unwrap();

    edit(&*disk, FIRST_SEGMENT, 1, |bytes| bytes.fill(0));
    disk.names().remove(&Path::new(FIRST_SEGMENT).with_extension("timeindex")).unwrap();
    for _ in 0..2 {
        let store = open(&disk);
        let jobs =
            store.topic_with("jobs", TopicConfig::new().retention(hour)).unwrap().partition(0).unwrap();
        store.run_maintenance().unwrap();
        assert_eq!(jobs.read_since(UNIX_EPOCH + 2 * hour).unwrap_err().resume_offset(), Some(2));
        assert_eq!(jobs.read_from(2).unwrap().map(Result::unwrap).count(), 39);
    }
}

#[test]
fn appends_continue_after_the_indexes_are_removed() {
    let disk = closed_store(rolling(), |_| {});
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    let jobs = first(&store, "jobs");
    append(&jobs, 5);
    files(&*disk, ROOT, "index").iter().for_each(|(path, _)| drop(disk.names().remove(path)));

    append(&jobs, 30);
    assert_eq!(offsets(&jobs), Vec::from_iter(0..75));
    store.close().unwrap();
}

#[test]
fn a_raised_base_offset_does_not_bring_a_deleted_record_back() {
    let closed = closed_store(TopicConfig::new(), |store| first(store, "jobs").delete_before(40).unwrap());
    let crashed = killed(&closed);
    let _running = open(&crashed);

    for (state, base) in [("closed", &closed), ("crashed", &crashed)] {
        for (offset, self_repair) in
            [40_u64, 41, 1 << 25, 1 << 40].into_iter().flat_map(|at| [(at, false), (at, true)])
        {
            let case = format!("{state}, base offset {offset}, self_repair {self_repair}");
            let disk = killed(base);
            edit(&*disk, FIRST_SEGMENT, 39, |bytes| bytes[..8].copy_from_slice(&offset.to_be_bytes()));

            let store = builder(disk).self_repair(self_repair).open(ROOT).expect(&case);
            let jobs = first(&store, "jobs");
            assert_eq!((append(&jobs, 1), offsets(&jobs)), (40, vec![40]), "{case}");
        }
    }
}

#[test]
fn a_deleted_batch_that_is_raised_by_one_brings_no_record_back() {
    for batches in [1, 2] {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        let jobs = first(&store, "jobs");
        for _ in 0..batches {
            jobs.append_all(["a", "b", "c"].map(Record::new)).unwrap().wait().unwrap();
            store.flush_to_segments().unwrap();
        }
        let end = jobs.end_offset();
        jobs.delete_before(end).unwrap();
        store.close().unwrap();
        edit(&*disk, FIRST_SEGMENT, batches - 1, |bytes| bytes[7] += 1);

        let store = open(&disk);

        let jobs = first(&store, "jobs");
        assert_eq!((append(&jobs, 1), offsets(&jobs)), (end, vec![end]), "{batches} batches");
    }
}

#[test]
fn a_raised_offset_of_deleted_records_needs_no_repair_without_a_claim() {
    crate::topics::with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        store.topic_with("jobs", TopicConfig::new().durability(Durability::Buffered)).unwrap();
        append(&first(&store, "jobs"), 1);
        first(&store, "jobs").delete_before(1).unwrap();
        let disk = killed(&disk);
        edit(&*disk, FIRST_SEGMENT, 0, |bytes| bytes[5] ^= 2);

        let store = open(&disk);

        let jobs = first(&store, "jobs");
        assert_eq!((append(&jobs, 1), offsets(&jobs)), (1, vec![1]));
    });
}

#[test]
fn late_leader_epochs_do_not_turn_a_lost_segment_into_a_deletion() {
    let disk = closed_store(rolling(), |_| {});
    let lost = remove_segment(&disk, 0);
    let epochs = Path::new(ROOT).join("jobs-0/leader-epoch-checkpoint");
    disk.names().write(&epochs, b"0\n1\n0 39\n", true).unwrap();

    assert_eq!(lost_offsets(&open_repairing(&disk)), Vec::from_iter(lost));
}

#[test]
fn a_consumer_delivers_the_records_before_damage_and_can_seek_past_it() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 5, VALUE);
    let mut consumer = open(&disk).consumer("worker", "jobs").open().unwrap();
    consumer.next_batch(100).unwrap().commit().unwrap();
    assert_eq!(consumer.lag(), 35);

    let error = consumer.recv().unwrap_err();
    consumer.seek(consumer.failed_partition().unwrap(), error.resume_offset().unwrap()).unwrap();
    assert_eq!(consumer.recv().unwrap().1.offset(), 6);
}

#[test]
fn a_read_only_store_names_the_offset_after_damage() {
    let disk = closed_store(rolling(), |_| {});
    flip(&disk, 2, VALUE);
    let removed = remove_segment(&disk, 2);
    let store = builder(disk).open_read_only(ROOT).unwrap();
    let jobs = store.topic("jobs").unwrap().partition(0).unwrap();

    for (from, damage) in [(0, 2..3), (3, removed.clone())] {
        let mut reader = jobs.read_from(from).unwrap();
        for offset in from..damage.start {
            assert_eq!(reader.next().unwrap().unwrap().offset(), offset);
        }
        assert_eq!(reader.next().unwrap().unwrap_err().resume_offset(), Some(damage.end));
    }

    let rest = jobs.read_from(removed.end).unwrap().map(|record| record.unwrap().offset());
    assert!(rest.eq(removed.end..40));
}
