//! A store that has an archive.

use std::time::Duration;

use futures::StreamExt;
use kseg_archive::Archive;
use kseg_store::{Error, ErrorKind, Partition, Record, Store, TopicConfig};

use crate::fixture::{
    Fixture, MIB, assert_records, fill, partition, small_segments, time, value, wait_until,
};
use crate::sample::some;

/// Returns a store with 8,000 records, of which at least the first 5,000 are only in the archive.
fn offloaded(fixture: &Fixture) -> (Store, Partition) {
    let store = fixture.attached();
    store.topic_with("events", small_segments().local_retention_bytes(MIB)).unwrap();
    let events = partition(&store, "events");
    fill(&events, 8000);
    store.flush_archive().unwrap();
    assert!((5000..7100).contains(&local_start(&store)), "{:?}", store.stats());
    (store, events)
}

fn local_start(store: &Store) -> u64 {
    store.stats().partitions[0].local_start_offset
}

#[test]
fn every_reader_crosses_from_the_archive_to_the_disk() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    assert_eq!((events.start_offset(), events.end_offset()), (0, 8000));
    assert_records(events.read_all().unwrap(), 0..8000);
    assert_records(events.read_from(1234).unwrap(), 1234..8000);
    assert_records(events.read_since(time(2345)).unwrap(), 2345..8000);
    assert_records(events.read_since(time(7990)).unwrap(), 7990..8000);
    assert_records(events.read_backward(8000).unwrap(), (0..8000).rev());
    assert_records(events.tail_from(17).unwrap().take(7983), 17..8000);
    assert_records(
        futures::executor::block_on(events.stream_from(5).unwrap().take(7995).collect::<Vec<_>>()),
        5..8000,
    );
    let topic = store.topic("events").unwrap();
    assert_records(topic.read_all().unwrap().map(|item| item.map(|(_, record)| record)), 0..8000);
    let stream = topic.stream_from([]).unwrap().take(8000).map(|item| item.map(|(_, record)| record));
    assert_records(futures::executor::block_on(stream.collect::<Vec<_>>()), 0..8000);
    assert_eq!(events.get(3000).unwrap().unwrap().value(), Some(value(3000).as_bytes()));
}

#[test]
fn a_reader_continues_when_its_segment_is_offloaded() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    let mut tail = events.tail_from(7999).unwrap();
    assert_records(tail.by_ref().take(1), [7999]);
    fill(&events, 4000);
    store.flush_archive().unwrap();
    assert!(local_start(&store) > 9000);
    assert_records(tail.take(4000), 8000..12_000);
}

#[test]
fn a_stream_reads_a_partition_that_has_no_local_records() {
    let fixture = Fixture::new();
    let store = fixture.attached();
    store.topic_with("events", small_segments().local_retention(Duration::from_secs(60))).unwrap();
    let events = partition(&store, "events");
    fill(&events, 100);
    store.run_maintenance().unwrap();
    assert_eq!((local_start(&store), store.stats().partitions[0].bytes), (100, 0));
    assert_records(
        futures::executor::block_on(events.stream_from(0).unwrap().take(100).collect::<Vec<_>>()),
        0..100,
    );
}

#[test]
fn exceeding_the_local_limit_starts_an_upload() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    fill(&events, 4000);
    wait_until(|| local_start(&store) > 9000);
}

#[test]
fn the_interval_uploads_a_quiet_topic() {
    let fixture = Fixture::new();
    let archive = fixture.archive.clone().upload_interval(Duration::from_millis(50));
    let store = Store::builder().archive(archive).open(fixture.path("data")).unwrap();
    fill(&partition(&store, "events"), 3);
    wait_until(|| store.stats().partitions[0].archived_offset == Some(3));
    let stats = store.stats().archive.unwrap();
    assert_eq!((stats.pending_records, stats.lag, stats.error), (0, Duration::ZERO, None));
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..3);
}

#[test]
fn closing_uploads_the_queued_records() {
    let fixture = Fixture::new();
    let store = fixture.attached();
    drop(partition(&store, "events").append(Record::new(value(0))).unwrap());
    store.close().unwrap();
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..1);
}

