//! Deleting consumed records, and the size cap.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{Ack, Codec, Durability, Error, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::journal::losses;
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::{builder, eventually, simulated, with_fixed_schedule};

const MIB: u64 = 1 << 20;

fn open(disk: Arc<dyn Backend>, config: TopicConfig) -> Result<(Store, Partition)> {
    let store = builder(disk).open("/data")?;
    let partition = store.topic_with("q", config)?.partition(0)?;
    Ok((store, partition))
}

fn fill(partition: &Partition, records: usize, bytes: usize) -> Result<()> {
    (0..records).try_for_each(|_| partition.append(Record::new(vec![b'x'; bytes])).map(drop))?;
    partition.flush()
}

fn offsets(partition: &Partition) -> Vec<u64> {
    partition.read_all().unwrap().map(|record| record.unwrap().offset()).collect()
}

/// Returns the size of the segments, including those that wait for removal.
fn used(disk: &dyn Backend) -> u64 {
    let files = disk.names().list("/data/q-0".as_ref()).unwrap().into_iter();
    files.filter(|file| file.name.to_string_lossy().contains(".log")).map(|file| file.len).sum()
}

#[test]
fn deletion_is_exact_for_every_reader_and_durable() {
    for durability in [Durability::Sync, Durability::Buffered] {
        let disk = Arc::new(PowerLoss::new());
        let (_store, partition) = open(disk.clone(), TopicConfig::new().durability(durability)).unwrap();
        partition.append_all((0..10).map(|_| Record::new("one batch"))).unwrap().wait().unwrap();
        partition.delete_before(2).unwrap();
        block_on(partition.delete_before_async(7)).unwrap();
        partition.delete_before(3).unwrap();
        assert!(matches!(partition.delete_before(11), Err(Error::OffsetOutOfRange { resume_from: 10, .. })));
        assert_eq!((offsets(&partition), partition.get(6).unwrap()), (vec![7, 8, 9], None));
        assert!(matches!(partition.read_from(6), Err(Error::OffsetOutOfRange { resume_from: 7, .. })));

        let crashed = Arc::new(disk.after(Loss::Everything));
        for disk in [disk, crashed.clone()] {
            let other =
                builder(disk).open_read_only("/data").unwrap().topic("q").unwrap().partition(0).unwrap();
            assert!(other.read_all().unwrap().map(|record| record.unwrap().offset()).eq(7..10));
        }
        let (store, partition) = open(crashed, TopicConfig::new()).unwrap();
        assert_eq!((offsets(&partition), store.recovery().to_string()), (vec![7, 8, 9], String::new()));
    }
}

#[test]
fn a_drained_partition_frees_its_active_segment() {
    let disk = kseg_io_backends::open("memory").unwrap();
    let (store, partition) = open(disk.clone(), TopicConfig::new()).unwrap();
    fill(&partition, 300, 10_000).unwrap();
    partition.delete_before(300).unwrap();
    assert_eq!(used(&*disk), 0);
    fill(&partition, 2, 10_000).unwrap();
    partition.delete_before(302).unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(used(&*disk), 0);
    store.close().unwrap();
    let (_store, partition) = open(disk, TopicConfig::new()).unwrap();
    assert_eq!(partition.append(Record::new("next")).unwrap().wait().unwrap(), 302);
}

#[test]
fn maintenance_frees_a_segment_that_is_mostly_deleted() {
    let disk = kseg_io_backends::open("memory").unwrap();
    let (store, partition) = open(disk.clone(), TopicConfig::new()).unwrap();
    fill(&partition, 400, 10_000).unwrap();
    partition.delete_before(391).unwrap();
    store.close().unwrap();
    let (store, partition) = open(disk.clone(), TopicConfig::new()).unwrap();
    store.run_maintenance().unwrap();
    assert!(used(&*disk) < 200_000, "{} bytes", used(&*disk));
    assert!(offsets(&partition).into_iter().eq(391..400));
    store.close().unwrap();
    assert!(offsets(&open(disk, TopicConfig::new()).unwrap().1).into_iter().eq(391..400));
}

#[test]
fn a_queue_that_deletes_after_every_batch_stays_small() {
    let disk = kseg_io_backends::open("memory").unwrap();
    let (_store, partition) = open(disk.clone(), TopicConfig::new()).unwrap();
    for round in 0..200 {
        fill(&partition, 5, 10_000).unwrap();
        partition.delete_before(round * 5 + 2).unwrap();
        assert!(used(&*disk) < 2 * MIB, "round {round}");
    }
}

