//! Forwarding an open store to a real broker. `cargo xtask conformance --only-live --part forward` starts it.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use futures::executor::block_on;
use kseg_forward::{ErrorKind, Forwarder, Forwarding, SKIPPED_TOPIC, Status};
use kseg_store::{Partition, Record, Store, TopicConfig};
use parking_lot::{RwLock, RwLockReadGuard};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(180);
/// Locked exclusively by the test that kills the broker.
static BROKER: RwLock<()> = RwLock::new(());

fn variable(name: &str) -> String {
    std::env::var(name)
        .unwrap_or_else(|_| panic!("{name} is not set; run these tests with `cargo xtask conformance`"))
}

fn address() -> String {
    format!("127.0.0.1:{}", variable("KSEG_KAFKA_PORT"))
}

fn forwarder() -> Forwarder {
    Forwarder::new(address())
}

fn store() -> (RwLockReadGuard<'static, ()>, TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("store")).unwrap();
    (BROKER.read_recursive(), dir, store)
}

fn value(n: u64) -> String {
    format!("{n:010}")
}

/// Appends the numbers to the first partition of a topic.
fn fill(store: &Store, topic: &str, numbers: impl IntoIterator<Item = u64>) -> Partition {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    numbers.into_iter().for_each(|n| drop(partition.append(Record::new(value(n))).unwrap()));
    partition.flush().unwrap();
    partition
}

fn create(topic: &str, settings: &[(&str, &str)]) {
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", address()).create().unwrap();
    let topic = NewTopic::new(topic, 1, TopicReplication::Fixed(1));
    let topic = settings.iter().fold(topic, |topic, (key, value)| topic.set(key, value));
    match block_on(admin.create_topics([&topic], &AdminOptions::new())).unwrap().remove(0) {
        // All tests share this topic.
        Err((name, RDKafkaErrorCode::TopicAlreadyExists)) if name == "kseg-forward-progress" => {}
        created => drop(created.unwrap()),
    }
    // The broker learns of the topic shortly after the controller.
    while admin
        .inner()
        .fetch_metadata(None, LIMIT)
        .unwrap()
        .topics()
        .iter()
        .all(|found| found.name() != topic.name)
    {}
}

/// Returns the numbers that a `read_committed` consumer finds in a partition, from `from` on.
fn consume(topic: &str, partition: i32, from: Offset) -> Vec<u64> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address()).set("group.id", topic).set("enable.partition.eof", "true");
    let consumer: BaseConsumer =
        config.set("enable.auto.commit", "false").set("fetch.wait.max.ms", "10").create().unwrap();
    let (mut assignment, mut numbers) = (TopicPartitionList::new(), Vec::new());
    assignment.add_partition_offset(topic, partition, from).unwrap();
    consumer.assign(&assignment).unwrap();
    // A commit returns before its markers are written.
    std::thread::sleep(Duration::from_millis(500));
    loop {
        match consumer.poll(LIMIT).expect("a record or the end") {
            Err(KafkaError::PartitionEOF(_)) => return numbers,
            record => numbers
                .push(str::from_utf8(&record.unwrap().payload().unwrap()[..10]).unwrap().parse().unwrap()),
        }
    }
}

fn all(topic: &str) -> Vec<u64> {
    consume(topic, 0, Offset::Beginning)
}

fn finish(forwarder: Forwarder, store: &Store) -> (Result<(), ErrorKind>, Status) {
    let forwarding = forwarder.start(store).unwrap();
    (forwarding.finish(LIMIT).map_err(|error| error.kind()), forwarding.stop())
}

