//! `kseg doctor`. The recipes in `troubleshooting` cover the basic case of most findings.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use kseg_format::{
    BatchOptions, EndTransactionMarker, Offset, Producer, ProducerEpoch, ProducerId, Sequence, Timestamp,
    testing,
};
use kseg_log::record::BytesMut;
use kseg_log::runtime::{Clock, SystemClock};
use serde_json::Value;

use crate::fixture::{Fixture, assert_has};
use crate::run::all;

/// The start of the year 2200.
pub(crate) const FUTURE: i64 = 7_258_118_400_000;
const DAY: i64 = 86_400_000;
const HIGH_WATERMARKS: &str = "data/replication-offset-checkpoint";
const PRODUCER: (ProducerId, ProducerEpoch) = (ProducerId::new(7), ProducerEpoch::new(0));

pub(crate) fn now() -> i64 {
    SystemClock.now_ms()
}

/// Encodes `count` records with one key. A producer makes the batch transactional.
pub(crate) fn batch(base: i64, count: usize, time: i64, producer: Option<Producer>) -> BytesMut {
    let options = BatchOptions { producer, transactional: producer.is_some(), ..testing::stored(base, -1) };
    testing::batch(options, time, Some(b"k"), vec![""; count])
}

/// A healthy partition `data/orders-0` with ten records per segment.
pub(crate) struct Orders {
    pub(crate) f: Fixture,
    /// Makes the result independent of how full the machine's disk is.
    pub(crate) disk_threshold: u8,
}

impl Orders {
    pub(crate) fn new() -> Orders {
        Orders::with_times(&[now(); 3])
    }

    /// Creates one segment for each timestamp.
    pub(crate) fn with_times(times: &[i64]) -> Orders {
        let orders = Orders { f: Fixture::new(), disk_threshold: 100 };
        orders.f.ok("topics create data orders --config retention.ms=604800000");
        for (&time, base) in times.iter().zip((0..).step_by(10)) {
            let entry = [&time.to_be_bytes()[..], &9_i32.to_be_bytes()].concat();
            for (extension, bytes) in
                [("log", &batch(base, 10, time, None)[..]), ("index", &[]), ("timeindex", &entry)]
            {
                fs::write(orders.file(base, extension), bytes).expect("write");
            }
        }
        for checkpoint in [HIGH_WATERMARKS, "data/recovery-point-offset-checkpoint"] {
            orders.f.write(checkpoint, &format!("0\n1\norders 0 {}\n", times.len() * 10));
        }
        orders
    }

    pub(crate) fn file(&self, base: i64, extension: &str) -> PathBuf {
        self.f.path(&format!("data/orders-0/{base:020}.{extension}"))
    }

    fn edit(&self, base: i64, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.file(base, "log")).expect("read");
        change(&mut bytes);
        fs::write(self.file(base, "log"), bytes).expect("write");
    }

    pub(crate) fn corrupt(&self, base: i64) {
        self.edit(base, |bytes| bytes[70] ^= 1);
    }

    pub(crate) fn append(&self, batches: impl IntoIterator<Item = u8>) {
        self.edit(20, |bytes| bytes.extend(batches));
    }

    pub(crate) fn begin_transaction(&self, time: i64) {
        let producer = Producer { id: PRODUCER.0, epoch: PRODUCER.1, base_sequence: Some(Sequence::new(0)) };
        self.append(batch(30, 1, time, Some(producer)));
    }

    pub(crate) fn mark_as_broker(&self) {
        self.f.write("data/meta.properties", "version=0\nbroker.id=1\n");
    }

    /// Makes the partition's files two hours older than the checkpoints.
    pub(crate) fn age(&self) {
        for path in all(&self.f.path("data/orders-0")).keys() {
            File::open(path)
                .expect("open")
                .set_modified(SystemTime::now() - Duration::from_secs(7200))
                .expect("touch");
        }
    }

    pub(crate) fn records(&self) -> usize {
        self.shell("kseg cat data/orders-0 --json", 0).lines().count()
    }

    /// Runs a shell command, checks its exit code and returns its output.
    #[track_caller]
    pub(crate) fn shell(&self, command: &str, code: i32) -> String {
        let command =
            command.replace("kseg doctor", &format!("kseg doctor --disk-threshold {}", self.disk_threshold));
        let output = Command::new("bash")
            .args(["-c", &format!("kseg() {{ \"$KSEG\" \"$@\"; }}\n{command}")])
            .env("KSEG", env!("CARGO_BIN_EXE_kseg"))
            .env("OWNER", self.f.path("data").metadata().expect("stat").uid().to_string())
            .current_dir(self.f.path(""))
            .output()
            .expect("bash");
        assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    #[track_caller]
    fn says(&self, options: &str, expected: &str) {
        assert_has(&self.shell(&format!("kseg doctor {options}"), 0), expected);
    }

    /// Runs every suggested command, and returns the names of the findings.
    #[track_caller]
    fn follow_advice(&self, options: &str, code: i32) -> Vec<Value> {
        let output = self.shell(&format!("kseg doctor --json {options}"), code);
        let lines = output.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let follow = |finding: Value| {
            assert!(finding["evidence"][0].is_string() && finding["next"][0].is_object(), "{finding}");
            for command in
                finding["next"].as_array().expect("steps").iter().filter_map(|step| step["command"].as_str())
            {
                self.shell(command, 0);
            }
            finding["name"].clone()
        };
        lines.filter(|line| line["type"] == "finding").map(follow).collect()
    }
}

