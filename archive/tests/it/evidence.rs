//! Damaged sources and old copies, which must remove nothing from an archive.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kseg_archive::Error;
use kseg_io_backends::StdBackend;
use kseg_repair::Repair;
use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, partition, time};
use crate::records::{
    add_keys, assert_has, change_store, copy_dir, latest, records, remove_segment, restore, roll_and_maintain,
};
use crate::sample::some;

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

type Change = fn(&Path);

/// Ways to damage the segment with the offsets 20 to 39, whose batches have one size, and the offsets that each one takes.
const DAMAGE: [(Change, std::ops::Range<u64>); 7] = [
    (remove_segment, 20..40),
    (|path| fs::remove_file(path).unwrap(), 20..40),
    (|path| edit(path, |bytes| bytes.truncate(bytes.len() / 4)), 25..40),
    (|path| edit(path, |bytes| bytes[..100].fill(0)), 20..22),
    (|path| edit(path, |bytes| bytes.fill(0)), 20..40),
    (|path| edit(path, |bytes| bytes[170] ^= 1), 21..22),
    // No checksum covers a base offset.
    (|path| edit(path, |bytes| bytes[7] += 5), 20..21),
];

/// Returns a closed store whose topics have 80 distinct keys in four segments.
fn four_segments() -> Fixture {
    let fixture = Fixture::new();
    fixture.change(|store| {
        for (topic, first) in
            ["events", "table"].into_iter().flat_map(|topic| [10, 30, 50, 70].map(|key| (topic, key)))
        {
            add_keys(store, topic, first..first + 20);
        }
    });
    fixture
}

fn repair(fixture: &Fixture) {
    Repair::new(Arc::new(StdBackend::new())).plan(&fixture.path("data")).unwrap().apply().unwrap();
}

#[test]
fn a_push_uploads_what_is_intact_and_fills_the_gap_later() {
    for (damage, lost) in some(1, DAMAGE) {
        let fixture = four_segments();
        let (all, segment) = (fixture.change(records), &fixture.segments("events")[1]);
        let original = fs::read(segment).unwrap();
        damage(segment);
        let named = format!("events-0: offsets {} to {} were", lost.start, lost.end - 1);
        for _ in 0..2 {
            assert_has(fixture.archive.push(fixture.path("data")).unwrap_err(), &named);
        }
        assert_eq!(fixture.push().uploaded_segments, 0);
        assert_has(fixture.archive.verify(|_| {}).unwrap().problems, &named);
        let (mut intact, (restored, report)) =
            (all.clone(), restore(fixture.archive.restorer().partial(true)).unwrap());
        intact.get_mut("events").unwrap().retain(|offset, _| !lost.contains(offset));
        assert_eq!((restored, report.is_complete, report.gaps.len()), (intact, false, 1));
        // Without the option, readers find the gap too.
        assert!(partition(&fixture.restored(), "events").read_all().unwrap().any(|record| record.is_err()));

        fs::write(segment, original).unwrap();
        assert_eq!(fixture.push().warnings, [""; 0]);
        assert_eq!((fixture.archived(), fixture.archive.contents().unwrap().gaps.len()), (all, 0));
    }
}

#[test]
fn a_backup_refuses_the_same_damage() {
    for (damage, _) in DAMAGE {
        let fixture = four_segments();
        damage(&fixture.segments("events")[1]);
        let store = Store::open_read_only(fixture.path("data")).unwrap();
        let error = store.backup(fixture.path("copy"), |_, _| {}).unwrap_err();
        assert_eq!(error.kind(), kseg_store::ErrorKind::Corrupt);
        assert_has(error, "events-0/00000000000000000020.log");
    }
}

#[test]
fn a_store_that_has_lost_its_end_is_uploaded_with_a_gap() {
    let fixture = four_segments();
    remove_segment(&fixture.segments("events")[3]);
    assert_has(fixture.archive.push(fixture.path("data")), "events-0: offsets 60 to 79 were missing");
    let (restored, report) = restore(fixture.archive.restorer().partial(true)).unwrap();
    assert_eq!(
        (restored["events"].len(), restored["table"].len(), &report.gaps[0].offsets),
        (60, 80, &(60..80))
    );
}

#[test]
fn later_damage_removes_nothing_even_after_a_repair_or_compaction() {
    for (topic, (damage, _)) in
        some(1, ["events", "table"].into_iter().flat_map(|topic| DAMAGE.map(|one| (topic, one))))
    {
        let fixture = four_segments();
        fixture
            .change(|store| {
                store.topic_with("table", TopicConfig::new().set("segment.bytes", 1 << 20)).map(drop)
            })
            .unwrap();
        fixture.push();
        let before = fixture.archived();
        damage(&fixture.segments(topic)[1]);
        fixture.push();
        assert_eq!(fixture.archived(), before);
        repair(&fixture);
        fixture.push();
        assert_eq!(fixture.archived(), before);
    }
}

