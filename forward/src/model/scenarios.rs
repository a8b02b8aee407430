//! One test for each rule that the random histories do not check.

use std::time::{Duration, SystemTime};

use kseg_store::{Store, TopicConfig};

use super::cluster::{Cluster, Message, SharedCluster};
use super::device::{Device, append, fill, memory_store, partition, record};
use crate::error::ErrorKind::{Fenced, Incomplete, Refused};
use crate::progress;
use crate::settings::PROGRESS_TOPIC;
use crate::skipped::SKIPPED_TOPIC;
use crate::test_sample::size;

const MINUTE: Duration = Duration::from_secs(60);

fn setup() -> (SharedCluster, Store, Device) {
    let cluster = Cluster::new("near");
    let store = memory_store();
    let device = Device::new(&store, &cluster);
    (cluster, store, device)
}

fn assert_has(cluster: &SharedCluster, topic: &str, expected: impl IntoIterator<Item = u64>) {
    assert_eq!(cluster.borrow().numbers(topic, 0), Vec::from_iter(expected));
}

/// Copies a closed store with its id, as a disk image or a snapshot does.
fn copy_image(from: &std::path::Path, to: &std::path::Path) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn transactions_fit_every_link_and_use_most_of_it() {
    for (kilobits, round_trip_ms) in [(64, 600), (64, 20), (500, 600), (2000, 100)] {
        let (cluster, store, mut device) = setup();
        let rate = f64::from(kilobits) * 125.0;
        device.link.borrow_mut().bytes_per_second = rate;
        device.link.borrow_mut().round_trip = Duration::from_millis(round_trip_ms);

        // The backlog takes three times as long as a transaction may.
        let count = (rate * 180.0 / 10_000.0) as u64;
        append(&partition(&store, "t", 1, 0), 0..count, 10_000);
        device.start();
        let time = device.await_sent(count);

        assert_has(&cluster, "t", 0..count);
        assert_eq!(
            cluster.borrow().log("t", 0).unwrap().iter().filter(|entry| entry.record.is_some()).count()
                as u64,
            count
        );
        assert!(time < Duration::from_secs(250), "{kilobits} kbit/s: {time:?}");
    }
}

#[test]
fn a_link_that_becomes_slow_during_a_transaction_still_commits() {
    let (cluster, store, mut device) = setup();
    let events = partition(&store, "t", 1, 0);
    append(&events, 0..300, 10_000);
    device.start();
    device.await_sent(300);

    device.link.borrow_mut().bytes_per_second = 8000.0;
    append(&events, 300..400, 10_000);
    device.await_sent(400);
    assert_has(&cluster, "t", 0..400);
}

#[test]
fn a_record_that_needs_more_than_a_minute_arrives() {
    let (cluster, store, mut device) = setup();
    device.link.borrow_mut().bytes_per_second = 8000.0;
    append(&partition(&store, "t", 1, 0), 0..2, 900_000);
    assert_eq!(device.finish(), Ok(()));
    assert_has(&cluster, "t", 0..2);
}

#[test]
fn the_cost_of_connecting_does_not_depend_on_other_sources() {
    let costs = [10, size(100, 1000)].map(|count| {
        let (cluster, store, mut device) = setup();
        device.link.borrow_mut().round_trip = Duration::from_millis(100);
        fill(&store, "t", 0..1);
        assert_eq!(device.finish(), Ok(()));

        let other_store = memory_store();
        fill(&other_store, "others", 0..1);
        for number in 0..count {
            let mut other = Device::new(&other_store, &cluster);
            other.settings.source_id = Some(format!("device-{number}"));
            other.link.borrow_mut().dies_at_commit = number % 5 == 4;
            other.start();
            other.run_until(|other| !other.is_running() || other.status().sent == 1);
        }

        device.link.borrow_mut().downloaded = 0;
        fill(&store, "t", 1..2);
        device.start();
        let time = device.await_sent(1);
        (time, device.link.borrow().downloaded)
    });
    assert_eq!(costs[0], costs[1]);
}

#[test]
fn an_open_transaction_of_another_source_does_not_delay_a_new_one() {
    let (cluster, store, mut dead) = setup();
    fill(&store, "t", 0..1);
    dead.link.borrow_mut().dies_at_commit = true;
    dead.start();
    dead.run_until(|dead| !dead.is_running());

    let mut device = Device::new(&memory_store(), &cluster);
    fill(&device.store, "u", 0..1);
    device.start();
    assert!(device.await_sent(1) < Duration::from_secs(1));
}

