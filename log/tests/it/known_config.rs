//! Retention and compaction run only on known configuration, and configuration passed by a caller is applied.

use std::path::{Path, PathBuf};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Uuid, testing};
use kseg_log::config::{BrokerConfig, CleanupPolicy, ConfigOrigin, ConfigResolver, ConfigSources};
use kseg_log::directory::LoadOptions;
use kseg_log::{Log, LogDir, LogDirOptions, LogManager, TopicPartition};

use crate::support::*;

const DATA: &str = "/disk0";
const ID: [u8; 16] = [7; 16];
const TOPIC: u8 = 2;
const BROKER: u8 = 4;

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

fn write(bench: &Bench, path: &str, bytes: impl AsRef<[u8]>) {
    let (names, path) = (bench.backend.names(), Path::new(path));
    names.create_dir_all(path.parent().unwrap()).unwrap();
    names.replace(path, bytes.as_ref()).unwrap();
}

fn open(bench: &Bench) -> LogDir {
    open_with(bench, &ConfigSources::default())
}

fn open_with(bench: &Bench, sources: &ConfigSources) -> LogDir {
    let dir =
        LogDir::open_replica(Path::new(DATA), LogDirOptions { sources: sources.clone(), ..options(bench) })
            .unwrap();
    assert!(dir.load_all(LoadOptions::default()).unwrap().failed.is_empty());
    dir
}

/// Creates a standalone directory with 10 records that are 30 days old.
fn standalone() -> Bench {
    let bench = Bench::new(&[]);
    let dir = open(&bench);
    let log = dir.get_or_create(&partition(), None).unwrap();
    lead(&log, 10, 1, 250);
    log.update_high_watermark(log.log_end_offset());
    dir.shutdown().unwrap();
    bench.clock.set(30 * 86_400_000);
    bench
}

fn write_topic_id(bench: &Bench, id: [u8; 16]) {
    write(bench, "/disk0/t-0/partition.metadata", PartitionMetadata::new(Uuid::from_bytes(id)).to_bytes());
}

fn format_for(bench: &Bench, dir: &str, cluster: &str) {
    write(bench, &format!("{dir}/meta.properties"), format!("version=1\ncluster.id={cluster}\nnode.id=1\n"));
}

fn broker() -> Bench {
    let bench = standalone();
    write_topic_id(&bench, ID);
    format_for(&bench, DATA, "a");
    bench
}

/// Writes a metadata log with topic `t` and settings given as resource type, resource name, key and value.
fn write_metadata(bench: &Bench, dir: &str, settings: &[(u8, &str, &str, &str)]) {
    let string = |text: &str| [&[text.len() as u8 + 1], text.as_bytes()].concat();
    let mut records = vec![[vec![1, 2, 0], string("t"), ID.to_vec(), vec![0]].concat()];
    for &(resource, name, key, value) in settings {
        records.push([vec![1, 4, 0, resource], string(name), string(key), string(value), vec![0]].concat());
    }
    let bytes = testing::batch(testing::stored(0, 1), -1, None, records);
    write(bench, &format!("{dir}/__cluster_metadata-0/00000000000000000000.log"), bytes);
}

fn server_properties(bench: &Bench, lines: &str) -> ConfigSources {
    write(bench, "/etc/server.properties", format!("node.id=1\nnum.io.threads=8\n{lines}"));
    let mut sources = ConfigSources::default();
    sources.server_properties = Some("/etc/server.properties".into());
    sources
}

fn resolver(bench: &Bench, sources: &ConfigSources) -> kseg_log::Result<ConfigResolver> {
    ConfigResolver::read(&*bench.backend, Path::new(DATA), sources)
}

fn record_count(log: &Log) -> i64 {
    log.log_end_offset().get() - log.log_start_offset().get()
}

/// Runs background retention, shuts down, and returns the number of records left.
fn retained(bench: &Bench, dir: &LogDir, settings: &[(&str, &str)]) -> i64 {
    dir.start_background(&BrokerConfig::from_pairs(settings.iter().copied()).unwrap());
    bench.scheduler.advance(31_000);
    let count = record_count(&dir.get(&partition()).unwrap().unwrap());
    dir.shutdown().unwrap();
    count
}

fn warns(dir: &LogDir, text: &str) -> bool {
    dir.warnings().iter().any(|warning| warning.contains(text))
}