#[test]
fn a_lost_segment_that_compaction_has_merged_away_stays() {
    for (damage, _) in some(1, &DAMAGE[..3]) {
        let fixture = four_segments();
        fixture.push();
        let before = fixture.archived();
        damage(&fixture.segments("table")[1]);
        // The manifest or the indexes would show the loss.
        fixture.remove_seal();
        let _ = ["index", "timeindex"]
            .map(|extension| fs::remove_file(fixture.path(&format!("data/table-0/{:020}.{extension}", 20))));
        fixture.change(|store| {
            (0..4).for_each(|_| add_keys(store, "table", [10; 20]));
            store.run_maintenance().unwrap();
        });
        assert_eq!(fixture.segments("table").len(), 2);
        for uploaded in [true, false] {
            let report = fixture.push();
            assert_eq!((report.has_errors, report.uploaded_bytes > 0), (true, uploaded));
            assert_has(report.warnings, "table-0: the directory has lost records within offsets 20 to 39");
        }
        let archived = fixture.archived();
        assert!(latest(&before["table"]).keys().eq(latest(&archived["table"]).keys()));
        assert!(!archived["table"].contains_key(&0), "the other segments are compacted");

        fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {}).unwrap();
        assert_eq!((fixture.archived(), fixture.push().warnings), (fixture.change(records), Vec::new()));
    }
}

#[test]
fn an_emptied_merged_segment_removes_none_of_its_objects() {
    let fixture = four_segments();
    fixture.push();
    let before = fixture.archived();
    fixture.change(|store| {
        roll_and_maintain(store, "table");
        add_keys(store, "table", 30..50);
    });
    assert_eq!(fixture.segments("table").len(), 2);
    edit(&fixture.segments("table")[0], Vec::clear);

    let report = fixture.archive.pusher(fixture.path("data")).unwrap().push_intact(|_| {}).unwrap();

    assert_has(report.warnings, "table-0: the directory has lost records within offsets 0 to");
    let archived = fixture.archived();
    assert!(archived["table"].range(..80).eq(&before["table"]));
}

#[test]
fn compaction_that_empties_segments_or_erases_a_key_is_followed() {
    let fixture = four_segments();
    fixture.push();
    fixture.change(|store| {
        store.topic_with("table", TopicConfig::new().set("delete.retention.ms", 0)).unwrap();
        add_keys(store, "table", 30..50);
        // The key has the last record of its segment.
        partition(store, "table")
            .append(Record::tombstone("29").timestamp(time(1_500_000)))
            .unwrap()
            .wait()
            .unwrap();
        for _ in 0..3 {
            add_keys(store, "table", [0]);
            add_keys(store, "table", [0]);
            roll_and_maintain(store, "table");
        }
    });
    let (expected, report) = (fixture.change(records), fixture.push());
    assert!(expected["table"].values().all(|(key, _)| key != "29") && !report.has_errors, "{report:?}");
    assert_has(report.warnings, "1 of the archived keys count as deleted");
    assert_eq!(fixture.archived(), expected);
}

/// Gives the keys of the second segment later records, and compacts the table.
fn compact_second_segment_away(fixture: &Fixture) {
    fixture.change(|store| {
        add_keys(store, "table", 30..50);
        roll_and_maintain(store, "table");
        assert_eq!(records(store)["table"].range(20..40).count(), 0);
    });
}

#[test]
fn a_compaction_that_was_killed_before_its_checkpoint_is_no_loss() {
    let fixture = four_segments();
    fixture.push();
    compact_second_segment_away(&fixture);
    fs::write(fixture.path("data/cleaner-offset-checkpoint"), "0\n0\n").unwrap();

    assert_eq!(fixture.push().warnings, [""; 0]);
    assert_eq!(latest(&fixture.archived()["table"]), latest(&fixture.change(records)["table"]));
}

#[test]
fn a_lost_value_or_tombstone_is_not_taken_for_a_killed_compaction() {
    for record in [Record::new("value").key("10"), Record::tombstone("10")] {
        let fixture = four_segments();
        fixture.change(|store| {
            partition(store, "table").append(record.timestamp(time(800_000))).unwrap().wait().unwrap();
            add_keys(store, "table", [0]);
        });
        fixture.push();

        remove_segment(&fixture.segments("table")[4]);
        assert_has(fixture.push().warnings, "table-0: the directory has lost records within offset");
    }
}

#[test]
fn a_gap_closes_if_its_records_return_and_are_compacted() {
    let fixture = four_segments();
    let segment = &fixture.segments("table")[1];
    fs::rename(segment, fixture.path("aside")).unwrap();
    assert!(fixture.push().has_errors);

    fs::rename(fixture.path("aside"), segment).unwrap();
    compact_second_segment_away(&fixture);
    let report = fixture.push();
    assert!(!report.has_errors, "{report:?}");
    assert_has(report.warnings, "have been compacted since");
    assert_eq!((fixture.archived(), fixture.push().warnings), (fixture.change(records), Vec::new()));
}

