//! Requests of a push that fail, hang or lose their upload.

use std::time::Duration;

use futures::executor::block_on;
use kseg_archive::object_store::ObjectStoreExt;
use kseg_io_backends::internal::env::{Instant, sleep, spawn};
use kseg_store::Store;

use crate::fixture::{Fixture, MIB, PART_BYTES, fill, partition, small_segments};
use crate::isolation::{ends, first_id};
use crate::link::Refusal;
use crate::records::{add_keys, assert_has};
use crate::server::Client;
use crate::simulation::simulate;
use crate::stores::{add_segment, assert_exact, rolling};

/// Pushes the topics `table` and `users`. Then appends to both, and compacts away the archived records of `table`.
fn compacted() -> (Fixture, Client) {
    let (fixture, client) = (Fixture::new(), Client::default());
    let append = |store: &Store, keys| {
        add_keys(store, "table", keys);
        fill(&partition(store, "users"), 1);
    };
    fixture.change(|store| append(store, 0..3));
    client.archive().push(fixture.path("data")).unwrap();
    fixture.change(|store| {
        append(store, 0..3);
        add_keys(store, "table", 3..4);
        store.run_maintenance().unwrap();
    });
    (fixture, client)
}

fn id_of(client: &Client, name: &str) -> String {
    let topics = client.other().archive().contents().unwrap().topics;
    topics.into_iter().find(|topic| topic.name == name).unwrap().id
}

fn delete_objects(client: &Client, topic_id: &str) {
    for name in client.names().into_iter().filter(|name| name.contains(topic_id)) {
        block_on(client.objects.delete(&name.into())).unwrap();
    }
}

/// Fails the reads of the topic `id` for four seconds during a push, which must succeed without a warning.
fn assert_outlasts_reads(fixture: &Fixture, client: &Client, id: String) {
    client.state().link.refusal = Some(Refusal { method: "get", object: id, is_denied: false });
    let server = client.clone();
    let recovery = spawn("recovery", move || {
        sleep(Duration::from_secs(4));
        server.state().link.refusal = None;
    });

    assert_eq!(client.archive().push(fixture.path("data")).unwrap().warnings, [""; 0]);
    recovery.unwrap().join().unwrap();
    assert!(client.state().link.faults > 1);
    assert_exact(client);
}

#[test]
fn a_short_outage_of_reads_does_not_end_a_push_after_compaction() {
    let (fixture, client) = compacted();
    let client = client.fork();
    simulate(0, move || assert_outlasts_reads(&fixture, &client, id_of(&client, "table")));
}

#[test]
fn a_short_outage_of_reads_does_not_prevent_a_merge() {
    simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        let append = |count| {
            fixture.edit(|store| {
                store.topic_with("events", rolling().set("retention.ms", -1)).unwrap();
                (0..count).for_each(|_| _ = add_segment(store, "events").unwrap());
            })
        };
        append(20);
        client.archive().push(fixture.path("data")).unwrap();
        append(20);

        assert_outlasts_reads(&fixture, &client, first_id(&client));
        assert!(client.archive().contents().unwrap().topics[0].partitions[0].segments < 5);
    });
}

#[test]
fn a_topic_whose_reads_keep_failing_is_left_out() {
    // The reads of a lost object are those of the audit, for which a denial means that it is missing.
    for (is_lost, is_denied) in [(false, true), (false, false), (true, false)] {
        let (fixture, client) = compacted();
        let id = id_of(&client, "table");
        if is_lost {
            delete_objects(&client, &id);
        }

        let client = client.fork();
        simulate(0, move || {
            client.state().link.refusal = Some(Refusal { method: "get", object: id, is_denied });
            let started = Instant::now();
            let report = client.archive().pusher(fixture.path("data")).unwrap().push_intact(|_| {}).unwrap();
            assert_has(report.warnings, "table-0 was not uploaded");
            assert!(started.elapsed() < Duration::from_secs(30));
            assert!(ends(&client).ends_with(&[3, 2]), "{:?}", ends(&client));
        });
    }
}

#[test]
fn a_lost_object_that_compaction_replaces_is_not_reported() {
    let (fixture, client) = compacted();
    delete_objects(&client, &id_of(&client, "table"));

    assert_eq!(client.archive().push(fixture.path("data")).unwrap().warnings, [""; 0]);
    assert_exact(&client);
}