#[test]
fn the_cost_of_connecting_does_not_grow_with_the_own_history() {
    let (_, store, mut device) = setup();
    fill(&store, "quiet", 0..1);
    device.start();
    for number in 0..500 {
        fill(&store, "t", number..number + 1);
        device.await_sent(number + 2);
    }

    device.link.borrow_mut().downloaded = 0;
    device.start();
    assert_eq!((device.finish(), device.status().sent), (Ok(()), 0));
    assert!(device.link.borrow().downloaded < 10_000, "{}", device.link.borrow().downloaded);
}

#[test]
fn progress_in_the_first_format_continues_and_stops_its_writer() {
    let (cluster, store, mut device) = setup();
    fill(&store, "t", 0..15);
    let key = format!("{}/t/{}/0", store.id().unwrap().unwrap(), store.topic("t").unwrap().id());
    {
        let mut cluster = cluster.borrow_mut();
        cluster.create("t", 1, &[]);
        cluster.create(PROGRESS_TOPIC, 1, &[("cleanup.policy", "compact")]);
        for number in 0..10_u64 {
            cluster.append(
                None,
                "t",
                0,
                Message { key: Vec::new(), value: Some(number.to_be_bytes().into()), time_ms: 1 },
            );
        }

        let checksum = progress::checksum(1_700_000_000_009, None, Some(&9_u64.to_be_bytes()));
        let value = Some(format!("10 9 {checksum} 10").into());
        cluster.append(None, PROGRESS_TOPIC, 0, Message { key: key.clone().into(), value, time_ms: 1 });
    }

    for sent in [5, 0] {
        assert_eq!((device.finish(), device.status().sent), (Ok(()), sent));
    }
    assert_has(&cluster, "t", 0..15);

    let log = cluster.borrow().log(PROGRESS_TOPIC, 0).unwrap().clone();
    let last = log.into_iter().filter_map(|entry| entry.record).rfind(|record| record.key == key.as_bytes());
    assert_eq!(last.unwrap().value.unwrap(), i64::MAX.to_string().as_bytes());
}

#[test]
fn a_store_deletes_only_what_both_of_its_clusters_have() {
    let (_, store, mut near) = setup();
    let far_cluster = Cluster::new("far");
    let mut far = Device::new(&store, &far_cluster);
    let events = fill(&store, "t", 0..100);
    for device in [&mut near, &mut far] {
        device.settings.delete_sent = true;
        device.start();
    }

    assert_eq!((near.finish(), events.start_offset()), (Ok(()), 0));
    assert_eq!((far.finish(), events.start_offset()), (Ok(()), 100));
    assert_has(&far_cluster, "t", 0..100);

    // The ledger remembers the cluster whose forwarder is not running.
    fill(&store, "t", 100..110);
    assert_eq!((near.finish(), events.start_offset()), (Ok(()), 100));
    assert!(near.reports("forget_cluster(\"far\")"));

    near.settings.forgotten_clusters.insert("far".to_owned());
    assert_eq!((near.finish(), events.start_offset()), (Ok(()), 110));
}

#[test]
fn any_negative_size_limit_is_forwarded_as_minus_one() {
    let (cluster, store, mut device) = setup();
    store.topic_with("t", TopicConfig::new().set("retention.bytes", -404)).unwrap();

    assert_eq!(device.finish(), Ok(()));
    assert_eq!(cluster.borrow().topics["t"].config["retention.bytes"], "-1");
}

#[test]
fn the_limits_of_a_buffer_do_not_become_those_of_the_cluster() {
    for (delete_sent, expected) in [(true, "-1"), (false, "2097152")] {
        let (cluster, store, mut device) = setup();
        store.topic_with("t", TopicConfig::new().retention_bytes(2 << 20)).unwrap();
        device.settings.delete_sent = delete_sent;
        assert_eq!(device.finish(), Ok(()));
        assert_eq!(cluster.borrow().topics["t"].config["retention.bytes"], expected);
    }
}

