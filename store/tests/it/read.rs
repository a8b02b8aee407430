//! Readers, tails and streams.

use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use futures::executor::{block_on, block_on_stream};
use futures::{FutureExt, StreamExt};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Metered};
use kseg_store::{Error, Partition, Record, Result, Store, StoreBuilder, StoredRecord, TopicConfig};

use crate::topics::{builder, with_fixed_schedule};

pub(crate) fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

pub(crate) fn open(backend: Arc<dyn Backend>, config: TopicConfig) -> (Store, Partition) {
    open_with(builder(backend), config)
}

/// Opens a store that gives each append a batch of its own.
pub(crate) fn open_unbatched(backend: Arc<dyn Backend>, config: TopicConfig) -> (Store, Partition) {
    open_with(builder(backend).batch_size(1), config)
}

pub(crate) fn open_with(builder: StoreBuilder, config: TopicConfig) -> (Store, Partition) {
    let store = builder.open("/data").unwrap();
    let partition = store.topic_with("t", config).unwrap().partition(0).unwrap();
    (store, partition)
}

/// Appends one batch with values of `size` bytes. Each record's timestamp is its offset in seconds.
pub(crate) fn append(partition: &Partition, offsets: Range<u64>, size: usize) {
    let record = |n| Record::new(vec![b'v'; size]).key("k").timestamp(UNIX_EPOCH + Duration::from_secs(n));
    assert_eq!(partition.append_all(offsets.clone().map(record)).unwrap().wait().unwrap(), offsets.start);
}

/// Appends the first `count` records, so that each fills a segment of [`small_segments`].
pub(crate) fn append_segments(partition: &Partition, count: u64) {
    (0..count).for_each(|n| append(partition, n..n + 1, 600_000));
}

pub(crate) fn small_segments() -> TopicConfig {
    TopicConfig::new().segment_bytes(1 << 20)
}

pub(crate) fn offsets(records: impl Iterator<Item = Result<StoredRecord>>) -> Vec<u64> {
    records.map(|record| record.unwrap().offset()).collect()
}

#[test]
fn reads_from_an_offset_or_time_to_the_end_at_creation() {
    let (_store, partition) = open(memory(), TopicConfig::new());
    append(&partition, 0..3, 1);
    append(&partition, 3..5, 1);
    let reader = partition.read_from(2).unwrap();
    append(&partition, 5..6, 1);
    assert_eq!(offsets(reader), [2, 3, 4]);
    assert_eq!(offsets(partition.read_since(UNIX_EPOCH + Duration::from_millis(3500)).unwrap()), [4, 5]);
    assert_eq!(partition.read_from(6).unwrap().count(), 0);
    assert!(matches!(
        partition.read_from(u64::MAX),
        Err(Error::OffsetOutOfRange { offset: u64::MAX, resume_from: 6, .. })
    ));
}

#[test]
fn records_keep_their_fields_and_print_escaped() {
    let (_store, partition) = open(memory(), TopicConfig::new());
    let time = UNIX_EPOCH + Duration::from_millis(7);
    partition
        .append(Record::tombstone("é\x1b").header("h", b"\xff").timestamp(time))
        .unwrap()
        .wait()
        .unwrap();
    let record = partition.get(0).unwrap().unwrap();
    assert_eq!(record.timestamp(), time);
    assert_eq!(
        format!("{record:?}"),
        r#"Record { offset: 0, timestamp_ms: 7, key: "é\u{1b}", value: None, headers: [("h", b"\xff")] }"#
    );
}

#[test]
fn a_stored_record_is_appended_elsewhere_unchanged() {
    use kseg_log::record::Timestamp;
    use kseg_log::{BatchWriter, LogDir, LogDirOptions, TopicPartition, WriterOptions};
    let backend = memory();
    open(backend.clone(), TopicConfig::new()).0.close().unwrap();
    let dir = LogDir::open_replica("/data", LogDirOptions::new(backend.clone())).unwrap();
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
    let mut writer = BatchWriter::new(log, WriterOptions::default());
    let headers: [(&[u8], Option<&[u8]>); 3] = [(b"\xff\xfe", Some(b"v")), (b"h", None), (b"h", Some(b""))];
    writer.append(Some(Timestamp::new(7)), None, None, &headers).unwrap();
    writer.append(Some(Timestamp::new(-1)), Some(b""), Some(b""), &[]).unwrap();
    writer.append(Some(Timestamp::new(0)), Some(b"key"), Some(b"value"), &headers[1..]).unwrap();
    writer.flush().unwrap();
    drop(writer);
    dir.shutdown().unwrap();
    drop(dir);

    let (store, source) = open(backend, TopicConfig::new());
    let all = |partition: &Partition| partition.read_all().unwrap().collect::<Result<Vec<_>>>().unwrap();
    let (records, mut reader) = (all(&source), source.read_all().unwrap());
    assert!(records[0].headers().eq(headers) && format!("{:?}", records[1]).contains("timestamp_ms: -1"));
    let copies = store.topic_with("copies", TopicConfig::new().partitions(3)).unwrap().partitions();
    for record in &records {
        copies[0].append(record.into()).unwrap().wait().unwrap();
        copies[1].append(record.clone().into()).unwrap().wait().unwrap();
        copies[2].append(reader.next_ref().unwrap().unwrap().into()).unwrap().wait().unwrap();
    }
    copies.iter().for_each(|copy| assert_eq!(all(copy), records));
}

