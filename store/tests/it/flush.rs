//! The syncs that flushing a partition or a store takes, and the files that it leaves.

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_store::{Durability, Error, Health, Partition, Record, Store, TopicConfig};

use crate::read::offsets;
use crate::sample::some;
use crate::sweep::simulated_disk;
use crate::topics::{builder, settle, with_fixed_schedule};

const ROOT: &str = "/data";

struct Fixture {
    disk: Arc<PowerLoss>,
    faulty: Arc<Faulty>,
    metered: Arc<Metered>,
    store: Store,
}

impl Fixture {
    /// Returns a reopened store with 70 buffered partitions. It has created their segments, so their folders are unsynced.
    fn with_many_partitions() -> (Fixture, Vec<Partition>) {
        let mut fixture = Fixture::new();
        fixture.topic("t", 70, Durability::Buffered);
        fixture.store.close().unwrap();

        let names = fixture.disk.names();
        for folder in (0..70).map(|index| Path::new(ROOT).join(format!("t-{index}"))) {
            assert!(names.remove(&folder.join("00000000000000000000.log")).unwrap());
            names.sync_dir(&folder).unwrap();
        }

        fixture.store = builder(fixture.metered.clone()).open(ROOT).unwrap();
        let partitions = fixture.store.topic("t").unwrap().partitions();
        settle();
        (fixture, partitions)
    }

    fn new() -> Fixture {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let metered = Arc::new(Metered::new(faulty.clone()));
        let store = builder(metered.clone()).open(ROOT).unwrap();
        Fixture { disk, faulty, metered, store }
    }

    fn topic(&self, name: &str, count: u32, durability: Durability) -> Vec<Partition> {
        let config = TopicConfig::new().partitions(count).durability(durability);
        self.store.topic_with(name, config).unwrap().partitions()
    }

    fn journal_syncs(&self) -> u64 {
        self.store.stats().journal_syncs
    }

    fn segment_syncs(&self) -> u64 {
        self.metered.calls(Call::Flush, "log").calls
    }

    /// Returns the number of records in each partition of a topic after a power loss.
    fn survivors(&self, topic: &str) -> Vec<usize> {
        let store = builder(Arc::new(self.disk.after(Loss::Everything))).open(ROOT).unwrap();
        let partitions = store.topic(topic).unwrap().partitions();
        partitions.iter().map(|partition| offsets(partition.read_all().unwrap()).len()).collect()
    }

    /// Returns the size that a partition's first segment has after a power loss.
    fn synced_size(&self, folder: &str) -> usize {
        let path = format!("{ROOT}/{folder}/{:020}.log", 0);
        let bytes = self.disk.after(Loss::Everything).names().read(path.as_ref(), 1 << 20).unwrap();
        kseg_format::Batches::new(&bytes.unwrap_or_default()).flatten().map(|batch| batch.size()).sum()
    }
}

fn append_to_each(partitions: &[Partition]) {
    for partition in partitions {
        drop(partition.append(Record::new("value")).unwrap());
    }
}

#[test]
fn flushing_many_durable_partitions_takes_one_sync() {
    with_fixed_schedule(|| {
        let flushes: [fn(&Store, &[Partition]); 2] = [
            |_, partitions| partitions.iter().for_each(|partition| partition.flush().unwrap()),
            |store, _| store.flush().unwrap(),
        ];
        for flush in some(1, flushes) {
            let fixture = Fixture::new();
            let partitions = fixture.topic("t", 100, Durability::Sync);
            fixture.metered.reset();

            append_to_each(&partitions);
            flush(&fixture.store, &partitions);

            assert!(partitions.iter().all(|partition| partition.end_offset() == 1));
            assert_eq!((fixture.journal_syncs(), fixture.segment_syncs()), (1, 0));
            assert_eq!(fixture.survivors("t"), [1; 100]);
        }
    });
}