#[test]
fn a_skipped_record_is_copied_before_it_is_deleted() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().create("t", 1, &[("max.message.bytes", "1000")]);
    let events = fill(&store, "t", 0..50);
    append(&events, 50..51, 2000);
    append(&events, 51..100, 8);

    device.settings.delete_sent = true;
    assert_eq!((device.finish(), events.start_offset()), (Err(Incomplete), 50));
    device.settings.skip_unsendable = true;
    assert_eq!((device.finish(), events.start_offset()), (Err(Incomplete), 100));
    assert_eq!(device.status().problems[0].offsets, 50..51);
    assert_has(&cluster, "t", (0..50).chain(51..100));

    let copies = store.topic(SKIPPED_TOPIC).unwrap().partition(0).unwrap().read_all().unwrap();
    let sizes = Vec::from_iter(copies.map(|copy| copy.unwrap().value().unwrap().len()));
    assert_eq!(sizes, [2000]);
    assert!(!cluster.borrow().topics.contains_key(SKIPPED_TOPIC));
}

#[test]
fn a_forbidden_or_stalled_topic_delays_only_itself_and_continues_later() {
    for is_forbidden in [true, false] {
        let (cluster, store, mut device) = setup();
        match is_forbidden {
            true => cluster.borrow_mut().read_only.insert("audit".to_owned()),
            false => cluster.borrow_mut().stalled.insert(("audit".to_owned(), 0)),
        };
        fill(&store, "audit", 0..5);
        fill(&store, "orders", 0..100);
        device.start();
        assert!(device.await_sent(100) < MINUTE);
        assert!(
            device.reports("audit-0: stopped at offset 0")
                || device.status().error.unwrap().contains("audit-0")
        );

        device.run_for(10 * MINUTE);
        fill(&store, "orders", 100..200);
        device.await_sent(200);

        cluster.borrow_mut().read_only.clear();
        cluster.borrow_mut().stalled.clear();
        assert!(device.await_sent(205) < 5 * MINUTE);
        assert_eq!(device.finish(), Ok(()));
    }
}

#[test]
fn a_recreated_target_that_others_have_filled_is_noticed() {
    for at_least_once in [false, true] {
        let (cluster, store, mut device) = setup();
        device.settings.at_least_once = at_least_once;
        fill(&store, "t", 0..10);
        assert_eq!(device.finish(), Ok(()));

        cluster.borrow_mut().create("t", 1, &[]);
        for _ in 0..50 {
            let message = Message { key: Vec::new(), value: None, time_ms: 1_800_000_000_000 };
            cluster.borrow_mut().append(None, "t", 0, message);
        }
        assert_eq!(device.finish(), Err(Incomplete));
        assert!(device.reports("set a new source id"));
    }
}

#[test]
fn a_search_that_finds_nothing_is_no_landmark() {
    let (cluster, store, mut device) = setup();
    for (numbers, is_searchable) in [(0..10, true), (10..20, false), (20..30, true)] {
        cluster.borrow_mut().unsearchable.clear();
        if !is_searchable {
            cluster.borrow_mut().unsearchable.insert("t".to_owned());
        }

        fill(&store, "t", numbers);
        assert_eq!(device.finish(), Ok(()));
    }
    assert_has(&cluster, "t", 0..30);
}

#[test]
fn records_that_the_cluster_would_delete_at_once_stop_their_partition() {
    let day = "86400000";
    for (config, is_kept) in [
        (&[("cleanup.policy", "delete"), ("retention.ms", day)][..], false),
        (&[("cleanup.policy", "compact,delete"), ("retention.ms", day)], false),
        (&[("cleanup.policy", "compact"), ("retention.ms", day)], true),
        (
            &[
                ("cleanup.policy", "delete"),
                ("retention.ms", day),
                ("message.timestamp.type", "LogAppendTime"),
            ],
            true,
        ),
    ] {
        let (cluster, store, mut device) = setup();
        cluster.borrow_mut().create("t", 1, config);
        let events = partition(&store, "t", 1, 0);
        let records = [record(0, 8).timestamp(SystemTime::now()), record(1, 8)];
        events.append_all(records.map(|record| record.key("k"))).unwrap().wait().unwrap();

        device.dry_run().unwrap();
        assert_eq!(device.reports("t-0: stopped at offset 1: the record is older"), !is_kept, "{config:?}");
        assert_eq!(device.finish(), if is_kept { Ok(()) } else { Err(Incomplete) }, "{config:?}");
        assert_has(&cluster, "t", 0..1 + u64::from(is_kept));

        device.settings.send_expired = true;
        assert_eq!(device.finish(), Ok(()));
        assert_has(&cluster, "t", 0..2);
    }
}

