//! Uploading a directory from outside, and restoring it.

use std::fs;

use kseg_archive::{Archive, Error};
use kseg_store::{Durability, Record, Store, TopicConfig};

use crate::fixture::{Fixture, MIB, assert_records, files, fill, partition, small_segments, time};
use crate::sample::{size, some};

/// Returns an archive of a closed store whose topic has 3,500 records in four segments.
fn pushed() -> Fixture {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store.topic_with("events", small_segments()).unwrap();
    fill(&partition(&store, "events"), 3500);
    partition(&store, "events").save_position("billing", 3000).unwrap();
    store.close().unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    fixture
}

fn local_segments(fixture: &Fixture) -> Vec<std::path::PathBuf> {
    files(&fixture.path("data/events-0"))
        .into_iter()
        .filter(|path| path.extension().is_some_and(|ext| ext == "log"))
        .collect()
}

#[track_caller]
fn assert_whole(fixture: &Fixture) {
    let events = partition(&fixture.restored(), "events");
    assert_records(events.read_all().unwrap(), 0..3500);
    assert_eq!(events.position("billing").unwrap(), Some(3000));
}

#[test]
fn objects_are_the_unmodified_segments_and_indexes() {
    let fixture = pushed();
    let objects = [fixture.objects("log"), fixture.objects("index"), fixture.objects("timeindex")].concat();
    assert_eq!(objects.len(), 4 + 3 + 3);
    for object in objects {
        let local = fixture.path("data/events-0").join(object.file_name().unwrap());
        assert!(fs::read(&object).unwrap() == fs::read(local).unwrap(), "{object:?}");
    }
    assert_eq!(fixture.archive.push(fixture.path("data")).unwrap(), Default::default());
    assert_whole(&fixture);
}

#[test]
fn a_segment_of_many_parts_and_a_large_batch_are_restored() {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store
        .topic_with("events", small_segments().segment_bytes(64 * MIB).set("max.message.bytes", 8 * MIB))
        .unwrap();
    let events = partition(&store, "events");
    fill(&events, 17_000);
    events.append(Record::new(vec![7; 3 << 20])).unwrap().wait().unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    let restored = partition(&fixture.restored(), "events");
    assert_records(restored.read_all().unwrap().take(17_000), 0..17_000);
    assert!(restored.get(17_000).unwrap().unwrap().value() == Some(&vec![7; 3 << 20]));
}

#[test]
fn settings_and_empty_topics_are_restored() {
    let fixture = Fixture::new();
    let config = TopicConfig::new().partitions(3).retention_bytes(5 * MIB).durability(Durability::Buffered);
    fixture.plain().topic_with("empty", config).unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    let restored = fixture.restored();
    assert_eq!(restored.topic("empty").unwrap().partitions().len(), 3);
    let read = |dir: &std::path::Path| {
        serde_json::from_slice::<serde_json::Value>(&fs::read(dir.join("kseg-topics.json")).unwrap()).unwrap()
    };
    assert_eq!(read(restored.path())["topics"], read(&fixture.path("data"))["topics"]);
}

#[test]
fn frequent_uploads_of_the_active_segment_keep_few_objects() {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store.topic_with("events", small_segments().segment_bytes(8 * MIB)).unwrap();
    let (mut pusher, mut uploaded) = (fixture.archive.pusher(fixture.path("data")).unwrap(), 0);
    let uploads = size(16, 64);
    for _ in 0..uploads {
        fill(&partition(&store, "events"), 100);
        uploaded += pusher.push(|_| {}).unwrap().uploaded_bytes;
        assert!(fixture.objects("log").len() <= 8);
    }
    assert!(uploaded < 5 * store.stats().partitions[0].bytes, "{uploaded}");
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..100 * uploads);
    // The sealed segment replaces its pieces.
    fill(&partition(&store, "events"), 8400 - 100 * uploads);
    pusher.push(|_| {}).unwrap();
    assert_eq!((fixture.objects("log").len(), fixture.objects("json").len()), (2, 2));
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..8400);
}

