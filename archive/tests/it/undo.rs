//! Directories that have more or fewer records than their archive on purpose.

use std::fs;

use kseg_store::{Store, TopicConfig};

use crate::fixture::{Fixture, partition};
use crate::records::{Records, add_keys, assert_has, moment, records, remove_segment, roll_and_maintain};
use crate::sample::some;

fn compact(store: &Store) {
    store
        .topic_with("events", TopicConfig::new().compacted(true).set("min.cleanable.dirty.ratio", 0))
        .unwrap();
    roll_and_maintain(store, "events");
}

const MISTAKES: [fn(&Store); 4] = [
    |store| partition(store, "events").delete_before(10).unwrap(),
    |store| partition(store, "events").delete_before(15).unwrap(),
    |store| {
        store.topic_with("events", TopicConfig::new().retention_bytes(500)).unwrap();
        store.run_maintenance().unwrap();
    },
    compact,
];

fn five_segments() -> Fixture {
    let fixture = Fixture::with_history();
    fixture.change(|store| (10..15).for_each(|key| add_keys(store, "events", [0, 1, key])));
    fixture.push();
    fixture
}

/// Uploads `mistake`, and replaces `data` with the state before it. Returns the records of that state.
fn undo(fixture: &Fixture, mistake: fn(&Store)) -> Records {
    let (before, time) = (fixture.archived(), moment());
    fixture.change(mistake);
    fixture.push();
    assert_ne!(fixture.archived(), before);
    fs::rename(fixture.path("data"), fixture.path("old")).unwrap();
    fixture.archive.restorer().as_of(time).run(fixture.path("data"), |_| {}).unwrap();
    before
}

#[test]
fn recovered_records_are_uploaded_again_once() {
    for (mistake, force) in
        some(1, MISTAKES.into_iter().flat_map(|mistake| [(mistake, false), (mistake, true)]))
    {
        let fixture = five_segments();
        let before = undo(&fixture, mistake);
        let report = fixture.archive.pusher(fixture.path("data")).unwrap().force(force).push(|_| {}).unwrap();
        assert_has(report.warnings, "they are uploaded again");
        assert_eq!(fixture.archived(), before);
        assert_eq!(fixture.push(), kseg_archive::PushReport::default());
        // The cleaner of another restore does not take the records for compacted.
        let restored = fixture.restored();
        compact(&restored);
        assert_eq!(records(&restored)["events"].len(), 7);
    }
}

#[test]
fn recovered_records_are_archived_before_they_are_offloaded() {
    for mistake in some(1, MISTAKES) {
        let fixture = five_segments();
        let before = undo(&fixture, mistake);
        let store = fixture.attached();
        store.topic_with("events", TopicConfig::new().local_retention_bytes(0)).unwrap();
        store.flush_archive().unwrap();
        fixture.archive.expire_history().unwrap();
        assert!(store.stats().partitions[0].local_start_offset >= 12);
        assert_eq!((records(&store), fixture.archived()), (before.clone(), before));
    }
}

#[test]
fn recovered_records_that_cannot_be_archived_are_not_offloaded() {
    let fixture = five_segments();
    undo(&fixture, compact);
    // The compacted object has the only copy of this segment's records.
    remove_segment(&fixture.segments("events")[3]);
    fixture.remove_seal();
    let (archived, kept) = (fixture.archived(), fixture.segments("events"));
    let store = fixture.attached();
    store.topic_with("events", TopicConfig::new().local_retention_bytes(0)).unwrap();
    assert_has(store.flush_archive(), "are not archived");
    assert!(fixture.segments("events").starts_with(&kept));
    assert_eq!(fixture.archived(), archived);
}

#[test]
fn expired_records_that_are_still_on_disk_are_not_uploaded_again() {
    let fixture = five_segments();
    fixture
        .change(|store| store.topic_with("events", TopicConfig::new().retention_bytes(500)).map(drop))
        .unwrap();
    (0..2).for_each(|_| assert_eq!(fixture.push().uploaded_segments, 0));
    // Maintenance would roll the last segment, which changes the objects.
    let builder = kseg_store::Store::builder().maintenance_interval(std::time::Duration::MAX);
    let objects = fixture.objects("log");
    let store = builder.archive(fixture.archive.clone()).open(fixture.path("data")).unwrap();
    (0..3).for_each(|_| store.flush_archive().unwrap());
    assert!(partition(&store, "events").start_offset() > 0);
    store.close().unwrap();
    assert_eq!((fixture.push().uploaded_segments, fixture.objects("log")), (0, objects));
}

#[test]
fn a_forced_push_follows_a_trim_and_keeps_offloaded_records() {
    let force = |fixture: &Fixture| {
        fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {}).unwrap()
    };
    let fixture = five_segments();
    fixture.segments("events")[..2].iter().for_each(|segment| remove_segment(segment));
    fixture.remove_seal();
    fixture.push();
    assert_eq!(fixture.archived()["events"].len(), 15);
    assert_has(force(&fixture).warnings, "events-0: removed offsets 0 to 5");
    assert!(fixture.archived()["events"].keys().copied().eq(6..15));

    let store = fixture.attached();
    store.topic_with("events", TopicConfig::new().local_retention_bytes(0)).unwrap();
    store.flush_archive().unwrap();
    assert!(store.stats().partitions[0].local_start_offset >= 12);
    store.close().unwrap();
    assert_eq!(force(&fixture).warnings, [""; 0]);
    assert!(fixture.archived()["events"].keys().copied().eq(6..15));
}