#[test]
fn records_that_an_open_store_is_about_to_delete_stop_nothing() {
    let (cluster, store, mut device) = setup();
    let topic = store.topic_with("t", TopicConfig::new().set("retention.ms", 86_400_000)).unwrap();
    let records = [record(0, 8), record(1, 8).timestamp(SystemTime::now())];
    topic.partition(0).unwrap().append_all(records).unwrap().wait().unwrap();

    assert_eq!(device.finish(), Ok(()));
    assert_has(&cluster, "t", 0..2);
}

/// Appends a record of 1,000 bytes for each age in hours to the topic `t`, which gets `config`.
fn append_aged(store: &Store, config: TopicConfig, hours: impl IntoIterator<Item = u64>) {
    let now = SystemTime::now();
    let aged =
        |(number, hours): (u64, u64)| record(number, 1000).timestamp(now - Duration::from_secs(hours * 3600));

    let partition = store.topic_with("t", config).unwrap().partition(0).unwrap();
    partition.append_all((0..).zip(hours).map(aged)).unwrap().wait().unwrap();
}

#[test]
fn a_directory_sends_the_expired_records_that_its_segments_explain() {
    const DAY: u64 = 24;
    for (ages, is_sent) in [
        ([8 * DAY, 6 * DAY, 0], true),
        // The directory was closed three days ago.
        ([17 * DAY, 10 * DAY, 3 * DAY], true),
        // The cluster would keep nothing of an old backup.
        ([10 * DAY, 9 * DAY, 8 * DAY], false),
        // Retention never ran.
        ([100 * DAY, 6 * DAY, 0], false),
    ] {
        let (cluster, store, mut device) = setup();
        device.is_open = false;
        append_aged(&store, TopicConfig::new().set("retention.ms", 604_800_000), ages);

        device.dry_run().unwrap();
        assert_eq!(device.reports("stopped at offset 0: the record is older"), !is_sent, "{ages:?}");
        assert_eq!(device.finish(), if is_sent { Ok(()) } else { Err(Incomplete) }, "{ages:?}");
        assert_has(&cluster, "t", 0..if is_sent { 3 } else { 0 });
        assert_eq!(device.reports("in both the source and the cluster"), is_sent);
    }
}

#[test]
fn the_size_limit_counts_segments_that_roll_by_time() {
    for (hours_apart, time_type, source_bytes, is_sent) in [
        (0, "CreateTime", -1, true),
        (24, "CreateTime", -1, false),
        (24, "LogAppendTime", -1, true),
        // The first segment of the source explains the excess, or does not.
        (3, "CreateTime", 40_000, true),
        (24, "CreateTime", 40_000, false),
    ] {
        let (cluster, store, mut device) = setup();
        device.is_open = false;
        let config = [
            ("cleanup.policy", "delete"),
            ("retention.bytes", "40000"),
            ("message.timestamp.type", time_type),
        ];
        cluster.borrow_mut().create("t", 1, &config);
        let ages = (0..100).rev().map(|number| number * hours_apart);
        append_aged(&store, TopicConfig::new().set("retention.bytes", source_bytes), ages);

        assert_eq!(
            device.finish(),
            if is_sent { Ok(()) } else { Err(Refused) },
            "{hours_apart} {source_bytes}"
        );
        assert_has(&cluster, "t", 0..if is_sent { 100 } else { 0 });
    }
}

#[test]
fn a_backlog_beyond_the_size_limit_waits_until_the_limit_is_raised() {
    let (cluster, store, mut device) = setup();
    let config = |bytes| {
        [
            ("cleanup.policy", "delete"),
            ("segment.bytes", "52000"),
            ("max.message.bytes", "2000"),
            ("retention.bytes", bytes),
        ]
    };
    cluster.borrow_mut().create("t", 1, &config("50000"));
    append(&partition(&store, "t", 1, 0), 0..100, 1000);
    assert_eq!([device.dry_run(), device.finish()], [Err(Refused); 2]);
    assert!(device.reports("exceed the topic's retention.bytes"));

    device.start();
    device.run_for(5 * MINUTE);
    assert_has(&cluster, "t", []);

    cluster.borrow_mut().create("t", 1, &config("52000"));
    assert!(device.await_sent(100) < MINUTE);

    // A backlog that appears later is measured too.
    append(&partition(&store, "t", 1, 0), 100..300, 1000);
    device.run_for(MINUTE);
    assert!(device.reports("t-0: stopped at offset 100: the unsent records exceed"));
}