#[test]
fn get_reads_one_batch_and_a_scan_does_not_allocate_per_record() {
    let backend = Arc::new(Metered::new(memory()));
    let (store, partition) = open(backend.clone(), TopicConfig::new());
    (0..100).for_each(|n| append(&partition, n * 100..n * 100 + 100, 100));
    // Otherwise the batch may still be in the write buffer.
    store.close().unwrap();
    let (_store, partition) = open(backend.clone(), TopicConfig::new());
    backend.reset();
    assert_eq!(partition.get(5050).unwrap().unwrap().offset(), 5050);
    let read: u64 = backend
        .tallies()
        .iter()
        .filter(|((call, _), _)| *call == Call::Read)
        .map(|(_, tally)| tally.bytes)
        .sum();
    assert!((10_000..20_000).contains(&read), "{read}");
    assert_eq!((partition.get(10_000).unwrap(), partition.get(u64::MAX).unwrap()), (None, None));

    let (mut reader, mut count) = (partition.read_all().unwrap(), 0);
    let allocated = allocation_counter::measure(|| {
        while let Some(record) = reader.next_ref().unwrap() {
            assert_eq!(record.offset(), count);
            count += 1;
        }
    });
    assert_eq!(count, 10_000);
    assert!(allocated.count_total < 200 && allocated.bytes_max < 600_000, "{allocated:?}");
}

#[test]
fn a_reader_outlives_the_store_handle() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), TopicConfig::new());
    append(&partition, 0..2, 1);
    let reader = partition.read_all().unwrap();
    drop((store, partition));
    assert_eq!(offsets(reader), [0, 1]);
    assert!(open(backend, TopicConfig::new()).0.recovery().clean_shutdown);
}

#[test]
fn close_ends_tails_after_the_acknowledged_records() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), small_segments());
    let [mut late, live] = [0; 2].map(|from| partition.tail_from(from).unwrap());
    let [late_stream, live_stream] = [0; 2].map(|from| partition.stream_from(from).unwrap());
    assert_eq!(late.next_timeout(Duration::from_millis(1)).unwrap(), None);
    let threads = [thread::spawn(|| offsets(live)), thread::spawn(|| offsets(block_on_stream(live_stream)))];
    append_segments(&partition, 3);
    let reader = partition.read_all().unwrap();
    store.close().unwrap();
    assert_eq!(threads.map(|thread| thread.join().unwrap()), [[0, 1, 2]; 2]);
    assert!(matches!(partition.read_all(), Err(Error::Closed { .. })));

    append(&open(backend, small_segments()).1, 3..4, 1);
    assert_eq!([offsets(&mut late), offsets(block_on_stream(late_stream)), offsets(reader)], [[0, 1, 2]; 3]);
    assert!(matches!(late.next_timeout(Duration::MAX), Err(Error::Closed { .. })));
}

#[test]
fn unread_records_of_a_recreated_topic_are_an_error() {
    let (store, partition) = open(memory(), TopicConfig::new());
    append(&partition, 0..2, 1);
    let (tail, stream) = (partition.tail_from(0).unwrap(), partition.stream_from(0).unwrap());
    store.delete_topic("t").unwrap();
    append(&store.topic("t").unwrap().partition(0).unwrap(), 0..2, 1);
    for items in [tail.collect::<Vec<_>>(), block_on(stream.collect())] {
        assert!(matches!(items[..], [Err(Error::Closed { .. })]), "{items:?}");
    }
}

#[test]
fn a_cancelled_poll_loses_nothing() {
    let (_store, partition) = open(memory(), TopicConfig::new());
    let mut stream = partition.stream_from(0).unwrap();
    for n in 0..50 {
        assert!(stream.next().now_or_never().is_none());
        append(&partition, n..n + 1, 1);
        let record = stream.next().now_or_never().unwrap_or_else(|| block_on(stream.next()));
        assert_eq!((record.unwrap().unwrap().offset(), stream.next_offset()), (n, n + 1));
    }
}

#[test]
fn a_device_failure_ends_a_waiting_stream_with_an_error() {
    let backend = Arc::new(Faulty::new(memory()));
    let (store, partition) = open(backend.clone(), TopicConfig::new());
    let mut stream = store.topic("idle").unwrap().partition(0).unwrap().stream_from(0).unwrap();
    backend.inject(Fault::on(Call::Write).always().error(5));
    let fail = async { partition.append(Record::new("v")).unwrap().wait().unwrap_err() };
    let (item, _) = block_on(futures::future::join(stream.next(), fail));
    assert!(item.unwrap().unwrap_err().to_string().contains("offline"));
}

#[test]
fn get_makes_one_backend_call() {
    with_fixed_schedule(|| {
        for (count, size) in [(1, 100), (3, 100), (1, 1024), (4, 1024), (16, 1024)] {
            let backend = Arc::new(Metered::new(memory()));
            let (_store, partition) = open(backend.clone(), TopicConfig::new());
            let append_batch = |n| append(&partition, n * count..(n + 1) * count, size);
            // Ten batches stay below 256 KiB, at which a background task writes them to the segment.
            (0..10).for_each(append_batch);
            backend.reset();
            assert_eq!(partition.get(9 * count).unwrap().unwrap().offset(), 9 * count);
            assert_eq!(backend.calls(Call::Read, "log").calls, 0, "a recent record is in memory");
            (10..40).for_each(append_batch);
            partition.flush_to_segments().unwrap();
            for record in partition.read_all().unwrap().map(Result::unwrap) {
                backend.reset();
                assert_eq!(partition.get(record.offset()).unwrap().as_ref(), Some(&record));
                // The first batch of a segment has no index entry.
                let reads = if count == 16 && record.offset() < count { 2 } else { 1 };
                assert_eq!(
                    backend.calls(Call::Read, "log").calls,
                    reads,
                    "{count} x {size}: {}",
                    record.offset()
                );
            }
            let nested =
                partition.get_with(1, |outer| (partition.get(30).unwrap().unwrap().offset(), outer.offset()));
            assert_eq!(nested.unwrap(), Some((30, 1)));
        }
    });
}