/// Returns a directory with new records in `count` topics whose requests fail after `stall`, and in a last, healthy one.
fn stalled(count: usize, records: u64, stall: Duration) -> (Fixture, Client) {
    let (fixture, client) = (Fixture::new(), Client::default());
    let names = Vec::from_iter((0..count).map(|index| format!("bad{index}")));
    fixture.edit(|store| names.iter().for_each(|name| drop(partition(store, name))));
    fixture.edit(|store| drop(partition(store, "good")));
    client.archive().push(fixture.path("data")).unwrap();

    fixture.edit(|store| {
        names.iter().for_each(|name| fill(&partition(store, name), records));
        fill(&partition(store, "good"), 1);
    });
    client.state().link.stalls = names.iter().map(|name| (id_of(&client, name), stall)).collect();
    (fixture, client)
}

#[test]
fn failing_and_hanging_topics_share_one_wait() {
    for (count, stall) in [(6, 0), (40, 0), (6, 400)] {
        simulate(0, move || {
            let (fixture, client) = stalled(count, 1, Duration::from_secs(stall));
            let mut pusher = client.archive().pusher(fixture.path("data")).unwrap();

            // The second push knows the failing topics.
            for (end, limit) in [(1, 45), (2, 15)] {
                let started = Instant::now();
                pusher.push(|_| {}).unwrap_err();
                let time = started.elapsed();
                assert!(time < Duration::from_secs(limit), "{count} topics, {stall} s: {time:?}");
                assert_eq!(ends(&client)[count], end);
                fixture.edit(|store| fill(&partition(store, "good"), 1));
            }
            sleep(Duration::from_secs(stall));
        });
    }
}

#[test]
fn a_large_request_that_hangs_does_not_delay_the_record_of_progress() {
    simulate(0, || {
        let (fixture, client) = stalled(1, 500, Duration::from_secs(60));
        let reader = client.other();
        let check = spawn("reader", move || {
            sleep(Duration::from_secs(20));
            let id = kseg_format::TopicPartition::new("good", 0);
            assert_eq!(
                kseg_archive::internal::Cursor::open(&reader.archive(), id).unwrap().range().end.get(),
                1
            );
        });

        let started = Instant::now();
        client.archive().push(fixture.path("data")).unwrap_err();
        assert!(started.elapsed() < Duration::from_secs(125));
        assert_eq!(ends(&client), [0, 1]);
        check.unwrap().join().unwrap();
    });
}

#[test]
fn a_backlog_drains_over_a_link_that_breaks_every_eight_seconds() {
    let fixture = Fixture::new();
    fixture.edit(|store| {
        store.topic_with("large", small_segments().segment_bytes(64 * MIB)).unwrap();
        (0..40).for_each(|_| fill(&partition(store, "large"), 500));
    });

    simulate(0, move || {
        let client = Client::default();
        let archive =
            kseg_archive::Archive::with_multipart_store("memory", std::sync::Arc::new(client.clone()));
        client.state().link.bytes_per_second = Some(1_000_000);
        client.state().link.breaks = Some((Instant::now(), Duration::from_secs(8)));

        // The link cannot carry twice the backlog in this time.
        let started = Instant::now();
        archive.unwrap().push(fixture.path("data")).unwrap();
        assert!(started.elapsed() < Duration::from_secs(45), "{:?}", started.elapsed());
        client.state().link.breaks = None;
        assert_eq!((ends(&client), client.open_uploads()), (vec![20_000], 0));
    });
}

/// Returns a directory with a segment of several parts.
fn large() -> (Fixture, Client) {
    let fixture = Fixture::new();
    fixture.edit(|store| fill(&partition(store, "large"), 100));
    (fixture, Client::default())
}

#[test]
fn a_segment_starts_again_if_the_server_has_lost_its_upload() {
    for (request, skip) in [("part", 0), ("part", 1), ("part", 3), ("complete", 0)] {
        let (fixture, client) = large();
        let server = client.clone();
        client.interleave_among(request, skip, move || server.lose_uploads());

        let report = client.multipart_archive(PART_BYTES).push(fixture.path("data")).unwrap();
        let stored = client.archive().contents().unwrap().topics[0].partitions[0].bytes;
        assert_eq!((report.uploaded_segments, report.uploaded_bytes), (1, stored));
        assert_eq!((ends(&client), client.count("start")), (vec![100], 2));
        assert_exact(&client);
    }
}

#[test]
fn a_cancelled_push_aborts_its_multipart_uploads() {
    let (fixture, client) = large();
    let mut pusher = client.multipart_archive(PART_BYTES).pusher(fixture.path("data")).unwrap();
    client.interleave_among("part", 0, pusher.cancel());

    assert_has(pusher.push(|_| {}), "cancelled");
    assert_eq!((client.count("start"), client.open_uploads()), (1, 0));
}
