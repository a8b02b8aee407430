//! Topic configuration, partitioning, retention and compaction.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::{Instant, simulation};
use kseg_log::{LogConfig, LogDir, LogDirOptions, TopicPartition};
use kseg_store::{Backend, Codec, Durability, Error, Partition, Record, Store, StoreBuilder, TopicConfig};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

/// Configures a store whose maintenance runs only on request.
pub(crate) fn builder(backend: Arc<dyn Backend>) -> StoreBuilder {
    Store::builder().custom_backend(backend).maintenance_interval(Duration::MAX)
}

pub(crate) fn open(backend: Arc<dyn Backend>) -> Store {
    builder(backend).open("/data").unwrap()
}

pub(crate) fn first(store: &Store, topic: &str, config: TopicConfig) -> Partition {
    store.topic_with(topic, config).unwrap().partition(0).unwrap()
}

pub(crate) fn append(partition: &Partition, age_days: u32) {
    let record = Record::new("value").key("key").timestamp(env::now() - DAY * age_days);
    partition.append(record).unwrap().wait().unwrap();
}

pub(crate) fn offsets(partition: &Partition) -> Vec<u64> {
    partition.read_all().unwrap().map(|record| record.unwrap().offset()).collect()
}

/// Runs `test` with simulated clocks and threads. Its stores must be in memory.
pub(crate) fn simulated(test: fn()) {
    simulation::run(crate::sample::seed().unwrap_or(0), test);
}

/// Works like [`simulated`], but with the same order of threads in every run. Use it for a test that counts calls, aims a
/// fault, or needs records to stay in the journal.
pub(crate) fn with_fixed_schedule(test: fn()) {
    // This seed rarely preempts a thread, so little time passes unless the test waits.
    simulation::run(3, test);
}

/// Lets the background work that earlier calls have started finish.
pub(crate) fn settle() {
    assert!(env::is_simulated(), "only simulated time waits for all threads");
    env::sleep(Duration::from_millis(5));
}

/// Waits until the wall clock has advanced by `time`.
pub(crate) fn wait_for_clock(time: Duration) {
    let end = env::now() + time;
    eventually(|| env::now() >= end);
}

/// Polls `condition` for up to 30 seconds. Inside [`simulated`], these are simulated seconds.
#[track_caller]
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        env::sleep(Duration::from_millis(2));
    }
}

#[test]
fn settings_persist_and_change_only_when_named() {
    let (backend, new) = (memory(), TopicConfig::new);
    for (config, expected) in [
        (new().partitions(3), "retention.ms=-1"),
        (new().durability(Durability::Interval(DAY)), "flush.ms=86400000 retention.ms=-1"),
        (new().compacted(true), "cleanup.policy=compact flush.ms=86400000 retention.ms=-1"),
        (new().durability(Durability::Sync), "cleanup.policy=compact retention.ms=-1"),
        (new().retention(DAY), "cleanup.policy=compact,delete retention.ms=86400000"),
        (new().compacted(true), "cleanup.policy=compact,delete retention.ms=86400000"),
        (
            new().compacted(false).keep_forever().codec(Codec::None),
            "cleanup.policy=delete compression.type=uncompressed retention.bytes=-1 retention.ms=-1",
        ),
    ] {
        open(backend.clone()).topic_with("t", config).unwrap();
        let topic = open(backend.clone()).topic("t").unwrap();
        let found: Vec<_> =
            topic.kafka_config().iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!((found.join(" ").as_str(), topic.partitions().len()), (expected, 3));
    }
    for durability in [Durability::Buffered, Durability::Interval(DAY), Durability::Sync] {
        open(backend.clone()).topic_with("t", new().durability(durability)).unwrap();
        assert_eq!(open(backend.clone()).topic("t").unwrap().durability(), durability);
    }
}