#[test]
fn flushing_durable_records_makes_no_call() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new();
        let partitions =
            [fixture.topic("t", 100, Durability::Sync), fixture.topic("u", 2, Durability::Buffered)].concat();
        append_to_each(&partitions);
        fixture.store.flush().unwrap();

        settle();
        fixture.metered.reset();
        partitions.iter().for_each(|partition| partition.flush().unwrap());
        fixture.store.flush().unwrap();

        assert_eq!(fixture.metered.tallies().values().map(|tally| tally.calls).sum::<u64>(), 0);
    });
}

#[test]
fn flushing_a_store_covers_every_durability_and_size() {
    let fixture = Fixture::new();
    let hour = std::time::Duration::from_secs(3600);
    let topics = [
        ("sync", Durability::Sync),
        ("buffered", Durability::Buffered),
        ("interval", Durability::Interval(hour)),
    ];
    for (name, durability) in topics {
        let partitions = fixture.topic(name, 3, durability);
        partitions[0].append(Record::new("acknowledged")).unwrap().wait().unwrap();
        drop(partitions[1].append(Record::new("queued")).unwrap());
        drop(partitions[2].append(Record::new(vec![1; 100 << 10])).unwrap());
    }

    futures::executor::block_on(fixture.store.flush_async()).unwrap();

    for (name, _) in topics {
        assert_eq!(fixture.survivors(name), [1, 1, 1], "{name}");
    }
}

#[test]
fn a_partition_that_fails_does_not_stop_the_flush_of_the_others() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new();
        let partitions = fixture.topic("t", 3, Durability::Buffered);
        fixture.faulty.inject(Fault::on(Call::Write).under("/data/t-1").always().error(Fault::ENOSPC));
        append_to_each(&partitions);

        let error = fixture.store.flush().unwrap_err();

        assert!(
            matches!(&error, Error::RecordsLost { count: 1, path, .. } if path.ends_with("t-1")),
            "{error}"
        );
        assert_eq!(fixture.survivors("t"), [1, 0, 1]);
    });
}

#[test]
fn a_failed_sync_among_many_is_reported_and_not_repeated() {
    with_fixed_schedule(|| {
        for (call, folder) in
            some(1, [(Call::Flush, "/data/t-1"), (Call::SyncDir, "/data/t-1"), (Call::Flush, "/data/t-69")])
        {
            let (fixture, partitions) = Fixture::with_many_partitions();
            append_to_each(&partitions);
            fixture.faulty.inject(Fault::on(call).under(folder).error(Fault::EIO));

            let error = fixture.store.flush().unwrap_err();

            assert!(error.to_string().contains(folder), "{call:?}: {error}");
            assert!(fixture.store.flush().is_err() && fixture.store.close().is_err(), "{call:?}");
        }
    });
}

#[test]
fn a_flush_syncs_each_segment_and_new_folder_once() {
    with_fixed_schedule(|| {
        let (fixture, partitions) = Fixture::with_many_partitions();
        append_to_each(&partitions);
        fixture.metered.reset();

        for round in 1..=2 {
            fixture.store.flush().unwrap();

            assert_eq!(
                (fixture.segment_syncs(), fixture.metered.calls(Call::SyncDir, "").calls),
                (70 * round, 70)
            );
            assert_eq!(fixture.survivors("t"), [round as usize; 70]);
            append_to_each(&partitions);
        }
    });
}

