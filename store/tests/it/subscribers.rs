//! Many streams of one partition.

use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Call, Metered};
use kseg_store::{Durability, Error, Partition, Record, RecordStream, StoredRecord, TopicConfig};

use crate::topics::{first, memory, open, wait_for_clock, with_fixed_schedule};

fn value(offset: u64) -> Vec<u8> {
    vec![offset as u8; offset as usize * 37 % 3000]
}

/// Appends `count` records as one batch.
fn append(partition: &Partition, count: u64) {
    let offsets = (partition.end_offset()..).take(count as usize);
    partition.append_all(offsets.map(|offset| Record::new(value(offset)))).unwrap().wait().unwrap();
}

fn next(stream: &mut RecordStream) -> StoredRecord {
    block_on(stream.next()).unwrap().unwrap()
}

#[test]
fn subscribers_share_one_read_and_the_bytes_of_a_record() {
    with_fixed_schedule(|| {
        for durability in [Durability::Sync, Durability::Buffered] {
            let disk = Arc::new(Metered::new(memory()));
            let partition = first(&open(disk.clone()), "t", TopicConfig::new().durability(durability));
            append(&partition, 1);
            let mut streams: Vec<_> = (0..100).map(|_| partition.stream_from(1).unwrap()).collect();
            assert!(streams.iter_mut().all(|stream| stream.next().now_or_never().is_none()));

            append(&partition, 1);
            let original = next(&mut streams[0]);
            disk.reset();

            for stream in &mut streams[1..] {
                let record = stream.next().now_or_never().expect("the record is in memory").unwrap().unwrap();
                assert!(std::ptr::eq(record.value().unwrap(), original.value().unwrap()));
            }
            assert_eq!(disk.calls(Call::Read, "log").calls, 0);
        }
    });
}

#[test]
fn subscribers_of_any_speed_get_each_record_once() {
    let store = open(memory());
    let partition = first(&store, "t", TopicConfig::new());
    let mut streams = [1, 2, 5, 40, 0].map(|speed| (speed, partition.stream_from(0).unwrap()));
    let mut whole_topic = store.topic("t").unwrap().stream_from([]).unwrap();
    let mut topic_offset = 0;

    let read = |stream: &mut RecordStream, count: u64| {
        let start = stream.next_offset();
        for offset in start..partition.end_offset().min(start + count) {
            let record = next(stream);
            assert_eq!((record.offset(), record.value().unwrap()), (offset, &value(offset)[..]));
        }
    };
    for round in 0..300 {
        append(&partition, 1 + round % 7);
        if round % 50 == 0 {
            partition.flush_to_segments().unwrap();
        }

        streams.rotate_left(1);
        streams.iter_mut().for_each(|(speed, stream)| read(stream, *speed));
        let first = topic_offset;
        for offset in first..partition.end_offset().min(topic_offset + 4) {
            assert_eq!(block_on(whole_topic.next()).unwrap().unwrap().1.offset(), offset);
            topic_offset += 1;
        }
    }
    streams.iter_mut().for_each(|(_, stream)| read(stream, 10_000));
}

#[test]
fn a_subscriber_gets_no_shared_record_that_is_deleted() {
    let partition = first(&open(memory()), "t", TopicConfig::new());
    let mut fast = partition.stream_from(0).unwrap();
    let mut slow = partition.stream_from(0).unwrap();
    append(&partition, 3);
    (0..3).for_each(|_| drop(next(&mut fast)));

    partition.delete_before(2).unwrap();

    assert!(matches!(block_on(slow.next()), Some(Err(Error::OffsetOutOfRange { resume_from: 2, .. }))));
}

#[test]
fn a_subscriber_gets_no_shared_record_that_compaction_has_removed() {
    let store = open(memory());
    let config = TopicConfig::new().compacted(true).set("max.compaction.lag.ms", 1);
    let partition = store.topic_with("table", config).unwrap().partition(0).unwrap();
    let mut streams = [0, 0].map(|offset| partition.stream_from(offset).unwrap());
    for offset in 0..5 {
        partition.append(Record::new(value(offset)).key("key")).unwrap().wait().unwrap();
        assert_eq!(next(&mut streams[0]).offset(), offset);
    }

    wait_for_clock(std::time::Duration::from_millis(3));
    store.run_maintenance().unwrap();

    assert_eq!(next(&mut partition.stream_from(0).unwrap()).offset(), 4);
}