#[test]
fn unset_retention_keeps_everything_in_a_standalone_directory() {
    let bench = standalone();
    let dir = open(&bench);
    assert_eq!((retained(&bench, &dir, &[]), dir.warnings()), (10, vec![]));
    assert_eq!(retained(&bench, &open(&bench), &[("log.retention.bytes", "1073741824")]), 10);
}

#[test]
fn explicit_seven_days_replace_a_saved_default_and_survive_a_restart() {
    let bench = standalone();
    assert_eq!(retained(&bench, &open(&bench), &[("log.retention.ms", "-1")]), 10);
    assert_eq!(retained(&bench, &open(&bench), &[("log.retention.hours", "168")]), 0);
    assert_eq!(open(&bench).config_of("t").unwrap().retention_ms, 604_800_000);
}

#[test]
fn explicit_delete_policy_replaces_a_saved_default() {
    let bench = standalone();
    let limit = ("log.retention.ms", "1");
    assert_eq!(retained(&bench, &open(&bench), &[("log.cleanup.policy", "compact")]), 10);
    assert_eq!(retained(&bench, &open(&bench), &[limit]), 10);
    assert_eq!(retained(&bench, &open(&bench), &[limit, ("log.cleanup.policy", "delete")]), 0);
}

#[test]
fn partition_config_follows_its_topics_retention_unless_it_sets_one() {
    let bench = standalone();
    let dir = open(&bench);
    dir.alter_topic("t", [("retention.ms", "5000000000")], []).unwrap();
    let retention =
        |pairs| dir.get_or_create(&partition(), Some(config(pairs))).unwrap().config().retention_ms;

    assert_eq!(retention(&[("segment.ms", "5")]), 5_000_000_000);
    assert_eq!(retention(&[("retention.ms", "604800000")]), 604_800_000);
    assert_eq!(retention(&[("retention.ms", "-1")]), -1);
}

#[test]
fn settings_saved_by_an_earlier_release_keep_their_meaning() {
    let bench = standalone();
    let retention = |dir: &LogDir| dir.get(&partition()).unwrap().unwrap().config().retention_ms;
    let saved =
        r#"{"version":1,"defaults":{"retention.ms":"5000000000"},"partitions":{"t-0":{"config":{}}}}"#;
    write(&bench, "/disk0/kseg-config.json", saved);
    assert_eq!(retention(&open(&bench)), 5_000_000_000);

    // Such a partition never followed a shorter limit.
    write(&bench, "/disk0/kseg-config.json", saved.replace("5000000000", "1000"));
    assert_eq!(retention(&open(&bench)), -1);
}