#[test]
fn losing_any_part_of_the_source_deletes_nothing() {
    let losses: [fn(&Fixture); 7] = [
        |fixture| fs::remove_file(&local_segments(fixture)[0]).unwrap(),
        |fixture| fs::remove_file(&local_segments(fixture)[1]).unwrap(),
        |fixture| fs::remove_file(&local_segments(fixture)[3]).unwrap(),
        |fixture| fs::remove_dir_all(fixture.path("data/events-0")).unwrap(),
        |fixture| fs::remove_dir_all(fixture.path("data/__kseg_positions-0")).unwrap(),
        |fixture| fs::remove_file(fixture.path("data/kseg-topics.json")).unwrap(),
        |fixture| files(&fixture.path("data")).iter().for_each(|file| fs::remove_file(file).unwrap()),
    ];
    for lose in some(1, losses) {
        let fixture = pushed();
        lose(&fixture);
        // Each of these either succeeds or refuses.
        let _ = fixture.archive.push(fixture.path("data"));
        let _ = Store::builder()
            .archive(fixture.archive.clone())
            .open(fixture.path("data"))
            .map(|store| store.close());
        let _ = fixture.archive.push(fixture.path("data"));
        assert_whole(&fixture);
    }
}

#[test]
fn a_store_without_its_list_of_topics_is_not_uploaded_as_a_broker() {
    let fixture = Fixture::new();
    fixture.change(|store| fill(&partition(store, "events"), 10));
    fs::remove_file(fixture.path("data/kseg-topics.json")).unwrap();

    let error = fixture.archive.push(fixture.path("data")).unwrap_err().to_string();
    assert!(
        error.contains("kseg-topics.json: the entry of topic") && error.contains("kseg repair"),
        "{error}"
    );
}

#[test]
fn a_new_store_at_the_same_path_is_refused() {
    let fixture = pushed();
    fs::remove_dir_all(fixture.path("data")).unwrap();
    fill(&partition(&fixture.plain(), "events"), 4000);
    let result = fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {});
    assert!(matches!(result, Err(Error::Refused { .. })), "{result:?}");
    assert_whole(&fixture);
}

#[test]
fn a_copy_with_another_history_replaces_records_only_by_force() {
    let fixture = pushed();
    let copy = fixture.restored();
    fill(&partition(&fixture.plain(), "events"), 10);
    fixture.archive.push(fixture.path("data")).unwrap();
    let error = fixture.archive.push(copy.path()).unwrap_err();
    assert!(
        error.to_string().contains("events-0 ends at offset 3500, and the archive's copy at 3510"),
        "{error}"
    );
    partition(&copy, "events").append_all((0..20).map(|_| Record::new("other"))).unwrap().wait().unwrap();
    let error = fixture.archive.push(copy.path()).unwrap_err();
    assert!(error.to_string().contains("events-0 has other records than the archive"), "{error}");
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..3510);

    fixture.archive.pusher(copy.path()).unwrap().force(true).push(|_| {}).unwrap();
    let events = partition(&fixture.restored(), "events");
    assert_records(events.read_all().unwrap().take(3500), 0..3500);
    assert_eq!(
        (events.end_offset(), events.get(3500).unwrap().unwrap().value()),
        (3520, Some(&b"other"[..]))
    );
    assert_eq!(fixture.objects("log").len(), copy.stats().partitions[0].segments);
}

#[test]
fn a_writer_is_refused_once_another_has_committed() {
    let fixture = pushed();
    let mut first = fixture.archive.pusher(fixture.path("data")).unwrap();
    first.push(|_| {}).unwrap();
    fill(&partition(&fixture.plain(), "events"), 1);
    fixture.archive.push(fixture.path("data")).unwrap();
    assert!(matches!(first.push(|_| {}), Err(Error::Refused { .. })));
}

#[test]
fn a_topic_that_was_recreated_does_not_mix_with_the_old_one() {
    let fixture = pushed();
    let store = fixture.plain();
    store.delete_topic("events").unwrap();
    fill(&partition(&store, "events"), 2);
    fixture.archive.push(fixture.path("data")).unwrap();
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..2);
    let old = fixture.archive.contents().unwrap().topics.into_iter().find(|topic| !topic.in_source).unwrap();
    fixture.archive.restorer().topic(old.id).run(fixture.path("old"), |_| {}).unwrap();
    assert_records(
        partition(&Store::open(fixture.path("old")).unwrap(), "events").read_all().unwrap(),
        0..3500,
    );
}

