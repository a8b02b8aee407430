//! Earlier states: restoring them, their limits, and removing them.

use std::time::{Duration, SystemTime};

use kseg_archive::{Archive, Error};
use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, MIB, files, fill, partition, small_segments};
use crate::records::{add_keys, assert_has, moment, records, restore};
use crate::sample::some;
use crate::scratch::scratch;
use crate::server::Client;
use crate::stores::{CONSUMER, view};

/// Returns an open store with an archive, and two topics with five segments each.
fn filled() -> (Fixture, Store) {
    let fixture = Fixture::with_history();
    fixture.change(|store| {
        (0..5).for_each(|_| ["events", "table"].into_iter().for_each(|topic| add_keys(store, topic, 0..3)))
    });
    let builder = Store::builder().batch_size(1).maintenance_interval(Duration::MAX);
    let store = builder.archive(fixture.archive.clone()).open(fixture.path("data")).unwrap();
    partition(&store, "events").save_position(CONSUMER, 4).unwrap();
    store.flush_archive().unwrap();
    (fixture, store)
}

const MISTAKES: [fn(&Store); 4] = [
    |store| store.delete_topic("events").unwrap(),
    |store| partition(store, "events").delete_before(14).unwrap(),
    |store| drop(store.topic_with("events", TopicConfig::new().retention_bytes(500)).unwrap()),
    |store| store.run_maintenance().unwrap(),
];

fn is_in_bucket(fixture: &Fixture, value: &str) -> bool {
    files(&fixture.path("bucket"))
        .iter()
        .any(|file| String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains(value))
}

#[test]
fn the_state_before_a_mistake_is_restored() {
    for mistake in some(1, MISTAKES) {
        let (fixture, store) = filled();
        let (before, time) = (view(&store), moment());
        mistake(&store);
        store.flush_archive().unwrap();
        assert_ne!(view(&fixture.restored()), before);
        let report = fixture.archive.restorer().as_of(time).run(fixture.path("earlier"), |_| {}).unwrap();
        assert!(report.is_complete && report.warnings.is_empty() && report.uploaded <= time, "{report:?}");
        assert_eq!(view(&Store::open(fixture.path("earlier")).unwrap()), before);
        let contents = fixture.archive.contents().unwrap();
        assert_eq!(contents.grace_period, Duration::from_secs(7 * 86_400));
        assert!(
            contents.restore_points.iter().any(|point| point.time == report.uploaded)
                && contents.history_bytes > 0
        );
        assert_has(
            restore(fixture.archive.restorer().as_of(SystemTime::UNIX_EPOCH)),
            "keeps no state as of 1970",
        );
    }
}

#[test]
fn a_restore_up_to_a_time_fails_once_earlier_records_are_gone() {
    for mistake in some(1, MISTAKES) {
        let (fixture, store) = filled();
        let (before, time) = (records(&store), moment());
        // Compaction needs newer records to lose a key at that time.
        for seconds in [1, 2000] {
            let record = |key: u8| {
                Record::new("newer").key(key.to_string()).timestamp(time + Duration::from_secs(seconds))
            };
            partition(&store, "table").append_all((0..3).map(record)).unwrap().wait().unwrap();
        }
        mistake(&store);
        store.flush_archive().unwrap();
        let until = || fixture.archive.restorer().until(time);
        assert_has(restore(until()), "are gone");
        assert!(!restore(until().partial(true)).unwrap().1.is_complete);
        assert_eq!(restore(until().as_of(time)).unwrap().0, before);
    }
}

#[test]
fn a_restore_up_to_a_time_names_records_that_were_uploaded_later() {
    for topic in ["events", "new"] {
        let (fixture, store) = filled();
        add_keys(&store, topic, 0..3);
        let (before, time) = (records(&store), moment());
        store.flush_archive().unwrap();
        let uploaded = fixture.archive.contents().unwrap().updated;
        moment();
        store.delete_topic("table").unwrap();
        store.flush_archive().unwrap();
        let until = || fixture.archive.restorer().until(time);
        let error = restore(until().as_of(time)).unwrap_err();
        assert_has(&error, &format!("were uploaded after this state: {topic}-0 from offset"));
        assert_has(&error, &format!("--as-of {}", humantime::format_rfc3339_millis(uploaded)));
        assert!(!restore(until().as_of(time).partial(true)).unwrap().1.is_complete);
        assert!(restore(until().as_of(time).topic("table")).unwrap().1.is_complete);
        assert_eq!(restore(until().as_of(uploaded)).unwrap().0, before);
    }
}

