//! Manifests that are lost, damaged, or replaced by those of another archive.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kseg_archive::internal::Cursor;
use kseg_format::TopicPartition;
use kseg_store::Store;

use crate::fixture::{Fixture, MIB, assert_records, files, fill, partition, small_segments};
use crate::records::{add_keys, assert_has, moment, records, restore};
use crate::sample::{points, some};
use crate::server::{Client, Fault};

/// Returns the newest manifest and its copy.
fn newest(fixture: &Fixture) -> [PathBuf; 2] {
    let mut all = files(&fixture.path("bucket/manifests"));
    [all.pop().unwrap(), all.pop().unwrap()]
}

fn offloaded(fixture: &Fixture, count: u64) -> Store {
    let store = fixture.attached();
    store.topic_with("events", small_segments().local_retention_bytes(MIB)).unwrap();
    fill(&partition(&store, "events"), count);
    store.flush_archive().unwrap();
    store
}

#[test]
fn the_copy_stands_in_for_a_manifest_with_any_damaged_byte() {
    let fixture = Fixture::new();
    fixture.change(|store| add_keys(store, "events", 0..3));
    fixture.push();
    let ([manifest, _], topics) = (newest(&fixture), fixture.archive.contents().unwrap().topics);
    let original = fs::read(&manifest).unwrap();
    for position in points(0..original.len() as u64, 8) {
        let mut bytes = original.clone();
        bytes[position as usize] ^= 1;
        fs::write(&manifest, bytes).unwrap();
        let contents = fixture.archive.contents().unwrap();
        assert_eq!(contents.topics, topics);
        assert_has(contents.warnings, "using its copy");
    }
    assert_has(fixture.archive.verify(|_| {}).unwrap().problems, &manifest.display().to_string());
    assert_has(fixture.push().warnings, "using its copy");
    assert_eq!(fs::read(&manifest).unwrap(), original);
}

#[test]
fn a_manifest_of_a_later_version_is_not_skipped() {
    let fixture = Fixture::with_history();
    fixture.change(|store| add_keys(store, "events", 0..3));
    fixture.push();
    fs::write(
        fixture.path(&format!("bucket/manifests/{:020}.json", 9)),
        r#"{"version":3,"crc32c":0,"contents":{}}"#,
    )
    .unwrap();
    assert_has(fixture.archive.contents(), "upgrade kseg");
    assert_has(fixture.archive.push(fixture.path("data")), "upgrade kseg");
}

#[test]
fn without_both_copies_readers_fail_and_newer_objects_stay() {
    let losses: [fn(&PathBuf); 2] =
        [|path| fs::write(path, "damaged").unwrap(), |path| fs::remove_file(path).unwrap()];
    for lose in losses {
        let fixture = Fixture::with_history();
        let states = [0, 1].map(|_| {
            fixture.change(|store| add_keys(store, "events", 0..3));
            fixture.push();
            fixture.change(records)
        });
        let objects = fixture.objects("log");
        newest(&fixture).iter().for_each(lose);

        assert_loss_is_reported(&fixture);
        let (restored, report) = restore(fixture.archive.restorer().partial(true)).unwrap();
        assert_eq!((&restored, report.is_complete), (&states[0], false));
        assert_has(report.warnings, "using the earlier manifest");

        for _ in 0..2 {
            fixture.push();
            assert_eq!(fixture.archived(), states[1]);
            assert!(objects.iter().all(|object| object.exists()));
        }
        fixture.archive.expire_history().unwrap();
        assert_eq!(files(&fixture.path("bucket")).len(), fixture.archive.verify(|_| {}).unwrap().objects + 3);
    }
}

fn assert_loss_is_reported(fixture: &Fixture) {
    let archive = &fixture.archive;
    assert_has(restore(archive.restorer()).unwrap_err(), "no usable manifest");
    assert_has(restore(archive.restorer().as_of(moment())).unwrap_err(), "no usable manifest");
    assert_has(Cursor::open(archive, TopicPartition::new("events", 0)).unwrap_err(), "no usable manifest");
    assert_has(archive.verify(|_| {}).unwrap().problems, "/manifests/");
    assert_has(archive.expire_history().unwrap_err(), "upload first");
    assert!(archive.contents().unwrap().is_outdated);
}