#[test]
fn a_real_broker_is_healthy_and_unchanged() {
    let f = Fixture::from_kafka();
    f.write("server.properties", "node.id=1\nlog.dirs=d\n");
    let before = all(&f.path(""));
    let doctor = |args: &str, code| f.run(&format!("doctor --disk-threshold 100 {args}"), "", code).out;
    for args in ["d --metadata-dir meta --server-properties server.properties", "meta"] {
        let out = doctor(args, 0);
        assert!(out.starts_with("No problems found ("), "{out}");
    }
    assert!(doctor("d", 0).starts_with("note: the configuration is unknown for __consumer_offsets, "));
    assert_eq!(all(&f.path("")), before);

    // The broker stopped during a transaction, which hangs only if the broker outlives it.
    let checkpoint = File::open(f.path("d/replication-offset-checkpoint")).expect("open");
    let stopped = checkpoint.metadata().expect("stat").modified().expect("time");
    checkpoint.set_modified(stopped + Duration::from_secs(1800)).expect("touch");
    assert_has(&doctor("d", 0), "abort --topic txn --partition 0 --start-offset 28");

    f.write("d/meta.properties", "version=x\n");
    assert_has(&doctor("d", 1), "1. error[node-identity]");
    f.remove("d/meta.properties");
    assert_has(&doctor("d", 1), "1. error[node-identity]");
}