/// Ways to remove the last archived batch from a directory.
const CLEANUPS: [fn(&Store); 2] = [
    |store| {
        (0..3).for_each(|_| add_keys(store, "table", 0..200));
        add_keys(store, "events", 0..20);
        store.run_maintenance().unwrap();
    },
    |store| {
        (0..3).for_each(|_| add_keys(store, "events", 0..20));
        partition(store, "events").delete_before(130).unwrap();
        store.topic_with("table", TopicConfig::new().set("min.cleanable.dirty.ratio", 1)).unwrap();
        store.run_maintenance().unwrap();
    },
];

#[test]
fn an_old_copy_stays_refused_after_it_has_grown_and_was_cleaned() {
    for (cleanup, topic) in some(1, CLEANUPS.into_iter().zip(["table", "events"])) {
        let fixture = four_segments();
        copy_dir(&fixture.path("data"), &fixture.path("old"));
        fixture.change(|store| add_keys(store, topic, 100..110));
        fixture.push();
        let before = fixture.archived();
        change_store(&fixture.path("old"), cleanup);
        let result = fixture.archive.push(fixture.path("old"));
        assert!(
            matches!(&result, Err(Error::Refused { reason, .. }) if reason.contains("is a copy")),
            "{result:?}"
        );
        assert_eq!(fixture.archived(), before);
    }
}

#[test]
fn the_same_a_renamed_or_a_restored_directory_continues_after_a_cleanup() {
    for (cleanup, way) in some(
        1,
        CLEANUPS.into_iter().flat_map(|cleanup| ["data", "renamed", "restored"].map(|way| (cleanup, way))),
    ) {
        let fixture = four_segments();
        fixture.push();
        match way {
            "restored" => drop(fixture.archive.restore(fixture.path(way)).unwrap()),
            _ => fs::rename(fixture.path("data"), fixture.path(way)).unwrap(),
        }
        change_store(&fixture.path(way), cleanup);
        assert_eq!(fixture.archive.push(fixture.path(way)).unwrap().warnings, [""; 0]);
        assert_eq!(fixture.archived(), change_store(&fixture.path(way), records));
    }
}

#[test]
fn nothing_is_offloaded_from_damage_on_until_it_is_repaired() {
    for (damage, lost) in some(1, DAMAGE) {
        let fixture = four_segments();
        let mut expected = fixture.change(records);
        damage(&fixture.segments("events")[1]);
        let (store, kept) = (fixture.attached(), fixture.segments("events").split_off(1));
        let limit = TopicConfig::new().local_retention_bytes(0);
        let report = match store.topic_with("events", limit.clone()) {
            Ok(_) => "events-0: offsets",
            Err(_) => "topic events is unavailable",
        };
        assert_has(store.flush_archive(), report);
        assert_has(store.stats().archive.unwrap().error, report);
        assert!(fixture.segments("events").ends_with(&kept));
        assert_eq!(restore(fixture.archive.restorer().partial(true)).unwrap().0["table"].len(), 80);
        store.close().unwrap();

        repair(&fixture);
        let store = fixture.attached();
        store.topic_with("events", limit).unwrap();
        store.flush_archive().unwrap();
        // If the topic had its limit at the first close, that has rolled the last segment.
        let end = if report.contains("unavailable") { 60 } else { 80 };
        assert_eq!(store.stats().partitions[0].local_start_offset, end);
        // A repair corrects a base offset.
        expected.get_mut("events").unwrap().retain(|offset, _| !lost.contains(offset) || lost == (20..21));
        assert_eq!(records(&store)["events"], expected["events"]);
    }
}

#[test]
fn a_store_repairs_damage_that_its_upload_finds_and_continues() {
    let (archive, dir) = (crate::server::Client::default().archive(), crate::scratch::scratch());
    let builder = || Store::builder().journal_size(0).maintenance_interval(std::time::Duration::MAX);
    let append = |store: Store| {
        (0..5).for_each(|_| {
            _ = partition(&store, "jobs").append(Record::new([1; 4930])).unwrap().wait().unwrap()
        });
        store.close().unwrap();
    };
    append(builder().archive(archive.clone()).open(dir.path()).unwrap());
    append(builder().open(dir.path()).unwrap());

    // The last archived batch and the next one are damaged.
    edit(&dir.path().join("jobs-0/00000000000000000000.log"), |bytes| bytes[24_000..26_000].fill(0));
    let store = builder().self_repair(true).archive(archive.clone()).open(dir.path()).unwrap();
    store.flush_archive().unwrap_err();
    store.run_maintenance().unwrap();
    store.flush_archive().unwrap();
    assert_eq!(store.losses()[0].offsets, 4..6);

    crate::stores::with_restored(&archive, |restored| {
        let offsets = partition(restored, "jobs").read_all().unwrap().map(|job| job.unwrap().offset());
        assert_eq!(Vec::from_iter(offsets), [0, 1, 2, 3, 4, 6, 7, 8, 9]);
    });
}
