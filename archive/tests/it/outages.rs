//! Archives that are unreachable, hang, or are slow.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::PowerLoss;
use kseg_io_backends::internal::env::{Instant, sleep};
use kseg_store::{ErrorKind, Store};

use crate::fixture::{Fixture, PART_BYTES, assert_records, fill, partition, wait_until};
use crate::link::{Outages, Trigger};
use crate::sample::some;
use crate::server::{Client, Fault};
use crate::simulation::simulate;
use crate::stores::{add_segment, assert_exact, rolling, try_open, view, with_restored};

/// A bound for calls that wait for an unresponsive archive.
const BOUND: Duration = Duration::from_secs(11);

/// Exceeds the local and the total limit, and checks that all records stay on disk and count as pending.
fn write_during_outage(store: &Store, cause: &str) {
    store.topic_with("events", rolling().local_retention_bytes(1).retention_bytes(10_000)).unwrap();
    for _ in 0..10 {
        add_segment(store, "events").unwrap();
    }
    wait_until(|| store.stats().archive.unwrap().error.is_some());
    store.run_maintenance().unwrap();
    assert_records(partition(store, "events").read_all().unwrap(), 0..30);
    let stats = store.stats();
    let archive = stats.archive.unwrap();
    assert_eq!((stats.partitions[0].local_start_offset, archive.pending_records), (0, 30));
    assert!(archive.lag > Duration::ZERO && archive.error.as_ref().unwrap().contains(cause), "{archive:?}");
}

fn assert_catches_up(store: &Store, client: &Client) {
    wait_until(|| {
        let stats = store.stats();
        stats.partitions[0].local_start_offset >= 24 && stats.archive.unwrap().error.is_none()
    });
    store.flush_archive().unwrap();
    assert_eq!(view(store)["events"].offsets, 18..30);
    assert_eq!(with_restored(&client.other().archive(), view), view(store));
    assert_exact(client);
}

#[test]
fn a_store_works_while_its_archive_is_unreachable_and_catches_up() {
    simulate(0, || {
        let client = Client::default();
        client.inject(0, Fault::Kill);
        let store = try_open(Arc::new(PowerLoss::new()), &client).unwrap();
        write_during_outage(&store, "injected fault");
        assert_eq!(store.flush_archive().unwrap_err().kind(), ErrorKind::Archive);
        client.state().fault = None;
        assert_catches_up(&store, &client);
    });
}

#[test]
fn a_store_opens_works_and_closes_while_its_archive_hangs() {
    simulate(0, || {
        let (disk, client) = (Arc::new(PowerLoss::new()), Client::default());
        let (gate, start) = (client.gate.blocking_write(), Instant::now());
        let store = try_open(disk.clone(), &client).unwrap();
        assert!(start.elapsed() < BOUND);
        write_during_outage(&store, "no reply");
        let start = Instant::now();
        store.close().unwrap();
        assert!(start.elapsed() < BOUND);
        drop(gate);
        assert_catches_up(&try_open(disk, &client).unwrap(), &client);
    });
}

#[test]
fn maintenance_returns_when_the_archive_starts_to_hang() {
    simulate(0, || {
        let client = Client::default();
        let store = try_open(Arc::new(PowerLoss::new()), &client).unwrap();
        store.flush_archive().unwrap();
        let (gate, start) = (client.gate.blocking_write(), Instant::now());
        store.run_maintenance().unwrap();
        assert!(start.elapsed() < BOUND);
        write_during_outage(&store, "no reply");
        drop(gate);
        assert_catches_up(&store, &client);
    });
}

/// Returns a fixture whose closed store has five sealed segments and an active one.
fn six_segments() -> Fixture {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store.topic_with("events", rolling()).unwrap();
    for _ in 0..6 {
        add_segment(&store, "events").unwrap();
    }
    store.close().unwrap();
    fixture
}

#[test]
fn another_process_resumes_a_long_upload() {
    simulate(0, || {
        let (fixture, client, mut segments) = (six_segments(), Client::default(), 0);
        let killed = client.archive().pusher(fixture.path("data")).unwrap().push(|_| {
            segments += 1;
            match segments {
                // An upload records its stored segments after 15 seconds.
                4 => sleep(Duration::from_secs(15)),
                5 => client.inject(0, Fault::Kill),
                _ => {}
            }
        });
        killed.unwrap_err();
        let archive = client.other().archive();
        let errors =
            [archive.restore(fixture.path("target")).unwrap_err(), archive.verify(|_| {}).unwrap_err()];
        assert!(
            errors.iter().all(|error| error.to_string().contains("the first upload has not finished")),
            "{errors:?}"
        );
        assert_eq!(archive.push(fixture.path("data")).unwrap().uploaded_segments, 3);
        assert_exact(&client);
        assert_eq!(with_restored(&archive, view), view(&fixture.plain()));
    });
}