#[test]
fn a_restore_up_to_a_time_only_warns_about_routine_retention() {
    let (fixture, store) = filled();
    store.topic_with("events", TopicConfig::new().retention_bytes(1200)).unwrap();
    store.flush_archive().unwrap();
    let (start, time) = (partition(&store, "events").start_offset(), moment());
    (0..2).for_each(|_| add_keys(&store, "events", 0..3));
    store.flush_archive().unwrap();
    assert!(partition(&store, "events").start_offset() > start);
    let (restored, report) = restore(fixture.archive.restorer().until(time)).unwrap();
    assert_eq!(restored, records(&store));
    assert_has(
        report.warnings,
        "retention or an earlier deletion has removed the oldest records of events-0",
    );
}

#[test]
fn an_idle_writer_removes_a_state_after_the_grace_period() {
    let (fixture, store) = filled();
    let value = records(&store)["events"][&0].1.clone();
    store.delete_topic("events").unwrap();
    store.close().unwrap();
    assert!(is_in_bucket(&fixture, &value));
    moment();
    fixture.archive.clone().grace_period(Duration::from_millis(1)).push(fixture.path("data")).unwrap();
    moment();
    // The archive has stored the period.
    fixture.push();
    let contents = fixture.archive.contents().unwrap();
    assert_eq!(
        (contents.restore_points.len(), contents.history_bytes, contents.grace_period.as_millis()),
        (0, 0, 1)
    );
    assert!(!is_in_bucket(&fixture, &value));
}

#[test]
fn expiring_erases_the_history_next_to_a_running_writer() {
    for topic in [None, Some("events")] {
        let (fixture, store) = filled();
        let (before, time) = (records(&store), moment());
        MISTAKES[0](&store);
        MISTAKES[3](&store);
        topic
            .map_or_else(
                || fixture.archive.expire_history(),
                |topic| fixture.archive.expire_topic_history(topic),
            )
            .unwrap();
        add_keys(&store, "table", [7]);
        store.flush_archive().unwrap();
        assert_eq!(fixture.archived(), records(&store));
        assert!(!is_in_bucket(&fixture, &before["events"][&0].1));
        assert_eq!(is_in_bucket(&fixture, &before["table"][&0].1), topic.is_some());
        let earlier = || fixture.archive.restorer().as_of(time);
        assert_has(
            restore(earlier()),
            if topic.is_some() { "the history has given up topics" } else { "keeps no state" },
        );
        assert!(matches!(restore(earlier()), Err(Error::InvalidInput(_))));
        assert_eq!(
            restore(earlier().topic("table")).ok().map(|one| one.0["table"].clone()),
            topic.map(|_| before["table"].clone())
        );
        assert_eq!(fixture.archive.verify(|_| {}).unwrap().warnings, [""; 0]);
        assert_has(fixture.archive.expire_topic_history("absent"), "no state of the archive has");
    }
}

#[test]
fn expiring_succeeds_next_to_a_writer_that_keeps_committing() {
    let (fixture, store) = filled();
    let upload = || {
        add_keys(&store, "table", [7]);
        store.flush_archive()
    };
    (0..30).for_each(|_| upload().unwrap());
    let value = records(&store)["events"][&0].1.clone();
    store.delete_topic("events").unwrap();
    store.flush_archive().unwrap();
    std::thread::scope(|scope| {
        let expiry = scope.spawn(|| fixture.archive.expire_topic_history("events"));
        while !expiry.is_finished() {
            // The upload that loses the race fails, and the next one continues.
            let _ = upload();
        }
        expiry.join().unwrap().unwrap();
    });
    upload().unwrap();
    assert!(!is_in_bucket(&fixture, &value));
    assert_eq!(
        (fixture.archived(), fixture.archive.verify(|_| {}).unwrap().warnings),
        (records(&store), Vec::new())
    );
}