#[test]
fn retention_and_deletion_in_the_source_apply_to_the_archive() {
    let fixture = pushed();
    let store = fixture.plain();
    partition(&store, "events").delete_before(7).unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 7..3500);
    store.topic_with("events", TopicConfig::new().retention_bytes(2 * MIB)).unwrap();
    store.run_maintenance().unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    let start = partition(&store, "events").start_offset();
    assert!(start > 900);
    assert_eq!(fixture.archive.contents().unwrap().topics[0].partitions[0].start_offset, start);
}

#[test]
fn a_restore_up_to_a_time_ends_at_that_record() {
    let fixture = pushed();
    fill(&partition(&fixture.plain(), "other"), 1);
    fixture.archive.push(fixture.path("data")).unwrap();
    let second = local_segments(&fixture)[1].file_stem().unwrap().to_str().unwrap().parse().unwrap();
    for end in some(2, [0, 1, second, second + 1, 2222, 3500]) {
        let (dir, until) =
            (fixture.path(&format!("until{end}")), time(end) - std::time::Duration::from_millis(1));
        fixture.archive.restorer().topic("events").until(until).run(&dir, |_| {}).unwrap();
        let store = Store::open(dir).unwrap();
        assert_eq!((store.topics(), &store.recovery().warnings[..]), (vec!["events".to_owned()], &[][..]));
        let events = partition(&store, "events");
        assert_records(events.read_all().unwrap(), 0..end);
        assert_eq!((events.end_offset(), events.position("billing").unwrap()), (end, Some(end.min(3000))));
    }
}

#[test]
fn a_missing_or_altered_object_is_reported_by_name() {
    let fixture = pushed();
    assert_eq!(fixture.archive.verify(|_| {}).unwrap().objects, files(&fixture.path("bucket")).len() - 3);
    let changes: [fn(&mut Vec<u8>); 4] =
        [|bytes| bytes[3] ^= 1, |bytes| bytes.push(0), |bytes| bytes.truncate(1), Vec::clear];
    for object in some(
        2,
        files(&fixture.path("bucket")).iter().filter(|path| {
            ["bucket/manifests", "bucket/files/receipts"]
                .iter()
                .all(|own| !path.starts_with(fixture.path(own)))
        }),
    ) {
        let (original, name) = (fs::read(object).unwrap(), object.display().to_string());
        for change in changes.map(Some).into_iter().chain([None]) {
            let mut bytes = original.clone();
            change.inspect(|change| change(&mut bytes));
            if change.is_some() { fs::write(object, bytes) } else { fs::remove_file(object) }.unwrap();
            let problems = fixture.archive.verify(|_| {}).unwrap().problems;
            assert!(matches!(&problems[..], [only] if only.to_string().contains(&name)), "{problems:?}");
            if name.ends_with(".log") {
                let error = fixture.archive.restore(fixture.path("target")).unwrap_err();
                assert!(error.to_string().contains(&name), "{error}");
                let notice_and_lock =
                    [".lock", "kseg-topics.json"].map(|name| fixture.path("target").join(name));
                assert_eq!(files(&fixture.path("target")), notice_and_lock);
                fs::remove_dir_all(fixture.path("target")).unwrap();
            }
        }
        fs::write(object, original).unwrap();
    }
}

#[test]
fn a_corrupt_batch_leaves_out_only_its_own_records() {
    let fixture = pushed();
    let store = fixture.plain();
    fill(&partition(&store, "events"), 2000);
    fill(&partition(&store, "other"), 3);
    store.close().unwrap();
    let segment = &local_segments(&fixture)[4];
    let mut bytes = fs::read(segment).unwrap();
    bytes[100] ^= 1;
    fs::write(segment, bytes).unwrap();
    let error = fixture.archive.push(fixture.path("data")).unwrap_err();
    assert!(
        error.to_string().contains(&format!("{}: corrupt batch at position 0", segment.display())),
        "{error}"
    );
    let gaps = fixture.archive.contents().unwrap().gaps;
    let base: u64 = segment.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    assert_eq!(Vec::from_iter(gaps.iter().map(|gap| gap.offsets.start)), [base]);
    assert_records(
        partition(&fixture.restored(), "events").read_from(gaps[0].offsets.end).unwrap(),
        gaps[0].offsets.end..5500,
    );
    assert_records(partition(&fixture.restored(), "other").read_all().unwrap(), 0..3);
}