#[test]
fn power_loss_during_deletion_neither_revives_records_nor_reuses_offsets() {
    let template = Arc::new(simulated_disk());
    fill(&open(template.clone(), TopicConfig::new()).unwrap().1, 6, 400_000).unwrap();
    sweep_copies(&template, 6, |disk, call| {
        let (store, partition) = open(disk.clone(), TopicConfig::new()).unwrap();
        disk.cut_at(disk.calls() + call);
        let mut deleted = (0, 0);
        let result = [1, 5, 6].into_iter().try_for_each(|offset| {
            deleted.1 = offset;
            partition.delete_before(offset)?;
            deleted.0 = offset;
            store.run_maintenance()
        });
        for loss in losses(call) {
            let case = format!("{loss:?} at call {call}, {deleted:?}");
            let (_store, partition) = open(Arc::new(disk.after(loss)), TopicConfig::new()).expect(&case);
            let start = partition.start_offset();
            assert!([deleted.0, deleted.1].contains(&start), "starts at {start}: {case}");
            assert!(offsets(&partition).into_iter().eq(start..6) && partition.end_offset() == 6, "{case}");
        }
        if !disk.is_off() {
            result.unwrap();
            return false;
        }
        true
    });
}

#[test]
fn a_compacted_topic_refuses_deletion_by_offset() {
    let (_store, partition) =
        open(kseg_io_backends::open("memory").unwrap(), TopicConfig::new().compacted(true)).unwrap();
    partition.append(Record::new("v").key("k")).unwrap().wait().unwrap();
    assert!(matches!(partition.delete_before(1), Err(Error::InvalidInput { .. })));
    assert_eq!(offsets(&partition), [0]);
}

#[test]
fn appends_fail_at_the_cap_until_records_are_deleted() {
    let disk = kseg_io_backends::open("memory").unwrap();
    let (store, partition) = open(disk.clone(), TopicConfig::new().max_bytes(100_000)).unwrap();
    let append = |partition: &Partition| partition.append(Record::new(vec![0; 9000]));
    let is_full = |result: Result<Ack>| matches!(result, Err(Error::PartitionFull { limit: 100_000, .. }));
    (0..5).for_each(|_| _ = append(&partition).unwrap().wait().unwrap());
    (0..6).for_each(|_| drop(append(&partition).unwrap()));
    assert!(is_full(append(&partition)) && is_full(partition.append_all([Record::new(vec![0; 9000])])));
    let (other, mut transaction) = (store.topic("other").unwrap().partition(0).unwrap(), store.transaction());
    for partition in [&other, &partition] {
        transaction.append(partition, Record::new(vec![0; 9000])).unwrap();
    }
    assert!(is_full(transaction.commit()));
    store.run_maintenance().unwrap();
    partition.delete_before(2).unwrap();
    assert!(!store.topic("q").unwrap().kafka_config().contains_key("kseg.max.bytes"));
    store.close().unwrap();
    assert_eq!(other.end_offset(), 0);

    let (store, partition) = open(disk, TopicConfig::new()).unwrap();
    assert!(offsets(&partition).into_iter().eq(2..11));
    (0..2).for_each(|_| _ = append(&partition).unwrap().wait().unwrap());
    assert!(is_full(append(&partition)));
    store.topic_with("q", TopicConfig::new().max_bytes(u64::MAX)).unwrap();
    assert_eq!(append(&partition).unwrap().wait().unwrap(), 13);
}

#[test]
fn the_cap_counts_compressed_batches_by_their_stored_size() {
    let config = TopicConfig::new().max_bytes(100_000).codec(Codec::Lz4);
    let (_store, partition) = open(kseg_io_backends::open("memory").unwrap(), config).unwrap();
    (0..50).for_each(|_| fill(&partition, 1, 50_000).unwrap());
    assert_eq!(partition.end_offset(), 50);
}

#[test]
fn a_cap_that_waiting_cannot_satisfy_is_another_error() {
    let config = TopicConfig::new().max_bytes(1000);
    let (store, partition) = open(kseg_io_backends::open("memory").unwrap(), config).unwrap();
    let append = partition.append(Record::new(vec![0; 1000]));
    assert!(matches!(append, Err(Error::RecordTooLarge { limit: 1000, .. })));
    let compacted = store.topic_with("q", TopicConfig::new().compacted(true));
    assert!(matches!(compacted, Err(Error::InvalidInput { .. })));
}