#[test]
fn invalid_requests_change_nothing() {
    let (store, new) = (open(memory()), TopicConfig::new);
    let topic = store.topic("t").unwrap();
    for (name, config, expected) in [
        ("t", new().partitions(2).retention(DAY), "from 1 to 2"),
        ("t", new().set("retention.m", 1), "did you mean retention.ms"),
        ("u", new().partitions(0), "found 0"),
        ("u", new().partitions(u32::MAX), "found 4294967295"),
        ("u", new().segment_bytes(u64::MAX), "segment.bytes"),
        ("../u", new(), "../u"),
        ("__kseg.positions", new(), "reserved"),
        ("__consumer_offsets", new(), "reserved"),
        ("__cluster_metadata", new(), "__cluster_metadata"),
    ] {
        let error = store.topic_with(name, config).unwrap_err();
        assert!(matches!(&error, Error::InvalidInput { message } if message.contains(expected)), "{error:?}");
    }
    assert!(matches!(topic.partition(1), Err(Error::InvalidInput { .. })));
    assert!(matches!(store.delete_topic("u"), Err(Error::InvalidInput { .. })));
    assert_eq!(store.topics(), ["t"]);
    assert_eq!(topic.kafka_config()["retention.ms"], "-1");
}

#[test]
fn keys_are_partitioned_like_the_java_client() {
    // Recorded from `BuiltInPartitioner.partitionForKey(key, 13)` in kafka-clients 4.3.1.
    let expected = [11, 6, 9, 11, 1, 2, 12, 9, 6, 12, 1, 11, 2, 1, 11, 9, 0, 3, 6, 0, 0, 10, 9, 9];
    let topic = open(memory()).topic_with("t", TopicConfig::new().partitions(13)).unwrap();
    for (len, expected) in expected.into_iter().enumerate() {
        let key: Vec<_> = (0..len).map(|i| (i * 89 + 200) as u8).collect();
        assert_eq!(topic.partition_for(&key), expected);
        assert_eq!(topic.append(Record::new("").key(key)).unwrap().partition(), expected);
    }
}

#[test]
fn keyless_records_rotate_across_restarts() {
    let backend = memory();
    for expected in [[0, 1], [2, 0]] {
        let topic = open(backend.clone()).topic_with("t", TopicConfig::new().partitions(3)).unwrap();
        assert_eq!([(); 2].map(|()| topic.append(Record::new("")).unwrap().partition()), expected);
    }
}

#[test]
fn idle_topics_are_cleaned_in_the_background() {
    simulated(|| {
        let store = Store::builder()
            .backend("memory")
            .maintenance_interval(Duration::from_millis(5))
            .open("data")
            .unwrap();
        let configs = [
            ("forever", TopicConfig::new()),
            ("expiring", TopicConfig::new().retention(DAY)),
            ("compacted", TopicConfig::new().compacted(true)),
        ];
        let [forever, expiring, compacted] = configs.map(|(name, config)| {
            let partition = first(&store, name, TopicConfig::new());
            (0..3).for_each(|_| append(&partition, 100));
            first(&store, name, config)
        });
        eventually(|| expiring.start_offset() == 3 && offsets(&compacted) == [2]);
        assert_eq!(offsets(&forever), [0, 1, 2]);
        store.close().unwrap();
    });
}

#[test]
fn limits_apply_long_before_a_segment_is_full() {
    simulated(|| {
        let store = open(memory());
        let sized = first(&store, "sized", TopicConfig::new().retention_bytes(200));
        let timed = first(&store, "timed", TopicConfig::new().retention(DAY / 6));
        let compacted = first(&store, "compacted", TopicConfig::new().compacted(true));
        for hours in [1, 1, 1, 1, 0] {
            [&sized, &timed, &compacted].into_iter().for_each(|partition| append(partition, 0));
            store.run_maintenance().unwrap();
            env::sleep(DAY / 24 * hours);
            store.run_maintenance().unwrap();
        }
        assert_eq!((offsets(&sized), offsets(&timed)), (vec![2, 3, 4], vec![1, 2, 3, 4]));
        assert_eq!(offsets(&compacted), [2, 3, 4]);

        first(&store, "timed", TopicConfig::new().retention(DAY / 48));
        store.run_maintenance().unwrap();
        assert_eq!(offsets(&timed), [4]);
    });
}