#[test]
fn a_failed_commit_does_not_repeat_the_sealed_segments() {
    let (fixture, client) = (six_segments(), Client::default());
    let requests = {
        let client = Client::default();
        client.archive().push(fixture.path("data")).unwrap();
        client.state().requests.clone()
    };
    client.inject(
        requests.iter().rposition(|one| one.starts_with("put") && one.ends_with(".json")).unwrap(),
        Fault::Fail,
    );
    let mut pusher = client.archive().pusher(fixture.path("data")).unwrap().retry_for(Duration::ZERO);
    pusher.push(|_| {}).unwrap_err();
    assert_eq!(pusher.push(|_| {}).unwrap().uploaded_segments, 1);
    assert_exact(&client);
    fill(&partition(&fixture.plain(), "events"), 1);
    pusher.push(|_| {}).unwrap();
    assert_eq!(with_restored(&client.archive(), view), view(&fixture.plain()));
}

/// Returns a fixture whose closed store has one segment of about 60 parts.
fn large_segment() -> Fixture {
    let fixture = Fixture::new();
    fixture.edit(|store| fill(&partition(store, "events"), 1000));
    fixture
}

#[test]
fn a_push_keeps_its_parts_across_short_outages() {
    let (_fixture, client) = simulate(0, || {
        let (fixture, client) = (large_segment(), Client::default());
        client.state().link.outages = Some(Outages::new(Trigger::Bytes(300_000), Duration::from_secs(20)));

        let report = client.multipart_archive(PART_BYTES).push(fixture.path("data")).unwrap();
        assert_eq!((client.count("start"), client.open_uploads(), report.warnings.len()), (1, 0, 0));
        assert!((3..).contains(&client.state().link.faults));
        assert!(client.state().link.sent_bytes < report.uploaded_bytes * 5 / 4);
        (fixture, client)
    });
    assert_exact(&client);
}

#[test]
fn a_push_outlasts_one_fault_at_any_request_after_the_first() {
    for fault in some(1, [Fault::Fail, Fault::LostReply]) {
        simulate(0, move || {
            let fixture = Fixture::new();
            fixture.edit(|store| fill(&partition(store, "events"), 40));
            for skip in 1.. {
                let client = Client::default();
                client.inject(skip, fault);
                let report = client.multipart_archive(PART_BYTES).push(fixture.path("data")).unwrap();
                let Some(request) = client.state().requests.get(skip).cloned() else {
                    return assert!(skip > 20);
                };

                // The reply to a start is the only source of the upload's id.
                let unknown = usize::from(fault == Fault::LostReply && request.starts_with("start"));
                assert_eq!((client.open_uploads(), report.warnings.len()), (unknown, 0), "{request}");
                assert_exact(&client);
            }
        });
    }
}

#[test]
fn a_push_fails_at_once_if_the_server_has_not_replied() {
    simulate(0, || {
        let (fixture, client) = (six_segments(), Client::default());
        let mut pusher = client.archive().pusher(fixture.path("data")).unwrap();
        pusher.push(|_| {}).unwrap();

        client.state().requests.clear();
        client.inject(0, Fault::Kill);
        pusher.push(|_| {}).unwrap_err();
        assert_eq!(client.count(""), 1);
    });
}

#[test]
fn a_push_gives_up_after_five_minutes_and_the_next_aborts_its_upload() {
    simulate(0, || {
        let (fixture, client) = (large_segment(), Client::default());
        client.inject(40, Fault::Kill);
        let started = Instant::now();
        client.multipart_archive(PART_BYTES).push(fixture.path("data")).unwrap_err();
        assert!((300..310).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
        assert_eq!(client.open_uploads(), 1);

        client.other().multipart_archive(PART_BYTES).push(fixture.path("data")).unwrap();
        assert_eq!(client.open_uploads(), 0);
        assert_exact(&client);
    });
}

#[test]
fn a_store_flushes_and_closes_in_time_during_a_patient_upload() {
    simulate(0, || {
        let client = Client::default();
        let builder = Store::builder().custom_backend(Arc::new(PowerLoss::new()));
        let store = builder.archive(client.multipart_archive(PART_BYTES)).open("/data").unwrap();
        store.flush_archive().unwrap();
        fill(&partition(&store, "events"), 200);

        client.inject(8, Fault::Kill);
        let started = Instant::now();
        assert_eq!(store.flush_archive().unwrap_err().kind(), ErrorKind::Archive);
        assert!(started.elapsed() < Duration::from_secs(36));
        assert!(store.stats().archive.unwrap().error.unwrap().contains("injected fault"));

        client.state().fault = None;
        store.flush_archive().unwrap();
        assert_eq!(client.count("start"), 1);

        fill(&partition(&store, "events"), 200);
        client.inject(8, Fault::Kill);
        let started = Instant::now();
        store.close().unwrap();
        assert!(started.elapsed() < BOUND);
    });
}

#[test]
fn closing_a_store_aborts_the_upload_that_it_cuts_short() {
    simulate(0, || {
        let client = Client::default();
        let builder = Store::builder().custom_backend(Arc::new(PowerLoss::new()));
        let store = builder.archive(client.multipart_archive(PART_BYTES)).open("/data").unwrap();
        store.flush_archive().unwrap();
        client.state().link.bytes_per_second = Some(10_000);
        fill(&partition(&store, "events"), 1000);

        store.close().unwrap();
        assert_eq!((client.count("start"), client.count("complete"), client.open_uploads()), (1, 0, 0));
    });
}