#[test]
fn a_lost_manifest_does_not_turn_the_objects_into_leftovers() {
    let fixture = pushed();
    fs::remove_dir_all(fixture.path("bucket/manifests")).unwrap();
    let error = fixture.archive.push(fixture.path("data")).unwrap_err();
    assert!(error.to_string().contains("the manifest is missing"), "{error}");
    assert_eq!(fixture.objects("log").len(), 4);
}

#[test]
fn a_restore_refuses_a_directory_that_is_not_empty() {
    let fixture = pushed();
    let before = files(&fixture.path("data"));
    let error = fixture.archive.restore(fixture.path("data")).unwrap_err();
    assert!(error.to_string().contains("not an empty directory"), "{error}");
    assert_eq!(files(&fixture.path("data")), before);
}

#[test]
fn invalid_urls_are_refused_without_showing_secrets() {
    for url in [
        "",
        "data",
        "/data",
        "file://data",
        "file:///",
        "gs://b/p",
        "s3://key:secret@b/p",
        "s3://b/p?secret",
        "s3:///p",
    ] {
        let error = Archive::open_with(url, [("", ""); 0]).unwrap_err();
        assert!(matches!(&error, Error::InvalidInput(text) if !text.contains("secret")), "{url}: {error}");
    }
}

#[test]
fn a_source_without_an_id_is_replaced_only_by_force() {
    let fixture = Fixture::new();
    for count in [5, 2] {
        let _ = fs::remove_dir_all(fixture.path("data"));
        fill(&partition(&fixture.plain(), "events"), count);
        fs::remove_file(fixture.path("data/kseg-store-id")).unwrap();
        assert_eq!(fixture.archive.push(fixture.path("data")).is_ok(), count == 5);
    }
    fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {}).unwrap();
    let topics = fixture.archive.contents().unwrap().topics;
    let ends: Vec<_> = topics.iter().map(|topic| (topic.in_source, topic.partitions[0].end_offset)).collect();
    assert_eq!(ends, [(false, 5), (true, 2)]);
}

#[test]
fn a_push_replaces_missing_and_damaged_objects() {
    let fixture = pushed();
    let objects = fixture.objects("log");
    fs::remove_file(&objects[0]).unwrap();
    fs::write(&objects[3], "short").unwrap();
    fs::remove_file(
        fixture.objects("json").into_iter().find(|path| path.ends_with("kseg-config.json")).unwrap(),
    )
    .unwrap();
    let mut bytes = fs::read(&objects[1]).unwrap();
    bytes[500_000] ^= 1;
    fs::write(&objects[1], bytes).unwrap();
    assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().uploaded_segments, 2);
    let (mut pusher, report) =
        (fixture.archive.pusher(fixture.path("data")).unwrap(), fixture.archive.verify(|_| {}).unwrap());
    assert_eq!(report.problems.len(), 1);
    pusher.repair(&report);
    assert_eq!(pusher.push(|_| {}).unwrap().uploaded_segments, 1);
    assert!(fixture.archive.verify(|_| {}).unwrap().problems.is_empty());
    assert_whole(&fixture);

    fs::remove_file(&fixture.objects("log")[0]).unwrap();
    fs::remove_file(&local_segments(&fixture)[0]).unwrap();
    let warnings = fixture.archive.push(fixture.path("data")).unwrap().warnings;
    assert!(
        matches!(&warnings[..], [only] if only.contains("events-0 no longer has offsets 0 to")),
        "{warnings:?}"
    );
}

#[test]
fn an_unfinished_restore_shows_no_partition_and_does_not_open() {
    let (fixture, mut checks) = (pushed(), 0);
    let dir = fixture.path("target");
    let check = |_| {
        assert!(!dir.join("events-0").exists());
        let error = Store::open(&dir).unwrap_err().to_string();
        assert!(error.contains("this restore is unfinished") && !error.contains("unknown field"), "{error}");
        checks += 1;
    };
    fixture.archive.restorer().run(&dir, check).unwrap();
    assert!(checks >= 4);
    assert_records(partition(&Store::open(dir).unwrap(), "events").read_all().unwrap(), 0..3500);
}
