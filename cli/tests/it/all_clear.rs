//! Faults that the tool must not pass over in silence, and the healthy cases that resemble them.

use std::fs;

use kseg_format::testing;
use serde_json::json;

use crate::doctor::{Orders, batch, now};
use crate::fixture::{Fixture, assert_has};
use crate::node::{NODE, assert_healthy, doctor, findings, not_checked, shell};

const METADATA: &str = "meta/__cluster_metadata-0/00000000000000000000.log";

// Metadata records in hex, from the record type on. `X`, `Y` and `Z` are UUIDs, of which `Z` is zero.
/// Broker 7 with epoch 1 and directory `X`.
const BROKER: &str = "0003 00000007 00 X 0000000000000001 0101000000 01 0011 02X";
const BROKER_8: &str = "0003 00000008 00 Y 0000000000000002 0101000000 01 0011 02X";
const CHANGE_BROKER: &str = "1100 00000007 0000000000000001 00";
const UNREGISTER: &str = "0100 00000007 0000000000000001 00";
const UNREGISTER_CONTROLLER: &str = "1d00 00000007 00";
/// Topic `t` with id `X`.
const TOPIC: &str = "0200 0274 X 00";
const PARTITION: &str = "0301 00000000 X 0200000007 0200000007 0101 00000007 00000000 00000000 02X 00";
const CHANGE_PARTITION: &str = "0500 00000000 X 00";
const ADD_REPLICA: &str = "0500 00000000 X 01 0209 030000000700000008";
const CLEAR_ELR: &str = "1c00 0274 00";
const ACL: &str = "1200 X 02 0274 03 04553a61 022a 0303 00";
const REMOVE_ACL: &str = "1300 X 00";
const CREDENTIAL: &str = "0b00 0275 01 010101 00001000 00";
const PRODUCER_IDS: &str = "0f00 00000007 0000000000000001 0000000000100000 00";
const BEGIN: &str = "1700 00";
const ABORT: &str = "1900 00";