#[test]
fn without_its_archive_a_store_reports_the_offloaded_offsets() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    let local = local_start(&store);
    events.delete_before(10).unwrap();
    store.close().unwrap();
    let check = |error: Error| {
        assert_eq!(error.kind(), ErrorKind::Archive);
        let expected =
            format!("offsets 10 to {} are only in the archive \"{}\"", local - 1, fixture.archive.url());
        assert!(error.to_string().contains(&expected), "{error}");
    };
    let store = fixture.plain();
    store.topic_with("events", TopicConfig::new().retention_bytes(1)).unwrap();
    store.run_maintenance().unwrap();
    let events = partition(&store, "events");
    assert_eq!((events.start_offset(), local_start(&store)), (10, local));
    check(events.read_all().unwrap_err());
    check(events.read_since(time(20)).unwrap_err());
    check(events.get(20).unwrap_err());
    assert!(matches!(events.read_from(9), Err(Error::OffsetOutOfRange { resume_from: 10, .. })));
    assert_records(events.read_from(local).unwrap(), local..8000);
    assert_records(events.read_since(time(7990)).unwrap(), 7990..8000);

    let events =
        Store::open_read_only(fixture.path("data")).unwrap().topic("events").unwrap().partition(0).unwrap();
    assert_eq!(events.start_offset().unwrap(), 10);
    check(events.read_all().unwrap_err());
    check(events.read_since(time(20)).unwrap_err());
    check(events.get(20).unwrap_err());
    assert!(matches!(events.read_from(9), Err(Error::OffsetOutOfRange { resume_from: 10, .. })));
    assert_records(events.read_from(local).unwrap(), local..8000);
}

#[test]
fn a_store_refuses_an_archive_that_lacks_its_offloaded_records() {
    let fixture = Fixture::new();
    offloaded(&fixture).0.close().unwrap();
    let other = Archive::open(&format!("{}-2", fixture.archive.url())).unwrap();
    let error = Store::builder().archive(other).open(fixture.path("data")).unwrap_err();
    assert!(error.to_string().contains("lacks the offloaded records of events-0"), "{error}");
    assert_records(partition(&fixture.attached(), "events").read_all().unwrap(), 0..8000);
}

#[test]
fn deleting_records_also_deletes_them_from_the_archive() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    let (before, mut reader) = (fixture.objects("log").len(), events.read_all().unwrap());
    events.delete_before(3500).unwrap();
    assert!(matches!(reader.next(), Some(Err(Error::OffsetOutOfRange { resume_from: 3500, .. }))));
    store.close().unwrap();
    assert_eq!(fixture.objects("log").len(), before - 3);
    assert_records(partition(&fixture.attached(), "events").read_all().unwrap(), 3500..8000);
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 3500..8000);
}

#[test]
fn total_retention_applies_to_the_archive() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    store.topic_with("events", TopicConfig::new().retention_bytes(4 * MIB)).unwrap();
    store.run_maintenance().unwrap();
    let archived = &fixture.archive.contents().unwrap().topics[0].partitions[0];
    assert!((4 * MIB..5 * MIB).contains(&archived.bytes), "{archived:?}");
    assert_eq!(events.start_offset(), archived.start_offset);
    assert_records(events.read_all().unwrap(), archived.start_offset..8000);

    store.topic_with("events", TopicConfig::new().retention(Duration::from_secs(60))).unwrap();
    store.run_maintenance().unwrap();
    assert_eq!((events.start_offset(), fixture.objects("log").len()), (8000, 0));
    let restored = partition(&fixture.restored(), "events");
    assert_eq!((restored.start_offset(), restored.end_offset()), (8000, 8000));
}

#[test]
fn a_compacted_topic_is_backed_up_but_stays_local() {
    let fixture = Fixture::new();
    let store = fixture.attached();
    let topic = store.topic_with("table", small_segments().compacted(true).local_retention_bytes(0)).unwrap();
    for offset in 0..4000 {
        drop(topic.append(Record::new(value(offset)).key((offset % 10).to_string())).unwrap());
    }
    store.flush_archive().unwrap();
    let size = || fixture.objects("log").iter().map(|path| path.metadata().unwrap().len()).sum::<u64>();
    assert!(size() > 3 * MIB);
    store.run_maintenance().unwrap();
    assert_eq!((local_start(&store), size()), (0, store.stats().partitions[0].bytes));
    assert!(size() < 2 * MIB);
    let offsets: Vec<_> =
        partition(&store, "table").read_all().unwrap().map(|record| record.unwrap().offset()).collect();
    assert_records(partition(&fixture.restored(), "table").read_all().unwrap(), offsets);
}