#[test]
fn topics_from_kseg_log_expire_only_if_retention_was_set() {
    for (default_ms, expected) in [(LogConfig::UNSET, 1), (7 * 86_400_000, 0), (30 * 86_400_000, 0)] {
        let backend = memory();
        let mut options = LogDirOptions::new(backend.clone());
        options.config.retention_ms = default_ms;
        let dir = LogDir::open_replica(Path::new("/data"), options).unwrap();
        dir.create_topic("listed", 1, []).unwrap();
        dir.create_topic("week", 1, [("retention.ms", "604800000")]).unwrap();
        dir.get_or_create(&TopicPartition::new("sparse", 2_000_000), None).unwrap();
        dir.get_or_create(&TopicPartition::new("own", 0), Some(LogConfig::default())).unwrap();
        dir.shutdown().unwrap();
        let store = open(backend);
        for (name, expected) in [("listed", expected), ("sparse", expected), ("own", expected), ("week", 0)] {
            let [partition] = store.topic(name).unwrap().partitions().try_into().unwrap();
            append(&partition, 100);
            store.run_maintenance().unwrap();
            assert_eq!(offsets(&partition).len(), expected, "{name}");
        }
    }
}

#[test]
fn a_cap_with_room_does_not_make_retention_keep_less_than_its_limit() {
    let store = open(memory());
    let partition = first(&store, "queue", TopicConfig::new().retention_bytes(4000).max_bytes(35_000));
    for _ in 0..3 {
        partition.append(Record::new([7; 4400])).unwrap().wait().unwrap();
        partition.flush_to_segments().unwrap();
        store.run_maintenance().unwrap();
        assert_eq!(offsets(&partition), [partition.end_offset() - 1]);
    }
}

#[test]
fn a_large_batch_stays_until_it_blocks_an_append_at_the_cap() {
    let store = open(memory());
    let partition = first(&store, "queue", TopicConfig::new().retention_bytes(4000).max_bytes(100_000));
    let append = || partition.append(Record::new(vec![7; 75_000])).and_then(|ack| ack.wait());

    append().unwrap();
    partition.flush_to_segments().unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(offsets(&partition), [0]);

    assert!(matches!(append(), Err(Error::PartitionFull { .. })));
    store.run_maintenance().unwrap();
    append().unwrap();
    assert_eq!(offsets(&partition), [1]);
}

#[test]
fn a_batch_that_follows_a_refused_append_has_not_blocked_it() {
    let store = open(memory());
    let partition = first(&store, "queue", TopicConfig::new().retention_bytes(4000).max_bytes(100_000));
    let append = |len| partition.append(Record::new(vec![7; len])).and_then(|ack| ack.wait());

    append(30_000).unwrap();
    partition.flush_to_segments().unwrap();
    assert!(matches!(append(75_000), Err(Error::PartitionFull { .. })));
    append(60_000).unwrap();
    partition.flush_to_segments().unwrap();
    // This one fits once the first record is gone.
    assert!(matches!(append(20_000), Err(Error::PartitionFull { .. })));

    store.run_maintenance().unwrap();
    assert_eq!(offsets(&partition), [1]);
}

#[test]
fn a_lower_cap_alone_does_not_make_retention_keep_less_than_its_limit() {
    let store = open(memory());
    let partition = first(&store, "queue", TopicConfig::new().retention_bytes(4000).max_bytes(100_000));
    partition.append(Record::new(vec![7; 75_000])).unwrap().wait().unwrap();
    partition.flush_to_segments().unwrap();

    store.topic_with("queue", TopicConfig::new().max_bytes(50_000)).unwrap();
    store.run_maintenance().unwrap();

    assert_eq!(offsets(&partition), [0]);
}