#[test]
fn deleted_records_do_not_count_after_a_restore_or_a_crash() {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(disk.clone(), TopicConfig::new().max_bytes(100_000)).unwrap();
    // Transactions leave their records in the journal and in segments that are not synced.
    for _ in 0..3 {
        partition.delete_before(partition.end_offset().saturating_sub(1)).unwrap();
        for _ in 0..9 {
            let mut transaction = store.transaction();
            transaction.append(&partition, Record::new(vec![0; 9000])).unwrap();
            transaction.commit().unwrap().wait().unwrap();
        }
    }
    partition.delete_before(24).unwrap();
    let mut copies: Vec<_> = losses(1).into_iter().map(|loss| (disk.after(loss), "/data")).collect();
    store.backup("/backup").unwrap();
    builder(disk.clone()).open_read_only("/data").unwrap().backup("/scan", |_, _| {}).unwrap();
    store.close().unwrap();
    copies.extend(["/data", "/backup", "/scan"].map(|path| (disk.after(Loss::Nothing), path)));
    for (disk, path) in copies {
        let disk = Arc::new(disk);
        let reopened = Arc::new(disk.after(Loss::Nothing));
        builder(reopened.clone()).open(path).unwrap().close().unwrap();
        for disk in [disk, reopened] {
            let partition = builder(disk).open(path).unwrap().topic("q").unwrap().partition(0).unwrap();
            assert_eq!(offsets(&partition), [24, 25, 26], "{path}");
            assert_eq!((0..20).take_while(|_| fill(&partition, 1, 9000).is_ok()).count(), 8, "{path}");
        }
    }
}

#[test]
fn the_cap_counts_records_once_while_they_move_to_their_segment() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let (store, partition) =
            open(disk.clone(), TopicConfig::new().segment_bytes(1 << 20).max_bytes(200_000)).unwrap();
        let append = || partition.append(Record::new(vec![0; 9000]));
        (0..20).for_each(|_| _ = append().unwrap().wait().unwrap());
        let size = store.stats().partitions[0].bytes;
        // The tail takes two writes, and stays in memory until both are done.
        disk.inject(Fault::on(Call::Write).role("log").nth(2).late(Duration::from_millis(200)));
        let flushed = partition.clone();
        let flush = env::spawn("flusher", move || flushed.flush_to_segments()).unwrap();
        eventually(|| disk.fired() > 0);
        assert_eq!(store.stats().partitions[0].bytes, size);
        assert_eq!(append().unwrap().wait().unwrap(), 20);
        flush.join().unwrap().unwrap();
    });
}

#[test]
fn a_consumer_that_keeps_up_costs_two_syncs_per_record() {
    with_fixed_schedule(|| {
        let (store, partition) = open(kseg_io_backends::open("memory").unwrap(), TopicConfig::new()).unwrap();
        let step = |_| {
            partition.delete_before(partition.append(Record::new("job")).unwrap().wait().unwrap()).unwrap()
        };
        (0..2).for_each(step);

        let before = store.stats().syncs;
        (0..20).for_each(step);
        assert_eq!(store.stats().syncs - before, 40);
    });
}

/// Returns a partition that has no room for another [`large`] record.
fn full() -> (Store, Partition) {
    let config = TopicConfig::new().max_bytes(25_000);
    let (store, partition) = open(kseg_io_backends::open("memory").unwrap(), config).unwrap();
    (0..2).for_each(|_| _ = partition.append(large()).unwrap().wait().unwrap());
    (store, partition)
}

fn large() -> Record<'static> {
    Record::new(vec![0; 9000])
}

#[test]
fn each_way_to_make_room_wakes_a_waiting_append() {
    with_fixed_schedule(|| {
        let ways: [fn(&Store, &Partition) -> Result<()>; 4] = [
            |_, partition| partition.delete_before(1),
            |store, partition| {
                let mut transaction = store.transaction();
                transaction.delete_before(partition, 1)?;
                transaction.commit()?.wait().map(drop)
            },
            |store, _| store.topic_with("q", TopicConfig::new().max_bytes(50_000)).map(drop),
            |store, _| store.close(),
        ];

        for (index, make_room) in ways.into_iter().enumerate() {
            let (store, partition) = full();
            let woken = Arc::new(Flag::default());
            let mut append = pin!(partition.append_timeout_async(large(), Duration::MAX));
            assert!(append.as_mut().poll(&mut Context::from_waker(&woken.clone().into())).is_pending());

            make_room(&store, &partition).unwrap();

            assert!(woken.0.load(Ordering::SeqCst), "way {index}");
            let appended = block_on(append).and_then(Ack::wait).map_err(|error| error.kind());
            assert_eq!(appended, if index == 3 { Err(ErrorKind::Closed) } else { Ok(2) });
        }
    });
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn a_waiting_append_fails_after_its_timeout_or_if_it_can_never_fit() {
    simulated(|| {
        let (_store, partition) = full();
        for timeout in [0, 30].map(Duration::from_millis) {
            let started = env::Instant::now();
            assert!(matches!(partition.append_timeout(large(), timeout), Err(Error::PartitionFull { .. })));
            assert!(started.elapsed() >= timeout);
        }

        let too_large = partition.append_timeout(Record::new(vec![0; 30_000]), Duration::MAX);
        assert!(matches!(too_large, Err(Error::RecordTooLarge { .. })));
        assert_eq!(partition.end_offset(), 2);
    });
}

#[test]
fn waiting_producers_pass_all_records_through_a_small_queue() {
    let (store, partition) = full();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            let topic = store.topic("q").unwrap();
            scope.spawn(move || {
                (0..50).for_each(|_| drop(topic.append_timeout(large(), Duration::MAX).unwrap()))
            });
        }
        for job in partition.tail_from(0).unwrap().take(202) {
            assert!(partition.end_offset() - partition.start_offset() <= 2);
            partition.delete_before(job.unwrap().offset() + 1).unwrap();
        }
    });
    assert_eq!((partition.start_offset(), partition.end_offset()), (202, 202));
}