#[test]
fn compaction_cannot_be_enabled_once_records_are_offloaded() {
    let fixture = Fixture::new();
    let error = offloaded(&fixture).0.topic_with("events", TopicConfig::new().compacted(true)).unwrap_err();
    assert!(error.to_string().contains("older records are only in the archive"), "{error}");
}

#[test]
fn a_deleted_topic_leaves_the_archive_and_its_successor_starts_empty() {
    let fixture = Fixture::new();
    let (store, events) = offloaded(&fixture);
    events.save_position("billing", 7).unwrap();
    store.close().unwrap();
    // The request outlives a run without the archive.
    let store = fixture.plain();
    store.delete_topic("events").unwrap();
    fill(&partition(&store, "events"), 5);
    store.close().unwrap();
    fixture.attached().close().unwrap();
    assert_eq!((fixture.archive.contents().unwrap().topics.len(), fixture.objects("log").len()), (1, 1));
    let restored = partition(&fixture.restored(), "events");
    assert_records(restored.read_all().unwrap(), 0..5);
    assert_eq!(restored.position("billing").unwrap(), None);
}

#[test]
fn a_restored_store_continues_its_archive() {
    for keep_offloaded in some(1, [false, true]) {
        let fixture = Fixture::new();
        let (store, events) = offloaded(&fixture);
        events.delete_before(5).unwrap();
        store.close().unwrap();
        std::fs::remove_dir_all(fixture.path("data")).unwrap();
        let report = fixture
            .archive
            .restorer()
            .keep_offloaded(keep_offloaded)
            .run(fixture.path("data"), |_| {})
            .unwrap();
        assert_eq!(report.bytes < 2 * MIB, keep_offloaded);
        let store = fixture.attached();
        fill(&partition(&store, "events"), 3000);
        store.flush_archive().unwrap();
        assert_records(partition(&store, "events").read_all().unwrap(), 5..11_000);
        assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 5..11_000);
    }
}

#[test]
fn a_second_store_cannot_open_with_the_same_archive() {
    let fixture = Fixture::new();
    let _first = fixture.attached();
    let error = Store::builder().archive(fixture.archive.clone()).open(fixture.path("second")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Archive);
    assert!(error.to_string().contains("belongs to another directory"), "{error}");
    let error = fixture.archive.push(fixture.path("data")).unwrap_err();
    assert!(error.to_string().contains("uploads to this archive itself"), "{error}");
}

#[test]
fn an_altered_object_fails_the_read_by_name_after_the_intact_records() {
    let fixture = Fixture::new();
    let (_store, events) = offloaded(&fixture);
    let object = &fixture.objects("log")[2];
    let base: u64 = object.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let mut bytes = std::fs::read(object).unwrap();
    // The checksum of a batch does not cover its leader epoch.
    bytes[15] ^= 1;
    std::fs::write(object, bytes).unwrap();
    let mut records: Vec<_> = events.read_all().unwrap().collect();
    let error = records.pop().unwrap().unwrap_err();
    assert!(error.to_string().contains(&format!("{}: the object is damaged", object.display())), "{error}");
    assert_records(records, 0..base);
}

#[test]
fn retention_outside_the_store_keeps_an_offloaded_partition() {
    let fixture = Fixture::new();
    offloaded(&fixture).0.close().unwrap();
    let options = kseg_log::OpenOptions::new(kseg_io_backends::open("std").unwrap());
    let config = kseg_log::LogConfig { retention_bytes: 0, ..Default::default() };
    let log = kseg_log::Log::open_replica(
        fixture.path("data/events-0"),
        kseg_log::OpenOptions { config, ..options },
    )
    .unwrap();
    log.advance_high_watermark(log.log_end_offset());
    assert_eq!(log.delete_old_segments().unwrap().deleted, 0);
}

#[test]
fn a_segment_whose_object_was_removed_is_uploaded_again_first() {
    let fixture = Fixture::new();
    let store = fixture.attached();
    store.topic_with("events", small_segments()).unwrap();
    fill(&partition(&store, "events"), 3000);
    store.flush_archive().unwrap();
    let object = &fixture.objects("log")[0];
    std::fs::remove_file(object).unwrap();
    store.topic_with("events", TopicConfig::new().local_retention_bytes(0)).unwrap();
    wait_until(|| local_start(&store) > 1000);
    assert_records(partition(&store, "events").read_all().unwrap(), 0..3000);
}