#[test]
fn the_loss_of_uploads_that_stored_no_object_is_reported() {
    let fixture = Fixture::with_history();
    fixture.change(|store| add_keys(store, "events", 0..3));
    fixture.push();
    let (first, first_time) = (fixture.change(records), moment());
    fixture.change(|store| add_keys(store, "events", 0..3));
    fixture.push();

    let kept = files(&fixture.path("bucket/manifests"));
    for start in [1, 2] {
        fixture.change(|store| partition(store, "events").delete_before(start).unwrap());
        assert_eq!(fixture.push().uploaded_segments, 0);
    }
    for path in files(&fixture.path("bucket/manifests")).iter().filter(|path| !kept.contains(path)) {
        fs::remove_file(path).unwrap();
    }

    assert_loss_is_reported(&fixture);
    assert_eq!(restore(fixture.archive.restorer().as_of(first_time)).unwrap().0, first);
}

#[test]
fn a_push_that_is_killed_at_any_request_leaves_a_whole_state() {
    let (fixture, base) = (Fixture::new(), Client::default());
    fixture.change(|store| add_keys(store, "events", 0..3));
    base.default_archive().push(fixture.path("data")).unwrap();
    let previous = fixture.change(records);
    fixture.change(|store| add_keys(store, "events", 0..3));
    let next = fixture.change(records);
    let undisturbed = base.fork();
    undisturbed.default_archive().push(fixture.path("data")).unwrap();

    for request in points(0..undisturbed.count("") as u64, 4) {
        let client = base.fork();
        client.inject(request as usize, Fault::Kill);
        let pusher = client.default_archive().pusher(fixture.path("data")).unwrap();
        pusher.retry_for(Duration::ZERO).push(|_| {}).unwrap_err();

        let client = client.other();
        let (restored, report) = restore(client.default_archive().restorer()).unwrap();
        let expected = if client.manifest() == base.manifest() { &previous } else { &next };
        assert_eq!((&restored, report.is_complete), (expected, true), "request {request}");

        // This push may have nothing to upload, and still has to leave the receipt.
        client.default_archive().push(fixture.path("data")).unwrap();
        client.lose_newest_manifest();
        assert_has(restore(client.default_archive().restorer()).unwrap_err(), "no usable manifest");
    }
}

#[test]
fn an_archive_without_receipts_restores_and_warns_of_later_objects() {
    let fixture = Fixture::with_history();
    for _ in 0..2 {
        fixture.change(|store| add_keys(store, "events", 0..3));
        fixture.push();
    }
    fs::remove_dir_all(fixture.path("bucket/files/receipts")).unwrap();
    let (restored, report) = restore(fixture.archive.restorer()).unwrap();
    assert_eq!((restored, report.is_complete, report.warnings), (fixture.change(records), true, Vec::new()));

    newest(&fixture).iter().for_each(|path| fs::remove_file(path).unwrap());
    assert_has(fixture.archive.verify(|_| {}).unwrap().warnings, "its manifest was deleted");
    assert_has(restore(fixture.archive.restorer()).unwrap().1.warnings, "its manifest was deleted");
    fixture.push();
    assert_eq!(fixture.archive.verify(|_| {}).unwrap().warnings, [""; 0]);
}

#[test]
fn offloaded_records_survive_the_loss_of_manifests() {
    for new in some(1, [Fixture::new, Fixture::with_history]) {
        for (is_running, count) in some(1, [(false, 1), (true, 1), (true, 2), (true, usize::MAX)]) {
            let fixture = new();
            let store = Some(offloaded(&fixture, 3000)).filter(|_| is_running);
            files(&fixture.path("bucket/manifests"))
                .iter()
                .rev()
                .take(count)
                .for_each(|path| fs::remove_file(path).unwrap());
            store.inspect(|store| store.flush_archive().unwrap());
            assert_records(partition(&fixture.attached(), "events").read_all().unwrap(), 0..3000);
            assert!(fixture.archive.verify(|_| {}).unwrap().problems.is_empty());
        }
    }
}

#[test]
fn an_idle_writer_does_not_take_over_a_prefix_that_was_used_again() {
    // The other archive's sequence number is lower, equal or higher.
    for uploads in 0..5 {
        let fixture = Fixture::with_history();
        let old = offloaded(&fixture, 1);
        fill(&partition(&old, "events"), 1);
        old.flush_archive().unwrap();
        fs::remove_dir_all(fixture.path("bucket")).unwrap();
        assert_has(old.flush_archive(), "the manifest is missing");
        let new = Store::builder().archive(fixture.archive.clone()).open(fixture.path("new")).unwrap();
        for _ in 0..uploads {
            fill(&partition(&new, "events"), 1);
            new.flush_archive().unwrap();
        }
        new.close().unwrap();
        let before = files(&fixture.path("bucket"));
        fill(&partition(&old, "events"), 1);
        assert_has(old.flush_archive(), "the prefix now holds another archive");
        assert_eq!(files(&fixture.path("bucket")), before);
    }
}