#[test]
fn the_cap_leaves_out_deleted_records_that_share_a_batch_with_later_ones() {
    let disk = kseg_io_backends::open("memory").unwrap();
    let config = || TopicConfig::new().codec(Codec::Lz4).max_bytes(4000);
    let (store, partition) = open(disk.clone(), config()).unwrap();
    let noise = |seed: u32| {
        (0..800_u32)
            .map(|n| kseg_format::crc32c_append(0, &(seed * 800 + n).pow(2).to_be_bytes()) as u8)
            .collect::<Vec<_>>()
    };
    let append = |partition: &Partition, seed| partition.append(Record::new(noise(seed))).and_then(Ack::wait);
    (0..4).for_each(|seed| _ = append(&partition, seed).unwrap());
    assert!(matches!(append(&partition, 4), Err(Error::PartitionFull { .. })));
    partition.delete_before(3).unwrap();
    assert_eq!(append(&partition, 4).unwrap(), 4);
    store.close().unwrap();
    let (_store, partition) = open(disk, config()).unwrap();
    assert_eq!([5, 6].map(|seed| append(&partition, seed).unwrap()), [5, 6]);
    assert!(matches!(append(&partition, 7), Err(Error::PartitionFull { .. })));
}

#[test]
fn waiting_appends_continue_in_their_order() {
    with_fixed_schedule(|| {
        let (_store, partition) = full();
        let start = partition.end_offset();
        let mut dropped = Box::pin(partition.append_timeout_async(large(), Duration::MAX));
        let mut first = Box::pin(partition.append_timeout_async(large(), Duration::MAX));
        let mut second = Box::pin(partition.append_timeout_async(Record::new("small"), Duration::MAX));
        assert!(futures::FutureExt::now_or_never(&mut dropped).is_none());
        assert!(futures::FutureExt::now_or_never(&mut first).is_none());

        partition.delete_before(start).unwrap();
        assert!(futures::FutureExt::now_or_never(&mut second).is_none());
        drop(dropped);

        let acks = block_on(futures::future::join(second, first));
        assert_eq!([acks.1, acks.0].map(|ack| ack.unwrap().wait().unwrap()), [start, start + 1]);
    });
}

#[test]
fn retention_makes_room_just_below_the_cap() {
    for (limit, cap) in [(14 * MIB, 16 * MIB), (7 * MIB, 8 * MIB), (MIB / 2, MIB)] {
        let config = TopicConfig::new().retention_bytes(limit).max_bytes(cap);
        let (store, partition) = open(Arc::new(PowerLoss::new()), config).unwrap();

        while partition.end_offset() < 2 * cap / 100_000 {
            if let Err(error) = fill(&partition, 1, 100_000) {
                assert_eq!(error.kind(), ErrorKind::PartitionFull);
                store.run_maintenance().unwrap();

                let kept = (partition.end_offset() - partition.start_offset()) * 100_000;
                assert!(kept > limit - 110_000, "{kept} of {limit}");
                fill(&partition, 1, 100_000).unwrap();
            }
        }
    }
}

#[test]
fn a_size_limit_without_room_below_the_cap_is_refused() {
    for limit in [15 * MIB + 1, 16 * MIB, 32 * MIB] {
        let config = TopicConfig::new().retention_bytes(limit).max_bytes(16 * MIB);
        let error = open(Arc::new(PowerLoss::new()), config).unwrap_err().to_string();
        assert!(error.contains("could not make room below max_bytes of 16777216"), "{error}");
    }
}
