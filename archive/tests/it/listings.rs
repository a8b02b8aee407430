//! Servers whose listings lack new objects for a while.

use std::time::Duration;

use kseg_archive::Error;
use kseg_io_backends::internal::env::sleep;

use crate::fixture::{Fixture, fill, partition};
use crate::records::assert_has;
use crate::scratch::scratch;
use crate::server::Client;
use crate::simulation::simulate;
use crate::stores::{assert_exact, copy, open, uploaded};

const LAG: Duration = Duration::from_secs(20);

fn lagging(client: Client) -> Client {
    client.state().link.listing_lag = LAG;
    client
}

#[test]
fn one_writer_continues_in_the_same_process_and_in_a_new_one() {
    for grace in [Duration::ZERO, Duration::from_secs(3600)] {
        simulate(0, move || {
            let (fixture, client) = (Fixture::new(), lagging(Client::default()));
            let append = || fixture.edit(|store| fill(&partition(store, "events"), 100));
            append();
            for _ in 0..3 {
                let mut pusher = client.archive().grace_period(grace).pusher(fixture.path("data")).unwrap();
                for _ in 0..3 {
                    append();
                    let report = pusher.push(|_| {}).unwrap();
                    assert_eq!((report.uploaded_segments, report.warnings), (1, Vec::new()));
                }
            }

            let archive = client.other().archive();
            assert_eq!(archive.contents().unwrap().topics[0].partitions[0].end_offset, 1000);
            archive.expire_history().unwrap();
            assert_exact(&client);
        });
    }
}

#[test]
fn a_second_writer_is_detected_and_removes_nothing() {
    // With two uploads, the rival frees the name of the manifest that the first writer is about to write.
    for (uploads, has_committed) in [(1, false), (2, false), (1, true), (2, true), (3, true)] {
        simulate(0, move || {
            let (disk, base) = uploaded();
            let clients = [lagging(base.other()), lagging(base.other())];
            let (loser_disk, mut rival_disk) = (copy(&disk), copy(&disk));
            let loser = open(&loser_disk, &clients[0]);
            if has_committed {
                fill(&partition(&loser, "events"), 1);
                loser.flush_archive().unwrap();
                rival_disk = copy(&loser_disk);
            }
            sleep(LAG);

            let rival = open(&rival_disk, &clients[1]);
            for _ in 0..uploads {
                fill(&partition(&rival, "events"), 3);
                rival.flush_archive().unwrap();
            }
            let before = base.names();
            fill(&partition(&loser, "events"), 5);
            assert_has(loser.flush_archive(), "another writer");
            assert!(base.names().is_superset(&before));

            fill(&partition(&rival, "events"), 3);
            rival.flush_archive().unwrap();
            assert_eq!(base.archive().verify(|_| {}).unwrap().problems.len(), 0);
        });
    }
}

#[test]
fn a_reader_reports_no_loss_for_objects_that_are_not_listed_yet() {
    let (fixture, client) = (Fixture::new(), Client::default());
    fixture.edit(|store| fill(&partition(store, "events"), 10));
    client.default_archive().push(fixture.path("data")).unwrap();

    // A copy of the objects has no times, so its listings lack only what is stored later.
    let (reader, dir) = (client.fork(), scratch());
    fixture.edit(|store| fill(&partition(store, "events"), 10));
    reader.other().default_archive().push(fixture.path("data")).unwrap();
    reader.state().link.listing_lag = Duration::MAX;

    let report = reader.archive().restore(dir.path()).unwrap();
    assert_eq!((report.topics[0].partitions[0].end_offset, report.warnings), (20, Vec::new()));
    let report = reader.archive().verify(|_| {}).unwrap();
    assert!(report.problems.is_empty() && report.warnings.is_empty(), "{report:?}");
}

#[test]
fn listings_that_never_catch_up_are_named_as_the_cause() {
    simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        fixture.edit(|store| fill(&partition(store, "events"), 1));
        client.state().link.listing_lag = Duration::MAX;

        let result = client.archive().push(fixture.path("data"));
        assert!(matches!(result, Err(Error::Request { .. })), "{result:?}");
        assert_has(result, "listings still lack an object");
        assert!(client.names().is_empty());
    });
}

#[test]
fn a_reader_waits_for_a_listing_that_shows_only_deleted_manifests() {
    simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        let push = || {
            fixture.edit(|store| fill(&partition(store, "events"), 1));
            client.archive().push(fixture.path("data")).unwrap();
        };
        push();
        let stale = client.fork().objects;
        push();

        client.state().stale_listings = vec![stale; 5];
        assert_eq!(client.archive().contents().unwrap().topics[0].partitions[0].end_offset, 2);
    });
}