#[test]
fn a_topic_leaves_a_pushed_archive_only_on_request() {
    for force in [false, true] {
        let fixture = Fixture::with_history();
        fixture.change(|store| add_keys(store, "events", 0..3));
        fixture.push();
        let (id, before, time) =
            (fixture.archive.contents().unwrap().topics.remove(0).id, fixture.archived(), moment());
        assert_has(fixture.archive.remove_topic(&id, false), "the source still had the topic events");
        fixture.change(|store| store.delete_topic("events").unwrap());
        fixture.push();
        assert_eq!(fixture.archived(), before);
        if force {
            let report =
                fixture.archive.pusher(fixture.path("data")).unwrap().force(true).push(|_| {}).unwrap();
            assert_has(report.warnings, "removed the topic events");
        } else {
            fixture.archive.remove_topic(&id, false).unwrap();
        }
        assert_eq!(Vec::from_iter(fixture.archived().into_keys()), ["table"]);
        assert_eq!(restore(fixture.archive.restorer().as_of(time)).unwrap().0, before);
        assert!(matches!(fixture.archive.remove_topic(&id, true), Err(Error::InvalidInput(_))));
    }
}

fn open(dir: &std::path::Path, archive: &Archive) -> Store {
    Store::builder().maintenance_interval(Duration::MAX).archive(archive.clone()).open(dir).unwrap()
}

#[test]
fn points_are_thinned_out_with_age_except_before_a_deletion() {
    let (client, dir) = (Client::default(), scratch());
    let (archive, mut before) = (client.default_archive(), None);
    let store = open(dir.path(), &archive);
    for round in 0..220 {
        fill(&partition(&store, "events"), 1);
        store.flush_archive().unwrap();
        if round == 10 {
            before = Some((records(&store), moment()));
            partition(&store, "events").delete_before(9).unwrap();
        }
    }
    let (points, (before, time)) = (archive.contents().unwrap().restore_points, before.unwrap());
    assert_eq!(
        (points.len(), client.names().iter().filter(|name| name.starts_with("manifests")).count()),
        (100, 102)
    );
    let adjacent = |points: &[kseg_archive::RestorePoint]| {
        points.windows(2).filter(|pair| pair[0].replaced == pair[1].time).count()
    };
    assert!(adjacent(&points[..30]) < adjacent(&points[70..]), "{points:#?}");
    assert_eq!(restore(archive.restorer().as_of(time)).unwrap().0, before);
    let thinned =
        points.windows(2).find(|pair| pair[0].replaced + Duration::from_millis(1) < pair[1].time).unwrap();
    let report = restore(archive.restorer().as_of(thinned[1].time - Duration::from_millis(1))).unwrap().1;
    assert_has(report.warnings, "is no longer kept");
}

#[test]
fn a_busy_queue_stays_within_the_limit_and_does_not_push_out_a_mistake() {
    for (limit, rounds) in some(1, [(None, 45), (Some(3 * MIB), 8)]) {
        let (client, dir) = (Client::default(), scratch());
        let archive = client.default_archive().history_limit(limit);
        let store = open(dir.path(), &archive);
        store.topic_with("queue", small_segments()).unwrap();
        let queue = partition(&store, "queue");
        fill(&partition(&store, "events"), 100);
        let mut before = None;
        for _ in 0..rounds {
            queue.delete_before(queue.end_offset()).unwrap();
            let record = || Record::new(vec![0; MIB as usize / 2]);
            (0..2).for_each(|_| _ = queue.append(record()).unwrap().wait().unwrap());
            store.flush_archive().unwrap();
            if before.is_none() {
                before = Some((records(&store).remove("events"), moment()));
                store.delete_topic("events").unwrap();
            }
        }
        store.close().unwrap();
        // A new writer derives the same history.
        assert_eq!(archive.push(dir.path()).unwrap().removed_objects, 0);
        let (contents, (before, time)) = (archive.contents().unwrap(), before.unwrap());
        assert!(contents.history_limit <= limit.unwrap_or(34 * MIB), "{contents:?}");
        assert!(
            (contents.history_limit - 2 * MIB..=contents.history_limit).contains(&contents.history_bytes),
            "{contents:?}"
        );
        let others = client.bytes() - contents.history_bytes - archive.verify(|_| {}).unwrap().bytes;
        assert!(others < 20_000, "{others} bytes are neither in the newest state nor in the history");
        assert_eq!(
            restore(archive.restorer().as_of(time).topic("events")).unwrap().0.remove("events"),
            before
        );
    }
}