#[test]
fn progress_that_the_cluster_has_lost_stops_the_partition() {
    let (cluster, store, mut device) = setup();
    fill(&store, "t", 0..10);
    assert_eq!(device.finish(), Ok(()));
    let home = device.status().progress_topic;
    let earlier = cluster.borrow().topics[&home].clone();
    fill(&store, "t", 10..20);
    assert_eq!(device.finish(), Ok(()));

    cluster.borrow_mut().topics.insert(home, earlier);
    assert_eq!(device.finish(), Err(Incomplete));
    assert!(device.reports("lost the progress from offset 10 to 20"));
    assert_has(&cluster, "t", 0..20);

    // The remedy that the message names.
    device.settings.at_least_once = true;
    assert_eq!(device.finish(), Ok(()));
    assert_has(&cluster, "t", (0..20).chain(10..20));
}

#[test]
fn a_progress_topic_with_retention_is_refused() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().create(PROGRESS_TOPIC, 1, &[("cleanup.policy", "delete")]);
    fill(&store, "t", 0..1);
    assert_eq!([device.dry_run(), device.finish()], [Err(Refused); 2]);
    assert_has(&cluster, "t", []);
}

#[test]
fn a_first_run_that_finishes_sends_nothing_if_a_topic_is_refused() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().create("narrow", 1, &[]);
    partition(&store, "narrow", 2, 0);
    fill(&store, "t", 0..1);
    assert_eq!([device.finish(), device.finish_while_connecting()], [Err(Refused); 2]);
    assert_has(&cluster, "t", []);

    // A forwarder that follows its source sends the other topics.
    device.start();
    device.await_sent(1);
    assert_eq!(device.finish(), Err(Incomplete));
    assert_has(&cluster, "t", 0..1);
}

#[test]
fn a_second_forwarder_ends_the_first_with_or_without_transactions() {
    for modes in [[false, false], [true, true], [false, true], [true, false]] {
        let (cluster, store, mut first) = setup();
        let mut second = Device::new(&store, &cluster);
        for (device, at_least_once, numbers) in
            [(&mut first, modes[0], 0..10), (&mut second, modes[1], 10..20)]
        {
            fill(&store, "t", numbers);
            device.settings.at_least_once = at_least_once;
            device.start();
            device.await_sent(10);
        }

        fill(&store, "t", 20..30);
        first.run_for(MINUTE);
        assert_eq!(first.result.unwrap().unwrap_err().kind(), Fenced);
        assert_eq!(second.finish(), Ok(()));
        assert!(modes != [false; 2] || cluster.borrow().numbers("t", 0).into_iter().eq(0..30));
    }
}

#[test]
fn a_rolled_back_copy_is_refused_and_leaves_the_original_running() {
    let (cluster, dir) = (Cluster::new("near"), tempfile::tempdir().unwrap());
    let paths = ["original", "snapshot"].map(|name| dir.path().join(name));
    let store = Store::open(&paths[0]).unwrap();
    fill(&store, "t", 0..10);
    store.close().unwrap();
    copy_image(&paths[0], &paths[1]);

    let [mut original, mut copy] = paths.map(|path| Device::new(&Store::open(path).unwrap(), &cluster));
    fill(&original.store, "t", 10..20);
    original.start();
    original.await_sent(20);

    let events = fill(&copy.store, "t", 100..130);
    copy.settings.delete_sent = true;
    assert_eq!((copy.finish(), events.start_offset()), (Err(Incomplete), 0));

    fill(&original.store, "t", 20..30);
    assert_eq!(original.finish(), Ok(()));
    assert_has(&cluster, "t", 0..30);
}

#[test]
fn a_backup_is_refused_while_an_open_transaction_hides_the_original() {
    let (cluster, other_store, mut dead) = setup();
    fill(&other_store, "other", 0..1);
    dead.link.borrow_mut().dies_at_commit = true;
    dead.start();
    dead.run_until(|dead| !dead.is_running());

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("original")).unwrap();
    fill(&store, "t", 0..10);
    store.backup(dir.path().join("backup")).unwrap();
    assert_eq!(Device::new(&store, &cluster).finish(), Ok(()));

    let mut backup = Device::new(&Store::open(dir.path().join("backup")).unwrap(), &cluster);
    assert!(backup.dry_run().is_ok() && backup.reports("hides some progress"));
    assert_eq!(backup.finish(), Err(Refused));
    assert_has(&cluster, "t", 0..10);
}

