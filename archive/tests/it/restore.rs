//! Restores that meet lost objects, outages and interruptions.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use kseg_archive::Error;
use kseg_store::{Store, TopicConfig};

use crate::fixture::{Fixture, MIB, assert_records, fill, partition, small_segments, time};
use crate::records::{assert_has, copy_dir};
use crate::sample::some;
use crate::server::{Client, Fault};

/// Returns a closed store with `count` records of 1,000 bytes in batches of 10.
fn written(config: TopicConfig, count: u64) -> Fixture {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store.topic_with("events", config).unwrap();
    (0..count / 10).for_each(|_| fill(&partition(&store, "events"), 10));
    store.close().unwrap();
    fixture
}

#[test]
fn a_partial_restore_has_all_but_the_offsets_that_it_names() {
    let fixture = written(small_segments(), 2500);
    fixture.archive.push(fixture.path("data")).unwrap();
    type Change = fn(&mut Vec<u8>);
    let changes: [(Option<Change>, Range<u64>); 3] = [
        (None, 400..1100),
        (Some(|bytes| bytes[300_000] ^= 1), 100..300),
        (Some(|bytes| bytes.truncate(300_000)), 100..900),
    ];
    for (number, (object, (change, size))) in some(
        1,
        fixture.objects("log").iter().flat_map(|one| changes.clone().map(|change| (one, change))).enumerate(),
    ) {
        let (original, dir) = (fs::read(object).unwrap(), fixture.path(&format!("restored{number}")));
        let mut bytes = original.clone();
        change
            .map_or_else(
                || fs::remove_file(object),
                |change| (change(&mut bytes), fs::write(object, bytes)).1,
            )
            .unwrap();
        assert_has(fixture.archive.restore(&dir), "of events-0; --partial restores the rest");
        let report = fixture.archive.restorer().partial(true).run(&dir, |_| {}).unwrap();
        let [gap] = &report.gaps[..] else { panic!("{report:?}") };
        assert!(!report.is_complete && size.contains(&(gap.offsets.end - gap.offsets.start)), "{report:?}");
        let events = partition(&Store::open(&dir).unwrap(), "events");
        assert_records(events.read_all().unwrap(), (0..2500).filter(|offset| !gap.offsets.contains(offset)));
        assert_eq!(events.end_offset(), 2500);

        let options = fixture.archive.restorer().partial(true).until(time(2299));
        let report = options.run(dir.with_extension("until"), |_| {}).unwrap();
        let is_restored = |offset: &u64| report.gaps.iter().all(|gap| !gap.offsets.contains(offset));
        let events = partition(&Store::open(dir.with_extension("until")).unwrap(), "events");
        assert_records(events.read_all().unwrap(), (0..2300).filter(is_restored));
        fs::write(object, original).unwrap();
    }
}

#[test]
fn a_partial_restore_continues_its_archive_once_the_loss_is_accepted() {
    let fixture = written(small_segments(), 2500);
    fixture.archive.push(fixture.path("data")).unwrap();
    fs::remove_dir_all(fixture.path("data")).unwrap();
    fs::remove_file(&fixture.objects("log")[1]).unwrap();
    fixture.archive.restorer().partial(true).run(fixture.path("data"), |_| {}).unwrap();
    assert_has(fixture.push().warnings, "accepts the loss");
    fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {}).unwrap();
    assert_eq!(
        (fixture.push().warnings.len(), fixture.archive.verify(|_| {}).unwrap().problems.len()),
        (0, 0)
    );
    assert_eq!(fixture.archived(), fixture.change(crate::records::records));
}

#[test]
fn a_restore_outlasts_an_outage_at_any_request_after_the_manifest() {
    let (fixture, base) = (written(small_segments(), 1500), Client::default());
    base.archive().push(fixture.path("data")).unwrap();
    for first in 3.. {
        let (client, dir) = (base.other(), fixture.path(&format!("restored{first}")));
        client.state().outage = first..first + 5;
        client.archive().divide_waits(100).restorer().until(time(1299)).run(&dir, |_| {}).unwrap();
        assert_records(partition(&Store::open(dir).unwrap(), "events").read_all().unwrap(), 0..1300);
        if client.count("") <= first {
            assert!(first > 7);
            break;
        }
    }
}

#[test]
fn an_interrupted_restore_does_not_open_and_is_continued() {
    let (fixture, base) = (written(small_segments().segment_bytes(64 * MIB), 10), Client::default());
    fill(&partition(&fixture.plain(), "events"), 25_990);
    base.archive().push(fixture.path("data")).unwrap();
    for is_spoiled in some(1, [false, true]) {
        let (client, dir) = (base.other(), fixture.path(&format!("restored-{is_spoiled}")));
        let interrupt = |progress: kseg_archive::Progress| {
            assert_has(base.archive().restore(&dir), "lock");
            if progress.bytes > MIB && client.state().fault.is_none() {
                client.inject(0, Fault::Kill);
            }
        };
        let result = client.archive().restorer().retry_for(Duration::ZERO).run(&dir, interrupt);
        assert!(matches!(result, Err(Error::Request { .. })), "{result:?}");
        assert_has(Store::open(&dir), "this restore is unfinished");
        let file = dir.join(format!("kseg-restore.tmp/events-0/{:020}.log", 0));
        let mut bytes = fs::read(&file).unwrap();
        let (kept, total) =
            (bytes.len() as u64, base.archive().contents().unwrap().topics[0].partitions[0].bytes);
        bytes[1000] ^= u8::from(is_spoiled);
        fs::write(file, bytes).unwrap();
        let downloaded = base.archive().restore(&dir).unwrap().bytes;
        assert!(
            kept > MIB && if is_spoiled { downloaded >= total } else { downloaded == total - kept },
            "{downloaded}"
        );
        assert_records(partition(&Store::open(dir).unwrap(), "events").read_all().unwrap(), 0..26_000);
    }
}

#[test]
fn a_topic_without_an_id_is_downloaded_whole() {
    let (source, fixture) = (written(small_segments(), 2500), Fixture::new());
    fixture.plain().close().unwrap();
    copy_dir(&source.path("data/events-0"), &fixture.path("data/events-0"));
    fs::remove_file(fixture.path("data/events-0/partition.metadata")).unwrap();
    fixture.attached().topic_with("events", TopicConfig::new().local_retention_bytes(MIB)).unwrap();
    fixture.archive.restorer().keep_offloaded(true).run(fixture.path("restored"), |_| {}).unwrap();
    assert_records(
        partition(&Store::open(fixture.path("restored")).unwrap(), "events").read_all().unwrap(),
        0..2500,
    );
}