fn wait_for(forwarding: &Forwarding, holds: impl Fn(&Status) -> bool) {
    let started = Instant::now();
    while !holds(&forwarding.status()) {
        assert!(started.elapsed() < LIMIT, "{:?}", forwarding.status());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_capped_store_forwards_everything_once_through_outages() {
    let broker = |action: &str| {
        let mut command = Command::new(variable("KSEG_KAFKA_SCRIPT"));
        command
            .args(["broker", &variable("KSEG_KAFKA_DIR"), action])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        assert!(command.status().unwrap().success());
    };
    let (_exclusive, dir) = (BROKER.write(), tempfile::tempdir().unwrap());
    let store = Store::open(dir.path()).unwrap();
    let forwarding = forwarder().topic("capped").delete_sent(true).start(&store).unwrap();
    let partition =
        store.topic_with("capped", TopicConfig::new().max_bytes(64 << 20)).unwrap().partition(0).unwrap();
    let (count, mut is_down, mut outages) =
        (variable("KSEG_FORWARD_MIB").parse::<u64>().unwrap() << 8, false, 0);
    for n in 0..count {
        if n % (256 << 8) == 16 << 8 {
            wait_for(&forwarding, |status| status.sent > n / 2);
            broker("kill");
            is_down = true;
        }
        let started = Instant::now();
        while let Err(error) = partition.append(Record::new(value(n) + &"x".repeat(4086))) {
            assert_eq!(error.kind(), kseg_store::ErrorKind::PartitionFull);
            assert!(started.elapsed() < LIMIT, "{:?}", forwarding.status());
            if std::mem::take(&mut is_down) {
                wait_for(&forwarding, |status| status.error.is_some() && status.lag > 10_000);
                broker("start");
                outages += 1;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    forwarding.finish(LIMIT).unwrap();
    let status = forwarding.stop();
    assert_eq!((status.sent, status.lag, status.error), (count, 0, None));
    assert_eq!((partition.start_offset(), outages), (count, count.div_ceil(256 << 8)));
    assert!(all("capped").into_iter().eq(0..count));
}

#[test]
fn a_rejected_record_stops_only_its_partition_until_it_is_skipped() {
    let (_broker, _dir, store) = store();
    create("keyed", &[("cleanup.policy", "compact"), ("max.message.bytes", "20000")]);
    let partition = store.topic("keyed").unwrap().partition(0).unwrap();
    for n in 0..3000 {
        let record = Record::new(value(n) + &"x".repeat(if n == 2000 { 30_000 } else { 10 }));
        drop(partition.append(if n == 1234 { record } else { record.key(value(n)) }).unwrap());
    }
    fill(&store, "other", 0..10);
    let (result, status) = finish(forwarder().delete_sent(true), &store);
    assert_eq!((result, status.sent, partition.start_offset()), (Err(ErrorKind::Incomplete), 1244, 1234));
    assert!(status.problems[0].to_string().starts_with("keyed-0: stopped at offset 1234"), "{status:?}");
    assert!(status.warnings.iter().any(|warning| warning.contains("compacts")), "{status:?}");

    let (result, status) = finish(forwarder().delete_sent(true).skip_unsendable(true), &store);
    let skipped: Vec<_> = status.problems.iter().map(|problem| problem.offsets.clone()).collect();
    assert_eq!((result, skipped), (Err(ErrorKind::Incomplete), vec![1234..1235, 2000..2001]));
    assert_eq!(partition.start_offset(), 3000);
    let copies = store.topic(SKIPPED_TOPIC).unwrap().partition(0).unwrap().read_all().unwrap();
    let copied = Vec::from_iter(copies.map(|copy| copy.unwrap().value().unwrap()[..10].to_vec()));
    assert_eq!(copied, [1234, 2000].map(|n| value(n).into_bytes()));
    assert!(all("keyed").into_iter().eq((0..3000).filter(|n| ![1234, 2000].contains(n))));
}

#[test]
fn a_second_forwarder_fences_the_first() {
    let (_broker, _dir, store) = store();
    fill(&store, "fenced", 0..10);
    let first = forwarder().start(&store).unwrap();
    wait_for(&first, |status| status.sent == 10);
    let second = forwarder().start(&store).unwrap();
    wait_for(&second, |status| !status.topics.is_empty());
    fill(&store, "fenced", 10..20);
    assert_eq!(first.wait(LIMIT).unwrap_err().kind(), ErrorKind::Fenced);
    second.finish(LIMIT).unwrap();
    assert!(all("fenced").into_iter().eq(0..20));
}

#[test]
fn two_stores_feed_one_topic_and_one_sends_without_transactions() {
    let ((_broker, _dir, first), (_, _other, second)) = (store(), store());
    for round in [0, 20] {
        fill(&first, "shared", round..round + 10);
        fill(&second, "shared", round + 10..round + 20);
        assert_eq!(finish(forwarder(), &first).0, Ok(()));
        assert_eq!(finish(forwarder().at_least_once(true), &second).0, Ok(()));
    }
    assert!(all("shared").into_iter().eq(0..40));
}

#[test]
fn records_that_were_deleted_before_they_were_sent_are_reported() {
    let (_broker, _dir, store) = store();
    fill(&store, "expired", 0..10);
    assert_eq!(finish(forwarder(), &store).0, Ok(()));
    fill(&store, "expired", 10..30).delete_before(25).unwrap();
    let (result, status) = finish(forwarder(), &store);
    assert_eq!((result, &status.problems[0].offsets), (Err(ErrorKind::Incomplete), &(10..25)));
    assert!(all("expired").into_iter().eq((0..10).chain(25..30)));
}

#[test]
fn an_unsuitable_topic_is_refused_or_gets_a_warning() {
    let (_broker, _dir, store) = store();
    create("narrow", &[]);
    create("brief", &[("retention.ms", "60000")]);
    let old = Record::new(value(0)).timestamp(SystemTime::now() - Duration::from_secs(3600));
    store.topic("brief").unwrap().append(old).unwrap().wait().unwrap();
    store.topic_with("narrow", TopicConfig::new().partitions(2)).unwrap();
    assert_eq!(forwarder().dry_run(&store).unwrap_err().kind(), ErrorKind::Refused);
    let status = forwarder().topic("brief").dry_run(&store).unwrap();
    assert!(status.lag == 1 && status.warnings[0].contains("with retention.ms=60000"), "{status:?}");
    assert!(status.problems[0].cause.contains("would delete it at once"), "{status:?}");

    // A forwarder that follows its source sends the other topics.
    let forwarding = forwarder().send_expired(true).start(&store).unwrap();
    wait_for(&forwarding, |status| status.sent == 1);
    assert_eq!(forwarding.finish(LIMIT).unwrap_err().kind(), ErrorKind::Incomplete);
    let status = forwarding.stop();
    assert!(status.problems.iter().any(|problem| problem.cause.contains("has 2 partitions")), "{status:?}");
}

#[test]
fn a_copy_that_has_other_records_is_neither_skipped_nor_deleted() {
    let (_broker, dir, store) = store();
    fill(&store, "cloned", 0..10);
    store.backup(dir.path().join("copy")).unwrap();
    fill(&store, "cloned", 10..20);
    let id = finish(forwarder(), &store).1.source_id;
    let copy = Store::open(dir.path().join("copy")).unwrap();
    let partition = fill(&copy, "cloned", 100..120);
    assert!(finish(forwarder().delete_sent(true), &copy).0.is_err());
    let (result, status) = finish(forwarder().source_id(id).delete_sent(true), &copy);
    assert_eq!((result, status.sent, partition.start_offset()), (Err(ErrorKind::Incomplete), 0, 0));
    assert_eq!(finish(forwarder().source_id("the-copy"), &copy).1.sent, 30);
}

#[test]
fn a_position_among_equal_records_is_translated_after_they_were_sent() {
    let (_broker, _dir, store) = store();
    let (partition, time) = (store.topic("equal").unwrap().partition(0).unwrap(), SystemTime::now());
    for _ in 0..3 {
        partition.append_all([7; 10].map(|n| Record::new(value(n)).timestamp(time))).unwrap().wait().unwrap();
        assert_eq!(finish(forwarder(), &store).0, Ok(()));
    }
    // The second position must not move the group's offset.
    for (position, warnings) in [(23, 0), (5, 1)] {
        partition.save_position("equal", position).unwrap();
        let (result, status) = finish(forwarder().translate_positions(true), &store);
        assert_eq!((result, status.warnings.len()), (Ok(()), warnings));
        assert_eq!(consume("equal", 0, Offset::Stored), [7; 7]);
    }
}

#[test]
fn closing_the_store_ends_the_forwarder() {
    let (_broker, _dir, store) = store();
    fill(&store, "closed", 0..1);
    let forwarding = forwarder().start(&store).unwrap();
    wait_for(&forwarding, |status| status.sent == 1);
    store.close().unwrap();
    assert_eq!(forwarding.wait(LIMIT).unwrap_err().kind(), ErrorKind::Source);
}

#[test]
fn unsafe_settings_are_refused_and_passwords_stay_hidden() {
    let (_broker, _dir, store) = store();
    let forwarder = forwarder().set("sasl.password", "swordfish");
    assert!(!format!("{forwarder:?}").contains("swordfish"));
    for (key, value) in
        [("acks", "1"), ("transactional.id", "x"), ("security.protocol", "swordfish"), ("a", "b\0")]
    {
        let error = forwarder.clone().set(key, value).start(&store).unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && !format!("{error:?}").contains("swordfish"),
            "{error}"
        );
    }
}

/// Extracts the forwarded store that the release `commit` wrote, and the file `records`.
fn unpack_release(commit: &str, records: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let data = format!("{}/../xtask/compatibility/{commit}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.args(["-xzf", &data, "./forwarded", records]).current_dir(&dir);
    assert!(tar.status().unwrap().success());
    dir
}

/// `xtask/compatibility/generate_progress.rs` defines the data.
#[test]
fn forwarding_continues_from_the_progress_of_an_earlier_release() {
    let _broker = BROKER.read_recursive();
    let dir = unpack_release("f5199a0", "./progress.tsv");

    create("released", &[("retention.ms", "-1")]);
    create("released-progress", &[("cleanup.policy", "compact")]);
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address()).set("enable.idempotence", "true");
    let producer: BaseProducer = config.create().unwrap();
    for n in 0..10 {
        producer.send(BaseRecord::to("released").key("key").payload(&value(n))).unwrap();
    }
    for line in std::fs::read_to_string(dir.path().join("progress.tsv")).unwrap().lines() {
        let (key, value) = line.split_once('\t').unwrap();
        producer.send(BaseRecord::to("released-progress").key(key).payload(value)).unwrap();
    }
    producer.flush(LIMIT).unwrap();

    let store = Store::open(dir.path().join("forwarded")).unwrap();
    let (result, status) = finish(forwarder().progress_topic("released-progress"), &store);
    assert_eq!((result, status.sent), (Ok(()), 5));
    assert_eq!(all("released"), Vec::from_iter(0..15));
}

/// `xtask/compatibility/generate_forwarded.rs` defines the data.
#[test]
fn forwarding_continues_from_a_released_ledger_and_own_progress_topic() {
    let _broker = BROKER.read_recursive();
    let dir = unpack_release("5ada60c", "./cluster.tsv");
    let records = std::fs::read_to_string(dir.path().join("cluster.tsv")).unwrap();

    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address()).set("enable.idempotence", "true");
    let producer: BaseProducer = config.create().unwrap();
    let mut topics = BTreeSet::new();
    for line in records.lines() {
        let [topic, time, key, value] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
        if topics.insert(topic) {
            let policy = if topic == "version-4" { "delete" } else { "compact" };
            // The writer's clock may have been ahead of this one.
            let any_time = ("message.timestamp.after.max.ms", &*i64::MAX.to_string());
            create(topic, &[("cleanup.policy", policy), ("retention.ms", "-1"), any_time]);
        }

        let mut record = BaseRecord::to(topic).key(key).payload(value);
        // The progress refers to the timestamps of the sent records.
        record.timestamp = (topic == "version-4").then(|| time.parse().unwrap());
        producer.send(record).unwrap();
    }
    producer.flush(LIMIT).unwrap();
    assert_eq!(topics.len(), 3);

    let store = Store::open(dir.path().join("forwarded")).unwrap();
    let (result, status) = finish(forwarder(), &store);
    assert_eq!((result, status.sent), (Ok(()), 5));
    assert!(status.warnings.is_empty(), "{status:?}");
    assert_eq!(all("version-4"), Vec::from_iter(0..15));
}
