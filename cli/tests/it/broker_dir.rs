//! Commands in a broker's data directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use serde_json::Value;

use crate::fixture::{Fixture, assert_has};
use crate::run::{Unprivileged, all};

const HIGH_WATERMARKS: &str = "d/replication-offset-checkpoint";
const SOURCES: &str = "--metadata-dir meta --server-properties server.properties";

fn broker(partition: &str, keys: usize) -> Fixture {
    let f = Fixture::new();
    f.fill(partition, keys);
    f.mark_as_broker();
    f
}

#[test]
fn unknown_configuration_is_shown_as_unknown() {
    let f = broker("t-0", 30);
    assert_has(&f.ok("topics describe d").out, "configuration: unknown");
    assert_has(&f.ok("topics describe d --all").out, "cleanup.policy=unknown");
    let topic = &f.ok("topics describe d --all --json").json()[0];
    assert_eq!(topic.get("config.retention.ms"), Some(&Value::Null));
    assert_eq!(topic["config_unknown"], true);
    for args in ["clean status d", "clean status d --json", "clean plan d", "clean plan d --json"] {
        assert_has(&f.ok(args).out, "configuration unknown (cleanup.policy");
    }
    assert_has(&f.ok("clean run d --write").err, "configuration unknown (cleanup.policy");
}

#[test]
fn unknown_retention_deletes_nothing() {
    let f = broker("t-0", 30);
    let args = "d t-0 --set cleanup.policy=compact,delete";
    assert_has(&f.ok(&format!("clean plan {args}")).out, "retention.ms is unknown");
    assert_has(&f.ok(&format!("clean run --write {args}")).err, "retention.ms is unknown");
    assert_eq!(f.count("t-0"), 30);
    assert_has(&f.ok(&format!("clean run --write {args} --set retention.ms=1")).err, "deleted offsets 0..29");
    assert_eq!(f.count("t-0"), 0);
    assert_has(&f.ok("topics describe d").out, "configuration: unknown");
}

#[test]
fn the_high_watermark_is_never_raised() {
    let f = broker("t-0", 1);
    f.write(HIGH_WATERMARKS, "0\n1\nt 0 10\n");
    let before = all(&f.path("d/t-0"));
    f.ok("clean run d --write --roll");
    assert!(all(&f.path("d/t-0")) == before);
    f.ok("clean run d t-0 --write --roll --set cleanup.policy=compact");
    assert_eq!(f.count("t-0"), 21, "only the ten committed records are compacted");
    f.run("append d/t-0", "x\n", 0);
    assert_eq!(f.read(HIGH_WATERMARKS), "0\n1\nt 0 10\n");
}

#[test]
fn alter_does_not_invent_a_topic_id() {
    let f = broker("t-0", 30);
    let altered = f.ok("topics alter d t --config cleanup.policy=compact --partitions 2 --write");
    assert_has(&altered.err, "cleanup.policy=compact (other keys unknown)");
    f.ok("clean run d --write");
    assert!(!f.path("d/t-0/partition.metadata").exists() && !f.path("d/t-1/partition.metadata").exists());
    assert_has(&f.ok("topics describe d").out, "id=unknown");
}

#[test]
fn append_refuses_internal_topics_and_warns_for_others() {
    let f = broker("__consumer_offsets-0", 30);
    symlink("d/__consumer_offsets-0", f.path("link-0")).expect("link");
    let before = all(&f.path(""));
    for folder in ["d/__consumer_offsets-0", "d/__transaction_state-3", "d/__remote_log_metadata-0", "link-0"]
    {
        assert_has(&f.run(&format!("append {folder}"), "x\n", 2).err, "--force");
    }
    assert!(all(&f.path("")) == before);
    assert_has(&f.run("append d/__consumer_offsets-0 -q --force", "x\n", 0).err, "a broker's directory");
    assert_eq!(f.count("__consumer_offsets-0"), 31);
    assert_has(&f.run("append d/typo-0 -q", "x\n", 0).err, "warning: creating typo-0");
}

