//! The requests and the bytes that uploads take, and servers that refuse some requests.

use std::time::{Duration, SystemTime};

use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, MIB, assert_records, fill, partition, small_segments, value, wait_until};
use crate::records::{add_keys, assert_has, records, restore};
use crate::sample::some;
use crate::scratch::scratch;
use crate::server::Client;
use crate::stores::{assert_exact, rolling};

fn open(dir: &std::path::Path, client: &Client) -> Store {
    let store =
        Store::builder().maintenance_interval(Duration::MAX).archive(client.archive()).open(dir).unwrap();
    store.flush_archive().unwrap();
    store
}

#[test]
fn an_upload_takes_one_request_for_each_partition_and_eight_more() {
    let (client, dir) = (Client::default(), scratch());
    let store = Store::builder().archive(client.default_archive()).open(dir.path()).unwrap();
    let partitions = store.topic_with("events", rolling().partitions(20)).unwrap().partitions();
    store.flush_archive().unwrap();
    partitions.iter().for_each(|one| fill(one, 1));
    for expected in [28, 1] {
        client.state().requests.clear();
        store.flush_archive().unwrap();
        assert_eq!(client.count(""), expected, "{:#?}", client.state().requests);
    }
}

#[test]
fn offloading_one_partition_does_not_upload_the_quiet_ones() {
    let (client, dir) = (Client::default(), scratch());
    let store = open(&dir.path().join("data"), &client);
    store.topic_with("events", small_segments().local_retention_bytes(MIB)).unwrap();
    let (events, quiet) =
        (partition(&store, "events"), store.topic_with("quiet", rolling().partitions(20)).unwrap());
    fill(&events, 10);
    store.flush_archive().unwrap();
    quiet.partitions().iter().for_each(|one| fill(one, 1));
    (0..399).for_each(|_| fill(&events, 10));
    wait_until(|| store.stats().partitions.iter().any(|one| one.local_start_offset > 1500));
    let id = &client.other().archive().contents().unwrap().topics[1].id;
    assert_eq!(client.count(&format!("put topics/{id}")), 0);
    assert_records(events.read_all().unwrap(), 0..4000);

    // After a lost disk, the last full upload is restored, and that store continues the archive.
    let lost = client.fork();
    let report = lost.archive().restore(dir.path().join("restored")).unwrap();
    assert_has(report.warnings, "events-0: offsets 10 to");
    let restored = open(&dir.path().join("restored"), &lost);
    assert_records(partition(&restored, "events").read_all().unwrap(), 0..10);
    assert_exact(&lost);

    // After a crash, the next writer finds the offloaded records.
    let crashed = client.fork();
    store.close().unwrap();
    assert_records(
        partition(&open(&dir.path().join("data"), &crashed), "events").read_all().unwrap(),
        0..4000,
    );
    for client in [client, crashed] {
        assert_eq!(restore(client.archive().restorer()).unwrap().0["events"].len(), 4000);
        assert_exact(&client);
    }
}

#[test]
fn small_segments_are_merged_within_a_quarter_of_the_retention() {
    let retention = 1000 * 86_400;
    // With the shorter step, all records are within a quarter of the retention.
    for (step, segments) in some(1, [(2000, 1..33), (retention / 110, 4..33)]) {
        let (client, dir) = (Client::default(), scratch());
        let store = open(dir.path(), &client);
        let config = rolling().local_retention_bytes(0).retention(Duration::from_secs(retention));
        let events = store.topic_with("events", config).unwrap();
        for offset in 0..100 {
            events
                .append(
                    Record::new(value(offset))
                        .timestamp(SystemTime::now() - Duration::from_secs((100 - offset) * step)),
                )
                .unwrap()
                .wait()
                .unwrap();
            if offset % 10 == 9 {
                store.flush_archive().unwrap();
            }
        }
        let archived = client.other().archive().contents().unwrap().topics[0].partitions[0].segments;
        assert!(segments.contains(&archived), "{archived} segments");
        assert_records(partition(&store, "events").read_all().unwrap(), 0..100);
        assert_eq!(restore(client.other().archive().restorer()).unwrap().0, records(&store));
        assert_exact(&client);
    }
}

#[test]
fn a_conflict_of_a_conditional_put_is_repeated() {
    let (fixture, client) = (Fixture::new(), Client::default());
    fixture.change(|store| add_keys(store, "events", 0..3));
    let mut pusher = client.archive().divide_waits(100).pusher(fixture.path("data")).unwrap();
    for conflicts in [3, 100, 0, 3] {
        fixture.change(|store| add_keys(store, "events", 0..3));
        client.state().conflicts = conflicts;
        match pusher.push(|_| {}) {
            Err(kseg_archive::Error::Request { .. }) if conflicts == 100 => {}
            result => assert_eq!(result.unwrap().warnings, [""; 0]),
        }
    }
    assert_eq!(restore(client.archive().restorer()).unwrap().0, fixture.change(records));
}

#[test]
fn without_the_permission_to_delete_no_record_is_stored_twice() {
    let (fixture, client) = (Fixture::new(), Client::default());
    client.state().denies_deletion = true;
    let store = fixture.plain();
    store.topic_with("events", TopicConfig::new()).unwrap();
    let mut uploaded = 0;
    for count in [10, 10, 10, 0, 0] {
        fill(&partition(&store, "events"), count);
        let puts = client.count("put topics") + client.names().len();
        let report = client.archive().pusher(fixture.path("data")).unwrap().push_intact(|_| {}).unwrap();
        assert!(
            report.has_errors && (count > 0 || client.count("put topics") + client.names().len() == puts)
        );
        assert_has(report.warnings, "check the permission to delete");
        uploaded += report.uploaded_bytes;
    }
    assert_eq!(uploaded, store.stats().partitions[0].bytes);
    assert_has(client.archive().expire_history(), "403");
    assert_eq!(restore(client.archive().restorer()).unwrap().0, records(&store));
    client.other().archive().push(fixture.path("data")).unwrap();
    assert_exact(&client);
}