fn encode(record: &str) -> Vec<u8> {
    let mut hex = format!("01{record}").replace(' ', "");
    for (name, digit) in [('X', "1"), ('Y', "2"), ('Z', "0")] {
        hex = hex.replace(name, &digit.repeat(32));
    }
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

/// A node that Kafka 4.4.0 wrote, and its metadata log, which ends at offset 94.
struct Node {
    f: Fixture,
    log: Vec<u8>,
}

impl Node {
    fn new() -> Node {
        let f = crate::kafka_4_4::node("plain");
        shell(&f, "truncate -s 120 meta/*/*index");
        Node { log: fs::read(f.path(METADATA)).unwrap(), f }
    }

    fn followed_by(&self, records: &[&str]) -> &Fixture {
        let values = Vec::from_iter(records.iter().map(|record| encode(record)));
        let batch = testing::batch(testing::stored(94, 1), -1, None, values);
        fs::write(self.f.path(METADATA), [&self.log, &batch[..]].concat()).unwrap();
        &self.f
    }
}

/// Checks that `doctor` rejects the last record of each case for the given cause.
fn assert_contradictions(cases: &[(&[&str], &str)]) {
    let node = Node::new();
    for (records, cause) in cases {
        let finding = doctor(node.followed_by(records), NODE, 1).remove(0);
        assert_eq!(finding["name"], "metadata-log");

        let evidence = finding["evidence"][0].as_str().unwrap();
        assert_has(evidence, &format!("offset {}: ", 93 + records.len()));
        assert_has(evidence, cause);
    }
}

#[test]
fn doctor_finds_contradictions_about_nodes() {
    assert_contradictions(&[
        (&[BROKER, "1100 00000007 0000000000000063 00"], "expected epoch 1 of broker 7, found 99"),
        (&[BROKER, "0700 00000007 0000000000000063 00"], "FenceBrokerRecord: expected epoch 1"),
        (&["0800 00000007 0000000000000001 00"], "broker 7 is not registered"),
        (&[BROKER, UNREGISTER, UNREGISTER], "broker 7 is not registered"),
        (&[BEGIN, BROKER, ABORT, CHANGE_BROKER], "broker 7 is not registered"),
        (&[BROKER, BROKER_8], "already belongs to broker 7"),
        (&[UNREGISTER_CONTROLLER], "controller 7 is not registered"),
        (&["0400 04 0278 026b 0276 00"], "\"x\" is not a broker id"),
    ]);
}

#[test]
fn doctor_finds_contradictions_about_topics_and_clients() {
    assert_contradictions(&[
        (&[PARTITION], "topic id EREREREREREREREREREREQ does not exist"),
        (&[TOPIC, CHANGE_PARTITION], "partition 0 of topic id"),
        (&[TOPIC, PARTITION, "0900 X 00", CHANGE_PARTITION], "Record: topic id"),
        (&[TOPIC, PARTITION, ADD_REPLICA], "per replica: expected 2, found 1"),
        (&[TOPIC, &PARTITION.replace("02X", "03ZZ")], "per replica: expected 1, found 2"),
        (&[CLEAR_ELR], "topic \"t\" does not exist"),
        (&[ACL, REMOVE_ACL, REMOVE_ACL], "ACL EREREREREREREREREREREQ does not exist"),
        (&[ACL, &ACL.replace('X', "Y"), REMOVE_ACL, "1300 Y 00"], "under another id"),
        (&[CREDENTIAL, "1600 0275 02 00"], "no credential for SCRAM mechanism 2"),
        (&[PRODUCER_IDS, PRODUCER_IDS], "above 1048576, found 1048576"),
    ]);
}

#[test]
fn doctor_accepts_the_metadata_that_kafka_replays() {
    let node = Node::new();
    let cases: [&[&str]; 5] = [
        &[BROKER, BROKER, CHANGE_BROKER, UNREGISTER, BROKER_8],
        &[BROKER, BEGIN, UNREGISTER, PRODUCER_IDS, ABORT, CHANGE_BROKER, PRODUCER_IDS],
        &[BEGIN, TOPIC, PARTITION, CHANGE_PARTITION],
        &[TOPIC, PARTITION, &PARTITION.replace("02X", "02Z"), ADD_REPLICA, CLEAR_ELR, "1c00 01 00"],
        &[CREDENTIAL, "1600 0275 01 00", "1a00 0274 00", "1b00 00000007 X 00 0101 00", UNREGISTER_CONTROLLER],
    ];
    for records in cases {
        assert_healthy(node.followed_by(records), NODE);
    }
}

#[test]
fn records_of_a_newer_kafka_are_no_contradiction() {
    let node = Node::new();
    // An unknown type, version and fencing state.
    for newer in ["6300 00", "1209 00", "1100 00000007 0000000000000001 01 000105"] {
        let f = node.followed_by(&[newer, REMOVE_ACL]);
        assert_eq!(findings(f, NODE, 0), [""; 0]);
        assert_eq!(not_checked(f, NODE)[0], "newer-format");
    }
}

#[test]
fn doctor_points_a_configuration_file_to_its_option() {
    let f = Fixture::new();
    f.write("server.properties", "node.id=1\n");
    assert_has(
        &f.run("doctor server.properties", "", 1).err,
        "`kseg doctor --server-properties server.properties`",
    );
}

#[test]
fn doctor_finds_timestamps_in_seconds() {
    let expected = ["warning past-timestamp data/orders-0"];
    for times in [
        [now() / 1000; 3],
        [i32::MAX.into(), now() / 1000, now() / 1000],
        [now(), 1_600_000_000, now()],
        [5000; 3],
    ] {
        let orders = Orders::with_times(&times);
        assert_eq!(findings(&orders.f, "data", 0), expected);
        assert_eq!(findings(&orders.f, "data --max-read 0", 0), expected);
    }

    let mixed = Orders::new();
    mixed.append([batch(30, 1, 1_600_000_000, None), batch(31, 1, now() - 60_000, None)].concat());
    assert_eq!(findings(&mixed.f, "data", 0), expected);
    assert_has(
        &mixed.shell("kseg doctor data", 0),
        "offset 30 has the timestamp 1600000000, which is 1970-01-19",
    );
}

#[test]
fn old_or_harmless_timestamps_raise_no_alarm() {
    // New files with records of 2020, as in a copy, and a series that starts in 1970.
    for times in [[1_600_000_000_000; 3], [1, 1_600_000_000, 9_000_000_000]] {
        assert_eq!(findings(&Orders::with_times(&times).f, "data", 0), [""; 0]);
    }

    let orders = Orders::with_times(&[now() / 1000; 3]);
    for setting in ["retention.ms=-1", "retention.ms=9000000000000", "cleanup.policy=compact"] {
        assert_eq!(findings(&orders.f, &format!("data --set {setting}"), 0), [""; 0]);
    }
}

#[test]
fn groups_names_every_group_without_offsets() {
    let record = |kind: u8, group: char, value: Option<&str>| {
        let partition = if kind == 1 { "\0\x01t\0\0\0\0" } else { "" };
        format!(
            "{}\n",
            json!({"key": format!("\0{}\0\x01{group}{partition}", char::from(kind)), "value": value})
        )
    };
    let value = "\0".repeat(20);
    let written = [(11, 'a'), (17, 'b'), (99, 'c'), (2, 'd'), (3, 'd'), (11, 'e'), (17, 'f'), (1, 'f')];
    let mut input = written.map(|(kind, group)| record(kind, group, Some(&value))).concat();
    input.extend([(12, 'a'), (2, 'd'), (11, 'e')].map(|(kind, group)| record(kind, group, None)));
    let f = Fixture::new();
    f.run("append d/__consumer_offsets-0 -q --force --format json", &input, 0);

    let lines = f.ok("groups d --json").json();
    let listed =
        Vec::from_iter(lines.iter().map(|line| json!([line["type"], line["group"], line["group_type"]])));
    let expected = json!([
        ["group_offset", "f", null],
        ["group", "a", "share"],
        ["group", "b", "streams"],
        ["group", "c", "unknown"],
        ["group", "d", "consumer"],
        ["skipped_records", null, null],
    ]);
    assert_eq!(json!(listed), expected);
    assert_eq!(lines[5]["from"], 2);

    let printed = f.ok("groups d --group a --topic t");
    assert_eq!(printed.out.lines().count(), 2);
    assert_has(&printed.out, "share group, progress not read");
    assert_has(&printed.err, "kafka-share-groups.sh");
}

#[test]
fn every_writer_reports_an_emptied_segment() {
    for command in ["append d/t-0 -q --format key-value", "clean plan d", "clean run d --write"] {
        let f = Fixture::new();
        f.ok("topics create d t --config cleanup.policy=compact");
        f.run("append d/t-0 --format key-value", "a\t1\nb\t2\n", 0);
        f.ok("clean run d --all --roll --write");
        f.write("d/t-0/00000000000000000000.log", "");

        let printed = f.run(command, if command.starts_with("append") { "c\t3\n" } else { "" }, 1);
        assert_has(&(printed.out + &printed.err), "offsets 0 to 1 are missing");
    }
}

#[test]
fn append_reports_a_lost_last_segment_but_no_deleted_one() {
    let f = Fixture::new();
    f.fill("t-0", 30);
    f.ok("trim d/t-0 --before-offset 10 --write");
    f.write("d/t-0/00000000000000000000.index", "");
    f.write("d/log-start-offset-checkpoint", "0\n1\nt 0 10\n");
    let printed = f.run("append d/t-0 -q --timestamps field", "1600000000020\tv\n", 0);
    assert!(!printed.err.contains("missing"), "{}", printed.err);

    f.remove("d/t-0/00000000000000000020.log");
    f.write("d/recovery-point-offset-checkpoint", "0\n1\nt 0 20\n");
    assert_has(&f.run("append d/t-0 -q", "v\n", 1).err, "missing");

    shell(&f, "rm d/t-0/*.log d/recovery-point-offset-checkpoint");
    assert_has(&f.run("append d/t-0 -q", "v\n", 1).err, "missing");
}