/// As root, the directory belongs to another user. Otherwise only the mode differs from the process's defaults.
#[test]
fn new_files_take_the_owner_and_mode_of_the_directory() {
    let f = broker("t-0", 1);
    let user = Unprivileged::new(&f.path(""));
    for path in all(&f.path("d")).keys() {
        user.permit(path, if path.is_dir() { 0o750 } else { 0o640 });
    }
    f.ok("clean run d t-0 --write --roll --set cleanup.policy=compact");
    f.ok("topics create d u --write");
    f.run("append d/v-0", "x\n", 0);
    if !rustix::process::geteuid().is_root() {
        crate::skip::skip("root", "only root can give a file to another user");
    }
    let owner = f.path("d").metadata().expect("stat");
    for path in all(&f.path("d")).keys() {
        let found = path.metadata().expect("stat");
        let expected = (owner.uid(), owner.gid(), if path.is_dir() { 0o750 } else { 0o640 });
        assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), expected, "{path:?}");
    }
}

#[test]
fn commands_use_the_metadata_log_and_server_properties() {
    let f = Fixture::from_kafka();
    f.write("server.properties", "node.id=1\nlog.retention.hours=2\n");
    for (sources, policy, retention) in [
        ("", None, None),
        ("--metadata-dir meta", Some("compact"), None),
        (SOURCES, Some("compact"), Some("7200000")),
    ] {
        let topic = &f.ok(&format!("topics describe d compacted --all --json {sources}")).json()[0];
        assert_eq!(topic["config.cleanup.policy"].as_str(), policy, "{sources}");
        assert_eq!(topic["config.retention.ms"].as_str(), retention, "{sources}");
    }
    assert_has(&f.run(&format!("append d/compacted-0 {SOURCES}"), "keyless\n", 1).err, "at line 1");
    assert_has(&f.ok("clean plan d compacted-0 --metadata-dir meta").out, "unknown (min.compaction.lag.ms)");
    let before = all(&f.path("d/txn-0"));
    assert_has(&f.ok(&format!("clean run d --write --roll --all {SOURCES}")).out, "cleaned log compacted-0");
    assert!(all(&f.path("d/txn-0")) == before);
}

#[test]
fn a_missing_source_is_an_error_that_changes_nothing() {
    let f = broker("t-0", 30);
    let before = all(&f.path("d/t-0"));
    for command in
        ["append d/t-0", "topics describe d", "clean status d", "clean plan d", "clean run d --write"]
    {
        for option in ["--metadata-dir", "--server-properties"] {
            assert_has(&f.run(&format!("{command} {option} nowhere"), "x\n", 1).err, "nowhere");
        }
    }
    assert!(all(&f.path("d/t-0")) == before && f.path("d/.kafka_cleanshutdown").exists());
}

#[test]
fn the_metadata_log_is_never_changed() {
    let f = Fixture::from_kafka();
    let log = f.path("d/__cluster_metadata-0");
    fs::rename(f.path("meta/__cluster_metadata-0"), &log).expect("rename");
    let before = all(&log);
    f.ok("clean run d --write --roll");
    f.run("clean run d __cluster_metadata-0 --write --roll --set cleanup.policy=compact", "", 1);
    f.run("append d/__cluster_metadata-0 --force", "x\n", 1);
    assert!(all(&log) == before);
}

#[test]
fn deleting_a_topic_needs_write_for_any_sign_of_a_broker() {
    let f = Fixture::new();
    f.fill("t-0", 30);
    f.write("d/bootstrap.checkpoint", "");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_kseg"))
        .args(["topics", "delete"])
        .arg(f.path("d"))
        .arg("t")
        .output()
        .expect("run");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--write"), "{output:?}");
    assert_eq!(f.count("t-0"), 30);
}

#[test]
fn the_error_for_a_broker_key_names_the_topic_key() {
    let f = Fixture::new();
    for (key, hint) in [
        ("log.retention.bytes", "is retention.bytes\n"),
        ("log.roll.hours", "is segment.ms, in milliseconds\n"),
        ("message.max.bytes", "is max.message.bytes\n"),
    ] {
        assert_has(&f.run(&format!("topics create d t --config {key}=1"), "", 1).err, hint);
    }
}
