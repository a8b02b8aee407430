//! States that lack records of their source: records of progress, and uploads that have left out a partition.

use std::time::Duration;

use futures::executor::block_on;
use kseg_archive::object_store::ObjectStoreExt;
use kseg_io_backends::internal::env::{now, sleep};
use kseg_store::Store;

use crate::fixture::{Fixture, PART_BYTES, assert_records, fill, partition, small_segments};
use crate::isolation::{ends, first_id};
use crate::link::Refusal;
use crate::manifests::contents;
use crate::records::assert_has;
use crate::scratch::scratch;
use crate::server::Client;
use crate::simulation::simulate;

fn append(fixture: &Fixture, topics: &[&str], count: u64) {
    fixture.edit(|store| topics.iter().for_each(|name| fill(&partition(store, name), count)));
}

fn deny_first_topic(client: &Client) {
    client.state().link.refusal = Some(Refusal { method: "put", object: first_id(client), is_denied: true });
}

#[test]
fn a_record_of_progress_keeps_the_time_of_the_last_full_upload() {
    let (during, after, first, time) = simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        let archive = client.multipart_archive(PART_BYTES).grace_period(Duration::from_secs(3600));
        fixture.edit(|store| drop(store.topic_with("large", small_segments()).unwrap()));
        append(&fixture, &["large", "small"], 1);
        archive.push(fixture.path("data")).unwrap();
        let first = archive.contents().unwrap().updated;

        append(&fixture, &["new", "small"], 1);
        append(&fixture, &["large"], 3000);
        let (mut during, mut calls) = (None, 0);
        let observe = |_| {
            calls += 1;
            sleep(Duration::from_secs(20));
            if calls == 4 {
                during = Some((client.fork(), now()));
            }
        };
        archive.pusher(fixture.path("data")).unwrap().push(observe).unwrap();
        let (during, time) = during.unwrap();
        (during, client.fork(), first, time)
    });

    assert_eq!(during.archive().contents().unwrap().updated, first);
    let points = after.archive().contents().unwrap().restore_points;
    assert_eq!(Vec::from_iter(points.iter().map(|point| point.time)), [first]);
    let report = after.archive().restorer().as_of(time).run(scratch().path(), |_| {}).unwrap();
    assert_eq!(report.uploaded, first);
    assert!(report.is_complete);
    assert_has(report.warnings, "new-0: offsets 0 to 0 are left out");

    // A lost object of the progress must not take the records of the state with it.
    let topics = during.archive().contents().unwrap().topics;
    let stored = contents(&during);
    let upload = &stored["topics"][&topics[2].id]["logs"]["0"]["ahead"][0]["upload"];
    let folder = format!("{}-{:08x}", upload[0], upload[1].as_u64().unwrap());
    let name = during.names().into_iter().find(|name| name.contains(&folder)).unwrap();
    block_on(during.objects.delete(&name.into())).unwrap();

    let dir = scratch();
    during.archive().restorer().topic("small").partial(true).run(dir.path(), |_| {}).unwrap();
    assert_records(partition(&Store::open(dir.path()).unwrap(), "small").read_all().unwrap(), 0..1);
}

#[test]
fn the_last_complete_state_stays_while_a_partition_keeps_failing() {
    let (client, time) = simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        let store = fixture.plain();
        let [bad, good] = ["bad", "good"].map(|name| partition(&store, name));
        let archive = client.archive().grace_period(Duration::from_secs(120));
        let mut pusher = archive.pusher(fixture.path("data")).unwrap();
        let mut push = |log| {
            fill(log, 1);
            sleep(Duration::from_secs(1));
            pusher.push_intact(|_| {}).unwrap()
        };
        for _ in 0..3 {
            assert!(!push(&good).has_errors);
        }
        let time = archive.contents().unwrap().updated;

        deny_first_topic(&client);
        fill(&bad, 1);
        for _ in 0..130 {
            assert!(push(&good).has_errors);
        }
        let mut points = archive.contents().unwrap().restore_points;
        points.retain(|point| point.is_complete);
        assert_eq!(Vec::from_iter(points.iter().map(|point| point.time)), [time]);
        (client.fork(), time)
    });

    let report = client.archive().restorer().as_of(time).run(scratch().path(), |_| {}).unwrap();
    assert!(report.is_complete && report.warnings.is_empty());
    assert_eq!(report.topics[1].partitions[0].end_offset, 3);
}

#[test]
fn a_failing_partition_causes_no_commit_without_new_records() {
    let (fixture, client) = (Fixture::new(), Client::default());
    append(&fixture, &["bad", "good"], 1);
    let mut pusher = client.archive().pusher(fixture.path("data")).unwrap();
    pusher.push(|_| {}).unwrap();

    deny_first_topic(&client);
    append(&fixture, &["bad", "good"], 1);
    let report = pusher.push_intact(|_| {}).unwrap();
    assert_eq!((report.uploaded_segments, ends(&client)), (1, vec![1, 2]));

    let names = client.names();
    for _ in 0..3 {
        let report = pusher.push_intact(|_| {}).unwrap();
        assert_eq!((report.has_errors, report.uploaded_segments, report.uploaded_bytes), (true, 0, 0));
        assert_eq!(client.names(), names);
    }
}
