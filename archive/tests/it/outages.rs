//! Archives that are unreachable, hang, or are slow.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::PowerLoss;
use kseg_io_backends::env::{Instant, sleep};
use kseg_store::{ErrorKind, Store};

use crate::fixture::{Fixture, assert_records, fill, partition, wait_until};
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
                // An upload records its progress every 15 seconds.
                3 => sleep(Duration::from_secs(15)),
                4 => client.inject(0, Fault::Kill),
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
    let mut pusher = client.archive().pusher(fixture.path("data")).unwrap();
    pusher.push(|_| {}).unwrap_err();
    assert_eq!(pusher.push(|_| {}).unwrap().uploaded_segments, 1);
    assert_exact(&client);
    fill(&partition(&fixture.plain(), "events"), 1);
    pusher.push(|_| {}).unwrap();
    assert_eq!(with_restored(&client.archive(), view), view(&fixture.plain()));
}