#[test]
fn any_sign_of_a_broker_disables_default_retention() {
    let signs: [fn(&Bench); 6] = [
        |bench| format_for(bench, DATA, "a"),
        |bench| write(bench, "/disk0/meta.properties", "version=x"),
        |bench| write(bench, "/disk0/bootstrap.checkpoint", ""),
        |bench| write(bench, "/disk0/.kafka_cleanshutdown", r#"{"version":0,"brokerEpoch":5}"#),
        |bench| write(bench, "/disk0/__cluster_metadata-0/00000000000000000000.log", [9; 100]),
        |bench| write_topic_id(bench, ID),
    ];
    for sign in signs {
        let bench = standalone();
        sign(&bench);
        let dir = open(&bench);
        assert!(dir.resolver().is_broker_dir() && warns(&dir, "topic t: unknown cleanup.policy"));
        assert_eq!(dir.resolver().topic("t").get("retention.ms"), None);
        assert_eq!(retained(&bench, &dir, &[]), 10);
    }
}

#[test]
fn defaults_do_not_apply_to_a_topic_with_unknown_settings() {
    let mut bench = broker();
    bench.config = config(&[("retention.bytes", "1")]);
    let dir = open_with(&bench, &server_properties(&bench, "log.cleanup.policy=delete\nlog.retention.ms=1"));
    dir.get_or_create(&partition(), Some(config(&[("segment.ms", "5")]))).unwrap();
    assert_eq!(retained(&bench, &dir, &[("log.retention.ms", "1")]), 10);
}

#[test]
fn overrides_make_only_their_keys_known_and_are_not_saved() {
    let bench = broker();
    let mut sources = ConfigSources::default();
    sources.overrides.insert("cleanup.policy".into(), "compact,delete".into());
    let dir = open_with(&bench, &sources);
    let resolved = dir.resolver().partition(&partition());
    assert!(resolved.compacts());
    assert_eq!(resolved.missing_for_cleanup(), ["retention.ms", "retention.bytes"]);
    assert_eq!(retained(&bench, &dir, &[]), 10);
    assert_eq!(open(&bench).config_of("t").unwrap().cleanup_policy, CleanupPolicy::NONE);
    sources.overrides.insert("retention.ms".into(), "1".into());
    assert_eq!(retained(&bench, &open_with(&bench, &sources), &[]), 0);
}

#[test]
fn sources_are_merged_in_kafkas_order() {
    let bench = broker();
    write_metadata(
        &bench,
        DATA,
        &[
            (TOPIC, "t", "segment.ms", "1"),
            (TOPIC, "t", "segment.index.bytes", "4"),
            (TOPIC, "t", "key.of.a.newer.kafka", "1"),
            (BROKER, "", "log.roll.ms", "2"),
            (BROKER, "1", "log.retention.bytes", "20000"),
        ],
    );
    assert_eq!(retained(&bench, &open(&bench), &[]), 10);
    let dir = open_with(&bench, &server_properties(&bench, "log.retention.bytes=3\nlog.retention.hours=1 "));
    let resolved = dir.resolver().topic("t");
    assert_eq!(resolved.get("segment.ms"), Some(("1", ConfigOrigin::ClusterTopic)));
    assert_eq!(resolved.get("segment.index.bytes"), Some(("4", ConfigOrigin::ClusterTopic)));
    assert_eq!(resolved.get("retention.bytes"), Some(("20000", ConfigOrigin::ClusterBroker)));
    assert_eq!(resolved.get("retention.ms"), Some(("3600000", ConfigOrigin::ServerProperties)));
    assert_eq!(resolved.get("cleanup.policy"), Some(("delete", ConfigOrigin::Default)));
    assert_eq!(retained(&bench, &dir, &[]), 0);
}

#[test]
fn compaction_waits_for_the_brokers_defaults() {
    let bench = broker();
    write_metadata(&bench, DATA, &[(TOPIC, "t", "cleanup.policy", "compact")]);
    let held = resolver(&bench, &ConfigSources::default()).unwrap().topic("t");
    assert_eq!((held.compacts(), held.effective().min_compaction_lag_ms), (false, i64::MAX));
    let known = resolver(&bench, &server_properties(&bench, "")).unwrap().topic("t");
    assert_eq!((known.compacts(), known.effective().min_compaction_lag_ms), (true, 0));
}

#[test]
fn sources_of_another_topic_cluster_or_node_are_not_used() {
    let bench = broker();
    let mut sources = server_properties(&bench, "");
    sources.metadata_dir = Some("/meta".into());
    let error = || resolver(&bench, &sources).unwrap_err().to_string();
    format_for(&bench, "/meta", "b");
    assert!(error().contains("no KRaft metadata log"), "{}", error());
    write_metadata(&bench, "/meta", &[]);
    assert!(error().contains("belongs to cluster \"b\""), "{}", error());
    format_for(&bench, "/meta", "a");
    for (text, message) in [
        ("node.id=2", "configures node 2"),
        ("", "not a broker's"),
        ("process.roles=controller", "configures a controller"),
        ("log.retention.hours=x", "log.retention.hours"),
    ] {
        write(&bench, "/etc/server.properties", text);
        assert!(error().contains(message), "{}", error());
    }
    server_properties(&bench, "");
    write_topic_id(&bench, [8; 16]);
    assert_eq!(retained(&bench, &open_with(&bench, &sources), &[]), 10);
    write_topic_id(&bench, ID);
    assert_eq!(retained(&bench, &open_with(&bench, &sources), &[]), 0);
}

#[test]
fn a_metadata_log_serves_all_directories_of_a_manager() {
    let bench = broker();
    format_for(&bench, "/disk1", "a");
    write_metadata(&bench, "/disk1", &[(TOPIC, "t", "retention.ms", "77")]);
    let logs = LogManager::open_replica(
        &paths(2),
        &LogDirOptions { sources: server_properties(&bench, ""), ..options(&bench) },
    )
    .unwrap();
    assert_eq!(logs.get(&partition()).unwrap().unwrap().config().retention_ms, 77);
}

#[test]
fn settings_from_before_a_broker_adopted_the_directory_are_ignored() {
    let bench = standalone();
    let dir = open(&bench);
    let delete = [("cleanup.policy", "delete"), ("retention.ms", "1")];
    dir.alter_topic("t", delete, []).unwrap();
    dir.get_or_create(&partition(), Some(config(&delete))).unwrap();
    dir.shutdown().unwrap();
    format_for(&bench, DATA, "a");
    write_topic_id(&bench, ID);
    let dir = open(&bench);
    assert_eq!(dir.alter_topic("t", [("segment.ms", "5")], []).unwrap().id, Uuid::from_bytes(ID));
    assert_eq!(retained(&bench, &dir, &[]), 10);
}

#[test]
fn altering_a_copied_topic_makes_only_the_altered_keys_known() {
    let bench = standalone();
    write_topic_id(&bench, ID);
    open(&bench).alter_topic("t", [("cleanup.policy", "delete")], []).unwrap();
    assert_eq!(retained(&bench, &open(&bench), &[]), 10);
    open(&bench).alter_topic("t", [("retention.ms", "1")], []).unwrap();
    assert_eq!(retained(&bench, &open(&bench), &[]), 0);
}

#[test]
fn a_later_change_in_the_cluster_supersedes_a_saved_setting() {
    let bench = broker();
    write_metadata(&bench, DATA, &[(TOPIC, "t", "retention.ms", "5")]);
    open(&bench).alter_topic("t", [("retention.ms", "1")], []).unwrap();
    assert_eq!(open(&bench).config_of("t").unwrap().retention_ms, 1);
    write_metadata(&bench, DATA, &[(TOPIC, "t", "retention.ms", "9")]);
    assert_eq!(open(&bench).config_of("t").unwrap().retention_ms, 9);
}

#[test]
fn a_topic_created_in_a_brokers_directory_is_known() {
    let bench = broker();
    open(&bench).create_topic("new", 1, []).unwrap();
    assert_eq!(open(&bench).config_of("new").unwrap(), bench.config);
}

#[test]
fn partition_config_applies_to_an_open_log_and_survives_a_crash() {
    let bench = standalone();
    let keep = config(&[("retention.ms", "-1")]);
    assert_eq!(*open(&bench).get_or_create(&partition(), Some(keep.clone())).unwrap().config(), keep);
    let dir = open(&bench);
    dir.alter_topic("t", [("segment.ms", "5")], []).unwrap();
    assert_eq!(dir.get(&partition()).unwrap().unwrap().config().segment_ms, 5);
    assert_eq!(retained(&bench, &dir, &[("log.retention.ms", "1")]), 10);
    let dir = open(&bench);
    dir.clear_saved_config().unwrap();
    assert_eq!(retained(&bench, &dir, &[("log.retention.ms", "1")]), 0);
}

#[test]
fn partition_config_follows_a_move_and_ends_with_the_partition() {
    let bench = standalone();
    open(&bench).get_or_create(&partition(), Some(config(&[("retention.ms", "-1")]))).unwrap();
    assert_eq!(manager(&bench, 2).move_step(&partition(), Path::new("/disk1"), 1 << 20).unwrap(), 0);
    let logs = manager(&bench, 2);
    assert_eq!(logs.get_or_create(&partition()).unwrap().config().retention_ms, -1);
    logs.delete(&partition()).unwrap();
    assert_eq!(*logs.get_or_create(&partition()).unwrap().config(), bench.config);
}

#[test]
fn background_defaults_apply_and_only_protective_ones_survive_a_restart() {
    let bench = standalone();
    assert_eq!(retained(&bench, &open(&bench), &[("log.retention.ms", "-1")]), 10);
    assert_eq!(retained(&bench, &open(&bench), &[]), 10);
    assert_eq!(retained(&bench, &open(&bench), &[("log.retention.ms", "1")]), 0);
    assert_eq!(open(&bench).config_of("t").unwrap().retention_ms, -1);
}

#[test]
fn background_defaults_do_not_replace_values_set_on_the_log() {
    let bench = standalone();
    let dir = open(&bench);
    dir.get(&partition()).unwrap().unwrap().update_config(config(&[("retention.ms", "-1")])).unwrap();
    assert_eq!(retained(&bench, &dir, &[("log.retention.ms", "1")]), 10);
}

#[test]
fn a_malformed_config_file_is_an_error() {
    let bench = standalone();
    for text in ["", r#"{"version":2}"#, r#"{"version":1,"defaults":{"retention.ms":"x"}}"#] {
        write(&bench, "/disk0/kseg-config.json", text);
        let error = LogDir::open_replica(Path::new(DATA), options(&bench)).unwrap_err().to_string();
        assert!(error.contains("/disk0/kseg-config.json"), "{error}");
    }
}

#[test]
fn flush_ms_alone_flushes_an_idle_log() {
    let bench = Bench::new(&[]);
    let dir = open(&bench);
    dir.start_background(&BrokerConfig::default());
    dir.create_topic("t", 1, [("flush.ms", "250")]).unwrap();
    let log = dir.get_or_create(&partition(), None).unwrap();
    lead(&log, 10, 1, 250);
    bench.scheduler.advance(249);
    assert_eq!(log.recovery_point().get(), 0);
    bench.scheduler.advance(1);
    assert_eq!(log.recovery_point().get(), 10);
}

#[test]
fn settings_without_effect_warn() {
    let bench = standalone();
    let dir = open(&bench);
    let keys = [
        "background.threads",
        "transaction.max.timeout.ms",
        "producer.id.expiration.ms",
        "num.recovery.threads.per.data.dir",
        "min.insync.replicas",
    ];
    dir.start_background(&BrokerConfig::from_pairs(keys.map(|key| (key, "3"))).unwrap());
    for key in keys {
        assert!(warns(&dir, &format!("{key} has no effect")), "{key}");
    }
}

#[test]
fn a_compacted_topic_without_a_cleaner_gets_retention_and_a_warning() {
    for (policy, left) in [("compact", 10), ("compact,delete", 0)] {
        let bench = standalone();
        let dir = open(&bench);
        dir.alter_topic("t", [("cleanup.policy", policy)], []).unwrap();
        assert_eq!(retained(&bench, &dir, &[("log.retention.hours", "168")]), left);
        assert!(warns(&dir, "topic t: compaction needs a running cleaner"));
    }
}

#[test]
fn altering_a_topic_does_not_invent_an_id() {
    let bench = standalone();
    manager(&bench, 2).alter_topic("t", &[("segment.ms", "5")], &[]).unwrap();
    assert_eq!(open(&bench).add_partitions("t", 2).unwrap().id, Uuid::ZERO);
    let dir = open(&bench);
    assert_eq!([0, 1].map(|n| dir.topic_id(&TopicPartition::new("t", n)).unwrap()), [None, None]);
}

#[test]
fn topic_config_does_not_apply_to_a_folder_with_another_id() {
    let bench = Bench::new(&[]);
    open(&bench).create_topic("t", 1, [("retention.ms", "1")]).unwrap();
    write_topic_id(&bench, ID);
    assert_eq!(resolver(&bench, &ConfigSources::default()).unwrap().topic("t").get("retention.ms"), None);
}

fn tree(bench: &Bench, dir: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let names = bench.backend.names();
    let entries = names.list(dir).unwrap().into_iter().map(|entry| (dir.join(entry.name), entry.kind));
    entries
        .flat_map(|(path, kind)| match kind {
            kseg_io_backends::Kind::Dir => tree(bench, &path),
            _ => vec![(path.clone(), names.read(&path, 1 << 20).unwrap())],
        })
        .collect()
}

#[test]
fn opening_and_closing_a_brokers_directory_changes_no_file() {
    let bench = broker();
    write(&bench, "/disk0/replication-offset-checkpoint", "0\n2\nz 0 1\nt 0 4\n");
    write(&bench, &format!("/disk0/old-0.{}-delete/file", "a".repeat(32)), "data");
    write(&bench, "/disk0/padded-007/file", "data");
    bench.backend.names().remove(Path::new("/disk0/log-start-offset-checkpoint")).unwrap();
    // A broker removes its lock file.
    bench.backend.names().remove(Path::new("/disk0/.lock")).unwrap();
    let before = tree(&bench, Path::new(DATA));
    let dir = open(&bench);
    bench.scheduler.advance(120_000);
    assert_eq!(retained(&bench, &dir, &[("log.retention.ms", "-1")]), 10);
    assert_eq!(tree(&bench, Path::new(DATA)), before);
}