#[test]
fn power_loss_while_partitions_are_created_or_closed_loses_nothing() {
    crate::sweep::sweep(0.., 5, |call| {
        let disk = Arc::new(simulated_disk());
        let store = builder(disk.clone()).open(ROOT).unwrap();
        let config = || TopicConfig::new().partitions(3).set("segment.index.bytes", 120);
        disk.cut_at(disk.calls() + call);

        let mut acknowledged = 0;
        let result = store.topic_with("t", config()).and_then(|topic| {
            for partition in topic.partitions() {
                partition.append(Record::new(vec![7; 5000]))?.wait()?;
                acknowledged += 1;
            }
            store.close()
        });
        disk.cut_at(0);

        for loss in [Loss::Everything, Loss::Bytes, Loss::Random(call), Loss::Random(call + 1000)] {
            let store = builder(Arc::new(disk.after(loss))).open(ROOT).unwrap();
            let partitions = store.topic_with("t", config()).unwrap().partitions();
            for partition in &partitions[..acknowledged] {
                assert_eq!(offsets(partition.read_all().unwrap()), [0], "{loss:?} at call {call}");
            }
            if result.is_ok() {
                assert_eq!(store.recovery().to_string(), "", "{loss:?}");
            }
        }
        result.is_err()
    });
}

#[test]
fn flushing_to_segments_leaves_nothing_in_the_journal() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new();
        let partitions = fixture.topic("t", 3, Durability::Sync);
        append_to_each(&partitions);
        fixture.store.flush().unwrap();
        let sizes = || ["t-0", "t-1", "t-2"].map(|folder| fixture.synced_size(folder) > 0);
        assert_eq!(sizes(), [false; 3]);

        partitions[1].flush_to_segments().unwrap();
        assert_eq!(sizes(), [false, true, false]);

        append_to_each(&partitions[..1]);
        fixture.store.flush_to_segments().unwrap();
        let stats = fixture.store.stats();
        assert_eq!((sizes(), stats.journal_bytes, stats.write_buffer_bytes), ([true; 3], 0, 0));
        assert_eq!(fixture.survivors("t"), [2, 1, 1]);
    });
}

#[test]
fn a_closed_store_cannot_be_flushed() {
    let fixture = Fixture::new();
    let partitions = fixture.topic("t", 1, Durability::Sync);
    fixture.store.close().unwrap();

    let store = &fixture.store;
    for result in
        [store.flush(), store.flush_to_segments(), partitions[0].flush(), partitions[0].flush_to_segments()]
    {
        assert!(matches!(result, Err(Error::Closed { .. })), "{result:?}");
    }
}

#[test]
fn a_lone_flush_creates_no_journal() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new();
        let partitions = fixture.topic("t", 1, Durability::Sync);
        append_to_each(&partitions);

        partitions[0].flush().unwrap();

        assert_eq!(fixture.survivors("t"), [1]);
        assert_eq!(fixture.journal_syncs(), 0);
    });
}

#[test]
fn a_read_only_reader_finds_the_first_records_after_a_power_loss() {
    with_fixed_schedule(|| {
        for count in [1, 2] {
            let fixture = Fixture::new();
            let partitions = fixture.topic("t", count, Durability::Sync);
            partitions[0].append(Record::new("value")).unwrap().wait().unwrap();

            let view = builder(Arc::new(fixture.disk.after(Loss::Everything))).open_read_only(ROOT).unwrap();

            assert_eq!(offsets(view.topic("t").unwrap().partition(0).unwrap().read_all().unwrap()), [0]);
        }
    });
}

#[test]
fn a_dropped_flush_leaves_lost_records_to_the_next_one() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new();
        let failing = fixture.topic("a", 1, Durability::Buffered);
        let slow = fixture.topic("b", 1, Durability::Buffered);
        fixture.faulty.inject(Fault::on(Call::Write).under("/data/a-0").role("log").error(Fault::ENOSPC));
        fixture
            .faulty
            .inject(Fault::on(Call::Flush).under("/data/b-0").late(std::time::Duration::from_millis(200)));
        append_to_each(&failing);
        crate::topics::eventually(|| {
            fixture.faulty.fired() == 1 && fixture.store.stats().state == Health::Degraded
        });
        append_to_each(&slow);

        assert!(fixture.store.flush_async().now_or_never().is_none());

        let result = fixture.store.flush();
        assert!(matches!(result, Err(Error::RecordsLost { count: 1, .. })), "{result:?}");
    });
}
