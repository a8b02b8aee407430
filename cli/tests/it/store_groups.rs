//! `kseg groups` on a store.

use std::fs;
use std::time::Duration;

use kseg_store::Store;
use serde_json::{Value, json};

use crate::fixture::{Fixture, assert_has};
use crate::run::all;

const RESET: &str = "groups d --group billing --topic t";

/// Opens a store with two partitions of 30 expired records. `billing` has read 12 records of the first.
fn open_store() -> (Fixture, Store) {
    let f = Fixture::new();
    f.ok("topics create d t --partitions 2 --config retention.ms=1000");
    f.fill("t-0", 30);
    f.fill("t-1", 30);

    let store = Store::builder().maintenance_interval(Duration::from_secs(86_400)).open(f.path("d")).unwrap();
    store.topic("t").unwrap().partition(0).unwrap().save_position("billing", 12).unwrap();
    (f, store)
}

fn lags(f: &Fixture) -> Value {
    let rows = f.ok("groups d --group billing --json").json();
    rows.iter().map(|row| json!([row["committed"], row["lag"]])).collect()
}

#[test]
fn lag_covers_every_partition_of_an_open_store() {
    let (f, store) = open_store();
    store.topic("t").unwrap().partition(1).unwrap().save_position("a\x1b[2J", 30).unwrap();

    assert_eq!(lags(&f), json!([[12, 18], [null, 30]]));
    assert_has(&f.ok("groups d").out, r"a\x1b[2J");
    assert_has(&f.ok("trim d --retention").err, "group billing has not read offsets 12 to 19");
    assert_has(&f.run(&format!("{RESET} --reset-to latest --write"), "", 1).err, "lock");

    store.close().unwrap();
    fs::remove_dir_all(f.path("d/__kseg_positions-0")).unwrap();
    assert_has(&f.run("groups d", "", 1).err, "__kseg_positions-0: the folder is missing");
}

#[test]
fn a_reset_moves_positions_and_deletes_no_record() {
    let (f, store) = open_store();
    store.close().unwrap();

    for (goal, expected) in [
        ("--reset-to 7 --partition 1", json!([[12, 18], [7, 23]])),
        ("--reset-to latest", json!([[30, 0], [30, 0]])),
        ("--reset-to-time 1600000000005", json!([[10, 20], [10, 20]])),
        ("--reset-to-time 2021-01-01", json!([[30, 0], [30, 0]])),
        ("--reset-to earliest", json!([[0, 30], [0, 30]])),
    ] {
        f.ok(&format!("{RESET} {goal} --write"));
        assert_eq!(lags(&f), expected, "{goal}");
    }
    assert_eq!(f.count("t-0"), 30);
    f.ok("verify d");
}

#[test]
fn a_plan_or_a_refused_reset_changes_nothing() {
    let (f, store) = open_store();
    store.close().unwrap();
    let before = all(&f.path("d"));

    let plan = f.ok(&format!("{RESET} --reset-to-time 1600000000010 --json")).json();
    assert_eq!(json!([plan[0]["repeats"], plan[1]["skips"], plan[2]["written"]]), json!([2, 10, false]));
    for (args, code, message) in [
        ("--reset-to 5", 2, "pass --partition"),
        ("--reset-to-time 1600000000", 2, "seconds"),
        ("--reset-to -1", 2, "earliest or latest"),
        ("--reset-to 31 --partition 0", 1, "from 0 to 30"),
        ("--reset-to 0 --partition 2", 1, "no partition 2"),
        ("", 2, "--reset-to"),
    ] {
        assert_has(&f.run(&format!("{RESET} {args} --write"), "", code).err, message);
    }
    assert!(all(&f.path("d")) == before);

    f.mark_as_broker();
    assert_has(&f.run(&format!("{RESET} --reset-to latest"), "", 1).err, "kafka-consumer-groups.sh");
}

#[test]
fn a_lost_last_segment_is_not_taken_for_the_end() {
    let (f, store) = open_store();
    store.close().unwrap();
    fs::remove_file(f.path("d/t-0/00000000000000000020.log")).unwrap();

    assert_has(&f.run("groups d", "", 1).err, "offsets 20 to 29 are lost");
    assert_has(&f.run(&format!("{RESET} --reset-to latest"), "", 1).err, "offsets 20 to 29 are lost");
}

#[test]
fn a_topic_that_was_only_created_is_empty() {
    let f = Fixture::new();
    f.ok("topics create d t");

    assert_eq!(f.ok("cat d --topic t").out, "");
    f.ok(&format!("{RESET} --reset-to-time 2024-01-01 --write"));
    assert_eq!(lags(&f), json!([[0, 0]]));
}