#[test]
fn devices_from_one_image_without_records_become_separate_sources() {
    let (cluster, dir) = (Cluster::new("near"), tempfile::tempdir().unwrap());
    let image = Store::open(dir.path().join("image")).unwrap();
    fill(&image, "t", 0..0);
    image.close().unwrap();

    let mut devices = ["a", "b", "c"].map(|name| {
        copy_image(&dir.path().join("image"), &dir.path().join(name));
        Device::new(&Store::open(dir.path().join(name)).unwrap(), &cluster)
    });
    for (first, number) in (0..60).step_by(10).zip([0, 1, 2, 0, 1, 2]) {
        fill(&devices[number].store, "t", first..first + 10);
        assert_eq!(devices[number].finish(), Ok(()));
    }
    assert_has(&cluster, "t", 0..60);
}

#[test]
fn a_dry_run_finds_what_the_cluster_refuses_and_creates_nothing() {
    let (cluster, store, mut device) = setup();
    store.topic_with("t", TopicConfig::new().segment_bytes(16 << 20)).unwrap();
    cluster.borrow_mut().refused_settings.insert("segment.bytes".to_owned());
    assert_eq!(device.dry_run(), Ok(()));
    assert!(device.reports("left out: ") && device.reports("segment.bytes"));

    cluster.borrow_mut().refused_settings.insert("retention.ms".to_owned());
    assert_eq!(device.dry_run(), Err(Refused));
    assert!(cluster.borrow().topics.is_empty());

    device.settings.topic_config.insert("retention.ms".to_owned(), String::new());
    assert_eq!([device.dry_run(), device.finish()], [Ok(()); 2]);
}

#[test]
fn a_dry_run_finds_a_timestamp_that_is_too_old() {
    let day = "86400000";
    for (config, is_rejected) in [
        (&[("message.timestamp.before.max.ms", day)][..], true),
        (&[("message.timestamp.difference.max.ms", day)], true),
        (&[("message.timestamp.before.max.ms", day), ("message.timestamp.type", "LogAppendTime")], false),
        (&[("message.timestamp.before.max.ms", "9223372036854775807")], false),
    ] {
        let (cluster, store, mut device) = setup();
        cluster.borrow_mut().create("t", 1, config);
        fill(&store, "t", 0..1);

        device.dry_run().unwrap();
        assert_eq!(
            device.reports("t-0: stopped at offset 0: the timestamp is older"),
            is_rejected,
            "{config:?}"
        );
    }
}

#[test]
fn a_source_that_cannot_create_topics_uses_the_shared_one() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().allows_creation = false;
    cluster.borrow_mut().create("t", 1, &[]);
    cluster.borrow_mut().create(PROGRESS_TOPIC, 1, &[("cleanup.policy", "compact")]);

    for numbers in [0..10, 10..20] {
        fill(&store, "t", numbers);
        assert_eq!((device.finish(), device.status().progress_topic.as_str()), (Ok(()), PROGRESS_TOPIC));
    }
    assert_has(&cluster, "t", 0..20);
}

#[test]
fn records_are_kept_for_a_cluster_that_was_never_reached() {
    let (_, store, mut near) = setup();
    let far_cluster = Cluster::new("far");
    let mut far = Device::new(&store, &far_cluster);
    for device in [&mut near, &mut far] {
        device.settings.delete_sent = true;
        device.start();
    }
    drop(far);

    let events = fill(&store, "t", 0..100);
    assert_eq!((near.finish(), near.finish(), events.start_offset()), (Ok(()), Ok(()), 0));
    assert!(near.reports("unreached-far"));

    assert_eq!(Device::new(&store, &far_cluster).finish(), Ok(()));
    assert_has(&far_cluster, "t", 0..100);
    assert_eq!((near.finish(), events.start_offset()), (Ok(()), 100));
}

#[test]
fn a_run_with_other_topics_does_not_release_the_earlier_ones() {
    let (_, store, mut near) = setup();
    let mut far = Device::new(&store, &Cluster::new("far"));
    for topic in ["t", "u"] {
        fill(&store, topic, 0..10);
        far.settings.topics = [topic.to_owned()].into();
        assert_eq!(far.finish(), Ok(()));
    }

    let events = fill(&store, "t", 10..20);
    near.settings.delete_sent = true;
    assert_eq!((near.finish(), events.start_offset()), (Ok(()), 10));
}

