//! The size of the batches that a store writes, and the cost of a lookup.

use std::sync::Arc;

use kseg_format::{BatchHeader, Batches, TimestampType};
use kseg_io_backends::{Backend, Call, Metered};
use kseg_store::{Durability, Partition, Record, StoreBuilder, TopicConfig};

use crate::topics::{builder, first, memory, simulated};

fn record(offset: u64) -> Record<'static> {
    Record::new(format!("{offset:100}"))
}

fn fill(options: StoreBuilder, config: TopicConfig, count: u64) -> Partition {
    let partition = first(&options.open("/data").unwrap(), "t", config);
    (0..count).for_each(|offset| drop(partition.append(record(offset)).unwrap()));
    partition.flush().unwrap();
    partition.flush_to_segments().unwrap();
    partition
}

fn headers(disk: &dyn Backend) -> Vec<BatchHeader> {
    let bytes = disk.names().read("/data/t-0/00000000000000000000.log".as_ref(), u64::MAX).unwrap().unwrap();
    Batches::new(&bytes).map(|batch| *batch.unwrap().verify().unwrap().header()).collect()
}

fn largest_batch(disk: &dyn Backend) -> usize {
    headers(disk).iter().map(BatchHeader::size).max().unwrap()
}

#[test]
fn a_lookup_reads_one_index_interval_and_batches_share_a_write() {
    simulated(|| {
        for durability in [Durability::Sync, Durability::Buffered] {
            let disk = Arc::new(Metered::new(memory()));
            let partition = fill(builder(disk.clone()), TopicConfig::new().durability(durability), 3000);
            assert!(disk.calls(Call::Write, "log").calls * 4 < headers(&*disk).len() as u64);

            disk.reset();
            for offset in 0..3000 {
                assert_eq!(
                    partition.get(offset).unwrap().unwrap().value(),
                    Some(format!("{offset:100}").as_bytes())
                );
            }
            let reads = disk.calls(Call::Read, "log");
            assert!((3000..3300).contains(&reads.calls) && reads.bytes < 3000 * 5500, "{reads:?}");
        }
    });
}

#[test]
fn batches_follow_the_index_interval_unless_a_size_is_set() {
    simulated(|| {
        for (batch_size, interval, expected) in
            [(None, 4096, 4096), (None, 10_000, 10_000), (None, 0, 1024), (Some(30_000), 4096, 30_000)]
        {
            let disk = memory();
            let options = batch_size.into_iter().fold(builder(disk.clone()), StoreBuilder::batch_size);
            // A background commit can end a batch early, so the records must suffice for several.
            fill(options, TopicConfig::new().set("index.interval.bytes", interval), 2000);
            assert!(
                largest_batch(&*disk).abs_diff(expected) < 150,
                "{} for {expected}",
                largest_batch(&*disk)
            );
        }
    });
}

#[test]
fn an_atomic_append_stays_one_batch() {
    let disk = memory();
    let partition = fill(builder(disk.clone()), TopicConfig::new(), 100);
    partition.append_all((100..400).map(record)).unwrap().wait().unwrap();
    partition.flush_to_segments().unwrap();

    assert_eq!(headers(&*disk).last().unwrap().records_count(), Some(300));
}

#[test]
fn each_batch_of_a_write_gets_the_append_time() {
    let disk = memory();
    fill(builder(disk.clone()), TopicConfig::new().set("message.timestamp.type", "LogAppendTime"), 1000);

    assert!(largest_batch(&*disk) < 8192);
    assert!(
        headers(&*disk).iter().all(|header| header.timestamp_type() == Some(TimestampType::LogAppendTime))
    );
}

#[test]
fn a_lower_size_limit_applies_to_each_batch_of_a_queued_write() {
    simulated(|| {
        let store = builder(memory()).open("/data").unwrap();
        let partition = first(&store, "t", TopicConfig::new().durability(Durability::Buffered));
        let acks = Vec::from_iter((0..300).map(|offset| partition.append(record(offset)).unwrap()));
        store.topic_with("t", TopicConfig::new().set("max.message.bytes", 10_000)).unwrap();
        assert!(acks.into_iter().map(|ack| ack.wait().unwrap()).eq(0..300));
    });
}