#[test]
fn findings_are_ranked_and_their_commands_run() {
    let mut orders = Orders::with_times(&[now() - 30 * DAY, FUTURE, now()]);
    orders.age();
    orders.disk_threshold = 0;
    let stray = format!("old-0.{}-stray", "0".repeat(32));
    orders.shell(
        &format!(r#"cp -a data/orders-0 data/{stray}; mkdir data/$'a\e[2J b'; ln -s data ./"-it's \$x""#),
        0,
    );
    orders.says("data", r"data/a\x1b[2J b: this folder");
    let names = orders.follow_advice(r#"-- "-it's \$x""#, 0);
    assert_eq!(names, ["stray-folder", "disk-filling", "future-timestamp", "retention", "unused-folder"]);
    assert!(orders.f.path("a\x1b[2J b").is_dir());
    assert_eq!(orders.records(), 30);
}

#[test]
fn a_partial_check_says_what_it_skipped() {
    let orders = Orders::new();
    orders.corrupt(0);
    orders.age();
    orders.says("data --max-read 150", "--max-read left 282 B in orders-0");
    orders.says("data --max-read 150", "open transactions were not checked in orders-0");
    orders.says("data --max-read 150", "in the data that was read (1 partition, 141 B of 423 B verified)");
    orders.corrupt(20);
    for args in ["data --max-read 150", "data/orders-0/*20.log"] {
        assert_has(&orders.shell(&format!("kseg doctor {args}"), 1), "20.log at position 0");
    }
    fs::write(orders.file(10, "index"), "bad").expect("write");
    assert_has(&orders.shell("kseg doctor data --max-read 0", 1), "corrupt-index");
}

#[test]
fn retention_that_is_not_set_is_never_overdue() {
    let orders = Orders::with_times(&[now() - 30 * DAY, now() - DAY, now()]);
    orders.f.ok("topics alter data orders --delete-config retention.ms");
    orders.age();
    orders.says("data", "No problems found");
}

#[test]
fn retention_names_its_cause_and_never_guesses_settings() {
    let orders = Orders::with_times(&[now() - 30 * DAY, now() - DAY, now()]);
    orders.says("data", "No problems found");
    orders.age();
    orders.says("data", "before offset 10 have exceeded retention.ms=604800000");
    orders.says("data --set retention.bytes=1", "before offset 20 have exceeded retention.bytes=1");
    orders.says("data --set retention.ms=-1", "No problems found");
    orders.f.write(HIGH_WATERMARKS, "0\n1\norders 0 5\n");
    orders.says("data", "retention stops at the high watermark, 5");
    orders.mark_as_broker();
    orders.says("data", "No problems found");
    orders.says("data", "the configuration is unknown for orders");

    let orders = Orders::with_times(&[FUTURE]);
    orders.says("data --set cleanup.policy=compact", "No problems found");
    orders.mark_as_broker();
    orders.says("data", "if the topic uses it (its configuration is unknown)");

    let time = now();
    let orders = Orders::with_times(&[time]);
    orders.edit(0, |bytes| *bytes = [batch(0, 5, time - 3 * DAY, None), batch(5, 5, time, None)].concat());
    assert_eq!(orders.follow_advice("data --set retention.ms=86400000", 0), ["retention"]);
    orders.says("data --set retention.ms=86400000", "No problems found");
}

#[test]
fn compaction_names_its_cause() {
    let orders = Orders::new();
    let compact = "data/orders-0 --set cleanup.policy=compact";
    orders.says(compact, "No problems found");
    orders.age();
    assert_eq!(orders.follow_advice(compact, 0), ["compaction"]);
    orders.says(&format!("{compact} --set min.compaction.lag.ms={DAY}"), "segment 0 has a timestamp newer");
    orders.says(&format!("{compact} --set min.cleanable.dirty.ratio=1"), "the dirty ratio 1.00 does not");
    orders.f.write(HIGH_WATERMARKS, "0\n1\norders 0 5\n");
    orders.says(compact, "compaction stops at the high watermark, 5");
    orders.f.write("data/cleaner-offset-checkpoint", "0\n1\norders 0 20\n");
    orders.says(compact, "141 B is in the active segment");
}

#[test]
fn recent_and_finished_transactions_do_not_hang() {
    let orders = Orders::new();
    orders.begin_transaction(now() - 60_000);
    orders.says("data", "No problems found");
    orders.age();
    orders.says("data", "hanging-transaction");
    let (marker, mut bytes) =
        (EndTransactionMarker { committed: true, coordinator_epoch: 0 }, BytesMut::new());
    marker.encode_batch(Offset::new(31), Timestamp::new(1), None, PRODUCER, &mut bytes).expect("marker");
    orders.append(bytes);
    orders.age();
    orders.says("data", "No problems found");
}

#[cfg(target_os = "linux")]
#[test]
fn the_limit_of_the_running_process_is_used() {
    use std::io::Write as _;

    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let orders = Orders::new();
    let (mut child, mut input) = crate::run::writing(&orders.f.path(""), &["append", "data/orders-0"]);
    input.write_all(b"line\n").expect("write");
    while orders.records() == 30 {
        assert!(child.try_wait().expect("status").is_none());
    }
    orders.says("data", "No problems found");
    prlimit(Some(Pid::from_child(&child)), Resource::Nofile, Rlimit { current: Some(6), maximum: Some(64) })
        .expect("limit");
    orders.says("data", &format!("the limit is 6\n   - the limit is that of process {}\n", child.id()));
    child.kill().and_then(|()| child.wait()).expect("stop");
    orders.says("data", "note: there is no clean shutdown marker");
    orders.shell("kseg doctor data --pid 4294967295", 2);
}

#[test]
fn no_suggested_command_deletes_unexpired_records() {
    let orders = Orders::with_times(&[now() - 30 * DAY, FUTURE, now()]);
    orders.age();
    let advice = orders.f.ok("doctor data").out;
    ["future-timestamp", "kseg trim data/orders-0 --before 2"]
        .iter()
        .for_each(|text| assert_has(&advice, text));
    assert!(!advice.contains("--before-offset"), "{advice}");
}

#[test]
fn the_configuration_of_a_broker_decides_a_gap() {
    let f = Fixture::from_kafka();
    f.write("server.properties", "node.id=1\n");
    for (partition, code, kind) in [("txn-0", 1, "\"corrupt-log\""), ("compacted-0", 0, "\"offset-gap\"")] {
        for extension in ["log", "index", "timeindex"] {
            f.write(&format!("d/{partition}/{:020}.{extension}", 9999), "");
        }
        let args =
            format!("doctor d/{partition} --json --metadata-dir meta --server-properties server.properties");
        assert_has(&f.run(&args, "", code).out, kind);
    }
}