#[test]
fn a_follower_whose_only_topic_is_refused_continues_after_the_remedy() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().create("t", 1, &[]);
    append(&partition(&store, "t", 2, 0), 0..10, 8);
    device.start();
    device.run_for(MINUTE);
    assert!(device.is_running() && device.reports("add some"));

    cluster.borrow_mut().create("t", 2, &[]);
    assert!(device.await_sent(10) < MINUTE);
}

#[test]
fn a_topic_with_a_small_limit_does_not_slow_the_others() {
    let (cluster, store, mut device) = setup();
    cluster.borrow_mut().create("small", 1, &[("max.message.bytes", "1024")]);
    device.link.borrow_mut().round_trip = Duration::from_millis(50);
    fill(&store, "small", 0..100);
    append(&partition(&store, "t", 1, 0), 0..2000, 1000);

    device.start();
    assert!(device.await_sent(2100) < Duration::from_secs(5));
    assert!(cluster.borrow().log("t", 0).unwrap().len() < 2010, "a transaction was aborted");
}

#[test]
fn each_older_source_gets_a_warning_after_all_progress_was_deleted() {
    let cluster = Cluster::new("near");
    let mut devices = ["t", "u"].map(|topic| {
        let mut device = Device::new(&memory_store(), &cluster);
        fill(&device.store, topic, 0..10);
        // Like the command, the next run has no ledger.
        device.keeps_ledger = false;
        assert_eq!(device.finish(), Ok(()));
        device
    });

    cluster.borrow_mut().topics.retain(|name, _| !name.starts_with(PROGRESS_TOPIC));
    for device in &mut devices {
        assert_eq!(device.finish(), Ok(()));
        assert!(device.reports("all records are sent again"));
    }
}

#[test]
fn a_loss_that_the_user_has_accepted_is_not_reported_again() {
    let (cluster, store, mut device) = setup();
    fill(&store, "t", 0..10);
    assert_eq!(device.finish(), Ok(()));
    cluster.borrow_mut().topics.remove("t");

    for (skips, expected) in [(false, Err(Incomplete)), (true, Err(Incomplete)), (false, Ok(()))] {
        device.settings.skip_unsendable = skips;
        assert_eq!(device.finish(), expected);
    }
}

#[test]
fn a_named_topic_that_does_not_exist_fails_after_the_others_were_sent() {
    let (cluster, store, mut device) = setup();
    fill(&store, "events", 0..10);
    device.settings.topics = ["events", "errors"].map(str::to_owned).into();
    assert_eq!(device.finish(), Err(crate::ErrorKind::InvalidInput));
    assert_has(&cluster, "events", 0..10);
}

fn unnamed_device(store: &Store, cluster: &SharedCluster, topic: Option<&str>) -> Device {
    let mut device = Device::new(store, cluster);
    device.has_id = false;
    device.keeps_ledger = false;
    device.settings.topics.extend(topic.map(str::to_owned));
    device
}

#[test]
fn forwarders_of_an_unnamed_source_fence_each_other_whatever_they_select() {
    for (first_topic, second_topic) in [(None, Some("orders")), (Some("orders"), None)] {
        let (cluster, store, _) = setup();
        fill(&store, "orders", 0..10);
        let mut first = unnamed_device(&store, &cluster, first_topic);
        first.start();
        first.await_sent(10);

        // This becomes the source's first topic.
        fill(&store, "alerts", 0..1);
        first.run_for(Duration::from_secs(5));
        let mut second = unnamed_device(&store, &cluster, second_topic);
        second.start();
        second.run_for(Duration::from_secs(5));

        fill(&store, "orders", 10..20);
        assert_eq!(first.finish(), Err(Fenced));
        assert_eq!(second.finish(), Ok(()));
        assert_has(&cluster, "orders", 0..20);
    }
}

#[test]
fn an_unnamed_source_keeps_its_progress_when_its_owner_key_changes() {
    let (cluster, store, _) = setup();
    let mut device = unnamed_device(&store, &cluster, Some("orders"));
    fill(&store, "orders", 0..10);
    assert_eq!(device.finish(), Ok(()));

    fill(&store, "alerts", 0..1);
    fill(&store, "orders", 10..15);
    assert_eq!(device.finish(), Ok(()));
    assert_eq!(device.status().sent, 5);
    assert_has(&cluster, "orders", 0..15);
}
